//! Builds and formats the keys of objects.

use model::{Kind, crd};
use proto::state::v1::Key;

/// Returns the key of an object. A cluster-scoped kind gets no namespace.
pub fn key(kind: Kind, namespace: &str, name: String) -> Key {
    let namespace = if kind.namespaced() {
        namespace.to_owned()
    } else {
        String::new()
    };
    Key {
        kind: kind.as_str().to_owned(),
        namespace,
        name,
    }
}

/// Formats a key as `kind/name`.
pub fn display_key(key: &Key) -> String {
    if Kind::from_name(&key.kind).is_some_and(Kind::is_custom) {
        let (definition, name) = crd::split_name(&key.name);
        return format!("{definition}/{name}");
    }
    format!("{}/{}", key.kind.to_lowercase(), key.name)
}
