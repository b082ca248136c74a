//! Summarizes a pod for tables: the status of `kubectl get pods` (kubernetes, pkg/printers/internalversion/printers.go,
//! printPod), plus the full reason.

use proto::v1::{Container, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, Pod};

use crate::display::age;
use crate::pod_spec::sidecar;

/// The table summary of a pod.
pub struct Summary {
    /// The number of containers that are running and ready.
    pub ready: usize,
    /// The RESTARTS column. Deviation: the time of the last restart, as in `3 (2m ago)`, is omitted. It would shift the later columns for
    /// scripts that select columns by position.
    pub restarts: i64,
    /// The STATUS column.
    pub status: String,
    /// The REASON column. It may be empty.
    pub reason: String,
}

/// A status and its reason.
type StatusAndReason = (String, String);

/// Summarizes a pod. `now` is in seconds since the Unix epoch.
pub fn summarize(pod: &Pod, now: i64) -> Summary {
    let status = pod.status.clone().unwrap_or_default();
    let holds = |name: &str| {
        let mut conditions = status.conditions.iter();
        conditions.any(|condition| condition.r#type == name && condition.status == "True")
    };
    let scheduled = status.conditions.iter().find(|it| it.r#type == "PodScheduled");
    let word = [
        scheduled
            .map(|condition| condition.reason.as_str())
            .filter(|reason| *reason == "SchedulingGated")
            .unwrap_or_default(),
        &status.reason,
        &status.phase,
        "Pending",
    ];
    let word = word.into_iter().find(|word| !word.is_empty()).unwrap_or_default();
    let mut described = (word.to_owned(), status.message.clone());
    let restarts = |statuses: &[ContainerStatus]| -> i64 {
        let counts = statuses.iter().map(|container| container.restart_count);
        counts.map(i64::from).sum()
    };
    let init = pod.spec.as_ref().map_or(&[][..], |spec| &spec.init_containers);
    let statuses = status.init_container_statuses.iter();
    let sidecars = statuses.filter(|status| is_sidecar(init, status));
    let sidecars: Vec<ContainerStatus> = sidecars.cloned().collect();
    let mut summary = Summary {
        ready: sidecars.iter().filter(|it| is_running(it) && it.ready).count(),
        restarts: restarts(&status.init_container_statuses),
        status: String::new(),
        reason: String::new(),
    };
    let initializing = init_status(&status.init_container_statuses, init, now);
    let begins = initializing.is_some();
    if let Some(begun) = initializing {
        described = begun;
    }
    if !begins || holds("Initialized") {
        summary.restarts = restarts(&sidecars) + restarts(&status.container_statuses);
        let running = status.container_statuses.iter().filter(|it| is_running(it));
        let ready = running.filter(|container| container.ready).count();
        summary.ready += ready;
        described = app_status(
            &status.container_statuses,
            ready > 0,
            holds("Ready"),
            described,
            now,
        );
    }
    (summary.status, summary.reason) = described;
    if summary.reason.is_empty() {
        let pending = status.conditions.iter().find(|condition| {
            condition.status == "False" && matches!(condition.r#type.as_str(), "PodScheduled" | "Isolated")
        });
        summary.reason = pending.map_or_else(String::new, |condition| condition.message.clone());
    }
    let deleted = pod
        .metadata
        .as_ref()
        .is_some_and(|meta| meta.deletion_timestamp.is_some());
    let over = matches!(status.phase.as_str(), "Succeeded" | "Failed");
    if deleted && status.reason == "NodeLost" {
        "Unknown".clone_into(&mut summary.status);
    } else if deleted && !over {
        "Terminating".clone_into(&mut summary.status);
    }
    summary
}

fn is_sidecar(init: &[Container], status: &ContainerStatus) -> bool {
    let mut all = init.iter().filter(|container| sidecar::is_sidecar(container));
    all.any(|container| container.name == status.name)
}

/// Returns the status of the first unfinished init container or unstarted sidecar, or `None` if initialization is complete.
fn init_status(statuses: &[ContainerStatus], init: &[Container], now: i64) -> Option<StatusAndReason> {
    let total = init.len();
    let state = |container: &ContainerStatus| container.state.clone().unwrap_or_default();
    let done = |container: &ContainerStatus| {
        let terminated = state(container).terminated;
        let well = terminated.is_some_and(|it| it.exit_code == 0);
        well || (container.started == Some(true) && is_sidecar(init, container))
    };
    let (number, container) = statuses.iter().enumerate().find(|(_, it)| !done(it))?;
    let state = state(container);
    Some(if let Some(terminated) = &state.terminated {
        (
            format!("Init:{}", termination_status(terminated)),
            describe_termination(terminated),
        )
    } else if let Some(waiting) = state
        .waiting
        .as_ref()
        .filter(|waiting| !matches!(waiting.reason.as_str(), "" | "PodInitializing"))
    {
        (
            format!("Init:{}", waiting.reason),
            describe_waiting(waiting, container, now),
        )
    } else {
        (format!("Init:{number}/{total}"), String::new())
    })
}

/// Derives the status from the app containers; the first container takes precedence. Falls back to `described`.
fn app_status(
    statuses: &[ContainerStatus],
    has_running: bool,
    is_ready: bool,
    described: StatusAndReason,
    now: i64,
) -> StatusAndReason {
    let mut described = described;
    let mut failed = None;
    for container in statuses.iter().rev() {
        let state = container.state.clone().unwrap_or_default();
        if let Some(waiting) = state
            .waiting
            .as_ref()
            .filter(|waiting| !waiting.reason.is_empty())
        {
            described = (waiting.reason.clone(), describe_waiting(waiting, container, now));
        } else if let Some(terminated) = &state.terminated {
            described = (termination_status(terminated), String::new());
            if terminated.exit_code != 0 {
                described.1 = describe_termination(terminated);
                failed = Some(described.clone());
            }
        }
    }
    if described.0 != "Completed" {
        return described;
    }
    // A completed container does not determine the status of a pod that is still running.
    let word = |word: &str| (word.to_owned(), String::new());
    match failed {
        _ if has_running && is_ready => word("Running"),
        Some(failed) => failed,
        None if has_running => word("NotReady"),
        None => described,
    }
}

fn is_running(container: &ContainerStatus) -> bool {
    let state = container.state.as_ref();
    state.is_some_and(|state| state.running.is_some())
}

fn termination_status(terminated: &ContainerStateTerminated) -> String {
    match (terminated.reason.as_str(), terminated.signal) {
        ("", 0) => format!("ExitCode:{}", terminated.exit_code),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

/// Describes why a container is waiting and how it last terminated.
fn describe_waiting(waiting: &ContainerStateWaiting, container: &ContainerStatus, now: i64) -> String {
    // The node's message has the absolute retry time, for readers of the object. Replace it with the remaining time.
    let described = waiting.message.split("; next try at ").next().unwrap_or_default();
    let text = match age::until(waiting.next_try_at.as_ref(), now) {
        next if next.is_empty() => waiting.message.clone(),
        next if described.is_empty() => format!("next try in {next}"),
        next => format!("{described}; next try in {next}"),
    };
    match container
        .last_state
        .as_ref()
        .and_then(|last| last.terminated.as_ref())
    {
        None => text,
        Some(last) if text.is_empty() => format!("last: {}", describe_termination(last)),
        Some(last) => format!("{text}; last: {}", describe_termination(last)),
    }
}

/// Briefly describes how a container terminated.
pub fn describe_termination(terminated: &ContainerStateTerminated) -> String {
    let mut text = match terminated.signal {
        0 => format!("{} (exit code {})", terminated.reason, terminated.exit_code),
        signal => format!("{} (signal {signal})", terminated.reason),
    };
    if !terminated.oom_victim.is_empty() {
        text.push_str(&format!(", killed {}", terminated.oom_victim));
    }
    if !terminated.message.is_empty() {
        text.push_str(": ");
        text.push_str(terminated.message.trim());
    }
    text
}

#[cfg(test)]
mod tests {
    use proto::v1::{Condition, ContainerState, ContainerStateRunning};

    use super::*;

    /// Builds a status from `ready`, `starting`, or a waiting or termination reason, with an optional restart count: `Error=1
    /// x3`.
    fn container(text: &str) -> ContainerStatus {
        let (text, restarts) = text.split_once(" x").unwrap_or((text, "0"));
        let mut state = ContainerState::default();
        match text.split_once('=') {
            Some((reason, code)) => {
                let code = code.parse().unwrap();
                state.terminated = Some(ContainerStateTerminated {
                    reason: reason.to_owned(),
                    exit_code: code,
                    signal: if code > 128 { code - 128 } else { 0 },
                    ..Default::default()
                });
            }
            None if matches!(text, "ready" | "starting") => {
                state.running = Some(ContainerStateRunning::default());
            }
            None => {
                state.waiting = Some(ContainerStateWaiting {
                    reason: text.to_owned(),
                    ..Default::default()
                });
            }
        }
        ContainerStatus {
            ready: text == "ready",
            restart_count: restarts.parse().unwrap(),
            state: Some(state),
            ..Default::default()
        }
    }

    fn pod(phase: &str, conditions: &[&str], init: &[&str], main: &[&str]) -> Pod {
        let mut pod = Pod::default();
        let spec = pod.spec.get_or_insert_default();
        spec.init_containers.resize_with(init.len(), Default::default);
        let status = pod.status.get_or_insert_default();
        phase.clone_into(&mut status.phase);
        let holds = |name: &&str| Condition {
            r#type: (*name).to_owned(),
            status: "True".to_owned(),
            ..Default::default()
        };
        status.conditions = conditions.iter().map(holds).collect();
        status.init_container_statuses = init.iter().map(|text| container(text)).collect();
        status.container_statuses = main.iter().map(|text| container(text)).collect();
        pod
    }

    #[test]
    fn status_column_matches_kubectl() {
        let waits = "PodInitializing";
        let (begun, ready) = (&["Initialized"][..], &["Initialized", "Ready"][..]);
        for (phase, conditions, init, main, word, up, restarts) in [
            ("", &[][..], &[][..], &[][..], "Pending", 0, 0),
            (
                "Pending",
                &[],
                &["Done=0", "starting"],
                &[waits],
                "Init:1/2",
                0,
                0,
            ),
            ("Pending", &[], &[waits, waits], &[waits], "Init:0/2", 0, 0),
            (
                "Pending",
                &[],
                &["CrashLoopBackOff x4"],
                &[waits],
                "Init:CrashLoopBackOff",
                0,
                4,
            ),
            ("Failed", &[], &["Error=1 x2"], &[waits], "Init:Error", 0, 2),
            ("Pending", &[], &["=3"], &[waits], "Init:ExitCode:3", 0, 0),
            ("Pending", &[], &["=137"], &[waits], "Init:Signal:9", 0, 0),
            ("Running", ready, &["Done=0 x5"], &["ready x1"], "Running", 1, 1),
            (
                "Running",
                begun,
                &[],
                &["CrashLoopBackOff x7", "ready"],
                "CrashLoopBackOff",
                1,
                7,
            ),
            ("Running", begun, &[], &["Completed=0", "ready"], "NotReady", 1, 0),
            ("Running", ready, &[], &["Completed=0", "ready"], "Running", 1, 0),
            ("Running", begun, &[], &["Completed=0", "Error=1"], "Error", 0, 0),
            ("Succeeded", begun, &[], &["Completed=0"], "Completed", 0, 0),
            ("Failed", begun, &[], &["=137"], "Signal:9", 0, 0),
        ] {
            let described = summarize(&pod(phase, conditions, init, main), 0);
            let actual = (described.status.as_str(), described.ready, described.restarts);
            assert_eq!(actual, (word, up, restarts), "{phase} {init:?} {main:?}");
        }
    }

    #[test]
    fn deleted_pod_is_terminating_unless_finished() {
        let word = |phase: &str, reason: &str, main: &str| {
            let mut pod = pod(phase, &["Initialized"], &[], &[main]);
            pod.metadata.get_or_insert_default().deletion_timestamp = Some(Default::default());
            reason.clone_into(&mut pod.status.get_or_insert_default().reason);
            summarize(&pod, 0).status
        };
        assert_eq!(word("Running", "", "ready"), "Terminating");
        assert_eq!(word("Running", "NodeLost", "ready"), "Unknown");
        assert_eq!(word("Succeeded", "", "Completed=0"), "Completed");
    }

    #[test]
    fn a_sidecar_counts_once_it_has_started() {
        let described = |sidecar: &str, started, conditions: &[&str]| {
            let mut pod = pod("Running", conditions, &[sidecar], &["ready x1"]);
            let init = &mut pod.spec.as_mut().unwrap().init_containers[0];
            (init.name, init.restart_policy) = ("proxy".to_owned(), sidecar::ALWAYS.to_owned());
            let status = &mut pod.status.as_mut().unwrap().init_container_statuses[0];
            (status.name, status.started) = ("proxy".to_owned(), Some(started));
            let described = summarize(&pod, 0);
            (described.status, described.ready, described.restarts)
        };
        let ready = &["Initialized", "Ready"][..];
        assert_eq!(described("ready x2", true, ready), ("Running".to_owned(), 2, 3));
        assert_eq!(described("starting", true, ready), ("Running".to_owned(), 1, 1));
        assert_eq!(described("starting", false, &[]), ("Init:0/1".to_owned(), 0, 0));
    }

    #[test]
    fn gated_pod_shows_scheduling_gated() {
        let mut pod = pod("Pending", &[], &[], &[]);
        pod.status.get_or_insert_default().conditions = vec![Condition {
            r#type: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: "SchedulingGated".to_owned(),
            message: "Scheduling is blocked".to_owned(),
            ..Default::default()
        }];
        let described = summarize(&pod, 0);
        assert_eq!(
            (described.status.as_str(), described.reason.as_str()),
            ("SchedulingGated", "Scheduling is blocked")
        );
    }
}
