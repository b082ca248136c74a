//! Has a CSI volume mounted for a job.
//!
//! A job uses the mount of a pod. If the claim has no pod, the operation creates a mount pod, so attachment, fencing and teardown need no
//! special case. The operation owns its temporary objects: each attempt deletes them, and so does the garbage collector after a cancellation.

use std::time::Duration;

use leader::Write;
use model::kinds::volume_operations::mount_pod;
use model::{Kind, object};
use proto::state::v1::Transaction;
use proto::v1::volume::Source;
use proto::v1::{
    Container, ObjectMeta, OwnerReference, PersistentVolumeClaimVolumeSource, Pod, PodSpec, Quantity,
    TemplateContent, Toleration, Volume, VolumeMount,
};
use rpc::v1::PublishedVolume;
use state::key::ObjectKey;
use state::record::PodRecord;
use state::{State, identity};
use tokio::time::{Instant, sleep};

use super::csi_placement::CsiClaim;
use super::placement::{check_node, supports_lineages};
use crate::operation::{Failure, Operation};

/// The longest wait for a driver in one attempt. It covers two calls that time out.
pub(super) const DRIVER_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval of the checks for new pods, which scan a namespace, and of updates to the reason for a wait.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most objects in one cleanup. An attempt creates at most four, but users can name any owner.
const CLEANUP_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MountMode {
    ReadOnly,
    ReadWrite,
}

/// Returns the deletions of an operation's temporary objects.
pub(crate) fn cleanup(operation: &Operation) -> Transaction {
    deletions(operation, &[Kind::Pod, Kind::PersistentVolumeClaim])
}

/// Deletes the operation's mount pods.
pub(super) async fn unmount(operation: &Operation) -> Result<(), Failure> {
    operation.commit(deletions(operation, &[Kind::Pod]), |_| {}).await
}

/// Returns the mount of a claim's volume on `node`. A claim that waits for its first consumer is provisioned for that node.
pub(super) async fn mount(
    operation: &Operation,
    claim: &str,
    node: &str,
    mode: MountMode,
) -> Result<PublishedVolume, Failure> {
    let namespace = operation.key.namespace();
    let user = {
        let state = operation.cluster.state();
        // An older agent would ignore the mount, and find no files.
        if !supports_lineages(&state, node) {
            return Err(Failure::Permanent(format!(
                "the agent of node {node} does not support CSI volumes: upgrade it"
            )));
        }
        let user = CsiClaim::find(&state, namespace, claim)?.mounting_user()?;
        if user.is_some_and(|pod| pod.node != node || mode == MountMode::ReadWrite) {
            return Err(Failure::Transient(format!("a pod has started with pvc/{claim}")));
        }
        user.map(|pod| pod.uid.as_ref().to_owned())
    };
    let pod_uid = match user {
        Some(uid) => uid,
        None => start_mount_pod(operation, claim, node, mode).await?,
    };
    let state = operation.cluster.state();
    let spec = CsiClaim::find(&state, namespace, claim)?.object.spec.as_ref();
    Ok(PublishedVolume {
        pod_uid,
        name: spec.map_or("", |spec| &spec.volume_name).to_owned(),
    })
}

/// Returns when a backup must stop, because it delays a new pod or cannot pause one.
pub(super) async fn find_conflict(operation: &Operation, claim: &str, node: &str, freezes: bool) -> Failure {
    let mut was_unused = None;
    loop {
        let checked =
            CsiClaim::find(&operation.cluster.state(), operation.key.namespace(), claim).and_then(|claim| {
                match *was_unused.get_or_insert_with(|| claim.users().is_empty()) {
                    true => claim.check_unwanted(operation.cluster.now_ms()),
                    false => claim.check_pausable(node, freezes),
                }
            });
        match checked {
            Ok(()) => sleep(CHECK_INTERVAL).await,
            Err(conflict) => return conflict,
        }
    }
}

/// Waits while `check` returns [`Failure::Wait`], and shows its reason in the status. Unlike a new attempt, this keeps the temporary objects.
pub(super) async fn wait_until(
    operation: &Operation,
    limit: Duration,
    check: impl Fn(&State) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let is_settled = |state: &State| Some(check(state)).filter(|it| !matches!(it, Err(Failure::Wait(_))));
        let settled = operation.wait_for(CHECK_INTERVAL, is_settled).await;
        match settled.unwrap_or_else(|| check(&operation.cluster.state())) {
            Ok(()) => return operation.update(|status| status.message.clear()).await,
            Err(Failure::Wait(reason)) if started.elapsed() < limit => {
                operation.update(|status| status.message = reason).await?
            }
            Err(Failure::Wait(reason)) => return Err(Failure::Transient(format!("timed out {reason}"))),
            Err(failure) => return Err(failure),
        }
        // `wait_for` returns at once while the leader's loop is stopping.
        tokio::task::yield_now().await;
    }
}

