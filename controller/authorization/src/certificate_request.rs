//! The rules for CertificateSigningRequests that depend on the user: the identity of the requester, and the permissions on signers
//! (Kubernetes, plugin/pkg/admission/certificates).

use admission::Decision;
use model::kinds::certificate_signing_request::set_requester;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::v1::object::Object as Any;
use proto::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;
use state::State;
use state::rbac::{self, Access, RbacUser};

use crate::access::{Requirement, RequirementKind};

/// Writes the user into each CertificateSigningRequest of an apply, whatever the client has sent. `state` is called only if there is one.
pub fn record_requester(items: &mut [ApplyItem], who: &RbacUser, state: impl Fn() -> State) {
    for object in items.iter_mut().filter_map(|item| item.object.as_mut()) {
        let Some(Any::CertificateSigningRequest(request)) = &mut object.object else {
            continue;
        };
        let account = rbac::parse_account_user(&who.name).and_then(|(namespace, name)| {
            state().get(&object::make_key(Kind::ServiceAccount, namespace, name))
        });
        let requester = CertificateSigningRequestSpec {
            username: who.name.clone(),
            uid: account.map_or_else(String::new, |account| object::meta(&account).uid.clone()),
            groups: who.groups.clone(),
            ..CertificateSigningRequestSpec::default()
        };
        // The spec of a server-side apply may be only in its manifest.
        request.spec.get_or_insert_default();
        set_requester(request, &requester);
    }
}

/// Returns the permissions on signers that an admitted apply needs: `approve` for a write to the `approval` subresource, and `sign` for
/// another change of the status.
pub(crate) fn signer_requirements(
    state: &State,
    who: &RbacUser,
    items: &[ApplyItem],
    decision: &Decision,
) -> Vec<Requirement> {
    let mut needs = Vec::new();
    for operation in &decision.transaction.operations {
        let Some(Op::WriteStatus(write)) = &operation.operation else {
            continue;
        };
        let Some(written) = &write.object else { continue };
        let Some(request) = object::of::<CertificateSigningRequest>(written) else {
            continue;
        };
        let key = object::key(written);
        let is_status_changed = state
            .get(&key)
            .is_none_or(|live| !object::status_equal(&live, written));
        let signer = request.spec.as_ref().map_or("", |spec| &spec.signer_name);
        for (item, given) in items.iter().enumerate() {
            let is_same = |it| {
                object::try_kind(it) == Some(Kind::CertificateSigningRequest)
                    && object::meta(it).name == key.name
            };
            let verb = match ApplyMode::parse(&given.mode) {
                _ if !given.object.as_ref().is_some_and(is_same) => continue,
                Some(mode) if mode.is_approval() => "approve",
                _ if is_status_changed => "sign",
                _ => continue,
            };
            let kind = RequirementKind::Permission(signer_access(state, who, verb, signer));
            needs.push(Requirement { item, kind });
        }
    }
    needs
}

/// Returns the permission for one signer, or for all signers of its domain (`example.com/*`) if the user has that.
fn signer_access(state: &State, who: &RbacUser, verb: &str, signer: &str) -> Access {
    let access = |name: String| Access {
        verb: verb.to_owned(),
        group: Kind::CertificateSigningRequest.group().to_owned(),
        resource: "signers".to_owned(),
        namespace: String::new(),
        name,
    };
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    let of_domain = access(format!("{domain}/*"));
    match rbac::authorize(state, who, &of_domain) {
        Some(_) => of_domain,
        None => access(signer.to_owned()),
    }
}
