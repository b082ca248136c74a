//! A single pod: its output, its failures and its configuration.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, can_run, kernel, wait_for};

/// Returns a pod with one container, `main`, that runs a script. `more` holds further YAML lines of the container.
fn pod(name: &str, script: &str, restart: &str, more: &str) -> String {
    let script = serde_json::to_string(script).expect("JSON");
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\nspec:\n  restartPolicy: {restart}\n  \
         terminationGracePeriodSeconds: 1\n  containers:\n    - name: main\n      image: hello:1\n      \
         command: [sh, -c, {script}]\n{more}"
    )
}

fn container(pod: &Value) -> Value {
    pod.pointer("/status/containerStatuses/0")
        .cloned()
        .unwrap_or_default()
}

#[track_caller]
fn wait_for_pod(cluster: &Cluster, name: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, Duration::from_secs(60), || {
        let pod = cluster.get(&format!("pod/{name}"));
        holds(&pod).then_some(pod)
    })
}

#[test]
fn exec_forwards_streams_and_the_exit_code() {
    if !can_run(
        "exec_forwards_streams_and_the_exit_code",
        &["ip", "nft", "script"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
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
    let cluster = Cluster::up(1, 1);
    // One line is longer than a log record, and a line of the other stream is written in the middle of it.
    let script = "for i in 1 2 3 4 5; do echo line $i; done; head -c 40000 /dev/zero | tr '\\0' a; sleep 1; \
                  echo between >&2; sleep 1; head -c 40000 /dev/zero | tr '\\0' a; echo; echo last words >&2";
    cluster.apply(&pod("talk", script, "Never", ""));
    let done = wait_for_pod(&cluster, "talk", "the pod to succeed", |pod| {
        string_at(pod, "/status/phase") == "Succeeded"
    });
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
    let cluster = Cluster::up(1, 1);
    cluster.apply(&pod(
        "crash",
        "echo the disk is on fire >&2; exit 3",
        "Always",
        "",
    ));
    let crashed = wait_for_pod(&cluster, "crash", "three restarts", |pod| {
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
    let table = cluster.ctl_ok(&["get", "pods"]);
    assert!(table.contains("CrashLoopBackOff"), "{table}");
    let events = cluster.ctl_ok(&["events"]);
    assert!(events.contains("BackOff"), "{events}");
}

#[test]
fn missing_image_is_reported_in_the_status() {
    if !can_run("missing_image_is_reported_in_the_status", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let manifest = pod("absent", "true", "Always", "").replace("hello:1", "127.0.0.1:1/absent:1");
    cluster.apply(&manifest);
    let waiting = wait_for_pod(&cluster, "absent", "the reason", |pod| {
        let reason = string_at(&container(pod), "/state/waiting/reason");
        ["ErrImagePull", "ImagePullBackOff"].contains(&&*reason)
    });
    let message = string_at(&container(&waiting), "/state/waiting/message");
    assert!(message.contains("127.0.0.1:1"), "{message}");
    let never =
        pod("never", "true", "Always", "      imagePullPolicy: Never\n").replace("hello:1", "absent:1");
    cluster.apply(&never);
    let waiting = wait_for_pod(&cluster, "never", "the reason", |pod| {
        string_at(&container(pod), "/state/waiting/reason") == "ErrImageNeverPull"
    });
    assert!(string_at(&container(&waiting), "/state/waiting/message").contains("absent:1"));
}

#[test]
fn missing_command_is_reported_in_the_status() {
    if !can_run("missing_command_is_reported_in_the_status", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let manifest = pod("nocmd", "true", "Never", "").replace("sh, -c,", "/bin/no-such-program,");
    cluster.apply(&manifest);
    let ended = wait_for_pod(&cluster, "nocmd", "the reason", |pod| {
        container(pod).to_string().contains("no-such-program")
    });
    println!("{}", container(&ended));
    let shown = cluster.ctl_ok(&["describe", "pod/nocmd"]);
    assert!(shown.contains("no-such-program"), "{shown}");
}

#[test]
fn container_over_its_memory_limit_is_oom_killed() {
    if !can_run("container_over_its_memory_limit_is_oom_killed", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    // tail buffers a whole line, so an endless line grows until it reaches the memory limit.
    let more = "      resources:\n        limits: {memory: 16Mi}\n";
    cluster.apply(&pod("greedy", "tail -n 1 /dev/zero", "Never", more));
    let ended = wait_for_pod(&cluster, "greedy", "the container to exit", |pod| {
        !container(pod)["state"]["terminated"].is_null()
    });
    let ended = container(&ended)["state"]["terminated"].clone();
    assert_eq!(string_at(&ended, "/reason"), "OOMKilled", "{ended}");
    assert_eq!(cluster.ctl_ok(&["get", "nodes"]).matches("Ready").count(), 1);
}

#[test]
fn a_fork_bomb_stays_inside_its_pids_limit() {
    if !can_run("a_fork_bomb_stays_inside_its_pids_limit", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let script = "while true; do sleep 60 & done 2>/dev/null";
    cluster.apply(&pod(
        "bomb",
        script,
        "Never",
        "      resources:\n        limits: {memory: 2Gi}\n",
    ));
    let bomb = wait_for_pod(&cluster, "bomb", "the bomb", |pod| {
        string_at(pod, "/status/phase") == "Running"
    });
    let group = cluster.container_cgroup(&bomb, "main", "pids");
    let number = |file: &str| -> Option<u64> {
        std::fs::read_to_string(group.join(file))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    let limit = number("pids.max").expect("a pids limit");
    wait_for(
        "the limit, or the end of a shell that cannot fork",
        Duration::from_secs(60),
        || {
            let refused =
                std::fs::read_to_string(group.join("pids.events")).is_ok_and(|text| !text.contains("max 0"));
            let ended = string_at(&cluster.get("pod/bomb"), "/status/phase") != "Running";
            (refused || ended).then_some(())
        },
    );
    assert!(number("pids.current").is_none_or(|count| count <= limit));
    cluster.apply(&pod("beside", "exec sleep 3600", "Always", ""));
    cluster.wait_ready("beside");
    cluster.ctl_ok(&["delete", "pod/bomb", "--timeout", "60s"]);
    assert!(!group.exists(), "the fork bomb's cgroup was not removed");
}

#[test]
fn config_map_provides_env_and_files_and_updates_the_files() {
    if !can_run(
        "config_map_provides_env_and_files_and_updates_the_files",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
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
    let cluster = Cluster::up(1, 1);
    let script = "trap 'echo bye; exit 0' TERM; echo up; while true; do sleep 1; done";
    let manifest = pod("polite", script, "Always", "").replace("Seconds: 1", "Seconds: 20");
    cluster.apply(&manifest);
    let polite = cluster.wait_ready("polite");
    wait_for("its first line", Duration::from_secs(20), || {
        cluster.ctl_ok(&["logs", "polite"]).contains("up").then_some(())
    });
    let pids = cluster.container_pids(&polite);
    let started = std::time::Instant::now();
    cluster.ctl_ok(&["delete", "pod/polite"]);
    assert!(
        started.elapsed() < Duration::from_secs(15),
        "SIGTERM did not arrive: the grace period ran out"
    );
    assert!(pids.iter().all(|pid| !kernel::is_running(*pid)));
    assert_eq!(cluster.get("pod/polite"), Value::Null);
}

#[test]
fn attach_connects_to_the_main_process() {
    if !can_run("attach_connects_to_the_main_process", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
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
    let cluster = Cluster::up(1, 1);
    let late = pod("late", "sleep 3600", "Always", "") + "  activeDeadlineSeconds: 2\n";
    cluster.apply(&late);
    let policy = "      terminationMessagePolicy: FallbackToLogsOnError\n";
    cluster.apply(&pod("words", "echo first; echo last; exit 3", "Never", policy));
    let words = wait_for_pod(&cluster, "words", "the pod to fail", |pod| {
        string_at(pod, "/status/phase") == "Failed"
    });
    let message = string_at(&container(&words), "/state/terminated/message");
    assert_eq!(message, "first\nlast");
    // Workflow engines terminate a pod in this way without deleting it.
    let later = pod("later", "sleep 3600", "Always", "");
    cluster.apply(&later);
    cluster.wait_ready("later");
    cluster.apply(&(later + "  activeDeadlineSeconds: 1\n"));
    for name in ["late", "later"] {
        let ended = wait_for_pod(&cluster, name, "its deadline", |pod| {
            string_at(pod, "/status/phase") == "Failed"
        });
        assert_eq!(string_at(&ended, "/status/reason"), "DeadlineExceeded");
    }
}
