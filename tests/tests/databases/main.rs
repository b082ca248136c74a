//! Real databases on claims, in images made of this machine's packages: whatever happens to their pods and machines, what they have
//! acknowledged is there in the end.

mod etcd;
mod kills;
mod postgres;
mod power;
mod replica;
mod writer;

use std::path::PathBuf;
use std::time::Duration;

use tests::cluster::{is_ready, text};
use tests::{Cluster, wait_for};

const LIMIT: Duration = Duration::from_secs(60);

/// A small generator: the same seed, the same blows.
struct Seeded(u64);

impl Seeded {
    fn below(&mut self, limit: u64) -> u64 {
        // xorshift64: good enough to choose what goes wrong
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// Where a node has its volumes.
fn volumes_of(cluster: &Cluster, node: &str) -> PathBuf {
    PathBuf::from(format!("/var/lib/bulkhead/{}/{node}/data/volumes", cluster.name))
}

/// Directories of volumes on the first node, whatever their names; sorted.
fn volumes(cluster: &Cluster) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(volumes_of(cluster, "node-1")).expect("the volumes");
    let paths = entries.flatten().map(|entry| entry.path());
    let mut all: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    all.sort();
    all
}

/// The directory that pods of a claim see.
fn data_of(cluster: &Cluster, claim: &str) -> PathBuf {
    let volume = text(&cluster.get(&format!("pvc/{claim}")), "/spec/volumeName");
    let volume = cluster.get(&format!("pv/{volume}"));
    let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    let volumes = volumes_of(cluster, &text(&volume, node));
    volumes.join(text(&volume, "/metadata/uid")).join("data")
}

/// The patch by which a claim asks for so much.
fn size(gibibytes: usize) -> String {
    format!(r#"{{"spec": {{"resources": {{"requests": {{"storage": "{gibibytes}Gi"}}}}}}}}"#)
}

fn field(cluster: &Cluster, pod: &str, pointer: &str) -> String {
    text(&cluster.get(&format!("pod/{pod}")), pointer)
}

/// Applies a changed StatefulSet, and waits until each of its pods is another one.
fn roll_out(cluster: &Cluster, name: &str, manifest: &str) {
    let uids = || -> Vec<String> {
        let pods = cluster.list("pods", &format!("app={name}"));
        pods.iter().map(|pod| text(pod, "/metadata/uid")).collect()
    };
    let before = uids();
    cluster.apply(manifest);
    cluster.ok(&["rollout", "status", &format!("sts/{name}"), "--timeout", "120s"]);
    let after = uids();
    assert_eq!(after.len(), before.len());
    assert!(!after.iter().any(|uid| before.contains(uid)), "{after:?}");
}

/// Waits until the cluster has missed the node of a pod with a claim. The pod stays there, and people are told their choice.
fn is_missed(cluster: &Cluster, pod: &str, uid: &str, node: &str) {
    wait_for("the node to be missed", LIMIT, || {
        let pod = cluster.get(&format!("pod/{pod}"));
        (!pod.is_null() && !is_ready(&pod)).then_some(())
    });
    assert_eq!(field(cluster, pod, "/metadata/uid"), uid, "it was replaced");
    let why = cluster.ctl(&["why", &format!("pod/{pod}")]).stdout;
    let remedy = format!("ctl delete node/{node} pvc/data-{pod}");
    assert!(why.contains(&remedy), "{remedy} in {why}");
}
