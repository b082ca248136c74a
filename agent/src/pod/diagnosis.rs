//! Explains which isolation layer restricted a container, from the kernel's evidence.
//!
//! The findings about a run that has exited are computed once and stored in the pod's record, so they survive restarts of the container
//! and of the agent. The findings about a running container are computed on request. Nothing is polled, logged or sent to Raft.
//!
//! `syscalls` and `limits` interpret the monitor's counters. `output` interprets a program's error messages, but only those that the
//! container's `confinement` confirms. `selinux` and `apparmor` interpret the node's `audit_log`.

mod apparmor;
mod audit_log;
mod confinement;
mod file_capabilities;
mod finding;
mod limits;
mod output;
mod selinux;
mod syscalls;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use proto::v1::{Container, Pod};
use rpc::v1::{AuditedSyscalls, Diagnosis, IsolationFinding};
use runtime::cgroup::Layout;
use runtime::monitor::protocol::{EVIDENCE_MIN_VERSION, Evidence};
use runtime::spec::{ContainerSpec, SandboxSpec};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::actor::{find_container, now};
use super::isolation::IsolationError;
use super::lifecycle::termination_message;
use super::monitor::{Client, MonitorError};
use super::state::record::{PodRecord, Termination};
use super::state::view::{ContainerHandle, RunningContainer, View};
use apparmor::AccessErrors;
use confinement::Confinement;
use finding::Finding;

/// The part of a container's log that is searched for error messages.
const OUTPUT_LINES_MAX: usize = 200;
const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// After a container has run this long, the findings about its previous run are only informational.
const RECOVERED_AFTER_MS: i64 = 120_000;

/// Limits concurrent diagnoses. They read logs on the blocking threads, which the steps of all pods need too.
static DIAGNOSES: Semaphore = Semaphore::const_new(2);

/// The stored diagnosis of a run that has exited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RunDiagnosis {
    findings: Vec<Finding>,
    /// The SELinux label of a failed run. Its denials are read on request, because auditd writes them with a delay.
    selinux_label: Option<String>,
    /// The errors of a failed run with an AppArmor profile. Its denials are also read on request.
    #[serde(skip_serializing_if = "Option::is_none")]
    access_errors: Option<AccessErrors>,
}

/// A run of a container, and the sources of evidence about it.
pub(crate) struct RunInputs {
    pub(crate) pod: Arc<Pod>,
    pub(crate) container: String,
    pub(crate) spec: Arc<ContainerSpec>,
    pub(crate) sandbox: Option<Arc<SandboxSpec>>,
    pub(crate) evidence: Evidence,
    pub(crate) log: Option<PathBuf>,
}

/// The input of the functions that produce findings.
struct RunFacts<'a> {
    pod: &'a Pod,
    container: &'a Container,
    spec: &'a ContainerSpec,
    evidence: &'a Evidence,
    confinement: Confinement,
    /// The end of the log, followed by the last exec error.
    output: String,
}

/// The recorded past of a container.
#[derive(Clone, Debug)]
pub(crate) struct ContainerHistory {
    name: String,
    last_run: Option<PastRun>,
    audited: Option<BTreeMap<String, u64>>,
}

#[derive(Clone, Debug)]
struct PastRun {
    diagnosis: RunDiagnosis,
    has_failed: bool,
    started_ms: i64,
    finished_ms: i64,
}

impl RunInputs {
    /// Diagnoses a run that has exited. Returns `None` if there is nothing to store. Blocks.
    pub(crate) fn diagnose_exited(&self, has_failed: bool) -> Option<Box<RunDiagnosis>> {
        let (findings, access_errors) =
            self.findings(Confinement::from_spec(&self.spec, self.sandbox.as_deref()));
        let diagnosis = RunDiagnosis {
            findings,
            access_errors: access_errors.filter(|_| has_failed),
            selinux_label: selinux::label(&self.spec).filter(|_| has_failed),
        };
        (diagnosis != RunDiagnosis::default()).then(|| Box::new(diagnosis))
    }

