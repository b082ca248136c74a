//! Builds a pod's status from its actor's state. Pure.

use proto::Timestamp;
use proto::v1::{
    Condition, Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, HostIp, LinuxContainerUser, Pod, PodIp, PodSpec,
    PodStatus,
};

use super::record::{self, ConditionRecord, ContainerRecord, PodRecord, Run, Termination};
use super::view::IsolationVerdict;
use crate::kubelet_logs;
use crate::pod::lifecycle::hook::HookProgress;
use crate::pod::lifecycle::refusal::Refusal;
use crate::pod::plan::{RestartPolicy, Role};

/// The longest message of a container or condition. The status is replicated, so it must stay small.
const MESSAGE_BYTES_MAX: usize = 4_096;
/// The start of every container ID.
const ID_SCHEME: &str = "bulkhead://";
/// Kubernetes' reason for an evicted pod.
pub(crate) const EVICTED: &str = "Evicted";

/// The current state of a container.
#[derive(Clone, Debug)]
pub(crate) struct ContainerInput {
    pub(crate) role: Role,
    /// The following containers may start. For an init container, this means that its part of the initialization is complete.
    pub(crate) unblocks_next: bool,
    pub(crate) state: CurrentState,
    /// The id of its image, if the image is on the node.
    pub(crate) image_id: Option<String>,
}

/// Whether a container is waiting, running or terminated.
#[derive(Clone, Debug)]
pub(crate) enum CurrentState {
    Waiting {
        reason: String,
        message: String,
        next_try: Option<i64>,
    },
    Running(Run),
    /// It will not be restarted.
    Terminated(Termination),
}

/// The inputs of a status.
pub(crate) struct StatusInputs<'a> {
    pub(crate) uid: &'a str,
    pub(crate) pod: &'a Pod,
    /// Init containers first, as in the pod.
    pub(crate) containers: &'a [ContainerInput],
    pub(crate) host_ip: String,
    pub(crate) pod_ip: Option<String>,
    pub(crate) verdict: Option<&'a IsolationVerdict>,
    pub(crate) restart: RestartPolicy,
    pub(crate) now_ms: i64,
}

pub(crate) fn timestamp(ms: i64) -> Timestamp {
    Timestamp {
        seconds: ms.div_euclid(1_000),
        nanos: i32::try_from(ms.rem_euclid(1_000)).unwrap_or(0) * 1_000_000,
    }
}

/// Builds the status, and stores the transition time of each condition in the record.
pub(crate) fn build_status(facts: &StatusInputs<'_>, record: &mut PodRecord) -> PodStatus {
    let default = Default::default();
    let spec = facts.pod.spec.as_ref().unwrap_or(&default);
    let ids = match record.hashed_ids {
        true => ContainerIds::Hashed { uid: facts.uid },
        false => ContainerIds::Path { uid: facts.uid },
    };
    let statuses = |containers: &[Container], roles: &[Role]| -> Vec<ContainerStatus> {
        let of_kind = facts.containers.iter();
        let of_kind = of_kind.filter(|fact| roles.contains(&fact.role));
        containers
            .iter()
            .zip(of_kind)
            .map(|(container, fact)| {
                container_status(ids, container, fact, record.containers.get(&container.name))
            })
            .collect()
    };
    let init = statuses(&spec.init_containers, &[Role::Init, Role::Sidecar]);
    let main = statuses(&spec.containers, &[Role::Main]);
    let ephemeral = statuses(&spec.ephemeral_containers, &[Role::Ephemeral]);
    let all = ContainerStatuses {
        init: init.iter().zip(facts.containers).collect(),
        main: &main,
    };
    // As in the kubelet, an evicted pod is Failed only when none of its containers runs.
    let gone = !init.iter().chain(&main).chain(&ephemeral).any(is_running);
    let evicted = record.evicted.clone().filter(|_| gone);
    let phase = match evicted {
        Some(_) => "Failed".to_owned(),
        None => phase(&all, spec, facts.restart),
    };
    let mut conditions = conditions(facts, &phase, &all);
    // A Job uses this condition to recognize a pod that was not at fault.
    let disrupted = record.evicted.as_ref().filter(|evicted| evicted.by_pressure);
    conditions.extend(
        disrupted.map(|evicted| true_condition("DisruptionTarget", "TerminationByKubelet", &evicted.message)),
    );
    let conditions = conditions
        .into_iter()
        .map(|condition| with_transition_time(record, condition, facts.now_ms))
        .collect();
    let ips = facts.pod_ip.iter().map(|ip| PodIp { ip: ip.clone() });
    PodStatus {
        phase,
        conditions,
        reason: match &evicted {
            Some(evicted) if evicted.reason.is_empty() => EVICTED.to_owned(),
            Some(evicted) => evicted.reason.clone(),
            None => String::new(),
        },
        message: match evicted {
            Some(evicted) => truncate_message(&evicted.message),
            None => terminating_message(spec, facts),
        },
        host_ip: facts.host_ip.clone(),
        pod_ip: facts.pod_ip.clone().unwrap_or_default(),
        pod_i_ps: ips.collect(),
        host_i_ps: vec![HostIp {
            ip: facts.host_ip.clone(),
        }],
        start_time: Some(timestamp(record.seen_ms)),
        init_container_statuses: init,
        container_statuses: main,
        ephemeral_container_statuses: ephemeral,
        nominated_node_name: String::new(),
        resources: None,
        allocated_resources: Default::default(),
        // The controller derives the QoS class from the spec.
        qos_class: String::new(),
        observed_generation: facts.pod.metadata.as_ref().map_or(0, |meta| meta.generation),
    }
}

