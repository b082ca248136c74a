//! The progress of the image pulls that an object waits for. It comes from the pods' nodes on request, and is never stored in the cluster.

use std::convert::Infallible;
use std::time::Duration;

use proto::state::v1::Key;
use rpc::v1::{GetRequest, ImagePull, PodRef, Reason};

use super::{Meter, Status, format_transfer};
use crate::cluster::Cluster;

/// Time until the first query, and between queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for a node's response. A lost node must not delay `ctl why`.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Most pods whose nodes are queried at once. A diagnosis names one pod for each group of pods with the same reason.
const PODS_MAX: usize = 4;

/// Appends a reason for each running pull of the pods that `reasons` name as waiting.
pub(crate) async fn add_reasons(cluster: &Cluster, namespace: &str, reasons: &mut Vec<Reason>) {
    let pulls = find_pulls(cluster, namespace, reasons).await;
    let added = pulls.into_iter().map(|(pod, pull)| Reason {
        severity: "waiting".to_owned(),
        subject: format!("pod/{pod}"),
        reason: "Pulling".to_owned(),
        message: to_status(&pull, 0).to_line(),
        ..Reason::default()
    });
    let end = reasons.partition_point(|reason| reason.severity != "info");
    reasons.splice(end..end, added);
}

/// Shows the pulls that the object waits for, until the future is dropped.
pub(crate) async fn show(cluster: &Cluster, key: &Key) -> Infallible {
    tokio::time::sleep(POLL_INTERVAL).await;
    let meter = Meter::start();
    loop {
        let request = GetRequest {
            key: Some(key.clone()),
            stale: true,
        };
        let why = cluster.call(request, async |mut api, request| api.why(request).await);
        // The wait itself reports an unreachable cluster or a missing object.
        let reasons = why.await.map(|why| why.reasons).unwrap_or_default();
        let pulls = find_pulls(cluster, &key.namespace, &reasons).await;
        meter.set(pulls.first().map(|(_, pull)| to_status(pull, pulls.len() - 1)));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the running pulls, each with its pod. Progress is optional, so a pod is skipped if its node does not respond, or if the user
/// lacks `get` on `pods/log`.
async fn find_pulls(cluster: &Cluster, namespace: &str, reasons: &[Reason]) -> Vec<(String, ImagePull)> {
    let queries = starting_pods(reasons).into_iter().map(|pod| async move {
        let request = PodRef {
            namespace: namespace.to_owned(),
            name: pod.to_owned(),
            container: String::new(),
        };
        let call = cluster.call(request, async |mut api, request| api.describe(request).await);
        let response = tokio::time::timeout(NODE_TIMEOUT, call).await.ok()?.ok()?;
        Some(response.pulls.into_iter().map(move |pull| (pod.to_owned(), pull)))
    });
    let responses = futures_util::future::join_all(queries).await;
    responses.into_iter().flatten().flatten().collect()
}

/// Returns the pods that have a container which may be waiting for its image.
fn starting_pods(reasons: &[Reason]) -> Vec<&str> {
    let is_starting = |reason: &&Reason| matches!(&*reason.reason, "ContainerCreating" | "PodInitializing");
    let starting = reasons.iter().filter(is_starting);
    let mut pods = Vec::from_iter(starting.filter_map(|reason| reason.subject.strip_prefix("pod/")));
    pods.sort_unstable();
    pods.dedup();
    pods.truncate(PODS_MAX);
    pods
}

fn to_status(pull: &ImagePull, others: usize) -> Status {
    let bytes = format_transfer(pull.bytes, Some(pull.total_bytes));
    Status {
        action: match others {
            0 => format!("pulling {}", pull.image),
            others => format!("pulling {} (and {others} more)", pull.image),
        },
        amount: format!("{bytes}, {} of {} layers", pull.layers, pull.total_layers),
        ratio: Some((pull.bytes, pull.total_bytes)),
    }
}