/// Returns the metadata of a new temporary object.
pub(super) fn temporary_metadata(operation: &Operation, prefix: &str) -> ObjectMeta {
    let revision = operation.cluster.state().revision().to_string();
    let (name, uid) = identity::name_and_uid(prefix, &[prefix, &operation.uid, &revision]);
    let owner = OwnerReference {
        api_version: operation.key.kind.api_version().to_owned(),
        kind: operation.key.kind.as_str().to_owned(),
        name: operation.key.name().to_owned(),
        uid: operation.uid.clone(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    ObjectMeta {
        name,
        uid,
        namespace: operation.key.namespace().to_owned(),
        owner_references: vec![owner],
        ..ObjectMeta::default()
    }
}

fn deletions(operation: &Operation, kinds: &[Kind]) -> Transaction {
    let state = operation.cluster.state();
    let live = state
        .temporary_objects(&operation.uid)
        .filter(|(key, record)| kinds.contains(&key.kind) && !record.is_terminating());
    live.take(CLEANUP_MAX)
        .map(|(key, record)| Write::delete_any_version(record.object(key)))
        .collect()
}

/// Returns the pod's uid once its volume is mounted.
async fn start_mount_pod(
    operation: &Operation,
    claim: &str,
    node: &str,
    mode: MountMode,
) -> Result<String, Failure> {
    let meta = temporary_metadata(operation, "volume-mount-");
    let (key, uid) = (
        ObjectKey::new(Kind::Pod, &meta.namespace, &meta.name),
        meta.uid.clone(),
    );
    let spec = pod_spec(&operation.cluster.state(), &meta.namespace, claim, node, mode);
    let mut pod = object::from(Pod {
        metadata: Some(meta),
        spec: Some(spec),
        ..Pod::default()
    });
    model::default::apply_defaults(&mut pod);
    let waiting = format!("waiting for pod/{} to mount pvc/{claim} on {node}", key.name());
    // The new message changes the operation's version, which invalidates any cleanup that has not seen the pod.
    operation
        .commit(Write::put(pod).into(), |status| {
            status.message.clone_from(&waiting)
        })
        .await?;
    let is_mounted = |state: &State| {
        check_node(state, node).map_err(Failure::Transient)?;
        match state
            .records()
            .get(&key)
            .and_then(|it| it.pod())
            .filter(|pod| *pod.uid == *uid && pod.is_active())
        {
            None => Err(Failure::Transient(format!(
                "pod/{} was deleted or evicted",
                key.name()
            ))),
            Some(pod) if pod.status.decoded().phase == "Running" => Ok(()),
            Some(pod) => Err(Failure::Wait(match pending_reason(pod) {
                Some(reason) => format!("{waiting}: {reason}"),
                None => waiting.clone(),
            })),
        }
    };
    wait_until(operation, DRIVER_TIMEOUT, is_mounted).await?;
    Ok(uid)
}

/// Returns the message of the scheduler or the node.
fn pending_reason(pod: &PodRecord) -> Option<String> {
    let status = pod.status.decoded();
    let scheduling = status
        .conditions
        .into_iter()
        .filter(|it| it.r#type == "PodScheduled");
    let mounting = status
        .container_statuses
        .into_iter()
        .filter_map(|it| Some(it.state?.waiting?.message));
    scheduling
        .map(|it| it.message)
        .chain(mounting)
        .find(|message| !message.is_empty())
}

fn pod_spec(state: &State, namespace: &str, claim: &str, node: &str, mode: MountMode) -> PodSpec {
    let source = PersistentVolumeClaimVolumeSource {
        claim_name: claim.to_owned(),
        read_only: mode == MountMode::ReadOnly,
        ..PersistentVolumeClaimVolumeSource::default()
    };
    let container = Container {
        name: mount_pod::CONTAINER.to_owned(),
        image: mount_pod::IMAGE.to_owned(),
        restart_policy: mount_pod::RESTART_POLICY.to_owned(),
        volume_mounts: vec![VolumeMount {
            name: "data".to_owned(),
            mount_path: "/data".to_owned(),
            ..VolumeMount::default()
        }],
        ..Container::default()
    };
    // The volume may exist only on a dedicated node. Later taints, such as `out-of-service`, still apply.
    let taints = state
        .node(node)
        .into_iter()
        .flat_map(|node| &node.spec)
        .flat_map(|spec| &spec.taints);
    let tolerations = taints
        .filter(|taint| !taint.key.starts_with("node.kubernetes.io/"))
        .map(|taint| Toleration {
            key: taint.key.clone(),
            operator: "Exists".to_owned(),
            ..Toleration::default()
        });
    let mut spec = PodSpec {
        node_name: node.to_owned(),
        containers: vec![container],
        volumes: vec![Volume {
            name: "data".to_owned(),
            source: Some(Source::PersistentVolumeClaim(source)),
        }],
        tolerations: tolerations.collect(),
        automount_service_account_token: Some(false),
        ..PodSpec::default()
    };
    // A ResourceQuota may require explicit resources, whereas the minimum of a LimitRange would forbid these.
    let template = TemplateContent {
        metadata: None,
        spec: Some(spec.clone()),
    };
    if state.pod_allowance(namespace, &template.into(), 1).pods == 0 {
        let resources = spec.containers[0].resources.get_or_insert_default();
        resources.limits = ["cpu", "memory"]
            .map(|name| (name.to_owned(), Quantity { text: "0".to_owned() }))
            .into();
        resources.requests.clone_from(&resources.limits);
    }
    spec
}
