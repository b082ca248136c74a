//! In-place resizing of pods' CPU and memory. A node never allocates its free capacity twice.

use std::fs;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tests::cluster::{run, string_at};
use tests::{Cluster, can_run, kernel, patient_seconds, wait_for};

const TOOLS: &[&str] = &["ip", "nft"];
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a pod whose container `main` has these additional fields.
fn pod(name: &str, fields: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 0, \
         volumes: [{{name: memory, emptyDir: {{medium: Memory}}}}], containers: [{{name: main, image: 'hello:1', \
         command: [sleep, '3600'], volumeMounts: [{{name: memory, mountPath: /memory}}], {fields}}}]}}}}"
    )
}

/// Returns the kernel's CPU and memory limits for a pod and for its container.
fn cgroup_limits(cluster: &Cluster, name: &str) -> [[u64; 2]; 2] {
    let pod = cluster.get(&format!("pod/{name}"));
    let files = [
        ("cpu", "cpu.cfs_quota_us", "cpu.max"),
        ("memory", "memory.limit_in_bytes", "memory.max"),
    ];
    files.map(|(controller, v1, v2)| {
        let groups = [
            cluster.pod_cgroup(&pod, controller),
            cluster.container_cgroup(&pod, "main", controller),
        ];
        groups.map(|group| {
            let file = group.join(if kernel::is_v1(controller) { v1 } else { v2 });
            let text = fs::read_to_string(file).expect("a limit");
            text.split_whitespace()
                .next()
                .and_then(|word| word.parse().ok())
                .expect("a number")
        })
    })
}

