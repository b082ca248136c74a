//! Real databases on PersistentVolumeClaims, in images built from this machine's packages. No fault of their pods or machines may lose
//! an acknowledged write.

mod disaster_recovery;
mod etcd;
mod kills;
mod moves;
pub(crate) mod postgres;
mod power_cuts;
mod replica;
pub(crate) mod writer;

use std::path::PathBuf;
use std::time::Duration;

use tests::cluster::{is_ready, string_at};
use tests::{Cluster, timeout_flag, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A small random number generator. The same seed gives the same faults.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, limit: u64) -> u64 {
        // xorshift64 is good enough to select faults
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// Returns a node's volume directory.
fn volumes_root(cluster: &Cluster, node: &str) -> PathBuf {
    PathBuf::from(format!("/var/lib/bulkhead/{}/{node}/data/volumes", cluster.name))
}

/// Returns the sorted directories in the first node's volume directory, including temporary ones.
fn list_volumes(cluster: &Cluster) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(volumes_root(cluster, "node-1")).expect("the volumes");
    let paths = entries.flatten().map(|entry| entry.path());
    let mut all: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    all.sort();
    all
}

/// Returns the directory that is mounted into the pods of a claim.
fn claim_data_dir(cluster: &Cluster, claim: &str) -> PathBuf {
    let volume = string_at(&cluster.get(&format!("pvc/{claim}")), "/spec/volumeName");
    let volume = cluster.get(&format!("pv/{volume}"));
    let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    let volumes = volumes_root(cluster, &string_at(&volume, node));
    volumes.join(string_at(&volume, "/metadata/uid")).join("data")
}

/// Returns a patch that sets a claim's storage request.
fn resize_patch(gibibytes: usize) -> String {
    format!(r#"{{"spec": {{"resources": {{"requests": {{"storage": "{gibibytes}Gi"}}}}}}}}"#)
}

fn pod_field(cluster: &Cluster, pod: &str, pointer: &str) -> String {
    string_at(&cluster.get(&format!("pod/{pod}")), pointer)
}

/// Applies a changed StatefulSet, and waits until all its pods have been replaced.
fn roll_out(cluster: &Cluster, name: &str, manifest: &str) {
    let uids = || -> Vec<String> {
        let pods = cluster.list("pods", &format!("app={name}"));
        pods.iter().map(|pod| string_at(pod, "/metadata/uid")).collect()
    };
    let before = uids();
    cluster.apply(manifest);
    cluster.ctl_ok(&["rollout", "status", &format!("sts/{name}"), &timeout_flag(120)]);
    let after = uids();
    assert_eq!(after.len(), before.len());
    assert!(!after.iter().any(|uid| before.contains(uid)), "{after:?}");
}

/// Waits until the node of a pod with a claim counts as lost. The pod must stay bound, and the user must be shown the options.
fn wait_for_lost_node(cluster: &Cluster, pod: &str, uid: &str, node: &str) {
    wait_for("the node to be lost", TIMEOUT, || {
        let pod = cluster.get(&format!("pod/{pod}"));
        (!pod.is_null() && !is_ready(&pod)).then_some(())
    });
    assert_eq!(
        pod_field(cluster, pod, "/metadata/uid"),
        uid,
        "the pod was replaced"
    );
    let why = cluster.ctl(&["why", &format!("pod/{pod}")]).stdout;
    let remedy = format!("ctl delete node/{node} pvc/data-{pod}");
    assert!(why.contains(&remedy), "{remedy} in {why}");
}
