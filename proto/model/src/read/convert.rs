//! Converts the text of a scalar to the type of its field, or explains why it does not fit.

use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{DecodeError, Engine};

use super::scalar::{self, Boolean, ScalarType};
use crate::text;

/// Base64 as Kubernetes decodes it: excess bits in the last character are ignored.
static BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Quotes and truncates a string for an error message.
pub(super) fn quote_excerpt(text: &str) -> String {
    format!("`{}`", text::excerpt(text))
}

pub(super) fn check_string(text: &str, plain: bool) -> Result<(), String> {
    let taken_for = match scalar::resolve_type(text) {
        _ if !plain => return Ok(()),
        ScalarType::Text => return Ok(()),
        ScalarType::Null => "nothing",
        ScalarType::Boolean | ScalarType::OldBoolean => "a boolean",
        ScalarType::Number => "a number",
    };
    Err(format!(
        "must be a string, is {taken_for}: write \"{text}\" with quotes"
    ))
}

pub(super) fn parse_boolean(text: &str, plain: bool) -> Result<bool, String> {
    match scalar::parse_boolean(text) {
        Some(Boolean::Yaml12(value)) if plain => Ok(value),
        Some(Boolean::Yaml12(value)) => Err(format!(
            "must be true or false, is a string: write {value} without quotes"
        )),
        Some(Boolean::Yaml11(value)) => {
            Err(format!("must be true or false: write {value} instead of {text}"))
        }
        None => Err(format!("must be true or false, is {}", quote_excerpt(text))),
    }
}

pub(super) fn parse_integer<T: TryFrom<i128> + Bounds>(text: &str, plain: bool) -> Result<T, String> {
    match scalar::parse_integer(text) {
        Some(number) if plain => T::try_from(number)
            .map_err(|_| format!("{number} is out of range: from {} to {}", T::MIN, T::MAX)),
        Some(number) => Err(format!(
            "must be a number, is a string: write {number} without quotes"
        )),
        None => Err(format!("must be a whole number, is {}", quote_excerpt(text))),
    }
}

/// The range of an integer type.
pub(super) trait Bounds {
    const MIN: i128;
    const MAX: i128;
}

macro_rules! bounds {
    ($($integer:ident),*) => {$(
        impl Bounds for $integer {
            const MIN: i128 = $integer::MIN as i128;
            const MAX: i128 = $integer::MAX as i128;
        }
    )*};
}
bounds!(i32, u32, i64, u64);

/// Decodes base64, or describes the error.
pub(super) fn decode_base64(text: &str) -> Result<Vec<u8>, String> {
    // Line breaks inside are allowed, as in Kubernetes.
    let joined: String = text.chars().filter(|c| !matches!(c, '\n' | '\r')).collect();
    let code = joined.trim_end();
    BASE64.decode(code).map_err(|error| {
        let wrong = match error {
            DecodeError::InvalidByte(offset, _) => code.get(offset..).and_then(|rest| rest.chars().next()),
            _ => None,
        };
        match wrong {
            Some(wrong) => format!("has `{}`", text::escape_unprintable(&wrong.to_string())),
            None => "is incomplete".to_owned(),
        }
    })
}
