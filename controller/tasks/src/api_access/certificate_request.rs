//! The signer `kubernetes.io/kube-apiserver-client`, and the deletion of old requests of all signers (Kubernetes,
//! pkg/controller/certificates/signer and cleaner).

use std::time::Duration;

use admission::signing_request::SigningRequest;
use base::error_chain;
use host::clock;
use identity::authorities::Authorities;
use identity::ca::{ADMIN_CERT_LIFETIME, GROUPS_MAX, Subject};
use identity::principal::ADMINS;
use identity::revocations;
use model::kinds::certificate_signing_request::{
    APPROVED, CLIENT_SIGNER, DENIED, FAILED, certificate, condition,
};
use model::object;
use proto::Timestamp;
use proto::v1::{CertificateSigningRequest, CertificateSigningRequestSpec, Condition};
use state::State;
use state::key::ObjectKey;
use state::record::timestamp;

use super::Plan;

/// How long an issued, denied or failed request is kept, as in Kubernetes.
const COMPLETED_SECONDS: u64 = 60 * 60;
/// How long a request may wait for its approval or its signer, as in Kubernetes.
const PENDING_SECONDS: u64 = 24 * 60 * 60;
/// The usage that the signer requires, and the other usages that it allows.
const CLIENT_AUTH: &str = "client auth";
const OPTIONAL_USAGES: [&str; 2] = ["digital signature", "key encipherment"];

/// Signs an approved request of the built-in signer, or deletes a request that has expired.
pub(super) fn plan(state: &State, key: &ObjectKey, authorities: &Authorities, now: u64) -> Plan {
    let record = state.records().get(key).filter(|record| !record.is_terminating());
    let Some(request) = record.and_then(|record| record.typed::<CertificateSigningRequest>()) else {
        return Plan::Idle;
    };
    let expires = expiry(request);
    if now >= expires {
        return Plan::delete(object::from(request.clone()));
    }
    let is_due = condition(request, APPROVED).is_some() && completion(request).is_none();
    let spec = request.spec.as_ref();
    let Some(spec) = spec.filter(|spec| is_due && spec.signer_name == CLIENT_SIGNER) else {
        return Plan::WaitUntil(expires);
    };
    let mut changed = request.clone();
    let status = changed.status.get_or_insert_default();
    match sign(state, spec, authorities, now) {
        Ok(certificate) => status.certificate = certificate.into_bytes(),
        Err(message) => {
            let time = Some(Timestamp {
                nanos: 0,
                ..timestamp(clock::now_ms())
            });
            status.conditions.push(Condition {
                r#type: FAILED.to_owned(),
                status: "True".to_owned(),
                reason: "SignerValidationFailure".to_owned(),
                message,
                last_update_time: time,
                last_transition_time: time,
                ..Condition::default()
            });
        }
    }
    Plan::update_status(object::from(changed))
}

/// Returns the condition whose time counts as the completion of a denied, failed or issued request.
fn completion(request: &CertificateSigningRequest) -> Option<&Condition> {
    let issued = condition(request, APPROVED).filter(|_| !certificate(request).is_empty());
    let rejected = condition(request, DENIED).or_else(|| condition(request, FAILED));
    rejected.or(issued)
}

/// Returns the time at which a request is deleted, in seconds since 1970.
fn expiry(request: &CertificateSigningRequest) -> u64 {
    let seconds = |time: Option<Timestamp>| time.map_or(0, |time| u64::try_from(time.seconds).unwrap_or(0));
    let created = seconds(request.metadata.as_ref().and_then(|meta| meta.creation_timestamp));
    let (last, kept) = match completion(request) {
        Some(completed) => (Some(completed), COMPLETED_SECONDS),
        None => (condition(request, APPROVED), PENDING_SECONDS),
    };
    // The approver's clock wrote this time, so it is limited to the period in which an approval is possible.
    let updated = seconds(last.and_then(|condition| condition.last_update_time));
    updated.clamp(created, created + 2 * PENDING_SECONDS) + kept
}

