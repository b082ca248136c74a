//! Device plugins and CDI, with a plugin that runs in the test's process.
//!
//! The devices have major 60, which Linux reserves for local use. No driver has it, so opening one fails with ENXIO if the device cgroup
//! allows it, and with EPERM otherwise.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use agent_devices::protocol::{
    self, AllocateResponse, ContainerDeviceIds, ContainerResponse, Device, DeviceList, RegisterRequest,
};
use agent_plugin::{Call, Client, Reply};
use serde_json::{Value, json};
use tests::{Cluster, can_run, wait_for};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt;

use super::{TIMEOUT, TOOLS, data_dir, pod};

const CLASS: &str =
    "{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: nvidia}, handler: nvidia}\n";
const NVIDIA: &str = "runtimeClassName: nvidia,";
const ONE_GPU: &str = "resources: {limits: {nvidia.com/gpu: 1}},";
const ALL_GPUS: &str = "env: [{name: NVIDIA_VISIBLE_DEVICES, value: all}],";
const SLEEP: &str = "exec sleep 600";
/// Finds the container's root as NVIDIA's hooks do, and writes to it.
const HOOK: &str = r#"set -e
bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
root=$(sed 's/.*"path":"\([^"]*\)".*/\1/' "$bundle/config.json")
cat /proc/self/uid_map >"$root/hooked"
ln -s . "$root/dev/gpu/.by-path""#;

