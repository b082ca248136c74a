//! Selects the node and the pod through which a job reaches a CSI volume. Pure.

use std::collections::BTreeSet;

use model::annotations::backup::Hooks;
use model::csi;
use model::kinds::volume_operations::mount_pod::is_mount_pod;
use proto::v1::volume::Source;
use proto::v1::{PersistentVolume, PersistentVolumeClaim, PodSpec};
use reconcile::scheduler::has_csi_driver;
use reconcile::scheduler::relocation::rejected_nodes;
use state::key::ObjectKey;
use state::kinds::storage::attachments::volumes_in_use;
use state::kinds::storage::claim_names;
use state::record::{PodRecord, millis};
use state::{State, identity};

use super::placement::{check_node, find_claim, node_names, pods_with_claim};
use super::repository::Access;
use crate::operation::Failure;

/// The time for which a backup leaves a volume to a new pod. An older pending pod waits for another reason.
const YIELD_MS: i64 = 30_000;

/// A claim that has a CSI volume, or whose class provisions one.
pub(super) struct CsiClaim<'a> {
    state: &'a State,
    pub(super) object: &'a PersistentVolumeClaim,
    namespace: &'a str,
    name: &'a str,
    driver: &'a str,
    pub(super) volume: Option<&'a PersistentVolume>,
}

impl<'a> CsiClaim<'a> {
    pub(super) fn new(state: &'a State, object: &'a PersistentVolumeClaim) -> Option<Self> {
        let (meta, volume) = (object.metadata.as_ref()?, state.bound_volume(object));
        let driver = match volume {
            Some(volume) => csi::source(volume)?.driver.as_str(),
            None => Some(state.class_of(object)?.provisioner.as_str()).filter(|name| {
                state.csi_driver(name).is_some()
                    || node_names(state).any(|node| has_csi_driver(state, node, name))
            })?,
        };
        Some(Self {
            state,
            object,
            namespace: &meta.namespace,
            name: &meta.name,
            driver,
            volume,
        })
    }

    /// Returns a claim whose files can be backed up and restored.
    pub(super) fn find(state: &'a State, namespace: &str, name: &str) -> Result<Self, Failure> {
        let object = find_claim(state, namespace, name)?;
        let refuse = |why: &str| Failure::Permanent(format!("pvc/{name} {why}"));
        if object
            .metadata
            .iter()
            .any(|meta| meta.deletion_timestamp.is_some())
            && state.users_of_claim(object).is_empty()
        {
            return Err(refuse("is being deleted"));
        }
        if object.spec.iter().any(|spec| spec.volume_mode == csi::BLOCK) {
            return Err(refuse(
                "is a raw block volume, which has no files: use a VolumeSnapshot, and exclude the claim with the selector of a schedule",
            ));
        }
        Self::new(state, object)
            .ok_or_else(|| refuse("no longer has a CSI volume: start the operation again"))
    }

    /// Returns the bound, unfinished pods of the claim, except mount pods.
    pub(super) fn users(&self) -> Vec<(&'a ObjectKey, &'a PodRecord)> {
        let keys = self.state.users_of_claim(self.object).into_iter();
        let pods = keys.filter_map(|key| Some((key, &**self.state.records().get(key)?.pod()?)));
        pods.filter(|(_, pod)| !pod.template.spec().is_some_and(is_mount_pod))
            .collect()
    }

