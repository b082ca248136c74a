//! Admits CertificateSigningRequests and writes to their subresources (Kubernetes, pkg/registry/certificates/certificates/strategy.go).

use model::kinds::certificate_signing_request::status::{self, StatusWriter};
use model::kinds::certificate_signing_request::{
    CLIENT_SIGNER, REQUEST_BYTES_MAX, certificate, set_requester,
};
use model::validate::FieldError;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{CertificateSigningRequest, Object};
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;
use state::rbac::ADMINS;

use super::{Admission, AdmittedItem, PreparedItem};
use crate::refusal::{Reason, invalid};
use crate::signing_request::{SigningRequest, validate_certificates};

/// The groups that bypass RBAC, here and in Kubernetes.
const PRIVILEGED_GROUPS: [&str; 2] = [ADMINS, "system:masters"];

/// Sets the requester of a merged request: the stored one, or for a new request the one that the API layer wrote into the item.
pub(super) fn with_requester(mut prepared: PreparedItem, given: &ApplyItem) -> PreparedItem {
    if let Some(Any::CertificateSigningRequest(request)) = &mut prepared.object.object {
        let source = prepared.live.as_ref().or(given.object.as_ref());
        let source = source.and_then(object::of::<CertificateSigningRequest>);
        let requester = source.and_then(|source| source.spec.clone());
        set_requester(request, &requester.unwrap_or_default());
    }
    prepared
}

impl Admission<'_> {
    /// Validates the PKCS #10 content of a new request.
    pub(super) fn check_signing_request(&mut self, item: usize, new: &Object) {
        let spec = object::of::<CertificateSigningRequest>(new).and_then(|request| request.spec.as_ref());
        // Validation reports a request that is too large.
        let Some(spec) = spec.filter(|spec| spec.request.len() <= REQUEST_BYTES_MAX) else {
            return;
        };
        let groups = match SigningRequest::parse(&spec.request) {
            Ok(request) => request.organizations,
            Err(cause) => {
                let error = FieldError::new("spec.request", cause.to_string());
                return self.refusals.push(invalid(item, error));
            }
        };
        let privileged = groups
            .iter()
            .find(|group| PRIVILEGED_GROUPS.contains(&group.as_str()));
        if let Some(group) = privileged.filter(|_| spec.signer_name == CLIENT_SIGNER) {
            let message = format!(
                "use of {CLIENT_SIGNER} signer with {group} group is not allowed; an administrator can use `ctl auth issue`"
            );
            self.refuse(item, "", Reason::Forbidden, message);
        }
    }

    /// Admits a write to the `approval` or `status` subresource of a CertificateSigningRequest.
    pub(super) fn admit_request_status(
        &mut self,
        item: usize,
        mode: ApplyMode,
        given: Object,
        live: Option<Object>,
    ) -> Option<AdmittedItem> {
        let kind = object::kind(&given);
        if kind != Kind::CertificateSigningRequest {
            let message = format!("a {kind} has no approval subresource");
            self.refuse(item, "", Reason::Invalid, message);
            return None;
        }
        let mut admitted = self.admit_status(item, given, live)?;
        let live = admitted
            .live
            .as_ref()
            .and_then(object::of::<CertificateSigningRequest>);
        if let (Some(Any::CertificateSigningRequest(new)), Some(live)) = (&mut admitted.object.object, live) {
            let writer = match mode.is_approval() {
                true => StatusWriter::Approver,
                false => StatusWriter::Signer,
            };
            let mut errors = status::complete_write(new, live, writer, self.now);
            let issued = certificate(new);
            if !issued.is_empty() && issued != certificate(live) && errors.is_empty() {
                let cause = validate_certificates(issued).err();
                errors.extend(cause.map(|cause| FieldError::new("status.certificate", cause.to_string())));
            }
            self.refusals
                .extend(errors.into_iter().map(|error| invalid(item, error)));
        }
        Some(admitted)
    }
}
