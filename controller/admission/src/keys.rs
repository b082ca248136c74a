//! Parses the kinds and keys in requests.

use model::{Kind, default, object};
use proto::state::v1::Key;
use tonic::Status;

/// Validates the key in a request, and fills in the default namespace.
pub fn parse_key(given: Option<&Key>) -> Result<(Kind, Key), Status> {
    let given = given.ok_or_else(|| Status::invalid_argument("the request does not specify an object"))?;
    let kind = parse_kind(&given.kind)?;
    if given.name.is_empty() {
        return Err(Status::invalid_argument(format!(
            "the request does not specify the name of the {kind}"
        )));
    }
    let namespace = match given.namespace.as_str() {
        "" => default::NAMESPACE,
        namespace => namespace,
    };
    Ok((kind, object::make_key(kind, namespace, &given.name)))
}

/// Validates the kind in a request.
pub fn parse_kind(text: &str) -> Result<Kind, Status> {
    Kind::parse(text).map_err(|cause| Status::invalid_argument(cause.to_string()))
}

/// Returns the error message for a missing object.
pub fn not_found_message(kind: Kind, key: &Key) -> String {
    let (kind_name, name) = (kind.singular(), &key.name);
    if kind.namespaced() {
        format!("{kind_name} {name} not found in namespace {}", key.namespace)
    } else {
        format!("{kind_name} {name} not found")
    }
}
