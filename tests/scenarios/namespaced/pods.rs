//! A single pod: its output, its failures and its configuration.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, assert_faster_than, can_run, kernel, patient_seconds, wait_for};

use crate::workloads::pods::{container, pod};

#[test]
fn exec_forwards_streams_and_the_exit_code() {
    if !can_run(
        "exec_forwards_streams_and_the_exit_code",
        &["ip", "nft", "script"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(&pod("box", "exec sleep 3600", "Always", ""));
    cluster.wait_ready("box");
    let output = cluster.ctl(&["exec", "box", "--", "sh", "-c", "echo out; echo err >&2; exit 7"]);
    assert_eq!((output.code, &*output.stdout), (7, "out\n"));
    assert!(output.stderr.contains("err"), "{}", output.stderr);
    // The large input exceeds all pipes and queues on the path, so pending input must not block output.
    for input in ["to and fro\n".to_owned(), "to and fro\n".repeat(800_000)] {
        let mut child = cluster
            .command(&["exec", "-i", "box", "--", "cat"])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("ctl exec");
        let mut stdin = child.stdin.take().expect("stdin");
        let output = std::thread::scope(|scope| {
            let bytes = input.as_bytes();
            scope.spawn(move || std::io::Write::write_all(&mut stdin, bytes).expect("stdin"));
            child.wait_with_output().expect("ctl exec")
        });
        let same = output.stdout == input.as_bytes();
        assert!(same, "{} bytes of {} came back", output.stdout.len(), input.len());
    }
    // The terminal has its size before the program reads it.
    let ctl = cluster.command(&["exec", "-it", "box", "--", "stty", "size"]);
    let words = std::iter::once(ctl.get_program()).chain(ctl.get_args());
    let line: Vec<String> = words.map(|word| format!("'{}'", word.display())).collect();
    let settings: Vec<_> = ctl
        .get_envs()
        .filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())))
        .collect();
    for _ in 0..5 {
        let output = std::process::Command::new("script")
            .args([
                "-qec",
                &format!("stty rows 33 cols 91; {}", line.join(" ")),
                "/dev/null",
            ])
            .envs(settings.clone())
            .output()
            .expect("script");
        let text = String::from_utf8_lossy(&output.stdout);
        // `script` may echo the end of its input before or after the output.
        assert!(
            text.lines().any(|line| line.trim().ends_with("33 91")),
            "{text:?}"
        );
    }
    let output = cluster.ctl(&["exec", "box", "--", "no-such-program"]);
    assert_ne!(output.code, 0);
    assert!(output.stderr.contains("no-such-program"), "{}", output.stderr);
}

