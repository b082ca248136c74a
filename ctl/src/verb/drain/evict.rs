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

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

/// The delay before a blocked eviction is retried. Replacement pods must become ready meanwhile.
const PAUSE: Duration = Duration::from_secs(1);
/// Concurrent eviction calls. A full node needs about a hundred in total.
const CALLS_MAX: usize = 16;

/// The pods whose eviction was blocked, each with the reason.
type Kept<'a> = Vec<(&'a Object, EvictResponse)>;

/// Evicts all pods, or fails with the blocked ones. If waiting cannot help, it fails before it evicts any pod. Returns the pods that it
/// could not submit because the controllers lack the eviction API, and therefore have no budgets.
pub(super) async fn run<'a>(
    pods: Vec<&'a Object>,
    grace_period: Option<i32>,
    seconds: u64,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<Vec<&'a Object>, CtlError> {
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut left = pods;
    let mut told = BTreeSet::new();
    let mut dry_run = true;
    loop {
        let Some(kept) = ask(&left, grace_period, dry_run, cluster).await? else {
            return Ok(left);
        };
        let never: Vec<String> = kept.iter().filter(|(_, why)| why.never).map(line).collect();
        if !never.is_empty() {
            return Err(CtlError::Refused(never));
        }
        if dry_run {
            dry_run = false;
            continue;
        }
        if kept.is_empty() {
            return Ok(Vec::new());
        }
        let lines = kept.iter().map(line).collect::<Vec<_>>();
        if Instant::now() + PAUSE > end {
            let what = lines.join("; ");
            return Err(CtlError::TimedOut { what, seconds });
        }
        for line in lines {
            if !told.contains(&line) {
                out.note(&line);
                told.insert(line);
            }
        }
        tokio::time::sleep(PAUSE).await;
        left = kept.into_iter().map(|(pod, _)| pod).collect();
    }
}

fn line((pod, why): &(&Object, EvictResponse)) -> String {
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
async fn ask<'a>(
    pods: &[&'a Object],
    grace_period: Option<i32>,
    dry_run: bool,
    cluster: &Cluster,
) -> Result<Option<Kept<'a>>, CtlError> {
    let calls = pods.iter().map(|pod| async {
        let answer = evict(pod, grace_period, dry_run, cluster).await;
        (*pod, answer)
    });
    let mut answers = stream::iter(calls).buffered(CALLS_MAX);
    let mut kept = Kept::new();
    while let Some((pod, answer)) = answers.next().await {
        match answer {
            Ok(why) if why.kept.is_empty() => {}
            Ok(why) => kept.push((pod, why)),
            Err(status) if status.code() == Code::NotFound => {} // already deleted
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            Err(status) => return Err(cluster.error(status)),
        }
    }
    Ok(Some(kept))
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
