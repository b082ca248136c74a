//! Cordons nodes, and evicts their pods as far as PodDisruptionBudgets allow.

mod evict;
pub mod volumes;

use std::collections::BTreeMap;
use std::time::Duration;

use model::{Kind, object};
use proto::state::v1::{DeleteOp, Key};
use proto::v1::object::Object as Any;
use proto::v1::volume::Source;
use proto::v1::{Object, Pod};
use rpc::v1::{ApplyResponse, DeleteRequest, SetSchedulableRequest};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::cluster::{Cluster, Query};
use crate::error::{self, CtlError};
use crate::key::display_key;
use crate::{volume_claims, write};

/// The settings of a drain. They correspond to the flags of `ctl drain`.
pub struct Options {
    /// Also evicts pods that have no controller.
    pub force: bool,
    /// Also evicts pods with emptyDir volumes.
    pub delete_emptydir_data: bool,
    /// Leaves DaemonSet pods running instead of failing.
    pub ignore_daemonsets: bool,
    /// Overrides the pods' grace periods, in seconds.
    pub grace_period: Option<i32>,
    /// Deletes the pods, which bypasses PodDisruptionBudgets.
    pub disable_eviction: bool,
    /// Seconds to wait for PodDisruptionBudgets, and for each pod to terminate.
    pub timeout: u64,
}

/// The progress of a drain.
pub enum Event<'a> {
    /// A warning, or the reason for a delay.
    Note(String),
    /// The evictions begin.
    Started {
        /// The number of pods to evict.
        total: usize,
    },
    /// A pod has terminated and is deleted.
    Evicted(&'a Key),
}

/// Receives the progress. An error stops the drain.
pub type Report<'a> = dyn FnMut(Event<'_>) -> Result<(), CtlError> + 'a;