#[test]
fn logs_are_complete_after_the_container_exits() {
    if !can_run("logs_are_complete_after_the_container_exits", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    // One line is longer than a log record, and a line of the other stream is written in the middle of it.
    let script = "for i in 1 2 3 4 5; do echo line $i; done; head -c 40000 /dev/zero | tr '\\0' a; sleep 1; \
                  echo between >&2; sleep 1; head -c 40000 /dev/zero | tr '\\0' a; echo; echo last words >&2";
    cluster.apply(&pod("talk", script, "Never", ""));
    let done = cluster.wait_for_field("pod/talk", "/status/phase", "Succeeded");
    assert_eq!(
        container(&done).pointer("/state/terminated/exitCode"),
        Some(&Value::from(0))
    );
    let logs = cluster.ctl_ok(&["logs", "talk"]);
    let lines: Vec<&str> = logs.lines().collect();
    assert_eq!(lines.len(), 8, "{logs}");
    let long = "a".repeat(80_000);
    for line in ["line 5", "between", &long, "last words"] {
        assert!(lines.contains(&line), "{logs}");
    }
    assert_eq!(cluster.ctl_ok(&["logs", "-f", "talk"]), logs);
    assert_eq!(
        cluster.ctl_ok(&["logs", "--tail", "2", "talk"]).lines().count(),
        2
    );
}

#[test]
fn crashing_container_backs_off_and_reports_its_last_exit() {
    if !can_run(
        "crashing_container_backs_off_and_reports_its_last_exit",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(&pod(
        "crash",
        "echo the disk is on fire >&2; exit 3",
        "Always",
        "",
    ));
    let crashed = cluster.wait_for_object("pod/crash", "three restarts", |pod| {
        let container = container(pod);
        container["restartCount"].as_i64().unwrap_or_default() >= 3
            && string_at(&container, "/state/waiting/reason") == "CrashLoopBackOff"
    });
    let container = container(&crashed);
    assert_eq!(
        container.pointer("/lastState/terminated/exitCode"),
        Some(&Value::from(3))
    );
    assert!(
        !string_at(&container, "/state/waiting/message").is_empty(),
        "no back-off message: {container}"
    );
    let shown = cluster.ctl_ok(&["describe", "pod/crash"]);
    assert!(shown.contains("the disk is on fire"), "{shown}");
    cluster.wait_for_output(&["get", "pods"], &["CrashLoopBackOff"]);
    cluster.wait_for_output(&["events"], &["BackOff"]);
}

#[test]
fn missing_image_is_reported_in_the_status() {
    if !can_run("missing_image_is_reported_in_the_status", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    let manifest = pod("absent", "true", "Always", "").replace("hello:1", "127.0.0.1:1/absent:1");
    cluster.apply(&manifest);
    let waiting = cluster.wait_for_object("pod/absent", "the reason", |pod| {
        let reason = string_at(&container(pod), "/state/waiting/reason");
        ["ErrImagePull", "ImagePullBackOff"].contains(&&*reason)
    });
    let message = string_at(&container(&waiting), "/state/waiting/message");
    assert!(message.contains("127.0.0.1:1"), "{message}");
    let never =
        pod("never", "true", "Always", "      imagePullPolicy: Never\n").replace("hello:1", "absent:1");
    cluster.apply(&never);
    let waiting = cluster.wait_for_object("pod/never", "the reason", |pod| {
        string_at(&container(pod), "/state/waiting/reason") == "ErrImageNeverPull"
    });
    assert!(string_at(&container(&waiting), "/state/waiting/message").contains("absent:1"));
}

#[test]
fn missing_command_is_reported_in_the_status() {
    if !can_run("missing_command_is_reported_in_the_status", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    let manifest = pod("nocmd", "true", "Never", "").replace("sh, -c,", "/bin/no-such-program,");
    cluster.apply(&manifest);
    let ended = cluster.wait_for_object("pod/nocmd", "the reason", |pod| {
        container(pod).to_string().contains("no-such-program")
    });
    println!("{}", container(&ended));
    let shown = cluster.ctl_ok(&["describe", "pod/nocmd"]);
    assert!(shown.contains("no-such-program"), "{shown}");
}

#[test]
fn config_map_provides_env_and_files_and_updates_the_files() {
    if !can_run(
        "config_map_provides_env_and_files_and_updates_the_files",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    let map = |value: &str| {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: settings\ndata:\n  colour: {value}\n")
    };
    cluster.apply(&map("green"));
    cluster.apply(
        r#"
apiVersion: v1
kind: Pod
metadata:
  name: reader
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: hello:1
      command: ["sleep", "3600"]
      env:
        - name: COLOUR
          valueFrom:
            configMapKeyRef: {name: settings, key: colour}
        - name: POD
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
      volumeMounts:
        - {name: settings, mountPath: /settings}
  volumes:
    - name: settings
      configMap: {name: settings}
"#,
    );
    cluster.wait_ready("reader");
    let inside = |script: &str| {
        cluster
            .ctl_ok(&["exec", "reader", "--", "sh", "-c", script])
            .trim()
            .to_owned()
    };
    assert_eq!(inside("echo $COLOUR $POD"), "green reader");
    assert_eq!(inside("cat /settings/colour"), "green");
    cluster.apply(&map("red"));
    wait_for("the new value in the volume", Duration::from_secs(90), || {
        (inside("cat /settings/colour") == "red").then_some(())
    });
    // Environment variables change only when the container restarts.
    assert_eq!(inside("echo $COLOUR"), "green");
}

#[test]
fn deletion_is_graceful_and_complete() {
    if !can_run("deletion_is_graceful_and_complete", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    let script = "trap 'echo bye; exit 0' TERM; echo up; while true; do sleep 1; done";
    let grace = format!("Seconds: {}", patient_seconds(20));
    let manifest = pod("polite", script, "Always", "").replace("Seconds: 1", &grace);
    cluster.apply(&manifest);
    let polite = cluster.wait_ready("polite");
    wait_for("its first line", Duration::from_secs(20), || {
        cluster.ctl_ok(&["logs", "polite"]).contains("up").then_some(())
    });
    let pids = cluster.container_pids(&polite);
    let started = std::time::Instant::now();
    cluster.ctl_ok(&["delete", "pod/polite"]);
    // Without SIGTERM, the deletion would take the whole grace period.
    assert_faster_than("the deletion", started.elapsed(), Duration::from_secs(15));
    assert!(pids.iter().all(|pid| !kernel::is_running(*pid)));
    assert_eq!(cluster.get("pod/polite"), Value::Null);
}

#[test]
fn attach_connects_to_the_main_process() {
    if !can_run("attach_connects_to_the_main_process", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    let asks = "while read word; do echo \"heard $word\"; done; exit 7";
    let more = "      stdin: true\n      stdinOnce: true\n";
    cluster.apply(&pod("asks", asks, "Never", more));
    // Without stdin the program would exit immediately. A terminal alone must keep it running.
    cluster.apply(&pod(
        "waits",
        "test -t 0 && echo terminal; exec cat",
        "Never",
        "      tty: true\n",
    ));
    cluster.wait_ready("asks");
    let mut child = cluster
        .command(&["attach", "-i", "asks"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("ctl attach");
    let mut stdin = child.stdin.take().expect("stdin");
    std::io::Write::write_all(&mut stdin, b"one\ntwo\n").expect("stdin");
    drop(stdin);
    let output = child.wait_with_output().expect("ctl attach");
    let output_text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(
        (output.status.code(), &*output_text),
        (Some(7), "heard one\nheard two\n")
    );

    cluster.wait_ready("waits");
    wait_for("the pod's output", Duration::from_secs(20), || {
        cluster
            .ctl_ok(&["logs", "waits"])
            .contains("terminal")
            .then_some(())
    });
    let refused = cluster.ctl(&["attach", "-i", "waits"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("stdin: true"),
        "{}",
        refused.stderr
    );
    assert_eq!(string_at(&cluster.get("pod/waits"), "/status/phase"), "Running");
}

#[test]
fn active_deadline_and_termination_message_fallback_apply() {
    if !can_run(
        "active_deadline_and_termination_message_fallback_apply",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    let late = pod("late", "sleep 3600", "Always", "") + "  activeDeadlineSeconds: 2\n";
    cluster.apply(&late);
    let policy = "      terminationMessagePolicy: FallbackToLogsOnError\n";
    cluster.apply(&pod("words", "echo first; echo last; exit 3", "Never", policy));
    let words = cluster.wait_for_field("pod/words", "/status/phase", "Failed");
    let message = string_at(&container(&words), "/state/terminated/message");
    assert_eq!(message, "first\nlast\n");
    // Workflow engines terminate a pod in this way without deleting it.
    let later = pod("later", "sleep 3600", "Always", "");
    cluster.apply(&later);
    cluster.wait_ready("later");
    cluster.apply(&(later + "  activeDeadlineSeconds: 1\n"));
    for name in ["late", "later"] {
        let ended = cluster.wait_for_field(&format!("pod/{name}"), "/status/phase", "Failed");
        assert_eq!(string_at(&ended, "/status/reason"), "DeadlineExceeded");
    }
}

#[test]
fn previous_log_is_served_while_the_first_restart_is_pending() {
    if !can_run(
        "previous_log_is_served_while_the_first_restart_is_pending",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    let manifest = pod(
        "stuck",
        "echo first; sleep 3600",
        "Always",
        "      imagePullPolicy: Never\n",
    );
    cluster.apply(&manifest);
    cluster.wait_ready("stuck");
    // The new image does not exist, so the container keeps waiting after its first run.
    cluster.apply(&manifest.replace("hello:1", "absent:1"));
    tests::wait_until("the log of the first run", || {
        cluster.ctl(&["logs", "stuck", "--previous"]).stdout == "first\n"
    });
}

#[test]
fn terminating_container_gets_no_liveness_probes() {
    if !can_run("terminating_container_gets_no_liveness_probes", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    let script = "trap ': >/dev/shm/log; sleep 3; cat /dev/shm/log; echo drained; exit' TERM; echo up; sleep 3600 & wait";
    let more = "      imagePullPolicy: Never\n      livenessProbe: \
                {periodSeconds: 1, timeoutSeconds: 60, exec: {command: [sh, -c, 'echo probe >>/dev/shm/log']}}\n";
    let manifest =
        pod("slow", script, "Always", more).replace("GracePeriodSeconds: 1", "GracePeriodSeconds: 60");
    cluster.apply(&manifest);
    cluster.wait_for_output(&["logs", "slow"], &["up"]);
    cluster.apply(&manifest.replace("hello:1", "absent:1"));
    let log = cluster.wait_for_output(&["logs", "slow"], &["drained"]).stdout;
    // One probe may have been in progress.
    assert!(log.matches("probe").count() <= 1, "{log}");
}

#[test]
fn an_empty_dir_above_its_limit_evicts_its_pod() {
    if !can_run("an_empty_dir_above_its_limit_evicts_its_pod", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(
        r#"
apiVersion: v1
kind: Pod
metadata:
  name: hoarder
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: hello:1
      command: ["sleep", "3600"]
      volumeMounts:
        - {name: data, mountPath: /data}
  volumes:
    - name: data
      emptyDir: {sizeLimit: 1Mi}
"#,
    );
    let first = cluster.container_pids(&cluster.wait_ready("hoarder"));
    assert!(!first.is_empty(), "a container that is ready has a process");
    let script = "dd if=/dev/zero of=/data/file bs=1M count=3";
    cluster.ctl_ok(&["exec", "hoarder", "--", "sh", "-c", script]);
    let pod = cluster.wait_for_field("pod/hoarder", "/status/phase", "Failed");
    assert_eq!(string_at(&pod, "/status/reason"), "Evicted");
    let message = "Usage of EmptyDir volume \"data\" exceeds the limit \"1Mi\".";
    assert_eq!(string_at(&pod, "/status/message"), message);
    for pid in first {
        assert!(!kernel::is_running(pid), "{pid} runs in a pod that has failed");
    }
    let ended = &pod["status"]["containerStatuses"][0];
    assert!(ended["state"]["terminated"].is_object(), "{ended}");
    let restarts = ended["restartCount"].as_i64().unwrap_or_default();
    assert_eq!(restarts, 0, "an evicted pod does not restart");
    wait_for("the eviction event", Duration::from_secs(30), || {
        let events = cluster.ctl_ok(&["events"]);
        let has_event = events
            .lines()
            .any(|line| line.contains("Evicted") && line.contains(message));
        has_event.then_some(())
    });
    cluster.ctl_ok(&["delete", "pod/hoarder"]);
}
