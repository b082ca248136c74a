//! Finds the pods of a revision, and describes why one is not ready.
//!
//! A description becomes part of the workload's status, so it never contains a container's output or termination message.

use model::Kind;
use model::kinds::daemon_set::revision_hash;
use model::kinds::stateful_set::REVISION;
use model::text::escape_unprintable;
use proto::v1::{ContainerStatus, PodStatus};
use state::State;
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::PodRecord;

/// The exits of one container that count as a crash loop. They take at least seven seconds, so a short wait for a dependency is none.
const CRASH_LOOP_EXITS: i32 = 4;
/// The length of a message that is quoted from a pod's status. Five failures must fit in a status.
const QUOTE_BYTES_MAX: usize = 512;
/// The waiting reasons whose message comes from the agent and quotes no output of the container.
const QUOTED_REASONS: [&str; 6] = [
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerConfigError",
    "ContainerCreating",
];

/// The evidence of a failure.
#[derive(Debug, Default)]
pub(super) struct Finding {
    pub(super) pod: String,
    pub(super) container: String,
    pub(super) message: String,
}

/// Returns the unfinished pods of one revision of a workload, including the terminating ones.
pub fn revision_pods<'a>(
    state: &'a State,
    workload: &ObjectKey,
    revision: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)> + use<'a> {
    let (owner, label) = match workload.kind {
        Kind::Deployment => (
            ObjectKey::new(Kind::ReplicaSet, workload.namespace(), revision),
            None,
        ),
        Kind::DaemonSet => (workload.clone(), Some(revision_hash(revision))),
        _ => (workload.clone(), Some(revision)),
    };
    let owner = state.records().get(&owner);
    let owned = owner
        .into_iter()
        .flat_map(|owner| state.owned_unfinished(owner.uid()));
    let pods = owned.filter_map(|(key, record)| Some((key, record.pod()?.as_ref())));
    pods.filter(move |(_, pod)| {
        label.is_none_or(|label| {
            pod.template
                .labels()
                .get(REVISION)
                .is_some_and(|own| own == label)
        })
    })
}

/// Whether a pod is bound to a node that sends no heartbeats. Its state is no evidence about its revision.
pub(super) fn is_on_lost_node(state: &State, pod: &PodRecord) -> bool {
    pod.is_bound() && !state.is_node_alive(&pod.node)
}

/// Whether the scheduler has found no node for a pod.
pub(crate) fn is_unschedulable(pod: &PodRecord) -> bool {
    !pod.is_bound()
        && conditions::get(&pod.status.decoded().conditions, "PodScheduled")
            .is_some_and(|it| it.reason == "Unschedulable")
}

/// Whether a pod waits for its node, for example for an image or a volume, and none of its programs has failed or is unready.
pub(crate) fn is_waiting_to_start(pod: &PodRecord) -> bool {
    let status = pod.status.decoded();
    let is_failing = |container: &ContainerStatus| {
        container.state.as_ref().is_some_and(|state| {
            (state.running.is_some() && !container.ready)
                || state.terminated.as_ref().is_some_and(|it| it.exit_code != 0)
        })
    };
    status.phase != "Running" && pod.status.restarts == 0 && !containers(&status).any(is_failing)
}

/// Whether a message of [`describe_unready`] reports an image that cannot be pulled. The message outlives its pod.
pub(crate) fn describes_pull_failure(message: &str) -> bool {
    message
        .split_once("is waiting (")
        .is_some_and(|(_, reason)| reason.starts_with("ErrImage") || reason.starts_with("ImagePull"))
}

/// Returns the evidence if one of a pod's containers is in a crash loop.
pub(super) fn crash_loop(key: &ObjectKey, pod: &PodRecord) -> Option<Finding> {
    // The last exit has not led to a restart yet.
    let restarts_min = CRASH_LOOP_EXITS - 1;
    if pod.status.restarts < restarts_min {
        return None;
    }
    let status = pod.status.decoded();
    let looping = containers(&status).find(|container| {
        let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
        container.restart_count >= restarts_min && waiting.is_some_and(|it| it.reason == "CrashLoopBackOff")
    })?;
    Some(container_finding(key, looping))
}

/// Describes why a pod is not ready.
pub(super) fn describe_unready(key: &ObjectKey, pod: &PodRecord) -> Finding {
    let status = pod.status.decoded();
    let has_succeeded = |container: &ContainerStatus| {
        let end = container
            .state
            .as_ref()
            .and_then(|state| state.terminated.as_ref());
        end.is_some_and(|end| end.exit_code == 0)
    };
    if let Some(container) = containers(&status).find(|it| !it.ready && !has_succeeded(it)) {
        return container_finding(key, container);
    }
    let scheduled = conditions::get(&status.conditions, "PodScheduled");
    let problem = match scheduled.filter(|it| !it.message.is_empty()) {
        _ if pod.is_bound() => "is not ready".to_owned(),
        Some(scheduled) => format!("cannot be scheduled: {}", quote(&scheduled.message)),
        None => "cannot be scheduled".to_owned(),
    };
    Finding {
        pod: key.name().to_owned(),
        container: String::new(),
        message: format!("pod {} {problem}", key.name()),
    }
}

/// Shortens a message from another object's status.
pub(super) fn quote(message: &str) -> String {
    escape_unprintable(&message[..message.floor_char_boundary(QUOTE_BYTES_MAX)])
}

fn containers(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses)
}

fn container_finding(key: &ObjectKey, container: &ContainerStatus) -> Finding {
    let state = container.state.as_ref();
    let last_state = container.last_state.as_ref();
    let last_exit = state
        .into_iter()
        .chain(last_state)
        .find_map(|it| it.terminated.as_ref());
    let is_running = state.is_some_and(|state| state.running.is_some());
    let problem = match (state.and_then(|state| state.waiting.as_ref()), last_exit) {
        (Some(waiting), _)
            if QUOTED_REASONS.contains(&waiting.reason.as_str()) && !waiting.message.is_empty() =>
        {
            format!("is waiting ({}): {}", waiting.reason, quote(&waiting.message))
        }
        (_, Some(exit)) => {
            let exits = container.restart_count.saturating_add(i32::from(!is_running));
            let times = if exits > 1 {
                format!("{exits} times, last ")
            } else {
                String::new()
            };
            format!(
                "exited {times}with code {} ({})",
                exit.exit_code,
                quote(&exit.reason)
            )
        }
        (Some(waiting), None) => format!("is waiting ({})", quote(&waiting.reason)),
        (None, None) if container.started == Some(false) => "has not passed its startup probe".to_owned(),
        (None, None) => "is running but has not passed its readiness probe".to_owned(),
    };
    Finding {
        pod: key.name().to_owned(),
        container: container.name.clone(),
        message: format!("container {} of pod {} {problem}", container.name, key.name()),
    }
}
