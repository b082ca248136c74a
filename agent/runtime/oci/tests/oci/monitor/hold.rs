//! Tests held starts with a real monitor. Needs root, busybox (static), and permission to create cgroups.

use std::fs;
use std::time::Duration;

use runtime::monitor::NOT_RELEASED;
use runtime::monitor::client::Client;
use runtime::monitor::protocol::{Reply, Request};
use runtime::spec::ContainerSpec;
use testkit::wait_until;

use crate::support::pod::{self, Pod};

const SCRIPT: &str = "echo ran; sleep 1000";

fn send_hold(pod: &Pod, spec: ContainerSpec) -> Client {
    let mut client = pod.client();
    client.send(&Request::Hold { spec: Box::new(spec) }).unwrap();
    client
}

/// Sends a `Hold` request and waits until the container has a process.
fn hold_and_wait(pod: &Pod) -> Client {
    let client = send_hold(pod, pod.container("a", SCRIPT));
    wait_until("a process of the pod", || pod.has_process(""));
    client
}

#[track_caller]
fn assert_nothing_is_left_and_nothing_ran(pod: &Pod) {
    let state = pod.client().state(None, Duration::ZERO).unwrap();
    assert_eq!(state.containers, []);
    assert!(!pod.has_process(""));
    assert_eq!(pod.cgroup_children(), [""; 0]);
    let log = pod.log_path("a");
    assert_eq!(fs::read_to_string(&log).unwrap(), "");
    // Remove the writable layer, as an agent does before a retry.
    fs::remove_dir_all(log.ancestors().nth(2).unwrap()).unwrap();
}

#[track_caller]
fn failure_reason(reply: Reply) -> String {
    match reply {
        Reply::Failed { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_held_container_runs_once_it_is_released() {
    let pod = Pod::start("released");
    let reply = hold_and_wait(&pod).call(&Request::Release).unwrap();
    assert!(
        matches!(&reply, Reply::State(state) if state.containers[0].pid > 0),
        "{reply:?}"
    );
    pod.wait_log("a", "ran");
    pod.shutdown();
}

#[test]
fn abandoned_hold_never_runs_and_can_be_retried() {
    let pod = Pod::start("left");
    drop(hold_and_wait(&pod));
    assert_nothing_is_left_and_nothing_ran(&pod);
    assert_eq!(
        failure_reason(hold_and_wait(&pod).call(&Request::Shutdown).unwrap()),
        NOT_RELEASED
    );
    assert_nothing_is_left_and_nothing_ran(&pod);
    pod.client().start(pod.container("a", SCRIPT)).unwrap();
    pod.wait_log("a", "ran");
    pod.shutdown();
}

#[test]
fn hold_times_out_and_a_late_release_starts_nothing() {
    let pod = Pod::start("hangs");
    let mut holder = hold_and_wait(&pod);
    assert_nothing_is_left_and_nothing_ran(&pod);
    assert_eq!(
        failure_reason(holder.call(&Request::Release).unwrap()),
        NOT_RELEASED
    );
    assert_eq!(holder.state(None, Duration::ZERO).unwrap().containers, []);
    pod.shutdown();
}

#[test]
fn held_container_dies_with_its_monitor() {
    let pod = Pod::start("killed");
    let _holder = hold_and_wait(&pod);
    pod.kill_monitor();
    wait_until("no process of the pod", || !pod.has_process(""));
}

#[test]
fn failure_after_release_is_a_normal_start_error() {
    let pod = Pod::start("fails");
    let mut spec = pod.container("a", "");
    pod::set_args(&mut spec, &["/no/such"]);
    assert_eq!(
        failure_reason(send_hold(&pod, spec).call(&Request::Release).unwrap()),
        "StartError"
    );
    assert_nothing_is_left_and_nothing_ran(&pod);
    pod.shutdown();
}

#[test]
fn hold_is_rejected_with_another_container_or_a_fence() {
    let (busy, fenced) = (Pod::start("busy"), Pod::start_fenced("fenced", 1000));
    busy.client().start(busy.container("first", SCRIPT)).unwrap();
    fenced.client().renew(u64::MAX / 2).unwrap();
    for pod in [busy, fenced] {
        let reply = send_hold(&pod, pod.container("a", SCRIPT)).call(&Request::Release);
        assert_eq!(failure_reason(reply.unwrap()), NOT_RELEASED);
        pod.shutdown();
    }
}
