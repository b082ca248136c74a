//! Repeats the host checks in the running agent, and reports their findings as node conditions.

use std::time::Duration;

use base::Backoff;
use model::status::node_problems::{self, HOST_DEGRADED, NETWORK_DEGRADED};
use runtime::cgroup::Layout;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::facts::Trials;
use super::{Finding, Severity, judge, observe};
use crate::host::clock_skew::ClockSkew;
use crate::node_conditions::{NodeConditions, Problem};
use crate::settings::Settings;

/// The longest time between two checks. On a healthy host, a check takes a few dozen system calls.
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The checks are more frequent after a start or a change, when the machine is booting or under repair.
const BACKOFF: Backoff = Backoff::from_millis(1_000, INTERVAL_MAX.as_millis() as i64);
/// How long the agent's start waits for the first check. A restart must stay well within the node's lease.
const FIRST_CHECK_WAIT: Duration = Duration::from_millis(1_500);

/// Starts the checks, which run until the result is dropped. It waits briefly for the first check, so that the first status of a faulty
/// node does not attract pods.
pub(crate) async fn start(
    settings: Settings,
    layout: Layout,
    clock_skew: ClockSkew,
    conditions: NodeConditions,
) -> JoinSet<()> {
    let (first_check, finished) = oneshot::channel();
    let mut task = JoinSet::new();
    task.spawn(crate::apparmor::keep_loaded(settings.config_dir.clone()));
    task.spawn(run(settings, layout, clock_skew, conditions, first_check));
    if tokio::time::timeout(FIRST_CHECK_WAIT, finished).await.is_err() {
        tracing::info!("the host checks continue in the background");
    }
    task
}

/// Drops `first_check` after the first check.
async fn run(
    settings: Settings,
    layout: Layout,
    clock_skew: ClockSkew,
    conditions: NodeConditions,
    first_check: oneshot::Sender<()>,
) {
    let mut first_check = Some(first_check);
    let (mut trials, mut reported, mut unchanged) = (Trials::new(), None, 0_u32);
    loop {
        let (settings, layout, earlier) = (settings.clone(), layout.clone(), trials.clone());
        let early_report = first_check.is_some().then(|| conditions.clone());
        let observation = move || {
            let mut facts = observe::periodic_facts(&settings, &layout);
            // On a slow machine, the trials can outlast `FIRST_CHECK_WAIT`.
            if let Some(conditions) = early_report {
                report(&judge::judge(&facts), &conditions);
            }
            facts.trials = observe::repeat_trials(&settings, observe::SCRATCH, earlier);
            facts
        };
        match tokio::task::spawn_blocking(observation).await {
            Ok(mut facts) => {
                facts.clock_skew = clock_skew.direction();
                let findings = judge::judge(&facts);
                if reported.as_ref() != Some(&findings) {
                    report(&findings, &conditions);
                    (reported, unchanged) = (Some(findings), 0);
                }
                trials = facts.trials;
            }
            Err(error) => tracing::error!(%error, "the host checks failed"),
        }
        drop(first_check.take());
        tokio::time::sleep(BACKOFF.delay(unchanged)).await;
        unchanged = unchanged.saturating_add(1);
    }
}

fn report(findings: &[Finding], conditions: &NodeConditions) {
    let (skipped, faults): (Vec<&Finding>, Vec<&Finding>) =
        findings.iter().partition(|it| it.severity == Severity::Skipped);
    for finding in skipped {
        tracing::info!(cause = finding.cause, "a host check has no result yet");
    }
    for name in node_problems::ALL
        .into_iter()
        .filter(|name| *name != NETWORK_DEGRADED)
    {
        let own = Vec::from_iter(
            faults
                .iter()
                .filter(|it| it.blocking_condition.unwrap_or(HOST_DEGRADED) == name),
        );
        let message =
            Vec::from_iter(own.iter().map(|it| format!("{}; {}", it.cause, it.fix))).join(". Also, ");
        conditions.set(
            name,
            own.first().map(|worst| Problem {
                reason: worst.reason,
                message,
            }),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::facts::{Facts, KernelFeature, Outcome};
    use super::*;

    #[test]
    fn conditions_follow_the_faults_and_ignore_inconclusive_trials() {
        let conditions = NodeConditions::default();
        conditions.set(
            NETWORK_DEGRADED,
            Some(Problem {
                reason: "Other",
                message: String::new(),
            }),
        );
        let types_after = |facts: Facts| {
            report(&judge::judge(&facts), &conditions);
            Vec::from_iter(conditions.current().into_iter().map(|it| it.r#type))
        };
        let faulty = Facts {
            missing_controllers: vec!["memory"],
            noexec_directory: Some("/data".into()),
            ..Facts::default()
        };
        assert_eq!(
            types_after(faulty),
            [HOST_DEGRADED, "MemoryCgroupUnavailable", NETWORK_DEGRADED]
        );
        let trials = [(
            KernelFeature::Overlay,
            Outcome::Inconclusive("out of memory".to_owned()),
        )]
        .into();
        assert_eq!(
            types_after(Facts {
                trials,
                ..Facts::default()
            }),
            [NETWORK_DEGRADED]
        );
    }
}