/// Cordons or uncordons all nodes in one transaction.
pub async fn set_unschedulable(
    cluster: &Cluster,
    nodes: &[String],
    unschedulable: bool,
) -> Result<ApplyResponse, CtlError> {
    let request = SetSchedulableRequest {
        nodes: nodes.to_vec(),
        unschedulable,
    };
    cluster
        .call(request, async |mut api, request| {
            api.set_schedulable(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))
}

/// Returns the pods of the nodes. Fails if one of them needs an option that is not set.
async fn drainable_pods(
    cluster: &Cluster,
    nodes: &[String],
    options: &Options,
) -> Result<Vec<Object>, CtlError> {
    let mut pods = Vec::new();
    for node in nodes {
        pods.extend(cluster.list(&pods_on(node)).await?.items);
    }
    let reasons: Vec<String> = pods
        .iter()
        .filter_map(|pod| blocking_reason(pod, options))
        .collect();
    match reasons.is_empty() {
        true => Ok(pods),
        false => Err(CtlError::Rejected(reasons)),
    }
}

/// Evicts the pods of cordoned nodes, and waits until they are deleted. If a pod needs an option that is not set, no pod is evicted.
pub async fn run(
    cluster: &Cluster,
    nodes: &[String],
    options: &Options,
    report: &mut Report<'_>,
) -> Result<(), CtlError> {
    let pods = drainable_pods(cluster, nodes, options).await?;
    let (stay, pods): (Vec<Object>, Vec<Object>) = pods.into_iter().partition(is_active_daemon_pod);
    if !stay.is_empty() {
        let names: Vec<String> = stay.iter().map(object::display).collect();
        report(Event::Note(format!(
            "ignoring DaemonSet pods: {}",
            names.join(", ")
        )))?;
    }
    for line in volume_claims::local_volume_warnings(cluster, &pods).await? {
        report(Event::Note(line))?;
    }
    report(Event::Started { total: pods.len() })?;
    let all = pods.iter().collect();
    let to_delete = match options.disable_eviction {
        true => all,
        false => evict::run(all, options.grace_period, options.timeout, cluster, report).await?,
    };
    if !to_delete.is_empty() {
        delete(&to_delete, options.grace_period, cluster).await?;
    }
    for node in nodes {
        let on_node = pods.iter().filter(|pod| node_name(pod) == Some(node.as_str()));
        let left = on_node.map(|pod| (object::meta(pod).uid.clone(), object::key(pod)));
        wait_until_deleted(cluster, node, left.collect(), options.timeout, report).await?;
    }
    Ok(())
}

fn pods_on(node: &str) -> Query {
    Query {
        kind: Kind::Pod.as_str().to_owned(),
        fields: format!("spec.nodeName={node}"),
        ..Query::default()
    }
}

fn node_name(pod: &Object) -> Option<&str> {
    Some(object::of::<Pod>(pod)?.spec.as_ref()?.node_name.as_str())
}

/// Reports each pod in `left`, which maps uids to keys, when it is deleted. Each deletion restarts the timeout.
async fn wait_until_deleted(
    cluster: &Cluster,
    node: &str,
    mut left: BTreeMap<String, Key>,
    seconds: u64,
    report: &mut Report<'_>,
) -> Result<(), CtlError> {
    let query = pods_on(node);
    let mut end = Instant::now() + Duration::from_secs(seconds);
    while !left.is_empty() {
        let list = cluster.list(&query).await?;
        let exists = |uid: &String| list.items.iter().any(|pod| object::meta(pod).uid == *uid);
        for (_, key) in left.extract_if(.., |uid, _| !exists(uid)) {
            report(Event::Evicted(&key))?;
        }
        let mut events = cluster.watch(&query, list.revision).await?;
        while let Some(first) = left.values().next() {
            let event = match timeout_at(end, events.message()).await {
                Ok(Ok(Some(event))) => event,
                Ok(Err(status))
                    if !error::is_connection_lost(&status) && status.code() != Code::OutOfRange =>
                {
                    return Err(cluster.convert_status(status));
                }
                // The stream has closed, for example because the member terminated. List and watch again.
                Ok(_) if Instant::now() < end => break,
                _ => {
                    let what = format!("{} to be deleted", display_key(first));
                    return Err(CtlError::TimedOut { what, seconds });
                }
            };
            let deleted = event.object.filter(|_| event.r#type == "DELETED");
            if let Some(key) = deleted.and_then(|pod| left.remove(&object::meta(&pod).uid)) {
                report(Event::Evicted(&key))?;
                end = Instant::now() + Duration::from_secs(seconds);
            }
        }
    }
    Ok(())
}

/// Deletes pods in one transaction.
async fn delete(pods: &[&Object], grace_period: Option<i32>, cluster: &Cluster) -> Result<(), CtlError> {
    let target = |pod: &&Object| DeleteOp {
        key: Some(object::key(pod)),
        uid: object::meta(pod).uid.clone(),
        propagation: "Background".to_owned(),
        grace_period_seconds: grace_period,
    };
    let request = DeleteRequest {
        targets: pods.iter().map(target).collect(),
        dry_run: false,
        request_id: write::new_request_id().map_err(|status| cluster.convert_status(status))?,
        ..DeleteRequest::default()
    };
    cluster
        .call(request, async |mut api, request| api.delete(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    Ok(())
}

/// Returns whether a pod is an unfinished DaemonSet pod. A drain skips it, because a DaemonSet recreates its pods on cordoned nodes too.
fn is_active_daemon_pod(pod: &Object) -> bool {
    let mut owners = object::meta(pod).owner_references.iter();
    let owned = owners.any(|owner| owner.controller == Some(true) && owner.kind == Kind::DaemonSet.as_str());
    owned && !has_terminated(pod)
}

fn has_terminated(pod: &Object) -> bool {
    let status = object::of::<Pod>(pod).and_then(|pod| pod.status.as_ref());
    status.is_some_and(|status| matches!(status.phase.as_str(), "Succeeded" | "Failed"))
}

/// Returns the reason why evicting a pod needs a flag that is not set, or `None` if the pod does not block the drain.
fn blocking_reason(pod: &Object, options: &Options) -> Option<String> {
    // As in kubectl, a finished pod can always be deleted.
    if has_terminated(pod) {
        return None;
    }
    let meta = object::meta(pod);
    let shown = format!("pod/{} (namespace {})", meta.name, meta.namespace);
    if is_active_daemon_pod(pod) {
        let message =
            format!("{shown}: its DaemonSet would recreate it; use --ignore-daemonsets to leave it running");
        return (!options.ignore_daemonsets).then_some(message);
    }
    let owned = meta
        .owner_references
        .iter()
        .any(|owner| owner.controller == Some(true));
    if !owned && !options.force {
        return Some(format!(
            "{shown}: no controller would recreate it; use --force to evict it anyway"
        ));
    }
    let Some(Any::Pod(pod)) = &pod.object else {
        return None;
    };
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes);
    let holds_data = volumes
        .filter_map(|volume| volume.source.as_ref())
        .any(|source| match source {
            Source::EmptyDir(_) => true,
            Source::HostPath(_)
            | Source::Csi(_)
            | Source::Image(_)
            | Source::Nfs(_)
            | Source::ConfigMap(_)
            | Source::Secret(_)
            | Source::DownwardApi(_)
            | Source::Projected(_)
            | Source::PersistentVolumeClaim(_)
            | Source::Ephemeral(_) => false,
        });
    if holds_data && !options.delete_emptydir_data {
        return Some(format!(
            "{shown}: the data of its emptyDir would be lost; use --delete-emptydir-data to evict it anyway"
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use proto::v1::{ObjectMeta, OwnerReference, PodStatus};

    use super::*;

    #[test]
    fn daemon_set_pods_block_the_drain_unless_ignored() {
        let pod = |kind: Kind, phase: &str| {
            object::from(Pod {
                metadata: Some(ObjectMeta {
                    name: "log-1".to_owned(),
                    owner_references: vec![OwnerReference {
                        kind: kind.as_str().to_owned(),
                        controller: Some(true),
                        ..OwnerReference::default()
                    }],
                    ..ObjectMeta::default()
                }),
                status: Some(PodStatus {
                    phase: phase.to_owned(),
                    ..PodStatus::default()
                }),
                ..Pod::default()
            })
        };
        let options = |ignore_daemonsets| Options {
            force: true,
            delete_emptydir_data: false,
            ignore_daemonsets,
            grace_period: None,
            disable_eviction: false,
            timeout: 0,
        };
        let daemon = pod(Kind::DaemonSet, "Running");
        assert!(
            blocking_reason(&daemon, &options(false))
                .is_some_and(|text| text.contains("--ignore-daemonsets"))
        );
        assert_eq!(blocking_reason(&daemon, &options(true)), None);
        assert!(is_active_daemon_pod(&daemon));
        for other in [pod(Kind::ReplicaSet, "Running"), pod(Kind::DaemonSet, "Failed")] {
            assert_eq!(blocking_reason(&other, &options(false)), None);
            assert!(!is_active_daemon_pod(&other));
        }
    }
}
