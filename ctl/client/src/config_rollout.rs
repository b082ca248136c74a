//! Finds the workloads that roll out a change of a ConfigMap or Secret.

use std::collections::{BTreeMap, BTreeSet};

use model::config_rollout::{Source, Workload};
use model::{Kind, object};
use proto::v1::{Deployment, Object};
use tonic::Code;

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;

/// Returns the workloads with configuration rollouts that reference a ConfigMap or Secret among `applied`, except those that are among
/// `applied` themselves. Paused Deployments, and kinds that the caller may not list, are skipped.
pub async fn users(cluster: &Cluster, applied: &[Object]) -> Result<Vec<Object>, CtlError> {
    let mut by_namespace: BTreeMap<&str, BTreeSet<Source>> = BTreeMap::new();
    for object in applied {
        if let Some(kind @ (Kind::ConfigMap | Kind::Secret)) = object::try_kind(object) {
            let meta = object::meta(object);
            let name = meta.name.clone();
            by_namespace
                .entry(&meta.namespace)
                .or_default()
                .insert(Source { kind, name });
        }
    }
    let applied_uids: BTreeSet<&String> = applied.iter().map(|object| &object::meta(object).uid).collect();
    let mut users = Vec::new();
    for (namespace, sources) in by_namespace {
        let is_user = |workload: Workload| {
            !applied_uids.contains(&workload.meta.uid)
                && workload.entries().any(|(source, _)| sources.contains(&source))
        };
        for kind in [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet] {
            let query = Query {
                kind: kind.as_str().to_owned(),
                namespace: namespace.to_owned(),
                ..Query::default()
            };
            let workloads = match cluster.fetch_list(&query).await {
                Ok(list) => list.items,
                Err(status) if status.code() == Code::PermissionDenied => continue,
                Err(status) => return Err(cluster.convert_status(status)),
            };
            let workloads = workloads.into_iter().filter(|object| !is_paused(object));
            users.extend(workloads.filter(|object| Workload::from_object(object).is_some_and(is_user)));
        }
    }
    Ok(users)
}

fn is_paused(object: &Object) -> bool {
    object::of::<Deployment>(object).is_some_and(|it| it.spec.as_ref().is_some_and(|spec| spec.paused))
}
