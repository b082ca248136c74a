//! Tests the restart policies and rules of containers. Needs root and the real runtime.

use proto::v1::PodStatus;

use super::pod_with_spec;
use crate::pod::files::Paths;
use crate::pod::lifecycle::tests::{TestNode, delete, exec_output, is_ready, run_in_netns, wait_for_status};
use crate::pod::state::record::PodRecord;

fn container(name: &str, script: &str, fields: &str) -> String {
    format!(
        "{{name: {name}, image: 'hello:1', command: [sh, -c, {script:?}], volumeMounts: [{{name: v, mountPath: /v}}], {fields}}}"
    )
}

/// The fields of a container with one rule for all failures.
fn rule(policy: &str, action: &str) -> String {
    format!(
        "restartPolicy: {policy}, restartPolicyRules: [{{action: {action}, exitCodes: {{operator: NotIn, values: [0]}}}}]"
    )
}

fn restarts(status: &PodStatus) -> Vec<i32> {
    let all = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses);
    all.map(|container| container.restart_count).collect()
}

#[test]
fn restart_of_all_containers_happens_once_across_agent_restarts() {
    run_in_netns("restart all", |program| async move {
        let fixture = TestNode::new(program).await;
        let init = container(
            "init",
            "echo -n x >>/v/runs; echo \"RUNS='`cat /v/runs`'\" >/v/env",
            "",
        );
        let sidecar = container("side", "exec sleep 1000", &rule("Always", "RestartAllContainers"));
        let variable = "env: [{name: RUNS, valueFrom: {fileKeyRef: {volumeName: v, path: env, key: RUNS}}}]";
        let reader = container("reader", "exec sleep 1000", variable);
        let script = "until busybox rm /v/exit; do sleep 0.1; done; exit 42";
        let source = container("source", script, &rule("Never", "RestartAllContainers"));
        let wanted = pod_with_spec(&format!(
            "restartPolicy: Never, volumes: [{{name: v}}], initContainers: [{init}, {sidecar}], containers: [{reader}, {source}]"
        ));
        let uid = &wanted.metadata.as_ref().unwrap().uid;
        let (mut sender, mut handle) = fixture.start(&wanted);
        let address = wait_for_status(&handle, "ready", is_ready).await.pod_ip;
        for (count, runs) in [(1, "xx"), (2, "xxx")] {
            drop(sender);
            handle.join().await;
            if count == 1 {
                std::fs::write(
                    Paths::new(&fixture.node.settings, uid).volume("v").join("exit"),
                    "",
                )
                .unwrap();
            } else {
                // The agent died after it had recorded the cause, and before it killed a container.
                let ledger = &fixture.node.ledger;
                let mut record: PodRecord =
                    serde_json::from_slice(&ledger.record(uid).unwrap().unwrap()).unwrap();
                record.restart_all_cause = Some("a rule matched".into());
                ledger
                    .put_record(uid, &serde_json::to_vec(&record).unwrap())
                    .unwrap();
            }
            (sender, handle) = fixture.start(&wanted);
            let status = wait_for_status(&handle, "restarted", |it| {
                assert_eq!(it.phase, "Running");
                is_ready(it) && restarts(it) == [count; 4]
            })
            .await;
            assert_eq!(status.pod_ip, address);
            assert!(
                status
                    .conditions
                    .iter()
                    .any(|it| it.r#type == "AllContainersRestarting" && it.status == "False")
            );
            assert_eq!(exec_output(&handle, &["sh", "-c", "echo $RUNS"]).await, runs);
        }
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn pod_finishes_by_the_policies_of_its_containers_and_no_sidecar_revives_it() {
    run_in_netns("container policies", |program| async move {
        let fixture = TestNode::new(program).await;
        let sidecar = container("side", "exec sleep 1000", &rule("Always", "RestartAllContainers"));
        let main = container("main", "! busybox mkdir /v/once", &rule("Never", "Restart"));
        for (script, phase, counts) in [("exit 0", "Succeeded", [0, 0, 1]), ("exit 1", "Failed", [0; 3])] {
            let init = container("init", script, "restartPolicy: Never");
            let spec =
                format!("volumes: [{{name: v}}], initContainers: [{sidecar}, {init}], containers: [{main}]");
            let (sender, handle) = fixture.start(&pod_with_spec(&spec));
            let status = wait_for_status(&handle, phase, |it| it.phase == phase).await;
            assert_eq!(restarts(&status), counts);
            delete(&sender, handle).await;
        }
        fixture.assert_clean();
    });
}
