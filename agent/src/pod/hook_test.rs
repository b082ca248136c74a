//! Tests hooks and sidecars with real containers, whose logs record the order of events.

use std::sync::Arc;
use std::time::Instant;

use proto::v1::lifecycle_handler::Handler;
use proto::v1::{
    Container, EmptyDirVolumeSource, ExecAction, Lifecycle, LifecycleHandler, Pod, PodStatus, SleepAction,
    Volume, VolumeMount, volume,
};

use super::real_test::{Ground, PATIENCE, delete, in_own_network, is_ready, output, pod, until};
use super::view::ContainerHandle;

fn sh(script: &str) -> Option<LifecycleHandler> {
    let command = ["sh", "-c", script].map(str::to_owned).into();
    Some(LifecycleHandler {
        handler: Some(Handler::Exec(ExecAction { command })),
    })
}

/// A pod whose containers share `/notes`.
fn noting(script: &str, lifecycle: Lifecycle) -> Pod {
    let mut pod = pod(script);
    let spec = pod.spec.as_mut().unwrap();
    spec.termination_grace_period_seconds = Some(20);
    spec.volumes = vec![Volume {
        name: "notes".into(),
        source: Some(volume::Source::EmptyDir(EmptyDirVolumeSource::default())),
    }];
    spec.containers[0].lifecycle = Some(lifecycle);
    spec.containers[0].volume_mounts = vec![VolumeMount {
        name: "notes".into(),
        mount_path: "/notes".into(),
        ..VolumeMount::default()
    }];
    pod
}

/// Returns a container's log lines without timestamps.
fn said(container: &ContainerHandle) -> Vec<String> {
    let log = std::fs::read_to_string(container.log(container.run.unwrap())).unwrap();
    let words = log.lines().filter_map(|line| line.split(" F ").nth(1));
    words.map(str::to_owned).collect()
}

/// Returns the message of the first event with this reason.
fn told(ground: &Ground, reason: &str) -> String {
    let mut events = ground.node.events.take(usize::MAX).into_iter();
    events.find(|event| event.reason == reason).expect(reason).message
}

async fn notes(handle: &super::Handle, wanted: &str) {
    let began = Instant::now();
    while output(handle, &["cat", "/notes/all"]).await != wanted {
        assert!(began.elapsed() < PATIENCE, "{wanted:?} is not noted");
    }
}

#[test]
fn hooks_come_after_the_start_and_before_the_signal_and_once_though_the_agent_restarts() {
    in_own_network("hooks_come", |program| async move {
        let ground = Ground::new(program).await;
        let script = "trap 'cat /notes/all; exit 0' TERM; while :; do sleep 0.05; done";
        let wanted = noting(
            script,
            Lifecycle {
                post_start: sh("echo post >> /notes/all"),
                pre_stop: sh("echo pre >> /notes/all; until test -e /notes/go; do sleep 0.05; done"),
                ..Lifecycle::default()
            },
        );
        let (sender, handle) = ground.start(&wanted);
        until(&handle, "ready", is_ready).await;
        notes(&handle, "post").await;
        let container = handle.container("").unwrap();
        let mut deleted = wanted.clone();
        deleted.metadata.as_mut().unwrap().deletion_timestamp = Some(crate::events::now());
        sender.send_modify(|desired| desired.pod = Some(Arc::new(deleted.clone())));
        notes(&handle, "post\npre").await;
        until(&handle, "the hook is told of", |status| {
            status.message.contains("preStop")
        })
        .await;
        // Restart the agent while the hook runs.
        drop(sender);
        handle.join().await;
        let (sender, handle) = ground.start(&deleted);
        until(&handle, "adopted", |status| status.message.contains("preStop")).await;
        assert_eq!(output(&handle, &["sh", "-c", "echo > /notes/go"]).await, "");
        delete(&sender, handle).await;
        assert_eq!(
            said(&container),
            ["post", "pre"],
            "each once, and before the signal"
        );
        ground.end();
    });
}

#[test]
fn a_hook_that_fails_after_the_start_ends_the_container_with_its_reason() {
    in_own_network("a_hook_that_fails", |program| async move {
        let ground = Ground::new(program).await;
        let wanted = noting(
            "trap 'exit 0' TERM; while :; do sleep 0.05; done",
            Lifecycle {
                post_start: sh("echo no lock >&2; exit 4"),
                pre_stop: Some(LifecycleHandler {
                    handler: Some(Handler::Sleep(SleepAction { seconds: 0 })),
                }),
                ..Lifecycle::default()
            },
        );
        let (sender, handle) = ground.start(&wanted);
        let again = until(&handle, "started again", |status| {
            status.container_statuses[0].restart_count > 0
                && status.container_statuses[0].last_state.is_some()
        });
        let last = again.await.container_statuses[0].last_state.clone().unwrap();
        let last = last.terminated.unwrap();
        assert_eq!(last.message, "its postStart hook failed: exit code 4: no lock");
        assert_ne!(last.exit_code, 0, "it never did its work");
        delete(&sender, handle).await;
        assert!(told(&ground, "FailedPostStartHook").ends_with("exit code 4: no lock"));
        ground.end();
    });
}

