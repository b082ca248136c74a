//! Black-box tests of real monitors with real containers. Needs root, busybox (static), and permission to create cgroups.

use std::fs;
use std::io::{Read, Write};
use std::time::{Duration, Instant};

use runtime::monitor::client::ClientError;
use runtime::monitor::frame::StreamFrame;
use runtime::monitor::protocol::{Request, TerminalSize};
use testkit::{assert_faster_than, is_optimized, wait_until};

use crate::support::pod::{self, Pod, collect_stderr, collect_stdout};

const TIME_LIMIT: Duration = Duration::from_secs(20);

fn exec_request(id: &str, args: &[&str], stdin: bool, tty: bool, timeout_ms: Option<u64>) -> Request {
    Request::Exec {
        id: id.into(),
        args: args.iter().map(|arg| (*arg).into()).collect(),
        stdin,
        tty,
        size: None,
        timeout_ms,
    }
}

#[test]
fn container_output_is_logged_and_exit_code_recorded() {
    let pod = Pod::start("logs");
    let mut client = pod.client();
    client
        .start(pod.container("a", "echo out; echo err >&2; echo more > /dev/stdout; exit 7"))
        .unwrap();
    let exit = pod.wait_exit("a");
    assert_eq!((exit.code, exit.signal), (7, None));
    assert_eq!(exit.last_line, "err");
    assert_eq!(exit.stderr_tail, "err\n");
    let log = fs::read_to_string(pod.log_path("a")).unwrap();
    assert_eq!(log.lines().count(), 3, "{log}");
    for (line, end) in [(" stdout F out", 1), (" stderr F err", 1), (" stdout F more", 1)] {
        assert_eq!(
            log.lines().filter(|text| text.ends_with(line)).count(),
            end,
            "{log}"
        );
    }
    client.remove("a").unwrap();
    client.remove("a").unwrap();
    assert!(client.state(None, Duration::ZERO).unwrap().containers.is_empty());
    pod.shutdown();
}

#[test]
fn built_in_and_inlined_default_profiles_also_apply_to_exec() {
    const PROBE_SCRIPT: &str = "grep Seccomp: /proc/self/status; busybox unshare -U true || echo refused";
    let pod = Pod::start("profile");
    for id in ["named", "spelt"] {
        let mut spec = pod.container(id, &format!("{PROBE_SCRIPT}; sleep 1000"));
        let profile = spec.config.linux_mut().as_mut().unwrap().seccomp_mut().take();
        spec.default_seccomp = true;
        if id == "spelt" {
            spec.inline_default_seccomp();
            assert_eq!(spec.config.linux().as_ref().unwrap().seccomp(), &profile);
            assert!(!serde_json::to_string(&spec).unwrap().contains("defaultSeccomp"));
        }
        pod.client().start(spec).unwrap();
        pod.wait_log(id, "Seccomp:\t2");
        let request = exec_request(id, &["sh", "-c", PROBE_SCRIPT], false, false, None);
        let frames = pod::read_all_frames(&mut pod.client().stream(&request).unwrap());
        assert_eq!(collect_stdout(&frames), "Seccomp:\t2\nrefused\n");
    }
    pod.shutdown();
}

#[test]
fn start_is_idempotent_and_a_failed_start_leaks_nothing() {
    let pod = Pod::start("idem");
    let mut client = pod.client();
    let first = client.start(pod.container("a", "sleep 1000")).unwrap();
    let again = client.start(pod.container("a", "sleep 1000")).unwrap();
    assert_eq!(first, again);
    let mut broken = pod.container("b", "");
    pod::set_args(&mut broken, &["/no/such"]);
    match client.start(broken) {
        Err(ClientError::Failed { reason, message }) => {
            assert_eq!(reason, "StartError");
            assert!(message.contains("no such file or directory"), "{message}");
        }
        other => panic!("{other:?}"),
    }
    let state = client.state(None, Duration::ZERO).unwrap();
    assert_eq!(state.containers.len(), 1);
    assert_eq!(pod.cgroup_children(), ["a"]);
    pod.shutdown();
}