/// Returns the certificate without its chain, as Kubernetes does, or the reason why the signer refuses the request.
fn sign(
    state: &State,
    spec: &CertificateSigningRequestSpec,
    authorities: &Authorities,
    now: u64,
) -> Result<String, String> {
    let is_allowed = |usage: &String| usage == CLIENT_AUTH || OPTIONAL_USAGES.contains(&usage.as_str());
    if let Some(usage) = spec.usages.iter().find(|usage| !is_allowed(usage)) {
        return Err(format!("invalid usage for client certificate: {usage}"));
    }
    if !spec.usages.iter().any(|usage| usage == CLIENT_AUTH) {
        return Err(format!(
            "missing required usage for client certificate: {CLIENT_AUTH}"
        ));
    }
    let request = SigningRequest::parse(&spec.request).map_err(|cause| cause.to_string())?;
    let Some(key) = &request.verified_key else {
        return Err("the request must be signed with RSA, Ed25519, or ECDSA on P-256 or P-384".to_owned());
    };
    let [name] = request.common_names.as_slice() else {
        return Err(
            "the subject must have exactly one common name (CN), which is the user's name".to_owned(),
        );
    };
    if request.organizations.len() > GROUPS_MAX {
        return Err(format!(
            "the subject has more than {GROUPS_MAX} organizations (O)"
        ));
    }
    // The CA itself refuses the names and groups of nodes and members.
    if request.organizations.iter().any(|group| group == ADMINS) {
        return Err(format!(
            "this signer issues no certificates for the group {ADMINS}; an administrator can use `ctl auth issue`"
        ));
    }
    let requested = spec
        .expiration_seconds
        .and_then(|seconds| u64::try_from(seconds).ok());
    // A revocation is kept only for as long as a certificate with the longest lifetime is valid.
    let life = requested.map_or(ADMIN_CERT_LIFETIME, Duration::from_secs);
    let subject = Subject::User {
        name: name.clone(),
        groups: request.organizations.clone(),
        life: life.min(ADMIN_CERT_LIFETIME),
    };
    let issued = revocations::issuing_time(state, name, now);
    let authority = authorities.issuing(state.ca_rotation());
    let signed = authority.sign_public_key(key, &subject, issued);
    signed.map_err(|cause| error_chain(&cause))
}

#[cfg(test)]
mod tests {
    use proto::v1::{CertificateSigningRequestStatus, ObjectMeta};

    use super::*;

    #[test]
    fn completed_request_expires_after_an_hour_and_any_other_after_a_day() {
        let time = |seconds| Some(Timestamp { seconds, nanos: 0 });
        for (decision, updated, issued, wanted) in [
            ("Other", 1500, "", 1000 + PENDING_SECONDS),
            (APPROVED, 1500, "", 1500 + PENDING_SECONDS),
            (APPROVED, 1500, "certificate", 1500 + COMPLETED_SECONDS),
            (DENIED, 1500, "", 1500 + COMPLETED_SECONDS),
            (FAILED, -1, "", 1000 + COMPLETED_SECONDS),
            (
                DENIED,
                i64::MAX,
                "",
                1000 + 2 * PENDING_SECONDS + COMPLETED_SECONDS,
            ),
        ] {
            let request = CertificateSigningRequest {
                metadata: Some(ObjectMeta {
                    creation_timestamp: time(1000),
                    ..ObjectMeta::default()
                }),
                status: Some(CertificateSigningRequestStatus {
                    conditions: vec![Condition {
                        r#type: decision.to_owned(),
                        last_update_time: time(updated),
                        ..Condition::default()
                    }],
                    certificate: issued.into(),
                }),
                ..CertificateSigningRequest::default()
            };
            assert_eq!(expiry(&request), wanted, "{decision} at {updated}");
        }
    }
}
