//! Tests the termination records of runs and the removal of old logs.

use super::*;
use runtime::monitor::protocol::OomKill;

fn exit(code: i32) -> Exit {
    Exit {
        code,
        signal: None,
        finished_ms: 9,
        oom: None,
        memory_peak: Some(1),
        last_line: "the disk is on fire".into(),
        stderr_tail: "all of it".into(),
        fenced: false,
        evidence: None,
    }
}

#[test]
fn termination_message_overrides_the_last_output_line() {
    let run = Run::default();
    assert_eq!(
        build_termination(&run, &exit(3), None).message,
        "the disk is on fire"
    );
    assert_eq!(
        build_termination(&run, &exit(3), Some("own".into())).message,
        "own"
    );
    assert_eq!(build_termination(&run, &exit(0), None).message, "");
    assert_eq!(build_termination(&run, &exit(0), None).reason, "Completed");
}

#[test]
fn oom_kill_is_the_reason_unless_the_exit_code_is_zero() {
    let oom = Some(OomKill {
        kills: 1,
        victim: None,
        limit: None,
    });
    let with = |code| Exit {
        oom: oom.clone(),
        ..exit(code)
    };
    assert_eq!(
        build_termination(&Run::default(), &with(137), None).reason,
        "OOMKilled"
    );
    assert_eq!(
        build_termination(&Run::default(), &with(0), None).reason,
        "Completed"
    );
}

#[test]
fn fenced_run_fails_regardless_of_its_exit_code() {
    for (code, shown) in [(0, 143), (3, 3), (137, 137)] {
        let fenced = Exit {
            fenced: true,
            ..exit(code)
        };
        let end = build_termination(&Run::default(), &fenced, Some("own".into()));
        assert_eq!(
            (end.code, &*end.reason, &*end.message),
            (shown, "Fenced", fence::TERMINATED_MESSAGE)
        );
    }
}

#[test]
fn run_that_was_stopped_early_counts_as_failed() {
    for (code, shown) in [(0, 143), (3, 3)] {
        let end = mark_stopped_early(build_termination(&Run::default(), &exit(code), None));
        assert_eq!((end.code, &*end.reason), (shown, "Error"));
    }
}

#[test]
fn logs_of_earlier_runs_are_removed_with_their_rotations() {
    let temp = tempfile::tempdir().unwrap();
    for name in ["0.log", "1.log", "1.log.20260101-000000", "2.log", "other"] {
        std::fs::write(temp.path().join(name), "").unwrap();
    }
    remove_logs(temp.path(), 2).unwrap();
    remove_logs(&temp.path().join("none"), 2).unwrap();
    let mut left: Vec<_> = std::fs::read_dir(temp.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    left.sort();
    assert_eq!(left, ["2.log", "other"]);
}
