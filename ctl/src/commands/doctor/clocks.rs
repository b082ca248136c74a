//! Compares the clocks of the controllers and of this machine. Each agent checks its own clock, and reports a skew as `HostDegraded`.

use std::time::Duration;

use model::kinds::node::CLOCK_SKEW_MS_MAX;
use rpc::v1::Member;

use super::finding::{Finding, Severity};

/// Reports each clock that differs from the controllers' median. All clocks, including `own_ms`, were read within `call_duration`.
pub(super) fn judge_clocks(members: &[Member], own_ms: i64, call_duration: Duration) -> Vec<Finding> {
    let reporting = members.iter().filter(|member| member.wall_clock_ms > 0);
    let mut clocks =
        Vec::from_iter(reporting.map(|it| (it.wall_clock_ms, format!("controller/{}", it.name))));
    clocks.sort();
    // With an even number of controllers, this machine's clock decides between the two in the middle.
    let middle = [clocks.len().saturating_sub(1) / 2, clocks.len() / 2];
    let middle = middle.into_iter().filter_map(|index| clocks.get(index));
    let Some((median_ms, reference)) = middle.min_by_key(|(time, _)| time.abs_diff(own_ms)).cloned() else {
        return Vec::new();
    };
    clocks.push((own_ms, "host".to_owned()));
    let limit = Duration::from_millis(CLOCK_SKEW_MS_MAX.unsigned_abs()) + call_duration;
    let findings = clocks.into_iter().filter_map(|(time, subject)| {
        let skew = Duration::from_millis(time.abs_diff(median_ms));
        let direction = if time > median_ms { "ahead of" } else { "behind" };
        let cause = format!(
            "its clock is {} s {direction} the clock of {reference}",
            skew.as_secs()
        );
        let fix =
            "on both machines, install an NTP client such as chrony, and run `timedatectl set-ntp true`";
        (skew > limit).then(|| Finding::new(Severity::Warning, &subject, "ClockSkew", cause).with_fix(fix))
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clocks_that_certainly_differ_from_the_median_are_reported() {
        for (clocks, call_seconds, expected) in [
            (&[100, 101, 160][..], 0, "controller/160"),
            (&[100, 101, 160], 55, ""),
            (&[100, 160], 0, "controller/160"),
            (&[40, 100], 0, "controller/40"),
            (&[160], 0, "host"),
            (&[0, 0, 100], 0, ""),
            (&[0], 0, ""),
        ] {
            let members = Vec::from_iter(clocks.iter().map(|seconds: &i64| Member {
                name: seconds.to_string(),
                wall_clock_ms: seconds * 1_000,
                ..Member::default()
            }));
            let findings = judge_clocks(&members, 100_000, Duration::from_secs(call_seconds));
            assert_eq!(
                String::from_iter(findings.into_iter().map(|it| it.subject)),
                expected,
                "{clocks:?}"
            );
        }
    }
}
