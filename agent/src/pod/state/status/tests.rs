//! Tests pod phases, conditions and container statuses.

use super::*;
use crate::pod::state::record::Eviction;
use proto::v1::ObjectMeta;
use runtime::monitor::protocol::OomKill;

fn pod(init: &[&str], main: &[&str]) -> Pod {
    let of = |names: &[&str]| {
        names
            .iter()
            .map(|name| Container {
                name: (*name).to_owned(),
                image: "hello:1".into(),
                ..Container::default()
            })
            .collect()
    };
    Pod {
        metadata: Some(ObjectMeta {
            name: "web".into(),
            generation: 2,
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            init_containers: of(init),
            containers: of(main),
            ..PodSpec::default()
        }),
        ..Pod::default()
    }
}

fn input(init: bool, live: CurrentState) -> ContainerInput {
    ContainerInput {
        role: if init { Role::Init } else { Role::Main },
        unblocks_next: matches!(&live, CurrentState::Terminated(end) if end.code == 0),
        state: live,
        image_id: None,
    }
}

fn running(ready: bool) -> CurrentState {
    CurrentState::Running(Run {
        number: 0,
        started_ms: 1_500,
        image_id: "hello@sha256:ab".into(),
        started: true,
        ready,
        ..Run::default()
    })
}

fn waiting(reason: &str) -> CurrentState {
    CurrentState::Waiting {
        reason: reason.into(),
        message: "m".into(),
        next_try: Some(9_000),
    }
}

fn end(number: u32, code: i32) -> Termination {
    Termination {
        number,
        code,
        reason: if code == 0 { "Completed" } else { "Error" }.into(),
        ..Termination::default()
    }
}

fn status_of(
    pod: &Pod,
    containers: &[ContainerInput],
    restart: RestartPolicy,
    record: &mut PodRecord,
) -> PodStatus {
    let facts = StatusInputs {
        uid: "u1",
        pod,
        containers,
        host_ip: "192.0.2.1".into(),
        pod_ip: Some("10.244.0.2".into()),
        verdict: None,
        restart,
        now_ms: 10_000,
    };
    build_status(&facts, record)
}