/// The Pending status of a pod that this node refuses, with the reason. It lists no containers, because there may be any number.
pub(crate) fn build_refused_status(
    pod: &Pod,
    refusal: &Refusal,
    host_ip: String,
    record: &mut PodRecord,
    now_ms: i64,
) -> PodStatus {
    let conditions = ["Initialized", "ContainersReady", "Ready"].map(|kind| {
        let condition = condition(kind, false, refusal.reason, refusal.message.clone());
        with_transition_time(record, condition, now_ms)
    });
    PodStatus {
        phase: "Pending".to_owned(),
        conditions: conditions.into(),
        reason: refusal.reason.to_owned(),
        message: refusal.message.clone(),
        host_i_ps: vec![HostIp { ip: host_ip.clone() }],
        host_ip,
        start_time: Some(timestamp(record.seen_ms)),
        observed_generation: pod.metadata.as_ref().map_or(0, |meta| meta.generation),
        ..PodStatus::default()
    }
}

fn container_status(
    ids: ContainerIds<'_>,
    container: &Container,
    fact: &ContainerInput,
    record: Option<&ContainerRecord>,
) -> ContainerStatus {
    let default = ContainerRecord::default();
    let record = record.unwrap_or(&default);
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone(),
        restart_count: i32::try_from(record.restarts()).unwrap_or(i32::MAX),
        image_id: fact.image_id.clone().unwrap_or_default(),
        started: Some(false),
        user: record.user.as_ref().map(|user| ContainerUser {
            linux: Some(LinuxContainerUser {
                uid: user.uid,
                gid: user.gid,
                supplemental_groups: user.groups.clone(),
            }),
        }),
        ..ContainerStatus::default()
    };
    let last = match &fact.state {
        CurrentState::Waiting {
            reason,
            message,
            next_try,
        } => {
            status.state = Some(ContainerState {
                waiting: Some(ContainerStateWaiting {
                    reason: reason.clone(),
                    message: truncate_message(message),
                    next_try_at: next_try.map(timestamp),
                }),
                ..ContainerState::default()
            });
            record.last_termination()
        }
        CurrentState::Running(run) => {
            status.state = Some(ContainerState {
                running: Some(ContainerStateRunning {
                    started_at: Some(timestamp(run.started_ms)),
                }),
                ..ContainerState::default()
            });
            status.container_id = ids.format(&container.name, run.number);
            status.image_id.clone_from(&run.image_id);
            status.started = Some(run.started);
            status.ready = run.ready && run.started;
            record.last_termination()
        }
        CurrentState::Terminated(end) => {
            status.state = Some(terminated(ids, &container.name, end));
            status.container_id = ids.format(&container.name, end.number);
            status.image_id.clone_from(&end.image_id);
            // An init container is ready after it has succeeded. Other containers are ready only while they run.
            status.ready = fact.role == Role::Init && end.code == 0;
            record.ends.iter().rev().find(|other| other.number < end.number)
        }
    };
    if let Some(last) = last {
        if status.container_id.is_empty() {
            status.container_id = ids.format(&container.name, last.number);
        }
        status.last_state = Some(terminated(ids, &container.name, last));
    }
    status
}