#[test]
fn a_hook_that_fails_before_the_stop_is_an_event_and_the_signal_comes() {
    in_own_network("a_hook_that_fails_before", |program| async move {
        let ground = Ground::new(program).await;
        let wanted = noting(
            "trap 'echo signal; exit 0' TERM; echo up > /notes/all; while :; do sleep 0.05; done",
            Lifecycle {
                pre_stop: sh("echo no drain >&2; exit 5"),
                ..Lifecycle::default()
            },
        );
        let (sender, handle) = ground.start(&wanted);
        until(&handle, "ready", is_ready).await;
        notes(&handle, "up").await;
        let container = handle.container("").unwrap();
        delete(&sender, handle).await;
        assert_eq!(said(&container), ["signal"]);
        assert!(told(&ground, "FailedPreStopHook").ends_with("exit code 5: no drain"));
        ground.end();
    });
}

#[test]
fn a_sidecar_serves_from_before_the_program_until_after_it_and_does_not_keep_its_pod() {
    in_own_network("a_sidecar_serves", |program| async move {
        let ground = Ground::new(program).await;
        let mut wanted = noting("cat /notes/all; echo main >> /notes/all", Lifecycle::default());
        let spec = wanted.spec.as_mut().unwrap();
        spec.restart_policy = "Never".into();
        let script =
            "echo sidecar >> /notes/all; trap 'cat /notes/all; exit 7' TERM; while :; do sleep 0.05; done";
        let sidecar = Container {
            name: "sidecar".into(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            restart_policy: model::sidecar::ALWAYS.into(),
            // The sidecar counts as started once this hook has finished.
            lifecycle: Some(Lifecycle {
                post_start: sh("until test -s /notes/all; do sleep 0.05; done"),
                pre_stop: None,
                ..Lifecycle::default()
            }),
            ..spec.containers[0].clone()
        };
        spec.init_containers = vec![sidecar];
        let (sender, handle) = ground.start(&wanted);
        let ended = |status: &PodStatus| matches!(&*status.phase, "Succeeded" | "Failed");
        let status = until(&handle, "done", ended).await;
        assert_eq!(status.phase, "Succeeded", "{status:#?}");
        assert_eq!(said(&handle.container("main").unwrap()), ["sidecar"]);
        assert_eq!(said(&handle.container("sidecar").unwrap()), ["sidecar", "main"]);
        delete(&sender, handle).await;
        ground.end();
    });
}

#[test]
fn a_sidecar_that_crashes_while_its_pod_ends_comes_back_for_the_program() {
    in_own_network("a_sidecar_that_crashes", |program| async move {
        let ground = Ground::new(program).await;
        let ends = "echo > /notes/crash; until test -e /notes/back; do sleep 0.05; done; echo served; exit 0";
        let script = format!("trap '{ends}' TERM; echo up > /notes/all; while :; do sleep 0.05; done");
        let mut wanted = noting(&script, Lifecycle::default());
        let spec = wanted.spec.as_mut().unwrap();
        let script = "trap 'exit 0' TERM; if test -e /notes/crash; then echo > /notes/back; fi; \
                      while test -e /notes/back || ! test -e /notes/crash; do sleep 0.05; done; exit 1";
        spec.init_containers = vec![Container {
            name: "sidecar".into(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            restart_policy: model::sidecar::ALWAYS.into(),
            ..spec.containers[0].clone()
        }];
        let (sender, handle) = ground.start(&wanted);
        until(&handle, "ready", is_ready).await;
        notes(&handle, "up").await;
        let main = handle.container("main").unwrap();
        delete(&sender, handle).await;
        assert_eq!(said(&main), ["served"]);
        ground.end();
    });
}

/// Each agent exits after its first report, so that a restart hits every step of both hooks.
#[test]
fn hooks_come_once_and_in_order_at_whichever_step_agents_end() {
    in_own_network("hooks_come_once", |program| async move {
        let ground = Ground::new(program).await;
        let script = "trap 'cat /notes/all; exit 0' TERM; echo > /notes/up; while :; do sleep 0.05; done";
        let mut wanted = noting(
            script,
            Lifecycle {
                post_start: sh("until test -e /notes/up; do sleep 0.05; done; echo post >> /notes/all"),
                pre_stop: sh("echo pre >> /notes/all; sleep 0.2; echo over >> /notes/all"),
                ..Lifecycle::default()
            },
        );
        let mut container = None;
        for is_deleted in [false, true] {
            wanted.metadata.as_mut().unwrap().deletion_timestamp = is_deleted.then(crate::events::now);
            let (began, mut is_there) = (Instant::now(), false);
            while !is_there {
                assert!(began.elapsed() < PATIENCE, "the pod makes no progress");
                let (sender, handle) = ground.start(&wanted);
                let mut report = handle.report();
                let said = tokio::time::timeout(PATIENCE, report.changed());
                said.await.unwrap().unwrap();
                drop(sender);
                container = handle.container("").filter(|it| it.run.is_some()).or(container);
                handle.join().await;
                let report = report.borrow();
                is_there = report.gone || !is_deleted && report.status.as_ref().is_some_and(is_ready);
            }
        }
        assert_eq!(said(&container.unwrap()), ["post", "pre", "over"]);
        ground.end();
    });
}
