//! Secret: confidential keys and values. Each type requires the same keys as in Kubernetes ("Types of Secret").

use proto::v1::Secret;

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::{CONFIG_BYTES_MAX, Errors};
use crate::{default, name};

/// The keys that a type requires: all of a list, or at least one.
enum Keys {
    All(&'static [&'static str]),
    Any(&'static [&'static str]),
    /// One key, whose value must be JSON.
    Json(&'static str),
}

/// The types with required keys. Any other type is user-defined.
const TYPES: &[(&str, Keys)] = &[
    ("kubernetes.io/tls", Keys::All(&["tls.crt", "tls.key"])),
    ("kubernetes.io/basic-auth", Keys::Any(&["username", "password"])),
    ("kubernetes.io/ssh-auth", Keys::All(&["ssh-privatekey"])),
    ("kubernetes.io/dockercfg", Keys::Json(".dockercfg")),
    ("kubernetes.io/dockerconfigjson", Keys::Json(".dockerconfigjson")),
];
/// This type is not supported: the cluster would have to generate its token.
const SERVICE_ACCOUNT: &str = "kubernetes.io/service-account-token";

impl Rules for Secret {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "secrets",
        short: &[],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::Edit, // `view` must not expose Secrets
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {
        default::text(&mut self.r#type, default::SECRET_TYPE);
        string_data(self);
    }

    fn check(&self, errors: &mut Errors) {
        let mut bytes = 0;
        for (key, value) in &self.data {
            bytes += value.len();
            errors.check(format!("data[{key}]"), name::config_key(key));
        }
        if bytes > CONFIG_BYTES_MAX {
            let message = format!("has {bytes} bytes, at most {CONFIG_BYTES_MAX} are allowed");
            errors.add("data", message);
        }
        if self.r#type == SERVICE_ACCOUNT {
            let message =
                format!("{SERVICE_ACCOUNT} is not supported yet; `ctl create token ACCOUNT` makes a token");
            errors.add("type", message);
        }
        let Some((kind, keys)) = TYPES.iter().find(|(name, _)| *name == self.r#type) else {
            return;
        };
        let has = |key: &&str| self.data.contains_key(*key);
        match keys {
            Keys::All(keys) => {
                for key in keys.iter().filter(|key| !has(key)) {
                    errors.add(format!("data[{key}]"), format!("is required by type {kind}"));
                }
            }
            Keys::Any(keys) if !keys.iter().any(has) => {
                let message = format!("type {kind} needs one of {}", keys.join(" and "));
                errors.add("data", message);
            }
            Keys::Any(_) => {}
            // Check only the JSON syntax, and keep the content out of the error message.
            Keys::Json(key) => match self.data.get(*key) {
                None => errors.add(format!("data[{key}]"), format!("is required by type {kind}")),
                Some(value) if serde_json::from_slice::<serde_json::Value>(value).is_err() => {
                    errors.add(format!("data[{key}]"), "is not JSON");
                }
                Some(_) => {}
            },
        }
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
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
            errors.add("immutable", message);
        }
        if before.data != self.data {
            errors.add("data", message);
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name(self),
            cell("TYPE", &self.r#type),
            cell("DATA", self.data.len()),
            rules::age(self, now),
        ]
    }
}

/// Moves `stringData` into `data`.
pub(crate) fn string_data(secret: &mut Secret) {
    let written = std::mem::take(&mut secret.string_data);
    let bytes = written.into_iter().map(|(key, value)| (key, value.into_bytes()));
    secret.data.extend(bytes);
}
