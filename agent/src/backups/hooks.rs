//! The annotations with which a pod controls the backups of its volumes.

use std::collections::BTreeMap;
use std::time::Duration;

const PRE_HOOK: &str = "bulkhead.io/backup-pre-hook";
const POST_HOOK: &str = "bulkhead.io/backup-post-hook";
const CONTAINER: &str = "bulkhead.io/backup-hook-container";
const HOOK_TIMEOUT: &str = "bulkhead.io/backup-hook-timeout";
const FREEZE_LIMIT: &str = "bulkhead.io/backup-freeze-limit";

/// The default and the maximum time of a hook. The maximum allows a database dump.
const HOOK_SECONDS: (u64, u64) = (30, 3600);
/// The default and the maximum time of a freeze. Most clients wait that long for a response.
pub(super) const FREEZE_SECONDS: (u64, u64) = (10, 60);

/// A pod's hooks and limits. An empty command is no hook.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Hooks {
    pub(super) pre: Vec<String>,
    pub(super) post: Vec<String>,
    /// Empty: the first container.
    pub(super) container: String,
    pub(super) timeout: Duration,
    pub(super) freeze_limit: Duration,
}

impl Hooks {
    pub(super) fn parse(annotations: &BTreeMap<String, String>) -> Result<Self, String> {
        Ok(Self {
            pre: parse_command(annotations, PRE_HOOK)?,
            post: parse_command(annotations, POST_HOOK)?,
            container: annotations.get(CONTAINER).cloned().unwrap_or_default(),
            timeout: parse_duration(annotations, HOOK_TIMEOUT, HOOK_SECONDS)?,
            freeze_limit: parse_duration(annotations, FREEZE_LIMIT, FREEZE_SECONDS)?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pre.is_empty() && self.post.is_empty()
    }
}

/// A JSON array is a program with its arguments. Any other text is a shell command, which may start with the test command `[ `.
fn parse_command(annotations: &BTreeMap<String, String>, key: &str) -> Result<Vec<String>, String> {
    let Some(text) = annotations.get(key).map(|text| text.trim()) else {
        return Ok(Vec::new());
    };
    match serde_json::from_str(text) {
        Ok(command) => Ok(command),
        Err(error) if text.starts_with("[\"") => {
            Err(format!("{key} is not a JSON array of strings: {error}"))
        }
        Err(_) => Ok(["/bin/sh", "-c", text].map(str::to_owned).into()),
    }
}

fn parse_duration(
    annotations: &BTreeMap<String, String>,
    key: &str,
    (default, max): (u64, u64),
) -> Result<Duration, String> {
    let Some(text) = annotations.get(key) else {
        return Ok(Duration::from_secs(default));
    };
    let seconds = [('s', 1), ('m', 60), ('h', 3600)]
        .into_iter()
        .find_map(|(unit, factor)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(factor));
    let seconds = seconds.filter(|seconds| (1..=max).contains(seconds));
    seconds
        .map(Duration::from_secs)
        .ok_or_else(|| format!("{key} must be a duration from 1s to {max}s, such as {default}s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> Result<Hooks, String> {
        Hooks::parse(&[(key.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn hook_is_an_argument_list_or_a_shell_command() {
        assert_eq!(parse(PRE_HOOK, r#"["sync", "-f"]"#).unwrap().pre, ["sync", "-f"]);
        assert_eq!(
            parse(POST_HOOK, "[ -e a ]").unwrap().post,
            ["/bin/sh", "-c", "[ -e a ]"]
        );
        assert!(parse(PRE_HOOK, r#"["sync""#).unwrap_err().contains(PRE_HOOK));
    }

    #[test]
    fn freeze_limit_is_bounded() {
        assert_eq!(parse(FREEZE_LIMIT, "1m").unwrap().freeze_limit.as_secs(), 60);
        for invalid in ["61s", "0s", "10", "18446744073709551615h"] {
            assert!(
                parse(FREEZE_LIMIT, invalid)
                    .unwrap_err()
                    .contains("from 1s to 60s"),
                "{invalid}"
            );
        }
    }
}
