//! Summarizes a pod for tables: the status of `kubectl get pods` (kubernetes, pkg/printers/internalversion/printers.go,
//! printPod), plus the full reason.

use proto::v1::{Container, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, Pod};

use crate::{age, sidecar};

/// The table summary of a pod.
pub struct Summary {
    /// The number of containers that are running and ready.
    pub ready: usize,
    /// Deviation: the time of the last restart, as in `3 (2m ago)`, is omitted. It would shift the later columns for scripts that
    /// select columns by position.
    pub restarts: i64,
    /// The STATUS column.
    pub word: String,
    /// The REASON column. It may be empty.
    pub reason: String,
}

/// A status and its reason.
type Said = (String, String);

/// Summarizes a pod. `now` is in seconds since the Unix epoch.
pub fn summary(pod: &Pod, now: i64) -> Summary {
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
    let mut said = (word.to_owned(), status.message.clone());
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
        word: String::new(),
        reason: String::new(),
    };
    let initializing = initializing(&status.init_container_statuses, init, now);
    let begins = initializing.is_some();
    if let Some(begun) = initializing {
        said = begun;
    }
    if !begins || holds("Initialized") {
        summary.restarts = restarts(&sidecars) + restarts(&status.container_statuses);
        let running = status.container_statuses.iter().filter(|it| is_running(it));
        let ready = running.filter(|container| container.ready).count();
        summary.ready += ready;
        said = main(&status.container_statuses, ready > 0, holds("Ready"), said, now);
    }
    (summary.word, summary.reason) = said;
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
        "Unknown".clone_into(&mut summary.word);
    } else if deleted && !over {
        "Terminating".clone_into(&mut summary.word);
    }
    summary
}

fn is_sidecar(init: &[Container], status: &ContainerStatus) -> bool {
    let mut all = init.iter().filter(|container| sidecar::is_one(container));
    all.any(|container| container.name == status.name)
}

/// Returns the status of the first unfinished init container or unstarted sidecar, or `None` if initialization is complete.
fn initializing(statuses: &[ContainerStatus], init: &[Container], now: i64) -> Option<Said> {
    let total = init.len();
    let state = |container: &ContainerStatus| container.state.clone().unwrap_or_default();
    let done = |container: &ContainerStatus| {
        let ended = state(container).terminated;
        let well = ended.is_some_and(|it| it.exit_code == 0);
        well || (container.started == Some(true) && is_sidecar(init, container))
    };
    let (number, container) = statuses.iter().enumerate().find(|(_, it)| !done(it))?;
    let state = state(container);
    Some(if let Some(ended) = &state.terminated {
        (format!("Init:{}", end_word(ended)), end_text(ended))
    } else if let Some(waiting) = state
        .waiting
        .as_ref()
        .filter(|waiting| !matches!(waiting.reason.as_str(), "" | "PodInitializing"))
    {
        (
            format!("Init:{}", waiting.reason),
            waiting_text(waiting, container, now),
        )
    } else {
        (format!("Init:{number}/{total}"), String::new())
    })
}

/// Derives the status from the app containers; the first container takes precedence. Falls back to `said`.
fn main(statuses: &[ContainerStatus], has_running: bool, is_ready: bool, said: Said, now: i64) -> Said {
    let mut said = said;
    let mut failed = None;
    for container in statuses.iter().rev() {
        let state = container.state.clone().unwrap_or_default();
        if let Some(waiting) = state
            .waiting
            .as_ref()
            .filter(|waiting| !waiting.reason.is_empty())
        {
            said = (waiting.reason.clone(), waiting_text(waiting, container, now));
        } else if let Some(ended) = &state.terminated {
            said = (end_word(ended), String::new());
            if ended.exit_code != 0 {
                said.1 = end_text(ended);
                failed = Some(said.clone());
            }
        }
    }
    if said.0 != "Completed" {
        return said;
    }
    // A completed container does not determine the status of a pod that is still running.
    let word = |word: &str| (word.to_owned(), String::new());
    match failed {
        _ if has_running && is_ready => word("Running"),
        Some(failed) => failed,
        None if has_running => word("NotReady"),
        None => said,
    }
}

