//! Tests a machine shutdown and reboot, and the termination of a pod with many exec sessions.

use std::time::Instant;

use runtime::monitor::protocol::Request;

use super::monitor::Client;
use super::real_test::{Ground, PATIENCE, delete, in_own_network, is_ready, pod, until};
use super::view::ContainerHandle;

/// Waits until the first process has installed its trap. Before that, the kernel discards SIGTERM for PID 1.
async fn listens(container: &ContainerHandle) {
    let began = Instant::now();
    while !said(container).contains("begun") {
        assert!(began.elapsed() < PATIENCE, "it does not begin");
        tokio::task::yield_now().await;
    }
}

fn said(container: &ContainerHandle) -> String {
    std::fs::read_to_string(container.log(container.run.unwrap())).unwrap()
}

#[test]
fn a_machine_that_stops_lets_containers_finish_and_has_them_again_at_its_next_start() {
    in_own_network("a_machine_that_stops", |program| async move {
        let ground = Ground::new(program).await;
        service::open_files::raise_open_files().unwrap();
        let files = runtime::defaults::open_files(u64::MAX).soft();
        // The TERM handler takes a while, but less than the grace period.
        let mut pod = pod(
            "trap 'sleep 0.5; echo saved; exit 0' TERM; ulimit -n; echo begun; while :; do sleep 0.1; done",
        );
        pod.spec.as_mut().unwrap().termination_grace_period_seconds = Some(30);
        let (sender, handle) = ground.start(&pod);
        until(&handle, "ready", is_ready).await;
        let container = handle.container("").unwrap();
        listens(&container).await;
        let own = format!(" {files}\n");
        assert!(
            said(&container).contains(&own),
            "not the agent's: {}",
            said(&container)
        );
        sender.send_modify(|desired| desired.halted = Some(Instant::now()));
        handle.clone().join().await;
        // The monitor responds before it exits.
        let began = Instant::now();
        while !super::monitor::processes(&container.monitor_dir)
            .unwrap()
            .is_empty()
        {
            assert!(began.elapsed() < PATIENCE, "the pod's monitor does not end");
            tokio::task::yield_now().await;
        }
        assert!(said(&container).contains("saved"), "{}", said(&container));
        assert!(!handle.report().borrow().gone, "the pod stays the node's");
        drop(sender);

        let (sender, handle) = ground.start(&pod);
        let again = until(&handle, "ready again", is_ready).await;
        assert_eq!(again.container_statuses[0].restart_count, 1);
        listens(&handle.container("").unwrap()).await;
        delete(&sender, handle).await;
        ground.end();
    });
}

#[test]
fn a_pod_with_as_many_shells_as_it_takes_can_be_ended() {
    in_own_network("a_pod_with_as_many_shells", |program| async move {
        let ground = Ground::new(program).await;
        let (sender, handle) = ground.start(&pod("exec sleep 1000"));
        until(&handle, "ready", is_ready).await;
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
        ground.end();
    });
}
