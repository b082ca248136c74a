//! Selects the volumes that a drain moves. The leader selects their targets.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::persistent_volume::{is_provisioned, node_name};
use model::kinds::persistent_volume_claim::BOUND;
use model::{Kind, object};
use proto::v1::volume::Source;
use proto::v1::{Object, PersistentVolume, Pod, VolumeMove, VolumeMoveSpec};

use super::{Options, drainable_pods, has_terminated, is_active_daemon_pod};
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::volume_operations;

/// The moves of a drain.
#[derive(Debug, Default)]
pub struct Plan {
    /// The VolumeMoves to create.
    pub moves: Vec<Object>,
    /// A line for each volume that stays because no pod uses it.
    pub notes: Vec<String>,
}

/// Returns a move for each running or pending pod with data on the nodes. Fails if the drain itself would be refused.
pub async fn plan(cluster: &Cluster, nodes: &[String], options: &Options) -> Result<Plan, CtlError> {
    drainable_pods(cluster, nodes, options).await?;
    let list = async |kind: Kind, namespace: &str| {
        let query = Query {
            kind: kind.as_str().to_owned(),
            namespace: namespace.to_owned(),
            ..Query::default()
        };
        Ok::<_, CtlError>(cluster.list(&query).await?.items)
    };
    let volumes = list(Kind::PersistentVolume, "").await?;
    let mut plan = Plan::default();
    for (namespace, claims) in claims_on(&volumes, nodes) {
        plan.add_namespace(namespace, claims, &list(Kind::Pod, namespace).await?, options);
    }
    Ok(plan)
}

/// Returns the node of each claim whose provisioned volume is on one of the nodes, by namespace and name.
fn claims_on<'a>(volumes: &'a [Object], nodes: &[String]) -> BTreeMap<&'a str, BTreeMap<&'a str, &'a str>> {
    let mut claims: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for volume in volumes.iter().filter_map(object::of::<PersistentVolume>) {
        let is_bound = volume.status.as_ref().is_some_and(|status| status.phase == BOUND);
        let node = node_name(volume).filter(|node| nodes.iter().any(|drained| drained == node));
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        if let Some((node, claim)) = node.zip(claim).filter(|_| is_bound && is_provisioned(volume)) {
            claims
                .entry(claim.namespace.as_str())
                .or_default()
                .insert(claim.name.as_str(), node);
        }
    }
    claims
}

impl Plan {
    /// `claims` has the node of each claim. One move per pod is enough, because the pod's other claims move with it.
    fn add_namespace(
        &mut self,
        namespace: &str,
        claims: BTreeMap<&str, &str>,
        pods: &[Object],
        options: &Options,
    ) {
        let mut used = BTreeSet::new();
        for stored in pods.iter().filter(|pod| !has_terminated(pod)) {
            let volumes = object::of::<Pod>(stored)
                .into_iter()
                .flat_map(|pod| &pod.spec)
                .flat_map(|spec| &spec.volumes);
            let mut lasting = Vec::new();
            for volume in volumes {
                match &volume.source {
                    Some(Source::PersistentVolumeClaim(source)) => lasting.push(source.claim_name.as_str()),
                    Some(Source::Ephemeral(_)) => {
                        used.extend([format!("{}-{}", object::meta(stored).name, volume.name)])
                    }
                    _ => {}
                }
            }
            lasting.retain(|name| claims.contains_key(name));
            let is_covered = lasting.iter().any(|name| used.contains(*name));
            if let Some(&name) = lasting
                .first()
                .filter(|_| !is_covered && !is_active_daemon_pod(stored))
            {
                self.moves.push(object::from(VolumeMove {
                    metadata: Some(volume_operations::metadata(namespace, name)),
                    spec: Some(VolumeMoveSpec {
                        claim_name: name.to_owned(),
                        from_node: claims[name].to_owned(),
                        force: options.force,
                        disable_eviction: options.disable_eviction,
                        ..VolumeMoveSpec::default()
                    }),
                    ..VolumeMove::default()
                }));
            }
            used.extend(lasting.into_iter().map(str::to_owned));
        }
        let unused = claims.into_iter().filter(|(name, _)| !used.contains(*name));
        self.notes.extend(unused.map(|(name, node)| {
            format!("pvc/{name} stays on {node} because no pod uses it: `ctl volume move {name} -n {namespace}` moves it")
        }));
    }
}
