//! Tests the order in which the parent receives the children's status records.

use super::*;

/// Spawns a helper that exits with `code`, and does not reap it.
fn spawn_helper(code: i32) -> i32 {
    let args = CloneArgs {
        flags: 0,
        exit_signal: libc::SIGCHLD,
        cgroup: None,
    };
    process::spawn(args, || code).unwrap()
}

fn empty_context() -> FailureContext {
    FailureContext::default()
}

#[test]
fn record_sent_before_the_pid_is_queued() {
    let (ours, theirs) = socket::seqpacket_pair().unwrap();
    for record in [StatusRecord::Exec, StatusRecord::Pid(4711)] {
        record.send(theirs.as_fd()).unwrap();
    }
    let mut early = VecDeque::new();
    let pid = receive_pid(&ours, spawn_helper(0), &empty_context(), &mut early).unwrap();
    assert_eq!(pid, 4711);
    assert!(matches!(early.make_contiguous(), [(StatusRecord::Exec, None)]));
}

#[test]
fn helper_exit_without_a_record_is_reported_as_died() {
    let (ours, theirs) = socket::seqpacket_pair().unwrap();
    drop(theirs);
    let mut early = VecDeque::new();
    let died = receive_pid(&ours, spawn_helper(3), &empty_context(), &mut early).unwrap_err();
    assert!(matches!(died, StartError::Died { code: 3 }), "{died}");
}

#[test]
fn missing_pid_record_does_not_block_the_parent() {
    // The process still holds its end of the socket.
    let (ours, theirs) = socket::seqpacket_pair().unwrap();
    StatusRecord::Hooks.send(theirs.as_fd()).unwrap();
    let mut early = VecDeque::new();
    let died = receive_pid(&ours, spawn_helper(9), &empty_context(), &mut early).unwrap_err();
    assert!(matches!(died, StartError::Died { code: 9 }), "{died}");
}
