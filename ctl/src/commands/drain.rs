//! `ctl drain NODE...`: cordons nodes, then evicts their pods as far as PodDisruptionBudgets allow. The pods' controllers create
//! replacements on other nodes.

mod evict;

use model::{Kind, object};
use proto::state::v1::DeleteOp;
use proto::v1::object::Object as Any;
use proto::v1::volume::Source;
use proto::v1::{Object, Pod};
use rpc::v1::DeleteRequest;

use crate::cluster::{Cluster, Query};
use crate::commands::{apply, cordon};
use crate::error::CtlError;
use crate::output::Output;
use crate::{target, volume_claims, watch_until};

#[derive(clap::Args)]
pub(crate) struct DrainArgs {
    /// Nodes to drain
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Also evict pods that have no controller to recreate them
    #[arg(long)]
    force: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Leave DaemonSet pods running instead of failing on them
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Seconds that each pod gets to terminate [default: the pod's own grace period]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(i32).range(0..))]
    grace_period: Option<i32>,
    /// Delete pods instead of evicting them, which bypasses PodDisruptionBudgets
    #[arg(long)]
    disable_eviction: bool,
    /// How long to wait for PodDisruptionBudgets, and for each pod to terminate; 0 waits forever
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::age::parse_timeout)]
    timeout: u64,
}

/// Cordons the nodes, evicts their pods, and waits until the pods are deleted.
pub(crate) async fn run(args: DrainArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    cordon::set_unschedulable(cluster, &args.nodes, true, out).await?;
    let mut pods = Vec::new();
    for node in &args.nodes {
        let name = node.trim_start_matches("node/").trim_start_matches("nodes/");
        let query = Query {
            kind: Kind::Pod.as_str().to_owned(),
            fields: format!("spec.nodeName={name}"),
            ..Query::default()
        };
        pods.extend(cluster.list(&query).await?.items);
    }
    let reasons: Vec<String> = pods
        .iter()
        .filter_map(|pod| blocking_reason(pod, &args))
        .collect();
    if !reasons.is_empty() {
        return Err(CtlError::Rejected(reasons));
    }
    let (stay, pods): (Vec<Object>, Vec<Object>) = pods.into_iter().partition(is_active_daemon_pod);
    if !stay.is_empty() {
        let names: Vec<String> = stay.iter().map(object::display).collect();
        out.note(format_args!("ignoring DaemonSet pods: {}", names.join(", ")));
    }
    for line in volume_claims::local_volume_warnings(cluster, &pods).await? {
        out.note(line);
    }
    let all = pods.iter().collect();
    let to_delete = match args.disable_eviction {
        true => all,
        false => evict::run(all, args.grace_period, args.timeout, cluster, out).await?,
    };
    if !to_delete.is_empty() {
        delete(&to_delete, args.grace_period, cluster).await?;
    }
    for pod in &pods {
        let key = object::key(pod);
        watch_until::until_deleted(cluster, &key, &object::meta(pod).uid, args.timeout, out).await?;
        out.line(format_args!("{} evicted", target::display_key(&key)))?;
    }
    for node in &args.nodes {
        out.line(format_args!("node/{} drained", node.trim_start_matches("node/")))?;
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
        request_id: apply::new_request_id().map_err(|status| cluster.convert_status(status))?,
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
fn blocking_reason(pod: &Object, args: &DrainArgs) -> Option<String> {
    // As in kubectl, a finished pod can always be deleted.
    if has_terminated(pod) {
        return None;
    }
    let meta = object::meta(pod);
    let shown = format!("pod/{} (namespace {})", meta.name, meta.namespace);
    if is_active_daemon_pod(pod) {
        let message =
            format!("{shown}: its DaemonSet would recreate it; use --ignore-daemonsets to leave it running");
        return (!args.ignore_daemonsets).then_some(message);
    }
    let owned = meta
        .owner_references
        .iter()
        .any(|owner| owner.controller == Some(true));
    if !owned && !args.force {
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
            | Source::Nfs(_)
            | Source::ConfigMap(_)
            | Source::Secret(_)
            | Source::DownwardApi(_)
            | Source::Projected(_)
            | Source::PersistentVolumeClaim(_)
            | Source::Ephemeral(_) => false,
        });
    if holds_data && !args.delete_emptydir_data {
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
        let args = |ignore_daemonsets| DrainArgs {
            nodes: Vec::new(),
            force: true,
            delete_emptydir_data: false,
            ignore_daemonsets,
            grace_period: None,
            disable_eviction: false,
            timeout: 0,
        };
        let daemon = pod(Kind::DaemonSet, "Running");
        assert!(
            blocking_reason(&daemon, &args(false)).is_some_and(|text| text.contains("--ignore-daemonsets"))
        );
        assert_eq!(blocking_reason(&daemon, &args(true)), None);
        assert!(is_active_daemon_pod(&daemon));
        for other in [pod(Kind::ReplicaSet, "Running"), pod(Kind::DaemonSet, "Failed")] {
            assert_eq!(blocking_reason(&other, &args(false)), None);
            assert!(!is_active_daemon_pod(&other));
        }
    }
}
