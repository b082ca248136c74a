//! An agent without CSI and device plugins never runs a pod that needs them.

use proto::Feature;
use tests::{Cluster, machine};

use super::{agent_level, mix_binaries, released_binaries};
use crate::node::devices::start_plugin;

const STORAGE: &str = "\
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], storageClassName: '', csi: {driver: disks, volumeHandle: h1}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {volumeName: disk, storageClassName: '', accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";
const CLAIM: &str = "persistentVolumeClaim: {claimName: data}";

fn pod(name: &str, node: &str, volume: &str, limits: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: '{node}', volumes: [{{name: v, {volume}}}], containers: \
         [{{name: main, image: 'hello:1', resources: {{limits: {{{limits}}}}}, volumeMounts: [{{name: v, mountPath: /v}}]}}]}}}}"
    )
}

#[test]
fn released_agent_runs_no_pod_with_csi_volumes_or_devices() {
    let test = "released_agent_runs_no_pod_with_csi_volumes_or_devices";
    let Some(released) = released_binaries(test) else {
        return;
    };
    let programs = mix_binaries(&machine::binaries(), &released);
    let cluster = Cluster::up_from(programs.path(), 1, 1, &[]);
    if agent_level(&cluster, "node-1") >= u64::from(Feature::NodePlugins.level()) {
        machine::skip(test, "this release supports plugins");
        return;
    }
    cluster.import_hello();
    cluster.apply(STORAGE);
    for (name, volume, limits, reason) in [
        ("claim", CLAIM, "", "without the CSI driver"),
        ("inline", "csi: {driver: disks}", "", "agent too old"),
        ("device", "emptyDir: {}", "nvidia.com/gpu: 1", "nvidia.com/gpu"),
    ] {
        for node in ["", "node-1"] {
            let target = format!("pod/{name}");
            cluster.apply(&pod(name, node, volume, limits));
            cluster.wait_for_object(&target, reason, |pod| pod["status"].to_string().contains(reason));
            cluster.ctl_ok(&["delete", &target]);
        }
    }

    cluster.upgrade("node-1", &machine::binaries());
    let _plugin = start_plugin(&cluster, ["Healthy"; 2]);
    cluster.apply(&pod("device", "", "emptyDir: {}", "nvidia.com/gpu: 1"));
    cluster.wait_for_field("pod/device", "/spec/nodeName", "node-1");
    cluster.upgrade("node-1", &released);
    let log = format!("/var/log/bulkhead/{}/node-1.log", cluster.name);
    testkit::wait_until("the refusal of the downgrade", || {
        std::fs::read_to_string(&log)
            .expect("the log")
            .contains("this node uses nvidia.com/gpu")
    });
}