#[test]
fn long_poll_reports_an_exit_caused_by_a_signal() {
    let pod = Pod::start("poll");
    let mut client = pod.client();
    let state = client
        .start(pod.container(
            "a",
            "trap 'exit 3' TERM; echo ready; while :; do sleep 0.05; done",
        ))
        .unwrap();
    pod.wait_log("a", "ready");
    let begin = Instant::now();
    let same = client
        .state(Some(state.revision), Duration::from_millis(200))
        .unwrap();
    assert_eq!(same, state);
    assert!(begin.elapsed() >= Duration::from_millis(200));
    pod.client().signal("a", 15).unwrap();
    let exit = pod.wait_exit("a");
    assert_eq!(exit.code, 3);
    assert!(exit.finished_ms >= state.containers[0].started_ms);
    client.signal("a", 15).unwrap();
    client.start(pod.container("b", "sleep 1000")).unwrap();
    client.kill("b").unwrap();
    let exit = pod.wait_exit("b");
    assert_eq!((exit.code, exit.signal), (137, Some(9)));
    pod.shutdown();
}

/// Returns the resident size of a process's own code, in KiB.
fn resident_code_kib(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let mut lines = text
        .lines()
        .skip_while(|line| !(line.contains(" r-xp ") && line.ends_with("/bulkhead-runtime")));
    let held = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
    held.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn idle_monitor_releases_its_code_pages_and_keeps_working() {
    let pod = Pod::start("quiet");
    let mut client = pod.client();
    client.start(pod.container("a", "sleep 1000")).unwrap();
    // Of several MiB, only the pages around the wait stay resident.
    wait_until("the monitor releases its code pages", || {
        resident_code_kib(pod.monitor_pid()) <= 512
    });
    client.start(pod.container("b", "echo more")).unwrap();
    assert_eq!(pod.wait_exit("b").code, 0);
    pod.shutdown();
}

#[test]
fn exec_has_its_own_streams_and_exit_code() {
    let pod = Pod::start("exec");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    let request = exec_request(
        "a",
        &[
            "/bin/sh",
            "-c",
            "read line; echo got $line; echo bad >&2; cat; exit 5",
        ],
        true,
        false,
        None,
    );
    let mut session = pod.client().stream(&request).unwrap();
    session
        .send(&StreamFrame::Stdin(b"hello\nrest".to_vec()))
        .unwrap();
    session.send(&StreamFrame::Stdin(Vec::new())).unwrap();
    let frames = pod::read_all_frames(&mut session);
    assert_eq!(collect_stdout(&frames), "got hello\nrest");
    assert_eq!(collect_stderr(&frames), "bad\n");
    assert_eq!(pod::exit_status(&frames).code, 5);
    let missing = pod
        .client()
        .stream(&exec_request("a", &["nothing-like-it"], false, false, None));
    match missing {
        Err(ClientError::Failed { reason, message }) => {
            assert_eq!(reason, "ExecError");
            assert!(
                message.contains("executable file not found in $PATH"),
                "{message}"
            );
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(
        pod.client().stream(&exec_request("b", &["true"], false, false, None)),
        Err(ClientError::Failed { reason, .. }) if reason == "NoSuchContainer"
    ));
    pod.shutdown();
}

#[test]
fn exec_with_a_terminal_is_resized_and_hung_up() {
    let pod = Pod::start("tty");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    let request = exec_request("a", &["/bin/sh"], true, true, None);
    let mut session = pod.client().stream(&request).unwrap();
    session
        .send(&StreamFrame::Resize {
            columns: 91,
            rows: 33,
        })
        .unwrap();
    session
        .send(&StreamFrame::Stdin(b"stty size; tty; exit 4\n".to_vec()))
        .unwrap();
    let frames = pod::read_all_frames(&mut session);
    let text = collect_stdout(&frames);
    assert!(text.contains("33 91") && text.contains("/dev/pts/"), "{text}");
    assert_eq!(pod::exit_status(&frames).code, 4);

    // A size in the request applies from the start of the process.
    let mut request = exec_request("a", &["/bin/sh", "-c", "stty size"], false, true, None);
    if let Request::Exec { size, .. } = &mut request {
        *size = Some(TerminalSize {
            columns: 91,
            rows: 33,
        });
    }
    let frames = pod::read_all_frames(&mut pod.client().stream(&request).unwrap());
    assert_eq!(collect_stdout(&frames).trim(), "33 91");

    let mut session = pod
        .client()
        .stream(&exec_request("a", &["/bin/sleep", "4321"], true, true, None))
        .unwrap();
    session
        .send(&StreamFrame::Resize {
            columns: 10,
            rows: 10,
        })
        .unwrap();
    wait_until("the exec'd process runs", || pod.has_process("4321"));
    drop(session);
    wait_until("the exec'd process is hung up", || !pod.has_process("4321"));
    pod.shutdown();
}

#[test]
fn an_exec_that_takes_too_long_is_killed_with_its_children() {
    let pod = Pod::start("timeout");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    let begin = Instant::now();
    let request = exec_request(
        "a",
        &["/bin/sh", "-c", "setsid sleep 5432 & sleep 5433; true"],
        false,
        false,
        Some(300),
    );
    let mut session = pod.client().stream(&request).unwrap();
    let frames = pod::read_all_frames(&mut session);
    let ended = pod::exit_status(&frames);
    assert_eq!((ended.code, ended.error.as_deref()), (137, Some("timeout")));
    assert_faster_than("the exec", begin.elapsed(), TIME_LIMIT);
    wait_until("the exec and its children have exited", || {
        !pod.has_process("5432") && !pod.has_process("5433")
    });
    assert!(
        pod.client().state(None, Duration::ZERO).unwrap().containers[0]
            .exit
            .is_none()
    );
    pod.shutdown();
}

#[test]
fn hook_runs_once_and_survives_client_disconnect() {
    let pod = Pod::start("hook");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    let script = "echo once >> /tmp/runs; while ! test -e /tmp/go; do sleep 0.05; done; n=0; while read -r _; do n=$((n+1)); done < /tmp/runs; echo $n; exit 3";
    let args = ["/bin/sh", "-c", script];
    for _ in 0..2 {
        let state = pod.client().hook("a", "preStop", &args, None).unwrap();
        assert_eq!(state.containers[0].hooks[0].ended, None);
    }
    let go = exec_request("a", &["/bin/sh", "-c", "echo > /tmp/go"], false, false, None);
    assert_eq!(
        pod::exit_status(&pod::read_all_frames(&mut pod.client().stream(&go).unwrap())).code,
        0
    );
    let hook = || pod.client().state(None, Duration::ZERO).unwrap().containers[0].hooks[0].clone();
    wait_until("the hook has exited", || hook().ended.is_some());
    assert_eq!((hook().ended.unwrap().code, hook().last_line.as_str()), (3, "1"));
    let late = pod
        .client()
        .hook("a", "postStart", &["/bin/sleep", "6543"], Some(100));
    assert_eq!(late.unwrap().containers[0].hooks.len(), 2);
    let late = || pod.client().state(None, Duration::ZERO).unwrap().containers[0].hooks[1].clone();
    wait_until("the hook is killed", || late().ended.is_some());
    assert_eq!(late().ended.unwrap().error.as_deref(), Some("timeout"));
    assert!(matches!(
        pod.client().hook("a", "third", &["true"], None),
        Err(ClientError::Failed { reason, .. }) if reason == "TooManyHooks"
    ));
    pod.shutdown();
}

#[test]
fn slow_client_backpressures_exec_without_data_loss() {
    let pod = Pod::start("slow");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    let request = exec_request(
        "a",
        &["/bin/sh", "-c", "head -c 8000000 /dev/zero; echo done >&2"],
        false,
        false,
        None,
    );
    let mut session = pod.client().stream(&request).unwrap();
    // The monitor keeps serving other clients.
    for _ in 0..1000 {
        pod.client().state(None, Duration::ZERO).unwrap();
    }
    let rss_kib = pod.monitor_rss_kib();
    assert!(
        !is_optimized() || rss_kib < 16 << 10,
        "output of a slow client is bounded: {rss_kib} KiB"
    );
    let frames = pod::read_all_frames(&mut session);
    let bytes: usize = frames
        .iter()
        .map(|frame| {
            if let StreamFrame::Stdout(bytes) = frame {
                bytes.len()
            } else {
                0
            }
        })
        .sum();
    assert_eq!(bytes, 8_000_000);
    assert_eq!(pod::exit_status(&frames).code, 0);
    pod.shutdown();
}

#[test]
fn attach_follows_output_and_feeds_input() {
    let pod = Pod::start("attach");
    let mut spec = pod.container("a", "while read line; do echo got $line; done; echo bye; exit 2");
    spec.stdin = true;
    pod.client().start(spec).unwrap();
    let mut session = pod.client().stream(&Request::Attach { id: "a".into() }).unwrap();
    session.send(&StreamFrame::Stdin(b"one\ntwo\n".to_vec())).unwrap();
    session.send(&StreamFrame::Stdin(Vec::new())).unwrap();
    let frames = pod::read_all_frames(&mut session);
    assert_eq!(collect_stdout(&frames), "got one\ngot two\nbye\n");
    assert_eq!(pod::exit_status(&frames).code, 2);
    pod.shutdown();
}

#[test]
fn oom_kill_reports_victim_limit_and_peak() {
    let pod = Pod::start("oom");
    let mut spec = pod.container(
        "a",
        "echo filling; head -c 100000000 /dev/zero | tail -c 90000000 > /dev/null",
    );
    pod::limit_memory(&mut spec, 16 << 20);
    pod::set_args(&mut spec, &["/bin/sh", "-c", "exec tail -c 90000000 /dev/zero"]);
    pod.client().start(spec).unwrap();
    let exit = pod.wait_exit("a");
    assert_eq!(exit.signal, Some(9));
    let oom = exit.oom.unwrap();
    assert!(oom.kills >= 1);
    assert_eq!(oom.limit, Some(16 << 20));
    assert!(oom.victim.as_deref().is_none_or(|name| name == "tail"), "{oom:?}");
    let peak = exit.memory_peak.unwrap();
    assert!((8 << 20..=17 << 20).contains(&peak), "{peak}");
    pod.shutdown();
}

#[test]
fn oom_kill_terminates_the_container_only_with_oom_group() {
    let pod = Pod::start("worker");
    let start = |id: &str, together: bool| {
        let script = "tail -c 90000000 /dev/zero; echo lost a worker; exec sleep 1000";
        let mut spec = pod.container(id, script);
        pod::limit_memory(&mut spec, 16 << 20);
        let asked = together.then(|| (runtime::spec::OOM_GROUP_ANNOTATION.to_owned(), "true".to_owned()));
        spec.config.set_annotations(Some(asked.into_iter().collect()));
        pod.client().start(spec).unwrap();
    };
    start("together", true);
    start("apart", false);
    let exit = pod.wait_exit("together");
    assert_eq!(exit.signal, Some(9));
    assert!(exit.oom.unwrap().kills >= 1);
    pod.wait_log("apart", "lost a worker");
    let state = pod.client().state(None, Duration::ZERO).unwrap();
    assert!(
        state
            .containers
            .iter()
            .any(|one| one.id == "apart" && one.exit.is_none())
    );
    pod.shutdown();
}

#[test]
fn logs_rotate_while_the_container_writes() {
    let pod = Pod::start("rotate");
    let mut spec = pod.container(
        "a",
        "i=0; while [ $i -lt 3000 ]; do echo line $i of the log; i=$((i+1)); done",
    );
    spec.log.as_mut().unwrap().bytes_max = 40_000;
    spec.log.as_mut().unwrap().files_max = 3;
    pod.client().start(spec).unwrap();
    assert_eq!(pod.wait_exit("a").code, 0);
    let mut files = runtime::monitor::log::rotated_files(&pod.log_path("a")).unwrap();
    assert_eq!(files.len(), 2);
    files.push(pod.log_path("a"));
    let text: String = files
        .iter()
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();
    assert!(text.ends_with("line 2999 of the log\n"));
    pod.shutdown();
}

#[test]
fn malformed_input_closes_only_its_own_connection() {
    let pod = Pod::start("malformed");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    for bytes in [
        &b"\xff\xff\xff\xff"[..],
        b"\x02\0\0\0{]",
        b"\x04\0\0\0null",
        b"\x0d\0\0\0{\"frobnicate\":1}",
    ] {
        let mut stream = pod.raw_connection();
        stream.write_all(bytes).unwrap();
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).unwrap();
        assert!(rest.is_empty());
    }
    // A partial frame does not block the monitor.
    let mut half = pod.raw_connection();
    half.write_all(b"\x10\0\0\0{").unwrap();
    let many: Vec<_> = (0..80).map(|_| pod.raw_connection()).collect();
    drop(many);
    let mut client = pod.client();
    for _ in 0..1000 {
        assert_eq!(client.state(None, Duration::ZERO).unwrap().containers.len(), 1);
    }
    pod.shutdown();
}

/// A Unix socket accepts writes long before it reports EPOLLOUT, so this client frees capacity without waking the monitor.
#[test]
fn client_that_reads_slowly_after_the_exit_receives_all_output() {
    let pod = Pod::start("trickle");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    // One of these sizes fills the socket and the monitor's buffer, and leaves the rest in the pipe.
    for blocks in (24..40).step_by(3) {
        let script = format!("dd if=/dev/zero bs=16k count={blocks} 2>/dev/null");
        let request = exec_request("a", &["/bin/sh", "-c", &script], false, false, None);
        let mut session = pod.client().stream(&request).unwrap();
        let mut received = 0;
        while let StreamFrame::Stdout(bytes) = session.receive().unwrap() {
            received += bytes.len();
            if received <= 5 << 14 {
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        assert_eq!(received, blocks << 14);
    }
    pod.shutdown();
}

#[test]
fn daemon_holding_the_pipe_does_not_block_exec_exit() {
    let pod = Pod::start("daemon");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    let request = exec_request(
        "a",
        &["/bin/sh", "-c", "sleep 6543 & echo started"],
        false,
        false,
        None,
    );
    let mut session = pod.client().stream(&request).unwrap();
    let begin = Instant::now();
    let frames = pod::read_all_frames(&mut session);
    assert_eq!(
        (collect_stdout(&frames).as_str(), pod::exit_status(&frames).code),
        ("started\n", 0)
    );
    assert_faster_than("the exec", begin.elapsed(), TIME_LIMIT);
    // The command line is empty for a moment during execve.
    wait_until("the daemon to be running", || pod.has_process("6543"));
    pod.shutdown();
}

#[test]
fn containers_die_with_the_monitor_and_cleanup_removes_the_rest() {
    let pod = Pod::start("kill9");
    let state = pod
        .client()
        .start(pod.container("a", "sleep 7654 & sleep 7655; true"))
        .unwrap();
    wait_until("its processes run", || {
        pod.has_process("7654") && pod.has_process("7655")
    });
    pod.kill_monitor();
    wait_until("its processes have exited", || {
        !pod.has_process("7654") && !pod.has_process("7655")
    });
    assert!(state.containers[0].pid > 0);
    for _ in 0..2 {
        runtime::monitor::cleanup(&pod.spec, pod.directory()).unwrap();
    }
    assert!(!pod.cgroup_exists() && !pod.directory().join("monitor.sock").exists());
}

#[test]
fn shutdown_kills_containers_and_removes_the_pod() {
    let pod = Pod::start("shutdown");
    let mut client = pod.client();
    for id in ["a", "b", "c"] {
        client
            .start(pod.container(id, "sleep 8765 & sleep 8766; true"))
            .unwrap();
    }
    let session = pod
        .client()
        .stream(&exec_request("a", &["sleep", "8767"], false, false, None))
        .unwrap();
    client.shutdown().unwrap();
    drop(session);
    assert!(!pod.cgroup_exists() && !pod.has_process("876"));
    assert!(!pod.directory().join("monitor.sock").exists());
    assert_eq!(pod.monitor_exit(), Some(0));
}

#[test]
fn idle_monitor_uses_at_most_1_mib_of_private_memory() {
    let pod = Pod::start("small");
    pod.client().start(pod.container("a", "sleep 1000")).unwrap();
    // A test build is position-independent. Its relocated data is larger than the total private memory of the installed binary.
    wait_until("an idle monitor is small", || {
        pod.monitor_private_kib() <= 1024 || !is_optimized()
    });
    pod.shutdown();
}
