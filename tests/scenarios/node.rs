//! Scenarios of one node: ledger recovery, finished pods, security contexts, and volumes after a restore.

pub(crate) mod devices;
mod doctor;
mod eviction;
mod fencing;
mod finished_pods;
pub(crate) mod images;
mod ledger;
mod log_layout;
mod progress;
mod resource_leaks;
mod resource_limits;
mod restore;
mod security_contexts;

use std::path::PathBuf;
use std::time::Duration;

use tests::{Cluster, leaks};

const TOOLS: &[&str] = &["ip", "nft"];
const TIMEOUT: Duration = Duration::from_secs(60);

/// The data directory of the agent of `node-1`.
fn data_dir(cluster: &Cluster) -> PathBuf {
    let [_, data, _] = leaks::directories(&cluster.name);
    PathBuf::from(data).join("node-1/data")
}

/// A pod that runs a shell script. `spec` and `container` are extra fields, each ending with a comma.
fn pod(name: &str, spec: &str, container: &str, script: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 0, {spec} \
         containers: [{{name: main, image: 'hello:1', {container} command: [sh, -c, '{script}']}}]}}}}\n"
    )
}
