//! The changes that an approver and a signer may make to the status of a request (Kubernetes, pkg/apis/certificates/validation,
//! `validateCertificateSigningRequestUpdate`).

use proto::Timestamp;
use proto::v1::{CertificateSigningRequest, Condition};

use super::{APPROVED, DENIED, FAILED, certificate, condition};
use crate::validate::{Cause, Errors, FieldError};

/// The subresource through which a status is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusWriter {
    /// `approval`: it writes the conditions.
    Approver,
    /// `status`: it writes the certificate, and the conditions other than Approved and Denied.
    Signer,
}

/// Restores the parts of the status that the writer cannot change, fills in the times of new conditions, and validates the result.
pub fn complete_write(
    new: &mut CertificateSigningRequest,
    live: &CertificateSigningRequest,
    writer: StatusWriter,
    now: Timestamp,
) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let now = Timestamp { nanos: 0, ..now };
    let status = new.status.get_or_insert_default();
    for (index, given) in status.conditions.iter_mut().enumerate() {
        let stored = condition(live, &given.r#type);
        let path = format!("status.conditions[{index}]");
        if writer == StatusWriter::Signer && [APPROVED, DENIED].contains(&given.r#type.as_str()) {
            match stored {
                Some(stored) => given.clone_from(stored),
                None => {
                    let message = format!(
                        "updates may not add a condition of type \"{}\": use the approval subresource",
                        given.r#type
                    );
                    errors.add_as(Cause::Forbidden, "status.conditions", message);
                }
            }
        }
        set_times(given, stored, now);
        validate_condition(&mut errors, &path, given);
    }
    let issued = certificate(live);
    match writer {
        StatusWriter::Approver => issued.clone_into(&mut status.certificate),
        StatusWriter::Signer if !issued.is_empty() && status.certificate != issued => {
            let message = "updates may not modify existing certificate content";
            errors.add_as(Cause::Forbidden, "status.certificate", message);
        }
        StatusWriter::Signer => {}
    }
    for name in [APPROVED, DENIED, FAILED] {
        if condition(live, name).is_some() && condition(new, name).is_none() {
            let message = format!("updates may not remove a condition of type \"{name}\"");
            errors.add_as(Cause::Forbidden, "status.conditions", message);
        }
    }
    if condition(new, APPROVED).is_some() && condition(new, DENIED).is_some() {
        errors.add(
            "status.conditions",
            "Approved and Denied conditions are mutually exclusive",
        );
    }
    errors.list
}

fn set_times(given: &mut Condition, stored: Option<&Condition>, now: Timestamp) {
    let unchanged = stored.filter(|stored| stored.status == given.status);
    let since = unchanged.and_then(|stored| stored.last_transition_time);
    given.last_update_time.get_or_insert(now);
    given.last_transition_time.get_or_insert(since.unwrap_or(now));
}

fn validate_condition(errors: &mut Errors, path: &str, given: &Condition) {
    errors.required(format!("{path}.type"), &given.r#type);
    let allowed: &[&str] = match given.r#type.as_str() {
        APPROVED | DENIED | FAILED => &["True"],
        _ => &["False", "True", "Unknown"],
    };
    if errors.required(format!("{path}.status"), &given.status) {
        errors.one_of(format!("{path}.status"), &given.status, allowed);
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::CertificateSigningRequestStatus;

    use super::StatusWriter::{Approver, Signer};
    use super::*;

    const NOW: Timestamp = Timestamp {
        seconds: 1000,
        nanos: 0,
    };

    fn request(conditions: &[&str], certificate: &str) -> CertificateSigningRequest {
        let conditions = conditions.iter().map(|name| Condition {
            r#type: (*name).to_owned(),
            status: "True".to_owned(),
            ..Condition::default()
        });
        CertificateSigningRequest {
            status: Some(CertificateSigningRequestStatus {
                conditions: conditions.collect(),
                certificate: certificate.into(),
            }),
            ..CertificateSigningRequest::default()
        }
    }

    #[test]
    fn decisions_and_certificates_are_final() {
        let (pending, issued) = (request(&[], ""), request(&[APPROVED], "first"));
        for (live, mut new, writer, wanted) in [
            (&pending, request(&[APPROVED], ""), Signer, "may not add"),
            (&issued, request(&[], ""), Approver, "may not remove"),
            (
                &issued,
                request(&[APPROVED, DENIED], ""),
                Approver,
                "mutually exclusive",
            ),
            (&issued, request(&[APPROVED], "second"), Signer, "may not modify"),
        ] {
            let errors = complete_write(&mut new, live, writer, NOW);
            assert!(
                matches!(&errors[..], [error] if error.message.contains(wanted)),
                "{errors:?}"
            );
        }
    }

    #[test]
    fn approver_sets_conditions_with_times_and_no_certificate() {
        let mut new = request(&[APPROVED], "forged");
        assert_eq!(complete_write(&mut new, &request(&[], ""), Approver, NOW), []);
        assert!(certificate(&new).is_empty());
        let approved = condition(&new, APPROVED).unwrap();
        assert_eq!(
            (approved.last_update_time, approved.last_transition_time),
            (Some(NOW), Some(NOW))
        );
    }
}
