//! Findings from the node's AppArmor denials.
//!
//! Pods share profiles, so a record does not identify its pod. A record counts only if an error message of the container names the same
//! path. A finding therefore never shows a path that only another pod has used.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::RunFacts;
use super::audit_log::{self, TIME_TOLERANCE_MS, decode_name};
use super::finding::{Finding, Remedy};
use super::output::{LINE_BYTES_MAX, words};
use crate::apparmor::{DEFAULT_PROFILE, SHARED_PID_PROFILE};

/// The most error messages that are stored for a run, newest first.
const LINES_MAX: usize = 4;

/// The error messages of a confined run that AppArmor may have caused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AccessErrors {
    profile: String,
    lines: Vec<String>,
    /// The manifest change that unconfines the container.
    patch: String,
}

struct Denial {
    time_ms: i64,
    profile: String,
    operation: String,
    path: String,
}

impl AccessErrors {
    pub(super) fn collect(facts: &RunFacts<'_>) -> Option<Self> {
        let profile = facts.spec.config.process().as_ref()?.apparmor_profile().clone()?;
        // AppArmor returns EACCES, which mount(8) of util-linux reports as `cannot mount ... read-only`.
        let is_error = |line: &&str| {
            line.len() <= LINE_BYTES_MAX
                && (line.to_ascii_lowercase().contains("permission denied") || line.contains("cannot mount"))
        };
        let lines = Vec::from_iter(
            facts
                .output
                .lines()
                .rev()
                .filter(is_error)
                .take(LINES_MAX)
                .map(str::to_owned),
        );
        let fields = "securityContext:\n  appArmorProfile:\n    type: Unconfined\n    localhostProfile: null";
        let patch = Remedy::change_container(String::new(), facts, fields).patch;
        (!lines.is_empty()).then_some(Self {
            profile,
            lines,
            patch,
        })
    }

    /// Searches the node's logs for a denial that explains one of the errors. Blocks.
    pub(super) fn finding(&self, period_ms: RangeInclusive<i64>) -> Option<Finding> {
        self.explain(audit_log::read_records(parse_denial), period_ms)
    }

    fn explain(&self, mut denials: Vec<Denial>, period_ms: RangeInclusive<i64>) -> Option<Finding> {
        let profile = &self.profile;
        let period_ms = period_ms.start().saturating_sub(TIME_TOLERANCE_MS)..=*period_ms.end();
        denials.retain(|denial| denial.profile == *profile && period_ms.contains(&denial.time_ms));
        let (line, Denial { operation, path, .. }) = self.lines.iter().find_map(|line| {
            // The kernel appends a slash to a directory.
            let paths = Vec::from_iter(words(line).map(|word| word.trim_end_matches('/')));
            Some((
                line,
                denials
                    .iter()
                    .rfind(|denial| paths.contains(&denial.path.trim_end_matches('/')))?,
            ))
        })?;
        let remedy = match profile == DEFAULT_PROFILE || profile == SHARED_PID_PROFILE {
            true => Remedy {
                fix: "use a Localhost profile that allows the operation, or run the container unconfined"
                    .to_owned(),
                patch: self.patch.clone(),
            },
            false => Remedy::without_patch(format!(
                "allow the operation in the node's profile {profile} (see aa-logprof)"
            )),
        };
        let summary = format!("the AppArmor profile {profile} denied {operation} on {path}");
        let evidence = vec![
            format!("output: {line}"),
            format!("audit record: denied {operation} on {path}"),
        ];
        Some(Finding {
            quotes_output: true,
            ..Finding::new("apparmor", "AppArmorDenied", summary, evidence, remedy)
        })
    }
}

/// Parses a record as security/apparmor/audit.c writes it.
fn parse_denial(line: &str) -> Option<Denial> {
    let (head, fields) = line.split_once("): apparmor=\"DENIED\" ")?;
    let field = |name| audit_log::field(fields, name).map(decode_name);
    Some(Denial {
        time_ms: audit_log::parse_header(head)?.1,
        profile: field("profile")?,
        operation: field("operation")?,
        path: field("name")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: &str = "5,912,83712345,-;audit: type=1400 audit(1767000000.004:457): apparmor=\"DENIED\" operation=\"mount\" \
        class=\"mount\" info=\"failed mntpnt match\" error=-13 profile=\"bulkhead-default\" name=\"/tmp/\" pid=4712 comm=\"mount\" \
        fstype=\"tmpfs\" srcname=\"none\"";

    #[test]
    fn denial_counts_only_with_the_profile_time_and_path_of_the_run() {
        let errors = AccessErrors {
            profile: DEFAULT_PROFILE.into(),
            lines: vec!["mount: mounting none on /tmp failed: Permission denied".into()],
            patch: String::new(),
        };
        let explain =
            |record: &str| errors.explain(Vec::from_iter(parse_denial(record)), 1_767_000_000_000..=i64::MAX);
        let finding = explain(RECORD).unwrap();
        assert_eq!(
            finding.summary,
            "the AppArmor profile bulkhead-default denied mount on /tmp/"
        );
        assert!(finding.quotes_output);
        for (from, to) in [
            ("/tmp/", "/tmp/of-another-pod"),
            ("/tmp/", "/"),
            ("bulkhead-default", "docker-default"),
            ("DENIED", "ALLOWED"),
            ("(1767", "(1766"),
            ("type=1400", "type=1107"),
        ] {
            assert_eq!(explain(&RECORD.replace(from, to)), None, "{to}");
        }
    }
}