    /// Diagnoses a running container. Blocks.
    fn diagnose_running(&self, pid: i32, layout: &Layout, started_ms: i64) -> Vec<Finding> {
        let confinement = Confinement::from_kernel(pid, layout, &self.spec).unwrap_or_else(|error| {
            tracing::debug!(pid, %error, "failed to read a container's confinement; it may have exited");
            Confinement::from_spec(&self.spec, self.sandbox.as_deref())
        });
        let (mut findings, access_errors) = self.findings(confinement);
        findings.extend(access_errors.and_then(|errors| errors.finding(started_ms..=i64::MAX)));
        let label = selinux::label(&self.spec);
        findings.extend(label.and_then(|label| selinux::finding(&label, started_ms..=i64::MAX)));
        findings
    }

    fn findings(&self, confinement: Confinement) -> (Vec<Finding>, Option<AccessErrors>) {
        let Some(container) = find_container(&self.pod, &self.container) else {
            return (Vec::new(), None);
        };
        let texts = [
            self.log.as_deref().and_then(read_output),
            self.evidence.exec_error.clone(),
        ];
        let facts = RunFacts {
            pod: &self.pod,
            container,
            spec: &self.spec,
            evidence: &self.evidence,
            confinement,
            output: Vec::from_iter(texts.into_iter().flatten()).join("\n"),
        };
        let mut findings = output::findings(&facts);
        findings.extend(limits::findings(&facts));
        findings.extend(syscalls::findings(&facts));
        (findings, AccessErrors::collect(&facts))
    }
}

fn read_output(log: &Path) -> Option<String> {
    let tail = termination_message::read_last_lines(log, OUTPUT_LINES_MAX, OUTPUT_BYTES_MAX);
    let output = tail.unwrap_or_else(|error| {
        tracing::warn!(log = %log.display(), %error, "failed to read a container's log for its diagnosis");
        None
    })?;
    let output = output.trim_end();
    (!output.is_empty()).then(|| output.to_owned())
}

/// Returns the past of the containers that have a stored diagnosis or audited calls.
pub(crate) fn histories(record: &PodRecord) -> Vec<ContainerHistory> {
    let past_run = |end: &Termination| {
        Some(PastRun {
            diagnosis: end.diagnosis.as_deref()?.clone(),
            has_failed: end.code != 0,
            started_ms: end.started_ms,
            finished_ms: end.finished_ms,
        })
    };
    let all = record.containers.iter().filter_map(|(name, container)| {
        let last_run = container.last_termination().and_then(past_run);
        (last_run.is_some() || container.audited.is_some()).then(|| ContainerHistory {
            name: name.clone(),
            last_run,
            audited: container.audited.clone(),
        })
    });
    all.collect()
}

/// Adds the counts of audited calls to a total.
pub(crate) fn add_counts(total: &mut BTreeMap<String, u64>, counts: &BTreeMap<String, u64>) {
    for (name, count) in counts {
        let sum = total.entry(name.clone()).or_default();
        *sum = sum.saturating_add(*count);
    }
}

/// A running container with its monitor's evidence.
struct CurrentRun {
    inputs: RunInputs,
    pid: i32,
    started_ms: i64,
}