fn condition_of(status: &PodStatus, kind: &str) -> Condition {
    let found = status
        .conditions
        .iter()
        .find(|condition| condition.r#type == kind);
    found.cloned().unwrap_or_default()
}

#[test]
fn a_pod_is_running_and_ready_when_its_containers_are() {
    let pod = pod(&[], &["a", "b"]);
    let mut record = PodRecord::default();
    let facts = [input(false, running(true)), input(false, running(false))];
    let status = status_of(&pod, &facts, RestartPolicy::Always, &mut record);
    assert_eq!(status.phase, "Running");
    assert_eq!(status.observed_generation, 2);
    let ready = condition_of(&status, "Ready");
    assert_eq!((&*ready.status, &*ready.reason), ("False", "ContainersNotReady"));
    assert!(ready.message.contains("[b]"), "{}", ready.message);
    assert_eq!(condition_of(&status, "Initialized").status, "True");
    let first = &status.container_statuses[0];
    assert_eq!(first.container_id, "bulkhead://u1/a-0");
    assert_eq!(first.image_id, "hello@sha256:ab");
    let facts = [input(false, running(true)), input(false, running(true))];
    let status = status_of(&pod, &facts, RestartPolicy::Always, &mut record);
    assert_eq!(condition_of(&status, "Ready").status, "True");
}

#[test]
fn condition_keeps_its_transition_time() {
    let pod = pod(&[], &["a"]);
    let mut record = PodRecord::default();
    let facts = |ready| [input(false, running(ready))];
    let at = |record: &mut PodRecord, ready, now_ms| {
        let containers = facts(ready);
        let facts = StatusInputs {
            uid: "u1",
            pod: &pod,
            containers: &containers,
            host_ip: String::new(),
            pod_ip: None,
            verdict: None,
            restart: RestartPolicy::Always,
            now_ms,
        };
        let status = build_status(&facts, record);
        condition_of(&status, "Ready")
            .last_transition_time
            .map(|time| time.seconds)
    };
    assert_eq!(at(&mut record, true, 1_000), Some(1));
    assert_eq!(at(&mut record, true, 5_000), Some(1));
    assert_eq!(at(&mut record, false, 6_000), Some(6));
}

#[test]
fn phases_match_kubernetes() {
    let one = pod(&[], &["a"]);
    let with_end = |code| {
        let mut record = PodRecord::default();
        record.container("a").record_termination(end(0, code), 0);
        record
    };
    for (live, restart, record, phase) in [
        (
            waiting("ContainerCreating"),
            RestartPolicy::Always,
            PodRecord::default(),
            "Pending",
        ),
        (
            waiting("ErrImagePull"),
            RestartPolicy::Never,
            PodRecord::default(),
            "Pending",
        ),
        (
            waiting("CrashLoopBackOff"),
            RestartPolicy::Always,
            with_end(1),
            "Running",
        ),
        (
            CurrentState::Terminated(end(0, 0)),
            RestartPolicy::Never,
            with_end(0),
            "Succeeded",
        ),
        (
            CurrentState::Terminated(end(0, 3)),
            RestartPolicy::Never,
            with_end(3),
            "Failed",
        ),
        (
            running(true),
            RestartPolicy::Never,
            PodRecord::default(),
            "Running",
        ),
    ] {
        let mut record = record;
        let status = status_of(&one, &[input(false, live)], restart, &mut record);
        assert_eq!(status.phase, phase);
    }
    let two = pod(&["i"], &["a"]);
    for (live, restart, phase) in [
        (running(true), RestartPolicy::Always, "Pending"),
        (
            CurrentState::Terminated(end(0, 1)),
            RestartPolicy::Never,
            "Failed",
        ),
    ] {
        let facts = [input(true, live), input(false, waiting("PodInitializing"))];
        let status = status_of(&two, &facts, restart, &mut PodRecord::default());
        assert_eq!(status.phase, phase);
        assert_eq!(condition_of(&status, "Initialized").status, "False");
    }
}

#[test]
fn running_sidecar_affects_readiness_and_delays_completion() {
    let pod = pod(&["s"], &["a"]);
    let sidecar = |live, passed| ContainerInput {
        role: Role::Sidecar,
        unblocks_next: passed,
        ..input(true, live)
    };
    for (sidecar, main, restart, phase, ready, initialized) in [
        (
            sidecar(running(true), false),
            waiting("PodInitializing"),
            RestartPolicy::Always,
            "Pending",
            "False",
            "False",
        ),
        (
            sidecar(running(false), true),
            running(true),
            RestartPolicy::Always,
            "Running",
            "False",
            "True",
        ),
        (
            sidecar(running(true), true),
            running(true),
            RestartPolicy::Always,
            "Running",
            "True",
            "True",
        ),
        (
            sidecar(waiting("CrashLoopBackOff"), true),
            running(true),
            RestartPolicy::Always,
            "Running",
            "False",
            "True",
        ),
        (
            sidecar(running(true), true),
            CurrentState::Terminated(end(0, 0)),
            RestartPolicy::Never,
            "Running",
            "False",
            "True",
        ),
        (
            sidecar(CurrentState::Terminated(end(0, 9)), true),
            CurrentState::Terminated(end(0, 0)),
            RestartPolicy::Never,
            "Succeeded",
            "False",
            "True",
        ),
    ] {
        let status = status_of(
            &pod,
            &[sidecar, input(false, main)],
            restart,
            &mut PodRecord::default(),
        );
        let actual = ["Ready", "Initialized"].map(|kind| condition_of(&status, kind).status);
        assert_eq!(
            (&*status.phase, &*actual[0], &*actual[1]),
            (phase, ready, initialized),
            "{status:#?}"
        );
    }
}

#[test]
fn terminating_pod_names_its_running_pre_stop_hooks() {
    let live = CurrentState::Running(Run {
        pre_stop: HookProgress::Runs { since_ms: 5 },
        ..Run::default()
    });
    let facts = [input(false, live), input(false, running(true))];
    let status = status_of(
        &pod(&[], &["a", "b"]),
        &facts,
        RestartPolicy::Always,
        &mut PodRecord::default(),
    );
    assert_eq!(status.message, "preStop hook runs: a");
}

#[test]
fn evicted_pod_is_failed_once_no_container_runs() {
    let pod = pod(&[], &["a", "b"]);
    let message = "Usage of EmptyDir volume \"data\" exceeds the limit \"5Mi\".";
    let mut record = PodRecord {
        evicted: Some(Eviction {
            since_ms: 5,
            message: message.into(),
            ..Eviction::default()
        }),
        ..PodRecord::default()
    };
    let facts = [
        input(false, CurrentState::Terminated(end(0, 0))),
        input(false, running(false)),
    ];
    let status = status_of(&pod, &facts, RestartPolicy::Always, &mut record);
    assert_eq!((&*status.phase, &*status.reason), ("Running", ""));
    // The pod is Failed even if its containers exited successfully or never started.
    for live in [CurrentState::Terminated(end(0, 0)), waiting("ContainerCreating")] {
        let facts = [
            input(false, CurrentState::Terminated(end(0, 0))),
            input(false, live),
        ];
        let status = status_of(&pod, &facts, RestartPolicy::Always, &mut record);
        let actual = (&*status.phase, &*status.reason, &*status.message);
        assert_eq!(actual, ("Failed", "Evicted", message));
        let ready = condition_of(&status, "Ready");
        assert_eq!((&*ready.status, &*ready.reason), ("False", "PodFailed"));
    }
}

#[test]
fn a_crash_keeps_its_reason() {
    let pod = pod(&[], &["a"]);
    let mut record = PodRecord::default();
    record.container("a").record_termination(
        Termination {
            number: 4,
            code: 137,
            signal: Some(9),
            reason: "OOMKilled".into(),
            message: "last words".into(),
            oom: Some(OomKill {
                kills: 1,
                victim: Some("tail".into()),
                limit: Some(1 << 24),
            }),
            memory_peak: Some(16 << 20),
            ..Termination::default()
        },
        0,
    );
    let facts = [input(false, waiting("CrashLoopBackOff"))];
    let status = status_of(&pod, &facts, RestartPolicy::Always, &mut record);
    let container = &status.container_statuses[0];
    assert_eq!(container.restart_count, 4);
    let state = container.state.clone().unwrap().waiting.unwrap();
    assert_eq!(state.next_try_at.map(|time| time.seconds), Some(9));
    let last = container.last_state.clone().unwrap().terminated.unwrap();
    assert_eq!((last.exit_code, last.signal), (137, 9));
    assert_eq!((&*last.reason, &*last.oom_victim), ("OOMKilled", "tail"));
    assert_eq!(last.memory_peak.map(|peak| peak.text).as_deref(), Some("16Mi"));
}

#[test]
fn weak_isolation_sets_a_condition_and_messages_are_truncated() {
    let pod = pod(&[], &["a"]);
    let verdict = IsolationVerdict {
        weak: vec![
            "a: pids: expected 4096, observed max".into(),
            "\u{e4}".repeat(5_000),
        ],
    };
    let containers = [input(false, running(true))];
    let facts = StatusInputs {
        uid: "u1",
        pod: &pod,
        containers: &containers,
        host_ip: String::new(),
        pod_ip: None,
        verdict: Some(&verdict),
        restart: RestartPolicy::Always,
        now_ms: 0,
    };
    let status = build_status(&facts, &mut PodRecord::default());
    let isolated = condition_of(&status, "Isolated");
    assert_eq!(isolated.status, "False");
    assert!(isolated.message.contains("pids") && isolated.message.len() <= MESSAGE_BYTES_MAX);
}