    /// Returns the pod whose mount a job reads, or `None` if the job needs a mount pod.
    pub(super) fn mounting_user(&self) -> Result<Option<&'a PodRecord>, Failure> {
        let (users, name) = (self.users(), self.name);
        let usable = users
            .iter()
            .filter(|(key, pod)| pod.is_active() && self.is_mounted_by(key, pod));
        let best = usable.max_by_key(|(_, pod)| {
            (
                check_node(self.state, &pod.node).is_ok(),
                pod.status.decoded().phase == "Running",
                has_hooks(pod),
            )
        });
        match (best, users.first()) {
            (Some((_, pod)), _) => Ok(Some(*pod)),
            (None, None) => Ok(None),
            (None, Some((key, pod))) if pod.is_active() => Err(Failure::Permanent(format!(
                "pod/{} reserves pvc/{name}, but no container mounts it: add a volumeMount, or remove the volume from the pod",
                key.name()
            ))),
            (None, Some((key, _))) => Err(Failure::Transient(format!(
                "pod/{} is terminating with pvc/{name}",
                key.name()
            ))),
        }
    }

    /// Selects the node that reads the volume. `retries` varies the choice, because a node may be unable to mount it.
    pub(super) fn reader(&self, access: Option<&Access>, retries: i32) -> Result<String, Failure> {
        let user = self.mounting_user()?.map(|pod| pod.node.as_str());
        match user.or_else(|| self.unguarded_mount()) {
            Some(node) => check_node(self.state, node)
                .map(|()| node.to_owned())
                .map_err(Failure::Transient),
            None => self.select(self.candidates(access), access, retries),
        }
    }

    /// Selects the node that fills the volume of a temporary claim. The node can determine the volume's topology, so it should suit the
    /// pods of `target` and their volumes.
    pub(super) fn writer(
        &self,
        target: &CsiClaim<'_>,
        requested: &str,
        access: Option<&Access>,
        retries: i32,
    ) -> Result<String, Failure> {
        let (state, mut nodes) = (self.state, self.candidates(access));
        if !requested.is_empty() {
            return nodes.contains(&requested).then(|| requested.to_owned()).ok_or_else(|| {
                Failure::Permanent(format!("node {requested} is not ready, or cannot use the repository or the new volume of {}: omit --node", self.driver))
            });
        }
        let pods = pods_with_claim(state, target.namespace, target.name);
        let siblings = pods
            .iter()
            .filter_map(|(key, pod)| Some(claim_names(pod.template.spec()?, key.name())));
        let siblings = BTreeSet::from_iter(siblings.flatten());
        let volumes = siblings
            .iter()
            .filter_map(|name| state.bound_volume(state.claim(target.namespace, name)?));
        for allowed in target
            .volume
            .into_iter()
            .chain(volumes)
            .filter_map(|it| state.volume_nodes(it))
        {
            prefer(&mut nodes, |node| allowed.contains(node));
        }
        let rejected = rejected_nodes(state, &pods);
        prefer(&mut nodes, |node| {
            !rejected.contains_key(node) || pods.iter().any(|(_, pod)| pod.node == node)
        });
        self.select(nodes, access, retries)
    }

    /// Fails if a backup on `node` would miss a pod that it must freeze, or a hook.
    pub(super) fn check_pausable(&self, node: &str, freezes: bool) -> Result<(), Failure> {
        // A pod on another node waits until such a volume is detached.
        let volume = self.volume.and_then(|it| self.state.csi_volume(it));
        if volume.is_some_and(|it| it.is_single_node() && it.is_attachable()) {
            return Ok(());
        }
        let mut remote = self.users().into_iter().filter(|(_, pod)| pod.node != node);
        let Some((key, pod)) = remote.find(|(_, pod)| freezes || has_hooks(pod)) else {
            return Ok(());
        };
        let remedy = match freezes {
            true => "use the consistency Live",
            false => "set backup hooks on only one pod",
        };
        Err(Failure::Permanent(format!(
            "a backup on {node} cannot pause pod/{}, which uses pvc/{} on {}: {remedy}",
            key.name(),
            self.name,
            pod.node
        )))
    }

    /// Fails if a new pod needs a volume that a backup reads through a mount pod.
    pub(super) fn check_unwanted(&self, now_ms: i64) -> Result<(), Failure> {
        let mut pods = pods_with_claim(self.state, self.namespace, self.name).into_iter();
        let wanting = pods.find(|(_, pod)| {
            !pod.template.spec().is_some_and(is_mount_pod)
                && (pod.is_bound() || now_ms - millis(pod.created.as_ref()) < YIELD_MS)
        });
        wanting.map_or(Ok(()), |(key, _)| {
            Err(Failure::Transient(format!(
                "pod/{} is starting with pvc/{}",
                key.name(),
                self.name
            )))
        })
    }

    /// Returns a node that still mounts a single-node volume, if no VolumeAttachment would delay a mount on another node.
    fn unguarded_mount(&self) -> Option<&'a str> {
        let state = self.state;
        let volume = state
            .csi_volume(self.volume?)
            .filter(|it| it.is_single_node() && !it.is_attachable())?;
        node_names(state).find(|name| {
            state
                .node(name)
                .is_some_and(|node| volumes_in_use(node).contains(&volume.unique_name))
                && volume.fence_proof(name).is_none()
        })
    }

    fn candidates(&self, access: Option<&Access>) -> Vec<&'a str> {
        let state = self.state;
        let allowed = match self.volume {
            Some(volume) => state.volume_nodes(volume),
            None => state
                .class_of(self.object)
                .and_then(|class| state.allowed_nodes(class)),
        };
        let usable = node_names(state).filter(|node| {
            check_node(state, node).is_ok()
                && has_csi_driver(state, node, self.driver)
                && access.is_none_or(|it| !it.excludes(node))
                && allowed.as_ref().is_none_or(|nodes| nodes.contains(*node))
        });
        usable.collect()
    }

    fn select(&self, mut nodes: Vec<&str>, access: Option<&Access>, retries: i32) -> Result<String, Failure> {
        prefer(&mut nodes, |node| {
            let spec = self.state.node(node).and_then(|node| node.spec.as_ref());
            spec.is_none_or(|spec| !spec.unschedulable && spec.taints.is_empty())
        });
        // Nodes that have used the repository come first, and the hash spreads the claims over them.
        let recipients = access
            .map(|it| it.earlier_recipients(self.state))
            .unwrap_or_default();
        nodes.sort_by_cached_key(|node| {
            (
                !recipients.contains(node),
                identity::uid(&[self.namespace, self.name, node]),
            )
        });
        let selected = nodes
            .into_iter()
            .cycle()
            .nth(usize::try_from(retries).unwrap_or(0));
        selected.map(str::to_owned).ok_or_else(|| {
            Failure::Transient(format!("no ready node has the CSI driver {}, matches the volume's topology, and may use the repository", self.driver))
        })
    }

    /// A node publishes only the volumes that a container mounts.
    fn is_mounted_by(&self, key: &ObjectKey, pod: &PodRecord) -> bool {
        let Some(spec) = pod.template.spec() else {
            return false;
        };
        let mounts = || {
            spec.init_containers
                .iter()
                .chain(&spec.containers)
                .flat_map(|it| &it.volume_mounts)
        };
        let mounted = spec.volumes.iter().filter(|volume| {
            matches!(
                volume.source,
                Some(Source::PersistentVolumeClaim(_) | Source::Ephemeral(_))
            ) && mounts().any(|mount| mount.name == volume.name)
        });
        let reduced = PodSpec {
            volumes: mounted.cloned().collect(),
            ..PodSpec::default()
        };
        claim_names(&reduced, key.name()).contains(self.name)
    }
}

/// Keeps only the preferred nodes, if there are any.
fn prefer(nodes: &mut Vec<&str>, is_preferred: impl Fn(&str) -> bool) {
    if nodes.iter().any(|node| is_preferred(node)) {
        nodes.retain(|node| is_preferred(node));
    }
}

/// Invalid hooks count, because the node must report them.
fn has_hooks(pod: &PodRecord) -> bool {
    let mut metadata = pod.template.content.metadata.iter();
    metadata.any(|meta| !Hooks::parse(&meta.annotations).is_ok_and(|hooks| hooks.is_empty()))
}
