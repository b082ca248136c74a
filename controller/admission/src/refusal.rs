//! The reasons for rejecting a request, and the gRPC status that carries all of them in its details.

use model::managed_fields::ApplyError;
use model::validate::FieldError;
use proto::Message;
use proto::state::v1::Refused;
use rpc::v1::{Refusal, Refusals};
use tonic::{Code, Status};

/// Maximum size of the details. They are sent as base64 in a trailer, and HTTP/2 clients accept 16 KiB of trailers by default.
const REFUSALS_BYTES_MAX: usize = 8 << 10;
/// Maximum length of a status message. It shares that trailer, in which each non-ASCII byte takes three.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

/// The `cause` of a refusal for a field that another manager owns.
const FIELD_MANAGER_CONFLICT: &str = "FieldManagerConflict";

/// The reason for rejecting an item, named as in the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The request or an object fails validation.
    Invalid,
    /// The object or its namespace does not exist.
    NotFound,
    /// An object with this name exists.
    AlreadyExists,
    /// The object has changed, or another manager owns a field.
    Conflict,
    /// A permission is missing, or a policy denies the write.
    Forbidden,
}

impl Reason {
    /// Returns the value for `Refusal.reason`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Invalid => "Invalid",
            Self::NotFound => "NotFound",
            Self::AlreadyExists => "AlreadyExists",
            Self::Conflict => "Conflict",
            Self::Forbidden => "Forbidden",
        }
    }
}

/// Builds one rejection of one item.
pub fn refusal(item: usize, path: &str, reason: Reason, message: impl Into<String>) -> Refusal {
    Refusal {
        item: u32::try_from(item).unwrap_or(u32::MAX),
        path: path.to_owned(),
        cause: String::new(),
        value: String::new(),
        message: message.into(),
        reason: reason.as_str().to_owned(),
    }
}

/// Converts a validation error of one item.
pub fn invalid(item: usize, error: FieldError) -> Refusal {
    Refusal {
        cause: error.cause.as_str().to_owned(),
        ..refusal(item, &error.path, Reason::Invalid, error.message)
    }
}

/// Converts the failure of an apply. Conflicts have the wording and the cause that Kubernetes uses.
pub fn from_apply_error(item: usize, error: ApplyError) -> Vec<Refusal> {
    match error {
        ApplyError::Invalid(errors) => errors.into_iter().map(|error| invalid(item, error)).collect(),
        ApplyError::Conflicts(conflicts) => Vec::from_iter(conflicts.into_iter().map(|conflict| {
            let message = format!("conflict with {}", conflict.manager);
            Refusal {
                cause: FIELD_MANAGER_CONFLICT.to_owned(),
                ..refusal(item, &conflict.path, Reason::Conflict, message)
            }
        })),
    }
}

/// Orders refusals by item and path. The conflicts of an apply keep their order, which is that of Kubernetes.
pub(crate) fn sort_key(refusal: &Refusal) -> (u32, &str) {
    match refusal.cause.as_str() {
        FIELD_MANAGER_CONFLICT => (refusal.item, ""),
        _ => (refusal.item, &refusal.path),
    }
}

/// Converts the state's rejection of one item.
pub fn from_state_machine(item: usize, refused: &Refused) -> Refusal {
    Refusal {
        item: u32::try_from(item).unwrap_or(u32::MAX),
        path: String::new(),
        message: refused.message.clone(),
        cause: String::new(),
        value: String::new(),
        reason: refused.reason.clone(),
    }
}

/// Builds the status of a rejected write, with as many of its reasons as fit.
pub fn rejection_status(mut refusals: Vec<Refusal>) -> Status {
    let count = refusals.len();
    let code = common_code(&refusals);
    let mut bytes = 0;
    let mut fit = 0;
    for refusal in &mut refusals {
        truncate_message(&mut refusal.message, MESSAGE_BYTES_MAX);
        truncate_message(&mut refusal.path, MESSAGE_BYTES_MAX);
        bytes += refusal.encoded_len() + 8;
        if bytes > REFUSALS_BYTES_MAX - MESSAGE_BYTES_MAX {
            break;
        }
        fit += 1;
    }
    if fit < count {
        let item = refusals.get(fit).map_or(0, |refusal| refusal.item);
        refusals.truncate(fit);
        refusals.push(Refusal {
            item,
            path: String::new(),
            message: format!("and {} more", count - fit),
            cause: String::new(),
            value: String::new(),
            reason: Reason::Invalid.as_str().to_owned(),
        });
    }
    let mut message = refusals
        .first()
        .map_or_else(String::new, |first| match first.path.as_str() {
            "" => first.message.clone(),
            path => format!("{path}: {}", first.message),
        });
    truncate_message(&mut message, MESSAGE_BYTES_MAX - 64);
    if count > 1 {
        message.push_str(&format!(" (and {} more reasons)", count - 1));
    }
    let details = Refusals { refusals }.encode_to_vec();
    Status::with_details(code, message, details.into())
}

/// Returns the code of the common reason, or `InvalidArgument` if the reasons differ.
fn common_code(refusals: &[Refusal]) -> Code {
    let first = refusals.first().map_or("", |refusal| refusal.reason.as_str());
    if refusals.iter().any(|refusal| refusal.reason != first) {
        return Code::InvalidArgument;
    }
    match first {
        "NotFound" => Code::NotFound,
        "AlreadyExists" => Code::AlreadyExists,
        "Conflict" => Code::Aborted,
        "Forbidden" => Code::PermissionDenied,
        "Expired" => Code::FailedPrecondition,
        _ => Code::InvalidArgument,
    }
}

fn truncate_message(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push_str("...");
    }
}

/// Builds the status for one reason that concerns the whole call.
pub fn reject(reason: Reason, message: impl Into<String>) -> Status {
    rejection_status(vec![refusal(0, "", reason, message)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(status: &Status) -> Vec<Refusal> {
        Refusals::decode(status.details()).unwrap().refusals
    }

    #[test]
    fn status_details_contain_every_refusal() {
        let status = rejection_status(vec![
            refusal(0, "spec.a", Reason::Invalid, "is wrong"),
            refusal(2, "", Reason::NotFound, "is missing"),
        ]);
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(status.message(), "spec.a: is wrong (and 1 more reasons)");
        let decoded = details(&status);
        assert_eq!((decoded[0].item, decoded[1].item), (0, 2));
        assert_eq!(decoded[1].reason, "NotFound");
    }

    #[test]
    fn reason_determines_the_grpc_code() {
        for (reason, code) in [
            (Reason::Invalid, Code::InvalidArgument),
            (Reason::NotFound, Code::NotFound),
            (Reason::AlreadyExists, Code::AlreadyExists),
            (Reason::Conflict, Code::Aborted),
            (Reason::Forbidden, Code::PermissionDenied),
        ] {
            assert_eq!(reject(reason, "no").code(), code);
        }
    }

    #[test]
    fn details_are_truncated_to_fit_a_trailer() {
        let many = (0..5000).map(|item| refusal(item, "spec", Reason::Invalid, "\u{e9}".repeat(3000)));
        let status = rejection_status(many.collect());
        assert!(
            status.details().len() <= REFUSALS_BYTES_MAX,
            "{}",
            status.details().len()
        );
        assert!(status.message().len() <= MESSAGE_BYTES_MAX);
        let decoded = details(&status);
        let last = decoded.last().unwrap();
        assert_eq!(last.message, format!("and {} more", 5000 - (decoded.len() - 1)));
    }
}
