//! Tests fenced pods with a real monitor. Needs root, busybox (static), and permission to create cgroups.

use std::fs;
use std::time::Duration;

use runtime::monitor::client::ClientError;
use testkit::wait_until;

use crate::support::pod::Pod;

/// Returns the milliseconds since boot.
fn now_ms() -> u64 {
    sys::time::boottime_ms()
}

#[test]
fn fenced_container_runs_only_while_the_fence_is_renewed() {
    let pod = Pod::start_fenced("fence", 60_000);
    let mut client = pod.client();
    let script = "trap 'exit 3' TERM; echo ready; while :; do sleep 0.05; done";
    match client.start(pod.container("a", script)) {
        Err(ClientError::Failed { reason, .. }) => assert_eq!(reason, "Fenced"),
        other => panic!("{other:?}"),
    }
    assert!(client.state(None, Duration::ZERO).unwrap().containers.is_empty());
    client.renew(now_ms() + 5000).unwrap();
    client.start(pod.container("a", script)).unwrap();
    wait_until("ready", || {
        pod.client().renew(now_ms() + 2000).unwrap();
        fs::read_to_string(pod.log_path("a")).is_ok_and(|log| log.contains("ready"))
    });
    let exit = pod.wait_exit("a");
    assert_eq!((exit.code, exit.fenced), (3, true), "{}", pod.monitor_log());
    client.remove("a").unwrap();
    client.renew(now_ms() + 60_000).unwrap();
    client.start(pod.container("b", "exit 4")).unwrap();
    let exit = pod.wait_exit("b");
    assert_eq!((exit.code, exit.fenced), (4, false));
    pod.shutdown();
}

#[test]
fn late_renewal_does_not_prevent_the_kill() {
    let pod = Pod::start_fenced("late", 1500);
    let mut client = pod.client();
    client.renew(now_ms() + 5000).unwrap();
    client
        .start(pod.container("a", "trap '' TERM; while :; do sleep 0.05; done"))
        .unwrap();
    wait_until("the fence to expire", || {
        pod.monitor_log()
            .contains("no controller has confirmed the node in time")
    });
    client.renew(now_ms() + 60_000).unwrap();
    let exit = pod.wait_exit("a");
    assert_eq!((exit.signal, exit.fenced), (Some(9), true));
    client.start(pod.container("b", "sleep 1000")).unwrap();
    pod.shutdown();
}

#[test]
fn fence_kills_containers_even_if_the_monitor_is_stopped() {
    let pod = Pod::start_fenced("stopped", 0);
    let mut client = pod.client();
    client.renew(now_ms() + 5000).unwrap();
    client
        .start(pod.container("a", "sleep 9753 & sleep 9754; true"))
        .unwrap();
    sys::process::kill(i32::try_from(pod.monitor_pid()).unwrap(), 19).unwrap();
    wait_until("its processes have exited", || !pod.has_process("975"));
    assert_eq!(pod.monitor_exit(), None, "the kernel killed it");
}

#[test]
fn renew_fails_for_a_pod_without_a_fence() {
    let pod = Pod::start("free");
    match pod.client().renew(now_ms() + 1000) {
        Err(ClientError::Failed { reason, .. }) => assert_eq!(reason, "NotFenced"),
        other => panic!("{other:?}"),
    }
    pod.shutdown();
}
