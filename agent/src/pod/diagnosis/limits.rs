//! Findings about the pids and CPU limits, from the cgroup's counters.

use model::annotations::isolation::{PIDS_LIMIT, PIDS_LIMIT_MAX};
use runtime::cgroup::{CpuThrottling, PidsLimitHits};

use super::RunFacts;
use super::finding::{Finding, Remedy, counted};

/// Throttling is reported from this share of the CPU periods on. The alert `CPUThrottlingHigh` of kubernetes-mixin uses the same share.
const THROTTLED_PERCENT_MIN: u64 = 25;
/// Fewer throttled periods (two seconds) are a burst, such as a program's start.
const THROTTLED_PERIODS_MIN: u64 = 20;

pub(super) fn findings(facts: &RunFacts<'_>) -> impl Iterator<Item = Finding> + use<> {
    let pids = facts.evidence.pids.map(pids_finding);
    let cpu = facts
        .evidence
        .cpu
        .and_then(|throttling| cpu_finding(facts, throttling));
    pids.into_iter().chain(cpu)
}

fn pids_finding(PidsLimitHits { count, limit }: PidsLimitHits) -> Finding {
    let summary = format!(
        "the pids limit of {limit} rejected {} to create a process or thread",
        counted(count, "attempt")
    );
    let evidence = vec![format!("pids.events: max {count}"), format!("pids.max: {limit}")];
    let fix = format!("raise the annotation {PIDS_LIMIT}, unless the program leaks processes or threads");
    let doubled = limit.saturating_mul(2).min(PIDS_LIMIT_MAX.into());
    let remedy = Remedy::annotate(fix, PIDS_LIMIT, &doubled.to_string());
    Finding::new("pids", "PidsLimitReached", summary, evidence, remedy)
}

fn cpu_finding(facts: &RunFacts<'_>, throttling: CpuThrottling) -> Option<Finding> {
    let CpuThrottling {
        periods,
        throttled_periods,
        limit_millis,
    } = throttling;
    let percent = throttled_periods.saturating_mul(100).checked_div(periods)?;
    if percent < THROTTLED_PERCENT_MIN || throttled_periods < THROTTLED_PERIODS_MIN {
        return None;
    }
    let summary =
        format!("the CPU limit of {limit_millis}m throttled it in {percent}% of the periods in which it ran");
    let evidence = vec![format!(
        "cpu.stat: nr_throttled {throttled_periods}, nr_periods {periods}"
    )];
    let fields = format!(
        "resources:\n  limits:\n    cpu: {}m",
        limit_millis.saturating_mul(2)
    );
    let remedy = Remedy::change_container("raise or remove resources.limits.cpu".to_owned(), facts, &fields);
    Some(Finding {
        is_usually_harmless: true, // it delays a program, but no call fails
        ..Finding::new("cpu", "CPUThrottled", summary, evidence, remedy)
    })
}
