//! Tests held starts with a real monitor. Needs root, busybox (static), and permission to create cgroups.

use std::fs;
use std::time::Duration;

use runtime::monitor::NOT_RELEASED;
use runtime::monitor::client::Client;
use runtime::monitor::protocol::{Reply, Request};
use runtime::spec::ContainerSpec;

use crate::support::pod::{self, Pod};

const SCRIPT: &str = "echo ran; sleep 1000";

fn hold(pod: &Pod, spec: ContainerSpec) -> Client {
    let mut client = pod.client();
    client.tell(&Request::Hold { spec: Box::new(spec) }).unwrap();
    client
}

/// Returns when the container has a process.
fn held(pod: &Pod) -> Client {
    let client = hold(pod, pod.container("a", SCRIPT));
    pod.wait_until("a process of the pod", || pod.finds_process(""));
    client
}

#[track_caller]
fn assert_nothing_is_left_and_nothing_ran(pod: &Pod) {
    let state = pod.client().state(None, Duration::ZERO).unwrap();
    assert_eq!(state.containers, []);
    assert!(!pod.finds_process(""));
    assert_eq!(pod.cgroup_children(), [""; 0]);
    let log = pod.log("a");
    assert_eq!(fs::read_to_string(&log).unwrap(), "");
    // Remove the writable layer, as an agent does before a retry.
    fs::remove_dir_all(log.ancestors().nth(2).unwrap()).unwrap();
}

#[track_caller]
fn reason(reply: Reply) -> String {
    match reply {
        Reply::Failed { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_held_container_runs_once_it_is_released() {
    let pod = Pod::start("released");
    let reply = held(&pod).ask(&Request::Release).unwrap();
    assert!(
        matches!(&reply, Reply::State(state) if state.containers[0].pid > 0),
        "{reply:?}"
    );
    pod.wait_log("a", "ran");
    pod.shutdown();
}

#[test]
fn whose_holder_leaves_or_asks_for_something_else_never_runs_and_can_be_started() {
    let pod = Pod::start("left");
    drop(held(&pod));
    assert_nothing_is_left_and_nothing_ran(&pod);
    assert_eq!(reason(held(&pod).ask(&Request::Shutdown).unwrap()), NOT_RELEASED);
    assert_nothing_is_left_and_nothing_ran(&pod);
    pod.client().start(pod.container("a", SCRIPT)).unwrap();
    pod.wait_log("a", "ran");
    pod.shutdown();
}

#[test]
fn a_holder_that_hangs_does_not_keep_the_monitor_and_its_late_word_starts_nothing() {
    let pod = Pod::start("hangs");
    let mut holder = held(&pod);
    assert_nothing_is_left_and_nothing_ran(&pod);
    assert_eq!(reason(holder.ask(&Request::Release).unwrap()), NOT_RELEASED);
    assert_eq!(holder.state(None, Duration::ZERO).unwrap().containers, []);
    pod.shutdown();
}

#[test]
fn a_held_container_ends_with_its_monitor() {
    let pod = Pod::start("killed");
    let _holder = held(&pod);
    pod.kill_monitor();
    pod.wait_until("no process of the pod", || !pod.finds_process(""));
}

#[test]
fn what_fails_after_the_release_is_told_as_of_any_start() {
    let pod = Pod::start("fails");
    let mut spec = pod.container("a", "");
    pod::set_args(&mut spec, &["/no/such"]);
    assert_eq!(
        reason(hold(&pod, spec).ask(&Request::Release).unwrap()),
        "StartError"
    );
    assert_nothing_is_left_and_nothing_ran(&pod);
    pod.shutdown();
}

#[test]
fn a_monitor_with_a_container_or_a_fence_holds_none() {
    let (busy, fenced) = (Pod::start("busy"), Pod::fenced("fenced", 1000));
    busy.client().start(busy.container("first", SCRIPT)).unwrap();
    fenced.client().renew(u64::MAX / 2).unwrap();
    for pod in [busy, fenced] {
        let reply = hold(&pod, pod.container("a", SCRIPT)).ask(&Request::Release);
        assert_eq!(reason(reply.unwrap()), NOT_RELEASED);
        pod.shutdown();
    }
}
