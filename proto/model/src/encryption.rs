//! Whether what pods send to other nodes is encrypted: how people say it, for the whole cluster.

use std::collections::BTreeMap;

use crate::schema;

/// The annotation that says it.
pub const ANNOTATION: &str = "bulkhead.io/encryption";
/// Any text. With another one nodes change to their next keys.
pub const KEYS: &str = "bulkhead.io/encryption-keys";
/// The namespace that has both. Every cluster has this one, and it never goes.
pub const NAMESPACE: &str = "kube-system";
/// What asks for it, once every node is able to; `none` switches it off.
pub const ASKED: &str = "wireguard";

/// Longest text of `KEYS`: it is noted when it is done.
const KEYS_BYTES_MAX: usize = 64;

/// Whether the annotations of the namespace ask for it; none where they leave it as it is.
pub fn is_asked(annotations: &BTreeMap<String, String>) -> Option<bool> {
    annotations.get(ANNOTATION).map(|value| value == ASKED)
}

/// Whether one of the two annotations can have this value.
pub(crate) fn check(annotation: &str, value: &str) -> Result<(), String> {
    match annotation {
        KEYS if value.len() > KEYS_BYTES_MAX => Err(format!(
            "has {} bytes, at most {KEYS_BYTES_MAX} are allowed",
            value.len()
        )),
        KEYS => Ok(()),
        _ => schema::one_of(value, &[ASKED, "none"]),
    }
}
