//! The annotations with which a pod controls the backups of its volumes.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::v1::Object;

use super::isolation;

/// The annotation keys on a pod or pod template.
pub(crate) const ANNOTATIONS: [&str; 5] = [PRE_HOOK, POST_HOOK, CONTAINER, HOOK_TIMEOUT, FREEZE_LIMIT];
/// The longest freeze. Most clients wait that long for a response.
pub const FREEZE_LIMIT_MAX: Duration = Duration::from_secs(FREEZE_SECONDS.1);

const PRE_HOOK: &str = "bulkhead.io/backup-pre-hook";
const POST_HOOK: &str = "bulkhead.io/backup-post-hook";
const CONTAINER: &str = "bulkhead.io/backup-hook-container";
const HOOK_TIMEOUT: &str = "bulkhead.io/backup-hook-timeout";
const FREEZE_LIMIT: &str = "bulkhead.io/backup-freeze-limit";

/// The default and the maximum time of a hook. The maximum allows a database dump.
const HOOK_SECONDS: (u64, u64) = (30, 3600);
/// The default and the maximum time of a freeze.
const FREEZE_SECONDS: (u64, u64) = (10, 60);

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
    pub fn parse(annotations: &BTreeMap<String, String>) -> Result<Self, (&'static str, String)> {
        Ok(Self {
            pre: parse_command(annotations, PRE_HOOK)?,
            post: parse_command(annotations, POST_HOOK)?,
            container: annotations.get(CONTAINER).cloned().unwrap_or_default(),
            timeout: parse_duration(annotations, HOOK_TIMEOUT, HOOK_SECONDS)?,
            freeze_limit: parse_duration(annotations, FREEZE_LIMIT, FREEZE_SECONDS)?,
        })
    }

    /// Whether the pod has no command.
    pub fn is_empty(&self) -> bool {
        self.pre.is_empty() && self.post.is_empty()
    }
}

/// Whether an object is a pod with one of the annotations, or has a template for such pods.
pub fn is_used_by(object: &Object) -> bool {
    let meta = object.object.as_ref().and_then(isolation::pod_metadata);
    meta.is_some_and(|meta| ANNOTATIONS.iter().any(|key| meta.annotations.contains_key(*key)))
}

/// Whether a change of a pod's annotations makes backups run a new command, or run a command in another container.
pub fn changes_commands(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> bool {
    let is_changed = |key: &str| old.get(key) != new.get(key);
    [PRE_HOOK, POST_HOOK]
        .into_iter()
        .any(|hook| new.contains_key(hook) && (is_changed(hook) || is_changed(CONTAINER)))
}

/// Validates the value of one annotation.
pub(crate) fn validate(key: &str, value: &str) -> Result<(), String> {
    let parsed = Hooks::parse(&[(key.to_owned(), value.to_owned())].into());
    parsed.map(drop).map_err(|(_, defect)| defect)
}

/// A JSON array is a program with its arguments. Any other text is a shell command, which may start with the test command `[ `.
fn parse_command(
    annotations: &BTreeMap<String, String>,
    key: &'static str,
) -> Result<Vec<String>, (&'static str, String)> {
    let Some(text) = annotations.get(key).map(|text| text.trim()) else {
        return Ok(Vec::new());
    };
    match serde_json::from_str(text) {
        Ok(command) => Ok(command),
        Err(error) if text.starts_with("[\"") => {
            Err((key, format!("is not a JSON array of strings: {error}")))
        }
        Err(_) => Ok(["/bin/sh", "-c", text].map(str::to_owned).into()),
    }
}

fn parse_duration(
    annotations: &BTreeMap<String, String>,
    key: &'static str,
    (default, max): (u64, u64),
) -> Result<Duration, (&'static str, String)> {
    let Some(text) = annotations.get(key) else {
        return Ok(Duration::from_secs(default));
    };
    let seconds = super::rollout::parse_seconds(text).ok().map(i64::unsigned_abs);
    let seconds = seconds.filter(|seconds| *seconds <= max);
    let defect = || {
        (
            key,
            format!("must be a duration from 1s to {max}s, such as {default}s"),
        )
    };
    seconds.map(Duration::from_secs).ok_or_else(defect)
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
        assert!(validate(PRE_HOOK, r#"["sync""#).is_err());
    }

    #[test]
    fn freeze_limit_is_bounded() {
        assert_eq!(parse(FREEZE_LIMIT, "1m").freeze_limit, FREEZE_LIMIT_MAX);
        for invalid in ["61s", "0s", "10", ""] {
            assert!(validate(FREEZE_LIMIT, invalid).is_err(), "{invalid}");
        }
    }
}
