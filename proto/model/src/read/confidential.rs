//! Parses files that contain credentials. An error has the position and the expected content, but no text from the file.
//!
//! These errors reach pod events and CI logs. The libraries' own messages quote values and whole lines, and even an unknown key can be a
//! secret, as in `{password:hunter2}`.

use serde::de::DeserializeOwned;
use serde_json::error::Category;
use serde_saphyr::Error as YamlError;

use super::decode_text;
use crate::InvalidValue;

/// Parses one YAML document.
pub fn yaml<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, InvalidValue> {
    serde_saphyr::from_str(&decode_text(bytes)?).map_err(|error| describe_yaml_error(&error).into())
}

/// Parses one JSON value.
pub fn json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, InvalidValue> {
    serde_json::from_str(&decode_text(bytes)?).map_err(|error| match error.classify() {
        // These messages are constants with a position.
        Category::Syntax | Category::Eof => error.to_string().into(),
        Category::Data | Category::Io => format!(
            "line {}, column {}: a field is missing, repeated or of the wrong type",
            error.line(),
            error.column()
        )
        .into(),
    })
}

fn describe_yaml_error(error: &YamlError) -> String {
    let problem = match error.without_snippet() {
        YamlError::SerdeUnknownField { expected, .. } => {
            format!("unknown field; expected one of {}", expected.join(", "))
        }
        YamlError::SerdeMissingField { field, .. } => format!("the field `{field}` is missing"),
        YamlError::SerdeInvalidType { expected, .. } => format!("expected {expected}"),
        YamlError::Unexpected { expected, .. } | YamlError::InvalidScalar { ty: expected, .. } => {
            format!("expected {expected}")
        }
        YamlError::DuplicateMappingKey { .. } => "duplicate key".to_owned(),
        YamlError::MultipleDocuments { .. } => "expected only one document".to_owned(),
        _ => {
            "not valid YAML; check the indentation, and put quotes around values with punctuation".to_owned()
        }
    };
    match error.location() {
        Some(at) => format!("line {}, column {}: {problem}", at.line(), at.column()),
        None => problem,
    }
}
