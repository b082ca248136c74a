//! Secret: confidential keys and values. Each type requires the same keys as in Kubernetes ("Types of Secret").

use proto::v1::Secret;

use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::{CONFIG_BYTES_MAX, Errors};
use crate::{default, name};

/// The keys that a type requires: all of a list, or at least one.
enum RequiredKeys {
    All(&'static [&'static str]),
    Any(&'static [&'static str]),
    /// One key, whose value must be JSON.
    Json(&'static str),
}

/// The types with required keys. Any other type is user-defined.
const TYPES: &[(&str, RequiredKeys)] = &[
    ("kubernetes.io/tls", RequiredKeys::All(&["tls.crt", "tls.key"])),
    (
        "kubernetes.io/basic-auth",
        RequiredKeys::Any(&["username", "password"]),
    ),
    ("kubernetes.io/ssh-auth", RequiredKeys::All(&["ssh-privatekey"])),
    ("kubernetes.io/dockercfg", RequiredKeys::Json(".dockercfg")),
    (
        "kubernetes.io/dockerconfigjson",
        RequiredKeys::Json(".dockerconfigjson"),
    ),
];
/// The type of a Secret into which the cluster writes a ServiceAccount token that does not expire.
pub const TOKEN_TYPE: &str = "kubernetes.io/service-account-token";
/// The key of the token in such a Secret.
pub const TOKEN_KEY: &str = "token";
/// The annotation that names the ServiceAccount of a token Secret.
pub const ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
/// The annotation in which the cluster records the uid of that ServiceAccount.
pub const ACCOUNT_UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// Returns the name of a token Secret's ServiceAccount; `None` for other Secrets.
pub fn token_account(secret: &Secret) -> Option<&str> {
    let meta = secret.metadata.as_ref().filter(|_| secret.r#type == TOKEN_TYPE)?;
    meta.annotations.get(ACCOUNT_NAME_ANNOTATION).map(String::as_str)
}

impl KindRules for Secret {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "secrets",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::Edit, // `view` must not expose Secrets
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        default::set_if_empty(&mut self.r#type, default::SECRET_TYPE);
        merge_string_data(self);
    }

    fn validate(&self, errors: &mut Errors) {
        let mut bytes = 0;
        for (key, value) in &self.data {
            bytes += value.len();
            errors.check(format!("data[{key}]"), name::validate_config_key(key));
        }
        if bytes > CONFIG_BYTES_MAX {
            let message = format!("has {bytes} bytes, at most {CONFIG_BYTES_MAX} are allowed");
            errors.add("data", message);
        }
        if self.r#type == TOKEN_TYPE && token_account(self).is_none_or(str::is_empty) {
            errors.missing(format!("metadata.annotations[{ACCOUNT_NAME_ANNOTATION}]"));
        }
        let Some((kind, keys)) = TYPES.iter().find(|(name, _)| *name == self.r#type) else {
            return;
        };
        let has = |key: &&str| self.data.contains_key(*key);
        match keys {
            RequiredKeys::All(keys) => {
                for key in keys.iter().filter(|key| !has(key)) {
                    errors.add_required(format!("data[{key}]"), format!("is required by type {kind}"));
                }
            }
            RequiredKeys::Any(keys) if !keys.iter().any(has) => {
                let message = format!("type {kind} needs one of {}", keys.join(" and "));
                errors.add("data", message);
            }
            RequiredKeys::Any(_) => {}
            // Check only the JSON syntax, and keep the content out of the error message.
            RequiredKeys::Json(key) => match self.data.get(*key) {
                None => errors.add_required(format!("data[{key}]"), format!("is required by type {kind}")),
                Some(value) if serde_json::from_slice::<serde_json::Value>(value).is_err() => {
                    errors.add(format!("data[{key}]"), "is not JSON");
                }
                Some(_) => {}
            },
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if before.r#type != self.r#type {
            let message = format!(
                "cannot change from {}; delete the secret and create it again",
                before.r#type
            );
            errors.add("type", message);
        }
        if before.immutable != Some(true) {
            return;
        }
        let message = "cannot change: immutable is true; delete the secret and create it again";
        if self.immutable != Some(true) {
            errors.add_forbidden("immutable", message);
        }
        if before.data != self.data {
            errors.add_forbidden("data", message);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("TYPE", &self.r#type),
            cell("DATA", self.data.len()),
            rules::age_cell(self, now),
        ]
    }
}

/// Moves `stringData` into `data`.
pub(crate) fn merge_string_data(secret: &mut Secret) {
    let written = std::mem::take(&mut secret.string_data);
    let bytes = written.into_iter().map(|(key, value)| (key, value.into_bytes()));
    secret.data.extend(bytes);
}
