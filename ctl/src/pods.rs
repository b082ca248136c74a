//! Resolves a command-line argument to a pod. The argument names a pod, a workload or a Service.

use model::annotations::wellknown;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Object, Pod, Service};

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::Output;
use crate::target;

/// Returns the pod for `web-1` or `pod/web-1`. For `deploy/web` it selects a ready pod and prints its name.
pub(crate) async fn resolve_pod(
    cluster: &Cluster,
    reference: &str,
    out: &mut Output,
) -> Result<String, CtlError> {
    let (kind, name) = target::parse_pod_or_workload(reference)?;
    if kind == Kind::Pod {
        return Ok(name);
    }
    let workload = cluster
        .get(target::key(kind, &cluster.namespace, name.clone()))
        .await?;
    let pods = workload_pods(cluster, &workload).await?;
    let chosen = pods
        .iter()
        .find(|pod| is_ready(pod))
        // If no pod is ready, use the newest one. For a finished Job, that is the last attempt.
        .or_else(|| pods.iter().rev().max_by_key(|pod| creation_time(pod)))
        .and_then(|pod| pod.metadata.as_ref())
        .ok_or_else(|| CtlError::rejected(format!("{reference} has no pods")))?;
    if pods.len() > 1 {
        out.note(format_args!(
            "found {} pods, using pod/{}",
            pods.len(),
            chosen.name
        ));
    }
    Ok(chosen.name.clone())
}

/// Returns the named container, or an empty name if the cluster selects the default. The default is printed in kubectl's wording.
pub(crate) async fn resolve_container(
    cluster: &Cluster,
    pod: &str,
    named: Option<String>,
    out: &mut Output,
) -> Result<String, CtlError> {
    if let Some(named) = named {
        return Ok(named);
    }
    let key = target::key(Kind::Pod, &cluster.namespace, pod.to_owned());
    // Ignore errors here: a user who may read logs may lack permission to read pods, and the caller's own API call reports all other
    // errors.
    if let Ok(Some(pod)) = cluster.get(key).await.map(object::into::<Pod>)
        && let Some(chosen) = default_container_notice(&pod)
    {
        out.note(chosen);
    }
    Ok(String::new())
}

/// Returns the notice about the default container of a pod that has several.
fn default_container_notice(pod: &Pod) -> Option<String> {
    let (name, annotated) = wellknown::default_container(pod)?;
    let spec = pod.spec.as_ref()?;
    let main = spec.containers.iter().map(|container| container.name.clone());
    let init = spec.init_containers.iter();
    let all: Vec<String> = main
        .chain(init.map(|container| format!("{} (init)", container.name)))
        .collect();
    (!annotated && all.len() > 1)
        .then(|| format!("Defaulted container \"{name}\" out of: {}", all.join(", ")))
}

/// Returns the pods of a workload or a Service.
pub(crate) async fn workload_pods(cluster: &Cluster, workload: &Object) -> Result<Vec<Pod>, CtlError> {
    if let Some(Any::Service(service)) = &workload.object {
        return service_pods(cluster, service).await;
    }
    let mut owners = vec![object::meta(workload).uid.clone()];
    let query = |kind: Kind| Query {
        kind: kind.as_str().to_owned(),
        namespace: cluster.namespace.clone(),
        ..Query::default()
    };
    // A Deployment owns ReplicaSets, which own the pods; a CronJob owns Jobs.
    let between = match object::kind(workload) {
        Kind::CronJob => Kind::Job,
        _ => Kind::ReplicaSet,
    };
    let sets = cluster.list(&query(between)).await?.items;
    let owned = sets.iter().filter(|set| is_owned(set, &owners));
    let owned: Vec<String> = owned.map(|set| object::meta(set).uid.clone()).collect();
    owners.extend(owned);
    let pods = cluster.list(&query(Kind::Pod)).await?.items;
    let owned = pods.into_iter().filter(|pod| is_owned(pod, &owners));
    Ok(owned.filter_map(object::into).collect())
}

async fn service_pods(cluster: &Cluster, service: &Service) -> Result<Vec<Pod>, CtlError> {
    let selector = service.spec.iter().flat_map(|spec| &spec.selector);
    let labels: Vec<String> = selector.map(|(key, value)| format!("{key}={value}")).collect();
    if labels.is_empty() {
        return Ok(Vec::new()); // without a selector, its endpoints are not pods
    }
    let query = Query {
        kind: Kind::Pod.as_str().to_owned(),
        namespace: cluster.namespace.clone(),
        labels: labels.join(","),
        ..Query::default()
    };
    let pods = cluster.list(&query).await?.items;
    Ok(pods.into_iter().filter_map(object::into).collect())
}

fn is_owned(object: &Object, owners: &[String]) -> bool {
    let references = &object::meta(object).owner_references;
    references
        .iter()
        .any(|reference| reference.controller == Some(true) && owners.contains(&reference.uid))
}

pub(crate) fn creation_time(pod: &Pod) -> Option<(i64, i32)> {
    let time = pod.metadata.as_ref()?.creation_timestamp.as_ref()?;
    Some((time.seconds, time.nanos))
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    let ready = conditions
        .into_iter()
        .any(|condition| condition.r#type == "Ready" && condition.status == "True");
    let stays = pod
        .metadata
        .as_ref()
        .is_some_and(|meta| meta.deletion_timestamp.is_none());
    ready && stays
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_container_is_reported_unless_annotated() {
        let pod = |annotation: &str, more: &str| {
            let text = format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: p, annotations: {{kubectl.kubernetes.io/default-container: {annotation}}}}}, \
                 spec: {{containers: [{{name: web, image: i}}{more}]}}}}"
            );
            let read = model::read::manifests("p.yaml", text.as_bytes())
                .unwrap()
                .remove(0);
            object::into::<Pod>(read.object).unwrap()
        };
        let two = ", {name: log, image: i}], initContainers: [{name: setup, image: i}";
        let notice = default_container_notice(&pod("other", two)).unwrap();
        assert_eq!(
            notice,
            "Defaulted container \"web\" out of: web, log, setup (init)"
        );
        assert_eq!(default_container_notice(&pod("log", two)), None);
        assert_eq!(default_container_notice(&pod("other", "")), None);
    }
}
