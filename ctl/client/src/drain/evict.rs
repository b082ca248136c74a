//! Evicts pods as far as PodDisruptionBudgets allow, and retries the others.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use model::object;
use proto::state::v1::Evict;
use proto::v1::Object;
use rpc::v1::{EvictRequest, EvictResponse};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Event, Report};
use crate::cluster::Cluster;
use crate::error::CtlError;

/// The delay before a blocked eviction is retried. Replacement pods must become ready meanwhile.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Concurrent eviction calls. A full node needs about a hundred in total.
const CALLS_MAX: usize = 16;

/// The pods whose eviction was blocked, each with the reason.
type BlockedEvictions<'a> = Vec<(&'a Object, EvictResponse)>;

/// Evicts all pods, or fails with the blocked ones. If waiting cannot help, it fails before it evicts any pod. Returns the pods that it
/// could not submit because the controllers lack the eviction API, and therefore have no budgets.
pub(super) async fn run<'a>(
    pods: Vec<&'a Object>,
    grace_period: Option<i32>,
    seconds: u64,
    cluster: &Cluster,
    report: &mut Report<'_>,
) -> Result<Vec<&'a Object>, CtlError> {
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut left = pods;
    let mut reported = BTreeSet::new();
    let mut dry_run = true;
    loop {
        let Some(blocked) = request_evictions(&left, grace_period, dry_run, cluster).await? else {
            return Ok(left);
        };
        let never: Vec<String> = blocked
            .iter()
            .filter(|(_, why)| why.never)
            .map(describe_blocked)
            .collect();
        if !never.is_empty() {
            return Err(CtlError::Rejected(never));
        }
        if dry_run {
            dry_run = false;
            continue;
        }
        if blocked.is_empty() {
            return Ok(Vec::new());
        }
        let lines = blocked.iter().map(describe_blocked).collect::<Vec<_>>();
        if Instant::now() + RETRY_DELAY > end {
            let what = lines.join("; ");
            return Err(CtlError::TimedOut { what, seconds });
        }
        for line in lines {
            if !reported.contains(&line) {
                report(Event::Note(line.clone()))?;
                reported.insert(line);
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
        left = blocked.into_iter().map(|(pod, _)| pod).collect();
    }
}

fn describe_blocked((pod, why): &(&Object, EvictResponse)) -> String {
    let meta = object::meta(pod);
    let hint = match why.never {
        true => ". Change the budget or the number of replicas, or drain with --disable-eviction",
        false => "",
    };
    format!(
        "pod/{} (namespace {}): {}{hint}",
        meta.name, meta.namespace, why.kept
    )
}

/// Requests the eviction of each pod. Returns `None` if the controller lacks the eviction API.
async fn request_evictions<'a>(
    pods: &[&'a Object],
    grace_period: Option<i32>,
    dry_run: bool,
    cluster: &Cluster,
) -> Result<Option<BlockedEvictions<'a>>, CtlError> {
    let calls = pods.iter().map(|pod| async {
        let response = evict(pod, grace_period, dry_run, cluster).await;
        (*pod, response)
    });
    let mut answers = stream::iter(calls).buffered(CALLS_MAX);
    let mut blocked = BlockedEvictions::new();
    while let Some((pod, response)) = answers.next().await {
        match response {
            Ok(why) if why.kept.is_empty() => {}
            Ok(why) => blocked.push((pod, why)),
            Err(status) if status.code() == Code::NotFound => {} // already deleted
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            Err(status) => return Err(cluster.convert_status(status)),
        }
    }
    Ok(Some(blocked))
}

/// Evicts one pod. The call is idempotent, because evicting a terminating pod succeeds.
async fn evict(
    pod: &Object,
    grace_period: Option<i32>,
    dry_run: bool,
    cluster: &Cluster,
) -> Result<EvictResponse, Status> {
    let request = EvictRequest {
        pod: Some(Evict {
            pod: Some(object::key(pod)),
            uid: object::meta(pod).uid.clone(),
            grace_period_seconds: grace_period,
        }),
        dry_run,
    };
    cluster
        .call(request, async |mut api, request| api.evict(request).await)
        .await
}