/// The form of a pod's container IDs. It never changes, because clients take a new ID for a restart.
#[derive(Clone, Copy)]
enum ContainerIds<'a> {
    /// 64 hexadecimal digits, as in the name of the log's link.
    Hashed { uid: &'a str },
    /// `UID/CONTAINER-RUN`, for a pod that an agent below schema level 18 has started.
    Path { uid: &'a str },
}

impl ContainerIds<'_> {
    fn format(self, name: &str, number: u32) -> String {
        match self {
            Self::Hashed { uid } => format!("{ID_SCHEME}{}", kubelet_logs::container_id(uid, name, number)),
            Self::Path { uid } => format!("{ID_SCHEME}{uid}/{}", record::run_id(name, number)),
        }
    }
}

/// Whether a reported status has container IDs of the form [`ContainerIds::Path`].
pub(super) fn has_path_ids(status: &PodStatus) -> bool {
    let containers = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses);
    let mut ids = containers.filter_map(|container| container.container_id.strip_prefix(ID_SCHEME));
    ids.any(|id| id.contains('/'))
}

fn terminated(ids: ContainerIds<'_>, name: &str, end: &Termination) -> ContainerState {
    let peak = end.memory_peak.and_then(|bytes| i64::try_from(bytes).ok());
    ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code: end.code,
            signal: end.signal.unwrap_or(0),
            reason: end.reason.clone(),
            message: truncate_message(&end.message),
            started_at: Some(timestamp(end.started_ms)),
            finished_at: Some(timestamp(end.finished_ms)),
            container_id: ids.format(name, end.number),
            oom_victim: end
                .oom
                .iter()
                .find_map(|oom| oom.victim.clone())
                .unwrap_or_default(),
            memory_peak: peak.map(|bytes| model::quantity::Amount::from_units(bytes).to_binary()),
        }),
        ..ContainerState::default()
    }
}

