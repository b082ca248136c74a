//! Restarts workloads, lists their revisions, and controls canaries and automatic rollbacks.

use model::rollout::Action;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::object::Object as Any;
use proto::v1::{Deployment, Object, ObjectMeta, PodTemplateSpec, TemplateContent};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyResponse, ControlRolloutRequest, GetRequest, RolloutLog};
use tonic::Status;

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::key::display_key;
use crate::{age, write};

/// The Kubernetes annotation that holds a ReplicaSet's revision.
const REVISION: &str = "deployment.kubernetes.io/revision";
/// The annotation that `kubectl rollout restart` sets to the time of the restart.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The optional annotation in which a user records the reason for a change.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

/// A current or earlier pod template of a workload.
pub struct Revision {
    /// The number that a rollback takes.
    pub number: u64,
    /// The metadata of the ReplicaSet or ControllerRevision.
    pub meta: ObjectMeta,
    /// Set only for a ReplicaSet.
    pub replicas: Option<i32>,
    /// The pod template.
    pub template: PodTemplateSpec,
}

impl Revision {
    /// Returns the images of the template's containers.
    pub fn images(&self) -> Vec<String> {
        let spec = TemplateContent::from(self.template.clone())
            .spec
            .unwrap_or_default();
        spec.containers
            .into_iter()
            .map(|container| container.image)
            .collect()
    }

    /// Returns the reason that a user recorded for the change, or an empty string.
    pub fn cause(&self) -> &str {
        self.meta.annotations.get(CHANGE_CAUSE).map_or("", String::as_str)
    }

    /// Reads the revision from a Deployment's ReplicaSet, or from another workload's ControllerRevision.
    fn from_object(object: Object) -> Option<Revision> {
        match object.object? {
            Any::ReplicaSet(set) => {
                let template = model::config_rollout::replica_set_template(&set).unwrap_or_default();
                let meta = set.metadata.unwrap_or_default();
                let spec = set.spec.unwrap_or_default();
                let number = meta.annotations.get(REVISION).and_then(|it| it.parse().ok());
                Some(Revision {
                    number: number.unwrap_or_default(),
                    meta,
                    replicas: Some(spec.replicas.unwrap_or_default()),
                    template,
                })
            }
            Any::ControllerRevision(kept) => Some(Revision {
                number: u64::try_from(kept.revision).unwrap_or_default(),
                meta: kept.metadata.unwrap_or_default(),
                replicas: None,
                template: kept.data.unwrap_or_default().template.unwrap_or_default(),
            }),
            _ => None,
        }
    }
}

/// Returns the revisions of a workload, the oldest first.
pub async fn list_revisions(cluster: &Cluster, key: &Key) -> Result<Vec<Revision>, CtlError> {
    let workload = cluster.get(key.clone()).await?;
    let uid = &object::meta(&workload).uid;
    let kind = match key.kind == Kind::Deployment.as_str() {
        true => Kind::ReplicaSet,
        false => Kind::ControllerRevision,
    };
    let query = Query {
        kind: kind.as_str().to_owned(),
        namespace: key.namespace.clone(),
        ..Query::default()
    };
    let is_owned = |one: &Object| {
        object::meta(one)
            .owner_references
            .iter()
            .any(|owner| owner.uid == *uid)
    };
    let all = cluster.list(&query).await?.items.into_iter();
    let mut revisions: Vec<Revision> = all.filter(is_owned).filter_map(Revision::from_object).collect();
    revisions.sort_by_key(|revision| revision.number);
    Ok(revisions)
}

/// Sets a template annotation, which creates a new revision, as kubectl does.
pub async fn restart(cluster: &Cluster, key: &Key) -> Result<ApplyResponse, CtlError> {
    let now = age::format_timestamp(&proto::Timestamp {
        seconds: age::now(),
        nanos: 0,
    });
    let annotate = |object: &mut Object| {
        if object::of::<Deployment>(object).is_some_and(is_paused) {
            let subject = display_key(key);
            let target = model::suggestion::target(&subject, &key.namespace);
            let message = format!("{subject} is paused: run `ctl rollout resume {target}` first");
            return Err(CtlError::rejected(message));
        }
        let pods = object::workload_mut(object).ok_or_else(unexpected_kind)?;
        let template = pods.template.get_or_insert_default();
        let annotations = &mut template.metadata.get_or_insert_default().annotations;
        annotations.insert(RESTARTED_AT.to_owned(), now.clone());
        Ok(())
    };
    let how = (ApplyMode::Replace, "rollout restart");
    write::update(cluster, key, how, false, &annotate)
        .await?
        .ok_or_else(|| {
            CtlError::rejected(format!(
                "{} was already restarted within this second; try again",
                display_key(key)
            ))
        })
}

/// Promotes, aborts or retries the rollout of a workload that has automatic rollback or a canary.
pub async fn control(cluster: &Cluster, key: &Key, action: Action) -> Result<(), CtlError> {
    let request = ControlRolloutRequest {
        key: Some(key.clone()),
        action: action.as_str().to_owned(),
        revision: String::new(),
    };
    let sent = cluster.call_once(request, async |mut api, request| {
        api.control_rollout(request).await
    });
    sent.await
        .map(drop)
        .map_err(|status| cluster.convert_status(status))
}

/// Returns the log lines of a workload's failed rollouts. The caller needs the permission to read pod logs.
pub async fn failure_logs(cluster: &Cluster, key: &Key) -> Result<Vec<RolloutLog>, Status> {
    let request = GetRequest {
        key: Some(key.clone()),
        stale: false,
    };
    let response = cluster.call(request, async |mut api, request| api.rollout_logs(request).await);
    Ok(response.await?.logs)
}

/// Returns the error for a response that has another kind than the request.
pub fn unexpected_kind() -> CtlError {
    CtlError::rejected("the cluster returned an object of an unexpected kind")
}

fn is_paused(deployment: &Deployment) -> bool {
    deployment.spec.as_ref().is_some_and(|spec| spec.paused)
}