fn is_running(container: &ContainerStatus) -> bool {
    let state = container.state.as_ref();
    state.is_some_and(|state| state.running.is_some())
}

fn end_word(ended: &ContainerStateTerminated) -> String {
    match (ended.reason.as_str(), ended.signal) {
        ("", 0) => format!("ExitCode:{}", ended.exit_code),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

/// Describes why a container is waiting and how it last terminated.
fn waiting_text(waiting: &ContainerStateWaiting, container: &ContainerStatus, now: i64) -> String {
    // The node's message has the absolute retry time, for readers of the object. Replace it with the remaining time.
    let said = waiting.message.split("; next try at ").next().unwrap_or_default();
    let text = match age::until(waiting.next_try_at.as_ref(), now) {
        next if next.is_empty() => waiting.message.clone(),
        next if said.is_empty() => format!("next try in {next}"),
        next => format!("{said}; next try in {next}"),
    };
    match container
        .last_state
        .as_ref()
        .and_then(|last| last.terminated.as_ref())
    {
        None => text,
        Some(last) if text.is_empty() => format!("last: {}", end_text(last)),
        Some(last) => format!("{text}; last: {}", end_text(last)),
    }
}

/// Briefly describes how a container terminated.
pub fn end_text(ended: &ContainerStateTerminated) -> String {
    let mut text = match ended.signal {
        0 => format!("{} (exit code {})", ended.reason, ended.exit_code),
        signal => format!("{} (signal {signal})", ended.reason),
    };
    if !ended.oom_victim.is_empty() {
        text.push_str(&format!(", killed {}", ended.oom_victim));
    }
    if !ended.message.is_empty() {
        text.push_str(": ");
        text.push_str(ended.message.trim());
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
    fn a_pod_is_called_what_kubernetes_calls_it() {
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
            let said = summary(&pod(phase, conditions, init, main), 0);
            let told = (said.word.as_str(), said.ready, said.restarts);
            assert_eq!(told, (word, up, restarts), "{phase} {init:?} {main:?}");
        }
    }

    #[test]
    fn one_that_is_deleted_ends_unless_it_has_ended() {
        let word = |phase: &str, reason: &str, main: &str| {
            let mut pod = pod(phase, &["Initialized"], &[], &[main]);
            pod.metadata.get_or_insert_default().deletion_timestamp = Some(Default::default());
            reason.clone_into(&mut pod.status.get_or_insert_default().reason);
            summary(&pod, 0).word
        };
        assert_eq!(word("Running", "", "ready"), "Terminating");
        assert_eq!(word("Running", "NodeLost", "ready"), "Unknown");
        assert_eq!(word("Succeeded", "", "Completed=0"), "Completed");
    }

    #[test]
    fn a_sidecar_counts_once_it_has_started() {
        let said = |sidecar: &str, started, conditions: &[&str]| {
            let mut pod = pod("Running", conditions, &[sidecar], &["ready x1"]);
            let init = &mut pod.spec.as_mut().unwrap().init_containers[0];
            (init.name, init.restart_policy) = ("proxy".to_owned(), sidecar::ALWAYS.to_owned());
            let status = &mut pod.status.as_mut().unwrap().init_container_statuses[0];
            (status.name, status.started) = ("proxy".to_owned(), Some(started));
            let said = summary(&pod, 0);
            (said.word, said.ready, said.restarts)
        };
        let ready = &["Initialized", "Ready"][..];
        assert_eq!(said("ready x2", true, ready), ("Running".to_owned(), 2, 3));
        assert_eq!(said("starting", true, ready), ("Running".to_owned(), 1, 1));
        assert_eq!(said("starting", false, &[]), ("Init:0/1".to_owned(), 0, 0));
    }

    #[test]
    fn one_that_waits_for_its_gates_says_so() {
        let mut pod = pod("Pending", &[], &[], &[]);
        pod.status.get_or_insert_default().conditions = vec![Condition {
            r#type: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: "SchedulingGated".to_owned(),
            message: "Scheduling is blocked".to_owned(),
            ..Default::default()
        }];
        let said = summary(&pod, 0);
        assert_eq!(
            (said.word.as_str(), said.reason.as_str()),
            ("SchedulingGated", "Scheduling is blocked")
        );
    }
}
