//! The annotations with which a pod controls the backups of its volumes.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::v1::Object;

use super::table::{self, Place};
use crate::InvalidValue;

/// The longest freeze. Most clients wait that long for a response.
pub const FREEZE_LIMIT_MAX: Duration = Duration::from_secs(FREEZE.max);

pub(super) const PRE_HOOK: &str = "bulkhead.io/backup-pre-hook";
pub(super) const POST_HOOK: &str = "bulkhead.io/backup-post-hook";
pub(super) const CONTAINER: &str = "bulkhead.io/backup-hook-container";
pub(super) const HOOK_TIMEOUT: &str = "bulkhead.io/backup-hook-timeout";
pub(super) const FREEZE_LIMIT: &str = "bulkhead.io/backup-freeze-limit";

/// The default and the maximum time of a hook. The maximum allows a database dump.
pub(super) const HOOK: Seconds = Seconds {
    default: 30,
    max: 3600,
};
/// The default and the maximum time of a freeze.
pub(super) const FREEZE: Seconds = Seconds { default: 10, max: 60 };

/// A pod's hooks and limits.
#[derive(Debug, PartialEq, Eq)]
pub struct Hooks {
    /// The command before the files are read. Empty: none.
    pub pre: Vec<String>,
    /// The command afterwards. Empty: none.
    pub post: Vec<String>,
    /// The container of both commands. Empty: the first one.
    pub container: String,
    /// The time limit of each command.
    pub timeout: Duration,
    /// The time limit of the freeze.
    pub freeze_limit: Duration,
}

impl Hooks {
    /// Parses the annotations of a pod. An error has the key and the defect.
    pub fn parse(annotations: &BTreeMap<String, String>) -> Result<Self, (&'static str, InvalidValue)> {
        let command = |key: &'static str| match annotations.get(key) {
            Some(text) => parse_command(text).map_err(|defect| (key, defect.into())),
            None => Ok(Vec::new()),
        };
        let duration = |key: &'static str, seconds: Seconds| match annotations.get(key) {
            Some(text) => seconds.parse(text).map_err(|defect| (key, defect.into())),
            None => Ok(Duration::from_secs(seconds.default)),
        };
        Ok(Self {
            pre: command(PRE_HOOK)?,
            post: command(POST_HOOK)?,
            container: annotations.get(CONTAINER).cloned().unwrap_or_default(),
            timeout: duration(HOOK_TIMEOUT, HOOK)?,
            freeze_limit: duration(FREEZE_LIMIT, FREEZE)?,
        })
    }

    /// Whether the pod has no command.
    pub fn is_empty(&self) -> bool {
        self.pre.is_empty() && self.post.is_empty()
    }
}

/// Whether an object is a pod with one of the annotations, or has a template for such pods.
pub fn is_used_by(object: &Object) -> bool {
    let mut keys = table::keys(|place| place == Place::PodBackup);
    super::pod_metadata(object).is_some_and(|meta| keys.any(|key| meta.annotations.contains_key(key)))
}

/// Whether a change of a pod's annotations makes backups run a new command, or run a command in another container.
pub fn changes_commands(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> bool {
    let is_changed = |key: &str| old.get(key) != new.get(key);
    [PRE_HOOK, POST_HOOK]
        .into_iter()
        .any(|hook| new.contains_key(hook) && (is_changed(hook) || is_changed(CONTAINER)))
}

/// A JSON array is a program with its arguments. Any other text is a shell command, which may start with the test command `[ `.
pub(super) fn parse_command(text: &str) -> Result<Vec<String>, String> {
    let text = text.trim();
    match serde_json::from_str(text) {
        Ok(command) => Ok(command),
        Err(error) if text.starts_with("[\"") => Err(format!("is not a JSON array of strings: {error}")),
        Err(_) => Ok(["/bin/sh", "-c", text].map(str::to_owned).into()),
    }
}

pub(super) struct Seconds {
    default: u64,
    max: u64,
}

impl Seconds {
    pub(super) fn parse(self, text: &str) -> Result<Duration, String> {
        let Self { default, max } = self;
        let seconds = super::rollout::parse_seconds(text).ok().map(i64::unsigned_abs);
        let duration = seconds.filter(|seconds| *seconds <= max).map(Duration::from_secs);
        duration.ok_or_else(|| format!("must be a duration from 1s to {max}s, such as {default}s"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> Hooks {
        Hooks::parse(&[(key.to_owned(), value.to_owned())].into()).expect("a valid annotation")
    }

    #[test]
    fn hook_is_an_argument_list_or_a_shell_command() {
        assert_eq!(parse(PRE_HOOK, r#"["sync", "-f"]"#).pre, ["sync", "-f"]);
        assert_eq!(parse(POST_HOOK, "[ -e a ]").post, ["/bin/sh", "-c", "[ -e a ]"]);
        assert!(parse_command(r#"["sync""#).is_err());
    }

    #[test]
    fn freeze_limit_is_bounded() {
        assert_eq!(parse(FREEZE_LIMIT, "1m").freeze_limit, FREEZE_LIMIT_MAX);
        for invalid in ["61s", "0s", "10", ""] {
            assert!(FREEZE.parse(invalid).is_err(), "{invalid}");
        }
    }
}