/// Truncates a message at a character boundary.
fn truncate_message(text: &str) -> String {
    let mut end = text.len().min(MESSAGE_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

fn exit_code(status: &ContainerStatus) -> Option<i32> {
    let ended = status.state.as_ref()?.terminated.as_ref()?;
    Some(ended.exit_code)
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// The status message of a terminating pod, which names the containers whose preStop hook is running.
fn terminating_message(spec: &PodSpec, facts: &StatusInputs<'_>) -> String {
    let names = spec.init_containers.iter().chain(&spec.containers);
    let hooked = names.zip(facts.containers).filter(
        |(_, fact)| matches!(&fact.state, CurrentState::Running(run) if matches!(run.pre_stop, HookProgress::Runs { .. })),
    );
    let names: Vec<&str> = hooked.map(|(container, _)| container.name.as_str()).collect();
    match names.is_empty() {
        true => String::new(),
        false => truncate_message(&format!("preStop hook runs: {}", names.join(", "))),
    }
}

/// Containers of a pod.
struct ContainerStatuses<'a> {
    /// Includes the sidecars.
    init: Vec<(&'a ContainerStatus, &'a ContainerInput)>,
    main: &'a [ContainerStatus],
}

impl<'a> ContainerStatuses<'a> {
    fn with_role(&self, role: Role) -> impl Iterator<Item = &'a ContainerStatus> + '_ {
        let init = self.init.iter().filter(move |(_, fact)| fact.role == role);
        init.map(|(status, _)| *status)
    }
}

/// Computes the phase as Kubernetes does ("Pod Lifecycle", getPhase of the kubelet). A sidecar's exit code is ignored, but while a
/// sidecar runs, its pod has not terminated and keeps its resources.
fn phase(all: &ContainerStatuses<'_>, spec: &PodSpec, restart: RestartPolicy) -> String {
    let main = all.main;
    let serves = all.with_role(Role::Sidecar).any(is_running);
    let failed_init = all
        .init
        .iter()
        .zip(&spec.init_containers)
        .any(|((status, fact), container)| {
            let policy = RestartPolicy::parse(&container.restart_policy).unwrap_or(restart);
            fact.role == Role::Init
                && policy == RestartPolicy::Never
                && exit_code(status).is_some_and(|code| code != 0)
        });
    if failed_init && !serves {
        return "Failed".into();
    }
    let has_run = |status: &ContainerStatus| status.last_state.is_some();
    let initialized = all.init.iter().all(|(_, fact)| fact.unblocks_next);
    let waits = main
        .iter()
        .any(|status| !is_running(status) && exit_code(status).is_none() && !has_run(status));
    let began = main.iter().any(|status| is_running(status) || has_run(status));
    if waits || (!initialized && !began) {
        return "Pending".into();
    }
    if !serves && main.iter().all(|status| exit_code(status).is_some()) {
        let well = main.iter().all(|status| exit_code(status) == Some(0));
        return if well { "Succeeded" } else { "Failed" }.into();
    }
    "Running".into()
}

fn condition(kind: &str, holds: bool, reason: &str, message: String) -> Condition {
    Condition {
        r#type: kind.to_owned(),
        status: if holds { "True" } else { "False" }.to_owned(),
        reason: if holds { String::new() } else { reason.to_owned() },
        message: if holds {
            String::new()
        } else {
            truncate_message(&message)
        },
        ..Condition::default()
    }
}

/// A true condition with a reason and a message.
pub(crate) fn true_condition(kind: &str, reason: &str, message: &str) -> Condition {
    Condition {
        status: "True".to_owned(),
        ..condition(kind, false, reason, message.to_owned())
    }
}

fn conditions(facts: &StatusInputs<'_>, phase: &str, all: &ContainerStatuses<'_>) -> Vec<Condition> {
    let names = |list: Vec<&ContainerStatus>| -> String {
        let names: Vec<&str> = list.iter().map(|status| status.name.as_str()).collect();
        names.join(" ")
    };
    let incomplete = all.init.iter().filter(|(_, fact)| !fact.unblocks_next);
    let incomplete: Vec<_> = incomplete.map(|(status, _)| *status).collect();
    let lasting = all.with_role(Role::Sidecar).chain(all.main);
    let unready: Vec<_> = lasting.filter(|status| !status.ready).collect();
    let (reason, message) = match phase {
        "Succeeded" => ("PodCompleted", String::new()),
        "Failed" => ("PodFailed", String::new()),
        _ => (
            "ContainersNotReady",
            format!("containers with unready status: [{}]", names(unready.clone())),
        ),
    };
    let ready = unready.is_empty() && incomplete.is_empty();
    let mut conditions = vec![
        condition(
            "Initialized",
            incomplete.is_empty(),
            "ContainersNotInitialized",
            format!("containers with incomplete status: [{}]", names(incomplete)),
        ),
        condition("ContainersReady", ready, reason, message.clone()),
        condition("Ready", ready, reason, message),
    ];
    if let Some(verdict) = facts.verdict {
        conditions.push(condition(
            "Isolated",
            verdict.weak.is_empty(),
            "WeakerThanSpecified",
            verdict.weak.join("; "),
        ));
    }
    conditions
}

/// Sets a condition's transition time from the record, and updates the record if the status has changed.
pub(crate) fn with_transition_time(
    record: &mut PodRecord,
    mut condition: Condition,
    now_ms: i64,
) -> Condition {
    let known = record.conditions.entry(condition.r#type.clone()).or_default();
    if known.status != condition.status {
        *known = ConditionRecord {
            status: condition.status.clone(),
            since_ms: now_ms,
        };
    }
    condition.last_transition_time = Some(timestamp(known.since_ms));
    condition
}

#[cfg(test)]
mod tests;
