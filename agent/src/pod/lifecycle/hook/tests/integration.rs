//! Tests hooks and sidecars with real containers, whose logs record the order of events.

use std::sync::Arc;

use proto::v1::lifecycle_handler::Handler;
use proto::v1::{
    Container, EmptyDirVolumeSource, ExecAction, Lifecycle, LifecycleHandler, Pod, PodStatus, SleepAction,
    Volume, VolumeMount, volume,
};
use testkit::{TIMEOUT, eventually};

use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, wait_for_exec_output, wait_for_status,
};
use crate::pod::state::view::ContainerHandle;

fn sh(script: &str) -> Option<LifecycleHandler> {
    let command = ["sh", "-c", script].map(str::to_owned).into();
    Some(LifecycleHandler {
        handler: Some(Handler::Exec(ExecAction { command })),
    })
}

/// A pod whose containers share `/notes`.
fn pod_with_notes(script: &str, lifecycle: Lifecycle) -> Pod {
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
fn log_lines(container: &ContainerHandle) -> Vec<String> {
    let log = std::fs::read_to_string(container.log(container.run.unwrap())).unwrap();
    let words = log.lines().filter_map(|line| line.split(" F ").nth(1));
    words.map(str::to_owned).collect()
}

/// Returns the message of the first event with this reason.
fn event_message(fixture: &TestNode, reason: &str) -> String {
    let mut events = fixture.node.events.take(usize::MAX).into_iter();
    events.find(|event| event.reason == reason).expect(reason).message
}

async fn wait_for_notes(handle: &crate::pod::PodHandle, wanted: &str) {
    wait_for_exec_output(handle, &["cat", "/notes/all"], wanted).await;
}

#[test]
fn hooks_run_in_order_and_once_across_an_agent_restart() {
    run_in_netns("hooks_come", |program| async move {
        let fixture = TestNode::new(program).await;
        let script = "trap 'cat /notes/all; exit 0' TERM; while :; do sleep 0.05; done";
        let wanted = pod_with_notes(
            script,
            Lifecycle {
                post_start: sh("echo post >> /notes/all"),
                pre_stop: sh("echo pre >> /notes/all; until test -e /notes/go; do sleep 0.05; done"),
                ..Lifecycle::default()
            },
        );
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        wait_for_notes(&handle, "post").await;
        let container = handle.container("").unwrap();
        let mut deleted = wanted.clone();
        deleted.metadata.as_mut().unwrap().deletion_timestamp = Some(crate::events::now());
        sender.send_modify(|desired| desired.pod = Some(Arc::new(deleted.clone())));
        wait_for_notes(&handle, "post\npre").await;
        wait_for_status(&handle, "the hook is told of", |status| {
            status.message.contains("preStop")
        })
        .await;
        // Restart the agent while the hook runs.
        drop(sender);
        handle.join().await;
        let (sender, handle) = fixture.start(&deleted);
        wait_for_status(&handle, "adopted", |status| status.message.contains("preStop")).await;
        assert_eq!(exec_output(&handle, &["sh", "-c", "echo > /notes/go"]).await, "");
        delete(&sender, handle).await;
        assert_eq!(
            log_lines(&container),
            ["post", "pre"],
            "each once, and before the signal"
        );
        fixture.assert_clean();
    });
}

#[test]
fn failed_post_start_hook_stops_the_container() {
    run_in_netns("a_hook_that_fails", |program| async move {
        let fixture = TestNode::new(program).await;
        let wanted = pod_with_notes(
            "trap 'exit 0' TERM; while :; do sleep 0.05; done",
            Lifecycle {
                post_start: sh("echo no lock >&2; exit 4"),
                pre_stop: Some(LifecycleHandler {
                    handler: Some(Handler::Sleep(SleepAction { seconds: 0 })),
                }),
                ..Lifecycle::default()
            },
        );
        let (sender, handle) = fixture.start(&wanted);
        let again = wait_for_status(&handle, "started again", |status| {
            status.container_statuses[0].restart_count > 0
                && status.container_statuses[0].last_state.is_some()
        });
        let last = again.await.container_statuses[0].last_state.clone().unwrap();
        let last = last.terminated.unwrap();
        assert_eq!(last.message, "its postStart hook failed: exit code 4: no lock");
        assert_ne!(last.exit_code, 0, "it never did its work");
        delete(&sender, handle).await;
        assert!(event_message(&fixture, "FailedPostStartHook").ends_with("exit code 4: no lock"));
        fixture.assert_clean();
    });
}

#[test]
fn failed_pre_stop_hook_is_reported_and_the_signal_is_sent() {
    run_in_netns("a_hook_that_fails_before", |program| async move {
        let fixture = TestNode::new(program).await;
        let wanted = pod_with_notes(
            "trap 'echo signal; exit 0' TERM; echo up > /notes/all; while :; do sleep 0.05; done",
            Lifecycle {
                pre_stop: sh("echo no drain >&2; exit 5"),
                ..Lifecycle::default()
            },
        );
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        wait_for_notes(&handle, "up").await;
        let container = handle.container("").unwrap();
        delete(&sender, handle).await;
        assert_eq!(log_lines(&container), ["signal"]);
        assert!(event_message(&fixture, "FailedPreStopHook").ends_with("exit code 5: no drain"));
        fixture.assert_clean();
    });
}

#[test]
fn sidecar_starts_first_stops_last_and_lets_its_pod_succeed() {
    run_in_netns("a_sidecar_serves", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod_with_notes("cat /notes/all; echo main >> /notes/all", Lifecycle::default());
        let spec = wanted.spec.as_mut().unwrap();
        spec.restart_policy = "Never".into();
        let script =
            "echo sidecar >> /notes/all; trap 'cat /notes/all; exit 7' TERM; while :; do sleep 0.05; done";
        let sidecar = Container {
            name: "sidecar".into(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            restart_policy: model::pod_spec::sidecar::ALWAYS.into(),
            // The sidecar counts as started once this hook has finished.
            lifecycle: Some(Lifecycle {
                post_start: sh("until test -s /notes/all; do sleep 0.05; done"),
                pre_stop: None,
                ..Lifecycle::default()
            }),
            ..spec.containers[0].clone()
        };
        spec.init_containers = vec![sidecar];
        let (sender, handle) = fixture.start(&wanted);
        let ended = |status: &PodStatus| matches!(&*status.phase, "Succeeded" | "Failed");
        let status = wait_for_status(&handle, "done", ended).await;
        assert_eq!(status.phase, "Succeeded", "{status:#?}");
        assert_eq!(log_lines(&handle.container("main").unwrap()), ["sidecar"]);
        assert_eq!(
            log_lines(&handle.container("sidecar").unwrap()),
            ["sidecar", "main"]
        );
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn sidecar_that_crashes_during_termination_is_restarted() {
    run_in_netns("a_sidecar_that_crashes", |program| async move {
        let fixture = TestNode::new(program).await;
        let ends = "echo > /notes/crash; until test -e /notes/back; do sleep 0.05; done; echo served; exit 0";
        let script = format!("trap '{ends}' TERM; echo up > /notes/all; while :; do sleep 0.05; done");
        let mut wanted = pod_with_notes(&script, Lifecycle::default());
        let spec = wanted.spec.as_mut().unwrap();
        let script = "trap 'exit 0' TERM; if test -e /notes/crash; then echo > /notes/back; fi; \
                      while test -e /notes/back || ! test -e /notes/crash; do sleep 0.05; done; exit 1";
        spec.init_containers = vec![Container {
            name: "sidecar".into(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            restart_policy: model::pod_spec::sidecar::ALWAYS.into(),
            ..spec.containers[0].clone()
        }];
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        wait_for_notes(&handle, "up").await;
        let main = handle.container("main").unwrap();
        delete(&sender, handle).await;
        assert_eq!(log_lines(&main), ["served"]);
        fixture.assert_clean();
    });
}

/// Each agent exits after its first report, so that a restart hits every step of both hooks.
#[test]
fn hooks_run_once_if_the_agent_restarts_at_every_step() {
    run_in_netns("hooks_come_once", |program| async move {
        let fixture = TestNode::new(program).await;
        let script = "trap 'cat /notes/all; exit 0' TERM; echo > /notes/up; while :; do sleep 0.05; done";
        let mut wanted = pod_with_notes(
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
            eventually("the pod to become ready or be removed", async || {
                let (sender, handle) = fixture.start(&wanted);
                let mut report = handle.report();
                let actual = tokio::time::timeout(TIMEOUT, report.changed());
                actual.await.unwrap().unwrap();
                drop(sender);
                container = handle
                    .container("")
                    .filter(|it| it.run.is_some())
                    .or(container.take());
                handle.join().await;
                let report = report.borrow();
                let is_done = report.gone || !is_deleted && report.status.as_ref().is_some_and(is_ready);
                is_done.then_some(())
            })
            .await;
        }
        assert_eq!(log_lines(&container.unwrap()), ["post", "pre", "over"]);
        fixture.assert_clean();
    });
}
