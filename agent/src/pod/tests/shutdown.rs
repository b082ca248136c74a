//! Tests a machine shutdown and reboot, and the termination of a pod with many exec sessions.

use std::time::Instant;

use runtime::monitor::protocol::Request;
use testkit::eventually_true;

use crate::pod::lifecycle::tests::{
    TestNode, delete, is_ready, pod, run_in_netns, wait_for_monitor_exit, wait_for_status,
};
use crate::pod::monitor::Client;
use crate::pod::state::view::ContainerHandle;

/// Waits until the first process has installed its trap. Before that, the kernel discards SIGTERM for PID 1.
async fn wait_for_trap(container: &ContainerHandle) {
    eventually_true("the container to install its trap", || {
        read_log(container).contains("begun")
    })
    .await;
}

fn read_log(container: &ContainerHandle) -> String {
    std::fs::read_to_string(container.log(container.run.unwrap())).unwrap()
}

#[test]
fn shutdown_stops_containers_gracefully_and_boot_restarts_them() {
    run_in_netns("a_machine_that_stops", |program| async move {
        let fixture = TestNode::new(program).await;
        daemon::open_files::raise_open_files().unwrap();
        let files = runtime::defaults::open_files_rlimit(u64::MAX).soft();
        // The TERM handler takes a while, but less than the grace period.
        let mut pod = pod(
            "trap 'sleep 0.5; echo saved; exit 0' TERM; ulimit -n; echo begun; while :; do sleep 0.1; done",
        );
        pod.spec.as_mut().unwrap().termination_grace_period_seconds = Some(30);
        let (sender, handle) = fixture.start(&pod);
        wait_for_status(&handle, "ready", is_ready).await;
        let container = handle.container("").unwrap();
        wait_for_trap(&container).await;
        let own = format!(" {files}\n");
        assert!(
            read_log(&container).contains(&own),
            "not the agent's: {}",
            read_log(&container)
        );
        sender.send_modify(|desired| desired.shutdown_since = Some(Instant::now()));
        handle.clone().join().await;
        // The monitor responds before it exits.
        wait_for_monitor_exit(&container.monitor_dir).await;
        assert!(read_log(&container).contains("saved"), "{}", read_log(&container));
        assert!(!handle.report().borrow().gone, "the pod stays the node's");
        drop(sender);

        let (sender, handle) = fixture.start(&pod);
        let again = wait_for_status(&handle, "ready again", is_ready).await;
        assert_eq!(again.container_statuses[0].restart_count, 1);
        wait_for_trap(&handle.container("").unwrap()).await;
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}

#[test]
fn pod_at_its_exec_limit_can_be_deleted() {
    run_in_netns("a_pod_with_as_many_shells", |program| async move {
        let fixture = TestNode::new(program).await;
        let (sender, handle) = fixture.start(&pod("exec sleep 1000"));
        wait_for_status(&handle, "ready", is_ready).await;
        let container = handle.container("").unwrap();
        let request = Request::Exec {
            id: container.id.unwrap(),
            args: ["sleep", "1000"].map(str::to_owned).into(),
            stdin: false,
            tty: false,
            size: None,
            timeout_ms: None,
        };
        let mut shells = Vec::new();
        let refused = loop {
            let client = Client::connect(&container.monitor_dir).await.unwrap();
            match client.stream(&request).await {
                Ok(shell) => shells.push(shell),
                Err(refused) => break refused.to_string(),
            }
        };
        let told = format!("the pod has reached the limit of {} exec processes", shells.len());
        assert_eq!(refused, told);
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
