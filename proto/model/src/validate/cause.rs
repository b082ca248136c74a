//! The types of validation errors (Kubernetes, apimachinery/pkg/util/validation/field/errors.go, `ErrorType`).

/// The type of a validation error. Clients branch on it, and some search a message for its phrase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The value is malformed or out of range, or the field is immutable.
    #[default]
    Invalid,
    /// The field is not set.
    Required,
    /// The value is not one of an enumeration.
    NotSupported,
    /// The value is well-formed, but other fields or the stored object do not permit it.
    Forbidden,
    /// The value must be unique in its list.
    Duplicate,
    /// The value refers to something that does not exist.
    NotFound,
    /// The value has too many bytes.
    TooLong,
    /// The list has too many items.
    TooMany,
    /// The value has the wrong type.
    TypeInvalid,
}

/// Each cause with its `StatusCause` type and the phrase that begins its message.
const CAUSES: [(Cause, &str, &str); 9] = [
    (Cause::Invalid, "FieldValueInvalid", "Invalid value"),
    (Cause::Required, "FieldValueRequired", "Required value"),
    (Cause::NotSupported, "FieldValueNotSupported", "Unsupported value"),
    (Cause::Forbidden, "FieldValueForbidden", "Forbidden"),
    (Cause::Duplicate, "FieldValueDuplicate", "Duplicate value"),
    (Cause::NotFound, "FieldValueNotFound", "Not found"),
    (Cause::TooLong, "FieldValueTooLong", "Too long"),
    (Cause::TooMany, "FieldValueTooMany", "Too many"),
    (Cause::TypeInvalid, "FieldValueTypeInvalid", "Invalid value"),
];

impl Cause {
    /// The message of a `Required` error that has no further hint.
    pub const REQUIRED_MESSAGE: &str = "is required";

    /// Returns the type of Kubernetes' `StatusCause`, such as `FieldValueRequired`.
    pub fn as_str(self) -> &'static str {
        CAUSES[self as usize].1
    }

    /// Parses the type of a `StatusCause`.
    pub fn parse(text: &str) -> Option<Self> {
        let found = CAUSES.iter().find(|(_, name, _)| *name == text);
        found.map(|(cause, ..)| *cause)
    }

    /// Returns the phrase that begins Kubernetes' message, such as `Required value`.
    pub fn phrase(self) -> &'static str {
        CAUSES[self as usize].2
    }

    /// Returns whether Kubernetes' message repeats the value after the phrase.
    pub fn shows_value(self) -> bool {
        !matches!(self, Self::Required | Self::Forbidden | Self::TooLong)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_round_trips_through_its_name() {
        for (cause, name, _) in CAUSES {
            assert_eq!((cause.as_str(), Cause::parse(name)), (name, Some(cause)));
        }
    }
}
