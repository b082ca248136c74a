//! CertificateSigningRequest: a request for an X.509 certificate (Kubernetes, pkg/apis/certificates/validation).
//!
//! The controller's admission parses the PEM content of the request and of the certificate.

pub mod status;

use proto::v1::{
    CertificateSigningRequest, CertificateSigningRequestSpec, CertificateSigningRequestStatus, Condition,
};

use crate::display::age;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::text::excerpt;
use crate::validate::{Cause, Errors};
use crate::{InvalidValue, name};

/// The signer whose certificates authenticate users to this cluster.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// The condition that allows the signer to issue the certificate.
pub const APPROVED: &str = "Approved";
/// The condition of a request that an approver has rejected.
pub const DENIED: &str = "Denied";
/// The condition of an approved request that the signer has rejected.
pub const FAILED: &str = "Failed";
/// The size limit of a PEM request: several times the size of a request with an RSA key of 8,192 bits.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The signer of the removed `v1beta1` API, which `v1` rejects.
const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";
/// The shortest lifetime that can be requested, as in Kubernetes.
const EXPIRATION_SECONDS_MIN: i32 = 600;
/// The longest signer name: a domain, a slash, and a namespace and a name with a dot between them.
const SIGNER_NAME_BYTES_MAX: usize = 2 * name::SUBDOMAIN_MAX + name::LABEL_MAX + 2;
/// The names of the key usages and extended key usages (RFC 5280, sections 4.2.1.3 and 4.2.1.12).
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Returns the condition of this type, if the request has one.
pub fn condition<'a>(request: &'a CertificateSigningRequest, name: &str) -> Option<&'a Condition> {
    let mut conditions = request.status.iter().flat_map(|status| &status.conditions);
    conditions.find(|condition| condition.r#type == name)
}

/// Returns the issued certificate, which is empty until the signer sets it.
pub fn certificate(request: &CertificateSigningRequest) -> &[u8] {
    let status = request.status.as_ref();
    status.map_or(&[][..], |status| status.certificate.as_slice())
}

/// Copies the requester's name, uid and groups into a request that has a spec.
pub fn set_requester(request: &mut CertificateSigningRequest, from: &CertificateSigningRequestSpec) {
    if let Some(spec) = &mut request.spec {
        spec.username.clone_from(&from.username);
        spec.uid.clone_from(&from.uid);
        spec.groups.clone_from(&from.groups);
    }
}

impl KindRules for CertificateSigningRequest {
    const INFO: KindInfo = KindInfo {
        api_version: "certificates.k8s.io/v1",
        plural: "certificatesigningrequests",
        short_names: &["csr"],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_path_segment,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        if spec.request.len() > REQUEST_BYTES_MAX {
            let message = format!(
                "has {} bytes, at most {REQUEST_BYTES_MAX} are allowed",
                spec.request.len()
            );
            errors.add_as(Cause::TooLong, "spec.request", message);
        }
        if errors.required("spec.signerName".to_owned(), &spec.signer_name) {
            errors.check("spec.signerName", validate_signer_name(&spec.signer_name));
        }
        if let Some(seconds) = spec.expiration_seconds {
            let path = "spec.expirationSeconds".to_owned();
            errors.range(path, seconds, EXPIRATION_SECONDS_MIN, i32::MAX);
        }
        validate_usages(errors, spec);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if before.spec != self.spec {
            errors.add(
                "spec",
                "field is immutable: delete the request and create it again",
            );
        }
    }

    fn progress(&self, _: i64) -> Progress {
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        let signer = self.spec.as_ref().map_or("", |spec| &spec.signer_name);
        let subject = format!("certificatesigningrequest/{name}");
        if let Some(rejection) = condition(self, DENIED).or_else(|| condition(self, FAILED)) {
            return Progress::Failed(format!("{subject}: {}: {}", rejection.r#type, rejection.message));
        }
        match (certificate(self).is_empty(), condition(self, APPROVED)) {
            (false, _) => Progress::Reached,
            (true, Some(_)) => Progress::Waiting(format!("{subject}: waiting for the signer {signer}")),
            (true, None) => Progress::Waiting(format!(
                "{subject}: waiting for approval (kubectl certificate approve {name})"
            )),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let seconds = spec.and_then(|spec| spec.expiration_seconds);
        let duration = seconds.map(|seconds| age::format_duration(i64::from(seconds)));
        let decision = [DENIED, APPROVED]
            .into_iter()
            .find(|name| condition(self, name).is_some());
        let mut states = vec![decision.unwrap_or("Pending")];
        states.extend(condition(self, FAILED).map(|_| FAILED));
        states.extend((!certificate(self).is_empty()).then_some("Issued"));
        vec![
            rules::name_cell(self),
            rules::age_cell(self, now),
            cell("SIGNERNAME", spec.map_or("", |spec| &spec.signer_name)),
            cell("REQUESTOR", spec.map_or("", |spec| &spec.username)),
            cell("REQUESTEDDURATION", duration.as_deref().unwrap_or("<none>")),
            cell("CONDITION", states.join(",")),
        ]
    }
}

rules::status_with_conditions!(CertificateSigningRequestStatus);

fn validate_signer_name(text: &str) -> Result<(), InvalidValue> {
    if text == LEGACY_SIGNER {
        return Err("is the legacy signer, which this API version does not accept".into());
    }
    if text.len() > SIGNER_NAME_BYTES_MAX {
        return Err(InvalidValue(format!(
            "must have at most {SIGNER_NAME_BYTES_MAX} characters"
        )));
    }
    let Some((domain, path)) = text.split_once('/').filter(|(domain, _)| domain.contains('.')) else {
        return Err(InvalidValue(format!(
            "`{}` must be a domain and a path, such as example.com/signer",
            excerpt(text)
        )));
    };
    name::validate_dns1123_subdomain(domain)?;
    path.split('.').try_for_each(name::validate_dns1123_subdomain)
}

fn validate_usages(errors: &mut Errors, spec: &CertificateSigningRequestSpec) {
    if spec.usages.is_empty() {
        return errors.missing("spec.usages");
    }
    // A longer list has an unknown or repeated usage among these.
    for (index, usage) in spec.usages.iter().enumerate().take(USAGES.len() + 1) {
        let path = format!("spec.usages[{index}]");
        match spec.usages[..index].contains(usage) {
            true => errors.add_as(
                Cause::Duplicate,
                path,
                format!("`{}` appears twice", excerpt(usage)),
            ),
            false => errors.one_of(path, usage, &USAGES),
        }
    }
}