/// Serves the devices `0` and `1` until the result is dropped. Like NVIDIA's plugin by default, it only sets a variable.
pub(crate) fn start_plugin(cluster: &Cluster, health: [&'static str; 2]) -> Runtime {
    let respond = move |call: Call| async move {
        Ok(match call.method.as_str() {
            protocol::LIST_AND_WATCH => {
                let devices = [0, 1]
                    .map(|id: usize| Device {
                        id: id.to_string(),
                        health: health[id].to_owned(),
                    })
                    .into();
                Reply::stream(tokio_stream::once(DeviceList { devices }).chain(tokio_stream::pending()))
            }
            protocol::ALLOCATE => {
                let ids = call.decode::<ContainerDeviceIds>()?.containers[0].ids.join(",");
                let envs = [("NVIDIA_VISIBLE_DEVICES".to_owned(), ids)].into();
                Reply::message(&AllocateResponse {
                    containers: vec![ContainerResponse {
                        envs,
                        ..Default::default()
                    }],
                })
            }
            _ => Reply::message(&()),
        })
    };
    let directory = data_dir(cluster).join("kubelet/device-plugins");
    let (own, agent) = (directory.join("gpu.sock"), directory.join("kubelet.sock"));
    testkit::wait_until("the agent to replace the sockets", || {
        !own.exists() && std::os::unix::net::UnixStream::connect(&agent).is_ok()
    });
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(async {
        tokio::spawn(agent_plugin::serve(
            agent_plugin::bind(&own).expect("a socket"),
            respond,
        ));
        let request = RegisterRequest {
            version: "v1beta1".into(),
            endpoint: "gpu.sock".into(),
            resource_name: "nvidia.com/gpu".into(),
        };
        Client::new(&agent)
            .call::<_, ()>(protocol::REGISTER, request, TIMEOUT)
            .await
            .expect("the registration");
    });
    runtime
}

fn write_cdi_file(directory: &Path, hook_name: &str, script: &str, timeout: u32) {
    let node = |minor: &u32| json!({"path": format!("/dev/gpu/{minor}"), "type": "c", "major": 60, "minor": minor, "fileMode": 0o600});
    let device = |name: &str, minors: &[u32]| json!({"name": name, "containerEdits": {"deviceNodes": Value::from_iter(minors.iter().map(node))}});
    let (library, temporary) = (directory.join("library"), directory.join("new"));
    let file = json!({
        "cdiVersion": "0.5.0",
        "kind": "nvidia.com/gpu",
        "devices": [device("0", &[0]), device("1", &[1]), device("all", &[0, 1])],
        "containerEdits": {
            "mounts": [
                {"hostPath": library, "containerPath": "/usr/lib/libgpu.so", "options": ["ro", "bind"]},
                {"hostPath": directory, "containerPath": "/dev/shm", "options": ["ro", "bind"]},
            ],
            "hooks": [{"hookName": hook_name, "path": "/bin/sh", "args": ["sh", "-c", script], "timeout": timeout}],
        },
    });
    fs::write(library, "driver\n").expect("a file");
    fs::write(&temporary, file.to_string()).expect("a file");
    fs::rename(temporary, directory.join("gpu.json")).expect("a file");
}

fn start_cluster(cdi: &Path) -> Cluster {
    let cluster = Cluster::up_with(1, 1, &[&format!("--agent-arg=--cdi-dirs={}", cdi.display())]);
    cluster.import_hello();
    cluster.apply(CLASS);
    cluster
}

fn run_in(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.wait_ready(pod);
    let script = format!("exec 2>&1; {script}; true");
    cluster
        .ctl_ok(&["exec", pod, "--", "sh", "-c", &script])
        .trim()
        .to_owned()
}

#[test]
fn pods_get_only_their_allocated_devices_across_an_agent_restart() {
    if !can_run(
        "pods_get_only_their_allocated_devices_across_an_agent_restart",
        TOOLS,
    ) {
        return;
    }
    let cdi = tempfile::tempdir().expect("a directory");
    write_cdi_file(cdi.path(), "createContainer", HOOK, 30);
    let cluster = start_cluster(cdi.path());
    let restricted =
        format!("{ONE_GPU} {ALL_GPUS} securityContext: {{runAsUser: 1000, readOnlyRootFilesystem: true}},");
    cluster.apply(&pod("first", NVIDIA, &restricted, SLEEP));
    let plugin = start_plugin(&cluster, ["Healthy", "Unhealthy"]);
    assert_eq!(
        run_in(&cluster, "first", "ls /dev/gpu; cat /usr/lib/libgpu.so"),
        "0\ndriver"
    );
    assert!(run_in(&cluster, "first", "cat /dev/gpu/0").contains("No such device or address"));
    assert_eq!(
        run_in(&cluster, "first", "cat /hooked"),
        run_in(&cluster, "first", "cat /proc/self/uid_map")
    );
    let shm = run_in(&cluster, "first", "grep /dev/shm /proc/mounts");
    assert!(
        shm.contains(" ro,"),
        "the pod's own /dev/shm hides the device's: {shm}"
    );
    assert!(run_in(&cluster, "first", "touch /x").contains("Read-only"));
    let table = cluster.ctl_ok(&["inspect", "first"]);
    assert!(
        table.contains("/dev/gpu/0") && table.contains("1 present") && table.contains(" healthy"),
        "{table}"
    );
    let status = &cluster.get("node/node-1")["status"];
    assert_eq!(
        [
            &status["capacity"]["nvidia.com/gpu"],
            &status["allocatable"]["nvidia.com/gpu"]
        ],
        ["2", "1"]
    );

    let annotated = "name: tenant, annotations: {cdi.k8s.io/gpu: nvidia.com/gpu=all}";
    let tenant = pod(
        "tenant",
        &format!("{NVIDIA} hostUsers: true,"),
        &format!("{ALL_GPUS} securityContext: {{capabilities: {{add: [MKNOD]}}}},"),
        SLEEP,
    );
    cluster.apply(&tenant.replace("name: tenant", annotated));
    let denied = run_in(
        &cluster,
        "tenant",
        "test ! -e /dev/gpu && mknod /dev/own c 60 0 && cat /dev/own",
    );
    assert!(
        denied.starts_with("cat") && denied.contains("not permitted"),
        "{denied}"
    );

    let referencing = "test $(NVIDIA_VISIBLE_DEVICES) -ge 0 && exec sleep 600";
    cluster.apply(&pod("second", "", ONE_GPU, referencing));
    cluster.wait_for_field("pod/second", "/status/conditions/0/reason", "Unschedulable");
    cluster.kill("node-1");
    drop(plugin);
    cluster.bring_up();
    let plugin = start_plugin(&cluster, ["Unhealthy", "Unhealthy"]);
    wait_for("`ctl why` to name the unhealthy device", TIMEOUT, || {
        let why = cluster.ctl(&["why", "pod/first"]).stdout;
        why.contains("device 0 of nvidia.com/gpu is unhealthy")
            .then_some(())
    });
    cluster.kill("node-1");
    drop(plugin);
    cluster.bring_up();
    let _plugin = start_plugin(&cluster, ["Healthy", "Healthy"]);
    assert_eq!(
        run_in(&cluster, "second", "ls /dev/gpu; echo $NVIDIA_VISIBLE_DEVICES"),
        "1\n1"
    );
    cluster.apply(&pod("third", "", ONE_GPU, SLEEP));
    cluster.ctl_ok(&["delete", "pod/first"]);
    assert_eq!(run_in(&cluster, "third", "ls /dev/gpu"), "0");
}

#[test]
fn pod_of_a_plugin_gets_all_gpus_once_their_hooks_succeed() {
    if !can_run("pod_of_a_plugin_gets_all_gpus_once_their_hooks_succeed", TOOLS) {
        return;
    }
    let cdi = tempfile::tempdir().expect("a directory");
    write_cdi_file(
        cdi.path(),
        "createRuntime",
        "sleep 600 & echo no driver; exit 3",
        30,
    );
    let cluster = start_cluster(cdi.path());
    let spec = format!(
        "{NVIDIA} volumes: [{{name: v, hostPath: {{path: /var/lib/kubelet/device-plugins, type: Directory}}}}],"
    );
    let run_dir = format!("/run/bulkhead/{}", cluster.name);
    let set_mode = |mode| fs::set_permissions(&run_dir, fs::Permissions::from_mode(mode)).expect("a mode");
    set_mode(0o700);
    cluster.apply(&pod(
        "plugin",
        &spec,
        &format!("{ALL_GPUS} volumeMounts: [{{name: v, mountPath: /v}}],"),
        SLEEP,
    ));
    cluster.wait_for_output(&["describe", "pod/plugin"], &[&run_dir, "chmod o+x"]);
    set_mode(0o755);
    cluster.wait_for_output(&["describe", "pod/plugin"], &["exited with 3: no driver"]);
    write_cdi_file(cdi.path(), "createContainer", "sleep 600; true", 1);
    cluster.wait_for_output(&["describe", "pod/plugin"], &["timed out after 1s"]);
    write_cdi_file(cdi.path(), "createContainer", HOOK, 30);
    assert_eq!(
        run_in(&cluster, "plugin", "ls /dev/gpu; ls /v"),
        "0\n1\nkubelet.sock"
    );

    // The second container's hook waits until a command has run in the first container, also across a restart of the agent.
    let gate = cdi.path().join("gate");
    let script = format!(
        "touch {0}; while test -e {0}; do sleep 0.05; done",
        gate.display()
    );
    write_cdi_file(cdi.path(), "createRuntime", &script, 30);
    let sidecar =
        "initContainers: [{name: first, image: 'hello:1', restartPolicy: Always, command: [sleep, '600']}],";
    let container = format!("{ALL_GPUS} volumeMounts: [{{name: v, mountPath: /v}}],");
    cluster.apply(&pod("slow", &format!("{spec} {sidecar}"), &container, SLEEP));
    testkit::wait_until("the hook", || gate.exists());
    cluster.ctl_ok(&["exec", "slow", "-c", "first", "--", "true"]);
    cluster.kill("node-1");
    cluster.bring_up();
    fs::remove_file(&gate).expect("the gate");
    assert_eq!(run_in(&cluster, "slow", "ls /dev/gpu"), "0\n1");
    assert!(!gate.exists(), "the hook ran twice");
}