/// Returns the condition that explains a pending resize.
fn resize_condition(pod: &Value) -> Option<&Value> {
    let mut conditions = pod["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| string_at(condition, "/type").starts_with("PodResize"))
}

/// Waits until the node has processed the current spec and the resize waits for `what`, or for nothing if that is empty. Returns the pod.
#[track_caller]
fn wait_for_resize(cluster: &Cluster, name: &str, what: &str) -> Value {
    wait_for(&format!("the resize of {name}: {what}"), TIMEOUT, || {
        let pod = cluster.get(&format!("pod/{name}"));
        let message = resize_condition(&pod).map(|condition| string_at(condition, "/message"));
        let is_so = message.map_or(what.is_empty(), |message| {
            !what.is_empty() && message.contains(what)
        });
        (is_so && pod["status"]["observedGeneration"] == pod["metadata"]["generation"]).then_some(pod)
    })
}

/// Patches `pods/resize` as Kubernetes clients do, and returns the response.
fn patch_by_rest(cluster: &Cluster, name: &str, patch: &Value) -> Value {
    let config: Value = serde_saphyr::from_str(&cluster.ctl_ok(&["config", "kubeconfig"])).expect("YAML");
    let mut curl = Command::new("curl");
    for (flag, pointer) in [
        ("cacert", "/clusters/0/cluster/certificate-authority-data"),
        ("cert", "/users/0/user/client-certificate-data"),
        ("key", "/users/0/user/client-key-data"),
    ] {
        let encoded = cluster.write_file("encoded", &string_at(&config, pointer));
        let decoded = run(Command::new("base64").arg("-d").arg(encoded));
        curl.arg(format!("--{flag}"))
            .arg(cluster.write_file(flag, &decoded.stdout));
    }
    let server = string_at(&config, "/clusters/0/cluster/server");
    curl.args([
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        &patient_seconds(20),
        "-X",
        "PATCH",
        "-d",
        &patch.to_string(),
    ])
    .args(["-H", "Content-Type: application/strategic-merge-patch+json"])
    .arg(format!("{server}/api/v1/namespaces/default/pods/{name}/resize"));
    let answer = run(&mut curl);
    serde_json::from_str(&answer.stdout).unwrap_or_else(|_| panic!("{answer:?}"))
}

#[test]
fn running_pod_is_resized_but_not_below_its_memory_usage() {
    if !can_run(
        "running_pod_is_resized_but_not_below_its_memory_usage",
        &["ip", "nft", "curl"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&pod(
        "box",
        "resources: {requests: {cpu: 50m, memory: 16Mi}, limits: {cpu: 200m, memory: 32Mi}}",
    ));
    let before = cluster.wait_ready("box");
    assert!(before["status"]["containerStatuses"][0]["resources"].is_null());
    let first = cluster.container_pids(&before);

    cluster.ctl_ok(&[
        "set",
        "resources",
        "pod/box",
        "--limits",
        "cpu=1,memory=128Mi",
        "--requests",
        "cpu=100m",
    ]);
    let grown = &wait_for_resize(&cluster, "box", "")["status"]["containerStatuses"][0];
    assert_eq!(
        grown["resources"]["limits"],
        json!({"cpu": "1", "memory": "128Mi"})
    );
    assert_eq!(
        grown["allocatedResources"],
        json!({"cpu": "100m", "memory": "16Mi"})
    );
    assert_eq!(grown["resources"]["requests"], grown["allocatedResources"]);
    assert_eq!(cgroup_limits(&cluster, "box"), [[100_000; 2], [128 << 20; 2]]);
    cluster.ctl_ok(&[
        "exec",
        "box",
        "--",
        "dd",
        "if=/dev/zero",
        "of=/memory/file",
        "bs=1M",
        "count=64",
    ]);

    let less = json!({"spec": {"containers": [{"name": "main", "resources": {"limits": {"cpu": "300m", "memory": "48Mi"}}}]}});
    let answer = patch_by_rest(&cluster, "box", &less);
    assert_eq!(answer["metadata"]["generation"], 3, "{answer}");
    let held = wait_for_resize(&cluster, "box", "more than its new limit of 48Mi");
    assert_eq!(
        resize_condition(&held).expect("a condition")["type"],
        "PodResizeInProgress"
    );
    let has = &held["status"]["containerStatuses"][0]["resources"]["limits"];
    assert_eq!(*has, json!({"cpu": "300m", "memory": "128Mi"}));
    // A restarted agent continues the resize.
    cluster.kill("node-1");
    cluster.bring_up();
    wait_for("the agent", TIMEOUT, || {
        (cluster
            .ctl(&["exec", "box", "--", "rm", "-f", "/memory/file"])
            .code
            == 0)
            .then_some(())
    });
    let after = wait_for_resize(&cluster, "box", "");
    assert_eq!(cgroup_limits(&cluster, "box"), [[30_000; 2], [48 << 20; 2]]);
    assert_eq!(cluster.container_pids(&after), first);
    // `ctl inspect` compares against the new size. One row shows both the expected and the observed value.
    let rows = cluster.ctl(&["inspect", "pod/box"]).stdout;
    let counts = ["30000/100000", " 50331648"].map(|limit| rows.matches(limit).count());
    assert_eq!(counts, [2, 2], "{rows}");

    let other = r#"{"spec": {"containers": [{"name": "main", "resources": {"limits": {"cpu": "1"}}}]}}"#;
    let image = r#"{"spec": {"containers": [{"name": "main", "image": "other:1"}]}}"#;
    let label = r#"{"metadata": {"labels": {"a": "b"}}}"#;
    for (words, part) in [
        (&["patch", "pod/box", "-p", other][..], "except by a resize"),
        (
            &["patch", "pod/box", "--subresource", "resize", "-p", image],
            "can change only the CPU and memory",
        ),
        (
            &["patch", "pod/box", "--subresource", "resize", "-p", label],
            "can change only the CPU and memory",
        ),
        (
            &["set", "resources", "pod/box", "--limits", "ephemeral-storage=1Gi"],
            "cannot change",
        ),
        (
            &[
                "set",
                "resources",
                "pod/box",
                "--requests",
                "cpu=300m,memory=48Mi",
            ],
            "from Burstable to Guaranteed",
        ),
    ] {
        let output = cluster.ctl(words);
        assert!(
            output.code == 1 && output.stderr.contains(part),
            "{words:?}: {output:?}"
        );
    }
}

#[test]
fn resize_waits_for_capacity_and_honours_the_restart_policy() {
    if !can_run("resize_waits_for_capacity_and_honours_the_restart_policy", TOOLS) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let cpus = string_at(&cluster.get("node/node-1"), "/status/allocatable/cpu");
    cluster.apply(&pod("neighbour", "resources: {requests: {cpu: 100m}}"));
    cluster.apply(&pod(
        "heap",
        "resources: {requests: {cpu: 100m}, limits: {cpu: 200m, memory: 32Mi}}, \
         resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}], \
         env: [{name: MOST, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}]",
    ));
    cluster.wait_ready("neighbour");
    let first = cluster.container_pids(&cluster.wait_ready("heap"));
    let (all, more) = (format!("cpu={cpus}"), format!("cpu={cpus},memory=64Mi"));
    cluster.ctl_ok(&[
        "set",
        "resources",
        "pod/heap",
        "--requests",
        &all,
        "--limits",
        &more,
    ]);
    let deferred = wait_for_resize(&cluster, "heap", "of which other pods request 100m");
    assert_eq!(
        resize_condition(&deferred)
            .map(|it| string_at(it, "/reason"))
            .as_deref(),
        Some("Deferred")
    );
    assert!(
        cluster
            .ctl(&["why", "pod/heap"])
            .stdout
            .contains("other pods request 100m")
    );

    // A container that restarts meanwhile gets the allocated size, also from a restarted agent.
    cluster.kill("node-1");
    kill(Pid::from_raw(first[0]), Signal::SIGKILL).expect("it runs");
    cluster.bring_up();
    let started = |count: u32| {
        wait_for("a start of the container", TIMEOUT, || {
            let pod = cluster.get("pod/heap");
            let is_so = pod["status"]["containerStatuses"][0]["restartCount"] == count;
            (is_so && tests::cluster::is_ready(&pod)).then_some(())
        });
        cluster.ctl_ok(&["exec", "heap", "--", "sh", "-c", "echo $MOST"])
    };
    assert_eq!(started(1), "32\n");
    assert_eq!(cgroup_limits(&cluster, "heap"), [[20_000; 2], [32 << 20; 2]]);

    cluster.ctl_ok(&["delete", "pod/neighbour"]);
    assert_eq!(started(2), "64\n");
    wait_for_resize(&cluster, "heap", "");
    let quota = cpus.parse::<u64>().expect("a whole number of CPUs") * 100_000;
    assert_eq!(cgroup_limits(&cluster, "heap"), [[quota; 2], [64 << 20; 2]]);
}

#[test]
fn extended_resource_is_allocated_to_one_pod_at_a_time() {
    if !can_run("extended_resource_is_allocated_to_one_pod_at_a_time", TOOLS) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &["--agent-arg=--resource=example.com/gpu=1"]);
    cluster.import_hello();
    let asks = "resources: {limits: {example.com/gpu: 1}}";
    cluster.apply(&pod("one", asks));
    cluster.wait_ready("one");
    cluster.apply(&pod("two", asks));
    let why = cluster.ctl(&["why", "pod/two"]).stdout;
    assert!(
        why.contains("lack example.com/gpu (need 1, most free 0)"),
        "{why}"
    );
    cluster.ctl_ok(&["delete", "pod/one"]);
    cluster.wait_ready("two");
}

#[test]
fn container_without_limits_follows_a_pod_level_resize() {
    if !can_run(
        "container_without_limits_follows_a_pod_level_resize",
        &["ip", "nft", "curl"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let shared = "spec: {resources: {limits: {cpu: 200m, memory: 64Mi}}, ";
    cluster.apply(&pod("box", "resources: {}").replace("spec: {", shared));
    cluster.wait_ready("box");
    for (millis, mebibytes) in [(500_u64, 128_u64), (300, 48)] {
        let limits = json!({"cpu": format!("{millis}m"), "memory": format!("{mebibytes}Mi")});
        let response = patch_by_rest(
            &cluster,
            "box",
            &json!({"spec": {"resources": {"limits": limits}}}),
        );
        assert_eq!(response["kind"], "Pod", "{response}");
        let resized = wait_for_resize(&cluster, "box", "");
        assert_eq!(resized["status"]["resources"]["limits"], limits);
        assert_eq!(
            cgroup_limits(&cluster, "box"),
            [[millis * 100; 2], [mebibytes << 20; 2]]
        );
    }
}

#[test]
fn running_init_container_is_resized_in_place() {
    if !can_run("running_init_container_is_resized_in_place", TOOLS) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let size = "resources: {requests: {cpu: 50m}, limits: {cpu: 200m, memory: 64Mi}}";
    let lists = format!("containers: [{{name: app, image: 'hello:1', {size}}}], initContainers: [");
    cluster.apply(&pod("box", size).replace("containers: [", &lists));
    wait_for("the init container runs", TIMEOUT, || {
        let pod = cluster.get("pod/box");
        pod.pointer("/status/initContainerStatuses/0/state/running")
            .cloned()
    });
    cluster.ctl_ok(&[
        "set",
        "resources",
        "pod/box",
        "--container=main",
        "--limits=cpu=500m,memory=128Mi",
    ]);
    let resized = wait_for_resize(&cluster, "box", "");
    // The agent reads these limits from the container's cgroup.
    let status = &resized["status"]["initContainerStatuses"][0];
    assert_eq!(
        status["resources"]["limits"],
        json!({"cpu": "500m", "memory": "128Mi"})
    );
    assert_eq!(cgroup_limits(&cluster, "box"), [[50_000; 2], [128 << 20; 2]]);
}
