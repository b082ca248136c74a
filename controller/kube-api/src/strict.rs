//! Errors about unknown and duplicate fields, in the words that Kubernetes clients match (apimachinery, pkg/runtime/error.go).

use model::Kind;
use model::client_view::{self, Parse, UnknownFields, Validation};
use model::encoding::duplicates::duplicate_fields;
use model::encoding::json_size::JsonSize;
use model::read::{self, ManifestError, ManifestErrors};
use model::text::excerpt;
use serde_json::Value;

use crate::failure::{self, Failure};
use crate::query::Query;

/// The start of the parser's message for an unknown field. A hint may follow.
const UNKNOWN_FIELD: &str = "unknown field";
const STRICT: &str = "strict decoding error";

/// Whether the request has `fieldValidation=Strict`.
pub(crate) fn is_requested(uri: &http::Uri) -> bool {
    Query::parse(uri.query().unwrap_or_default()).text("fieldValidation") == "Strict"
}

/// Returns the error for a body that kube-apiserver could not decode either, or none if it has only unsupported fields. Hints and other
/// errors follow the list of unknown fields.
pub(crate) fn decoding_failure(kind: &str, api_version: &str, errors: &ManifestErrors) -> Option<Failure> {
    let (mut unknown, mut hints, mut others) = (Vec::new(), String::new(), Vec::new());
    for error in &errors.errors {
        match (error.message.strip_prefix(UNKNOWN_FIELD), error.path.as_str()) {
            (Some(hint), path) => {
                unknown.push(format!("{UNKNOWN_FIELD} \"{path}\""));
                hints.push_str(hint);
            }
            (None, "") => others.push(error.message.clone()),
            (None, path) => others.push(format!("{path}: {}", error.message)),
        }
    }
    if !unknown.is_empty() {
        others.insert(0, format!("{STRICT}: {}{hints}", unknown.join(", ")));
    }
    let is_decodable = errors.errors.iter().all(ManifestError::is_decodable);
    (!is_decodable).then(|| decoding_error(kind, api_version, &others.join("; ")))
}

/// Rejects a JSON body with a duplicate field. The error also lists the unknown fields of a built-in kind.
pub(crate) fn check_duplicates(text: &[u8], body: &Value) -> Result<(), Failure> {
    if JsonSize::from_value(body).nodes == JsonSize::from_text(text).nodes {
        return Ok(());
    }
    let duplicates = duplicate_fields(text)
        .map_err(|cause| failure::bad_request(format!("the body is not valid JSON: {cause}")))?;
    let [kind, api_version] = ["kind", "apiVersion"].map(|name| body[name].as_str().unwrap_or_default());
    let options = Parse {
        validation: Validation::None,
        unknown_fields: UnknownFields::Drop,
    };
    // The client learns about other errors after it has removed the duplicates.
    let parsed = Kind::from_manifest(api_version, kind).ok();
    let parsed = parsed.and_then(|kind| client_view::parse(kind, body, options).ok());
    let unknown = parsed.iter().flat_map(|manifest| &manifest.dropped);
    let unknown = unknown.map(|path| format!("{UNKNOWN_FIELD} \"{path}\""));
    let duplicates = duplicates
        .iter()
        .map(|path| format!("duplicate field \"{path}\""));
    let problems = format!(
        "{STRICT}: {}",
        Vec::from_iter(unknown.chain(duplicates)).join(", ")
    );
    Err(decoding_error(&excerpt(kind), &excerpt(api_version), &problems))
}

/// Returns the error for the duplicate keys of a YAML body, if there are any.
pub(crate) fn duplicate_keys(yaml: &str) -> Option<Failure> {
    let keys = read::duplicate_keys(yaml).into_iter();
    let lines = keys.map(|(line, key)| format!("\n  line {line}: key \"{key}\" already set in map"));
    let lines = String::from_iter(lines);
    let message = format!("error strict decoding YAML: yaml: unmarshal errors:{lines}");
    (!lines.is_empty()).then(|| failure::bad_request(message))
}

fn decoding_error(kind: &str, api_version: &str, problems: &str) -> Failure {
    let version = api_version.rsplit('/').next().unwrap_or_default();
    let subject = match kind {
        "" => String::new(), // a patch
        kind => format!("{kind} in version \"{version}\" cannot be handled as a {kind}: "),
    };
    failure::bad_request(format!("{subject}{problems}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<(), Value> {
        let body = serde_json::from_str(text).unwrap();
        check_duplicates(text.as_bytes(), &body).map_err(|failure| failure.status()["message"].take())
    }

    #[test]
    fn duplicate_fields_are_listed_after_the_unknown_ones() {
        let body = r#"{"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"size": 1, "paused": true, "paused": false}}"#;
        let expected = "Deployment in version \"v1\" cannot be handled as a Deployment: strict decoding error: \
                        unknown field \"spec.size\", duplicate field \"spec.paused\"";
        assert_eq!(check(body).unwrap_err(), expected);
        assert_eq!(
            check(r#"{"a": [1, -2.5e3, "\"a\": 1"], "b": {"a": null}}"#),
            Ok(())
        );
    }

    #[test]
    fn duplicate_yaml_key_is_reported_with_its_line() {
        let status = duplicate_keys("\nspec:\n  a: 1\n  a: 2\n").unwrap().status();
        let message = status["message"].as_str().unwrap();
        assert!(
            message.ends_with("line 4: key \"a\" already set in map"),
            "{message}"
        );
        assert!(duplicate_keys("a: [").is_none());
    }
}