/// Diagnoses the current and the previous run of each container. Findings that quote a program's output need `with_output`.
pub(super) async fn diagnose(view: &View, with_output: bool) -> Result<Diagnosis, IsolationError> {
    let (pod, layout, sandbox, running, handles, histories) = {
        let seen = view.lock();
        let (running, handles) = (seen.running.clone(), seen.containers.clone());
        let (layout, sandbox) = (seen.layout.clone(), seen.sandbox.clone());
        (
            seen.pod.clone(),
            layout,
            sandbox,
            running,
            handles,
            seen.histories.clone(),
        )
    };
    let mut current = Vec::new();
    for RunningContainer { name, pid, spec, .. } in running {
        let (Some(pod), Some(handle)) = (&pod, handles.iter().find(|handle| handle.name == name)) else {
            continue;
        };
        let (evidence, started_ms) = match query_monitor(handle, &spec.id).await {
            Ok(found) => found,
            // The run was removed meanwhile.
            Err(error) if error.has_monitor_exited() || matches!(error, MonitorError::Failed { .. }) => {
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let inputs = RunInputs {
            pod: Arc::clone(pod),
            container: name,
            spec,
            sandbox: sandbox.clone(),
            evidence,
            log: handle.run.map(|run| handle.log(run)),
        };
        current.push(CurrentRun {
            inputs,
            pid,
            started_ms,
        });
    }
    let permit = DIAGNOSES
        .acquire()
        .await
        .map_err(|_| IsolationError::Interrupted)?;
    let combined = tokio::task::spawn_blocking(move || {
        let _permit = permit; // the task keeps running if the client disconnects
        Diagnosis {
            audited: audited_syscalls(&histories, &current),
            findings: all_findings(histories, &current, layout.as_deref(), with_output),
            is_final: false,
        }
    });
    combined.await.map_err(|_| IsolationError::Interrupted)
}

/// Returns the evidence about a run and its start time. A monitor from before an upgrade has no evidence.
async fn query_monitor(handle: &ContainerHandle, id: &str) -> Result<(Evidence, i64), MonitorError> {
    let mut client = Client::connect(&handle.monitor_dir).await?;
    let state = client.state(None, Duration::ZERO).await?;
    let run = state.containers.iter().find(|run| run.id == id);
    let evidence = match state.version >= EVIDENCE_MIN_VERSION {
        true => client.evidence(id).await?,
        false => Evidence::default(),
    };
    Ok((evidence, run.map_or_else(now, |run| run.started_ms)))
}

fn audited_syscalls(histories: &[ContainerHistory], current: &[CurrentRun]) -> Vec<AuditedSyscalls> {
    let past = histories.iter().map(|history| (&history.name, &history.audited));
    let present = current
        .iter()
        .map(|run| (&run.inputs.container, &run.inputs.evidence.audited));
    let mut totals: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
    for (container, counts) in past.chain(present) {
        if let Some(counts) = counts {
            add_counts(totals.entry(container.clone()).or_default(), counts);
        }
    }
    let totals = totals.into_iter();
    totals
        .map(|(container, counts)| AuditedSyscalls { container, counts })
        .collect()
}

/// Returns the findings about the previous runs, followed by those about the current runs that do not repeat them.
fn all_findings(
    histories: Vec<ContainerHistory>,
    current: &[CurrentRun],
    layout: Option<&Layout>,
    with_output: bool,
) -> Vec<IsolationFinding> {
    let is_visible = |finding: &Finding| with_output || !finding.quotes_output;
    let mut all = Vec::new();
    for ContainerHistory { name, last_run, .. } in histories {
        let Some(past) = last_run else { continue };
        let run = current.iter().find(|run| run.inputs.container == name);
        let has_recovered = run.is_some_and(|run| now().saturating_sub(run.started_ms) >= RECOVERED_AFTER_MS);
        let RunDiagnosis {
            mut findings,
            selinux_label,
            access_errors,
        } = past.diagnosis;
        findings.extend(access_errors.and_then(|errors| errors.finding(past.started_ms..=past.finished_ms)));
        findings.extend(
            selinux_label.and_then(|label| selinux::finding(&label, past.started_ms..=past.finished_ms)),
        );
        let note = if past.has_failed {
            "in the last run, which failed"
        } else {
            "in the last run"
        };
        for finding in findings.into_iter().filter(is_visible) {
            all.push(finding.into_api(&name, note, past.has_failed && !has_recovered));
        }
    }
    for run in current {
        let findings = layout.map(|layout| run.inputs.diagnose_running(run.pid, layout, run.started_ms));
        for finding in findings.into_iter().flatten().filter(is_visible) {
            let finding = finding.into_api(&run.inputs.container, "in the current run", false);
            let same = all.iter_mut().find(|known: &&mut IsolationFinding| {
                (&known.container, &known.reason, &known.fix)
                    == (&finding.container, &finding.reason, &finding.fix)
            });
            match same {
                Some(known) if known.severity == finding.severity => *known = finding,
                Some(_) => {} // the finding about the failed run is more important
                None => all.push(finding),
            }
        }
    }
    all
}

#[cfg(test)]
mod tests;
