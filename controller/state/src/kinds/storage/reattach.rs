//! Reattaches a PersistentVolumeClaim to data that is newer than the backup that the cluster was restored from.
//!
//! The restored state has no PersistentVolume for such data. Nodes report these volumes together with the namespace and name of
//! their claim. An unbound claim with that name gets the reported volume, not an empty one. While a node of the backup has not
//! reported its volumes, it may hold the data of any claim, so dynamic provisioning waits.
//!
//! A claim that was moved, restored or recreated after the backup is bound to an obsolete volume, while a node reports the current one.
//! The reported volume can also be the retained data of an earlier claim, so the user chooses between them.

use std::collections::BTreeSet;

use model::kinds::persistent_volume::{node_name, provisioned_path};
use model::{Kind, object};
use proto::Feature;
use proto::v1::{Node, NodeVolume, Object, ObjectMeta, PersistentVolumeClaim};

use super::format_nodes;
use crate::record::controller_ref;
use crate::store::State;

/// The message of the Ready condition that a restore gives to the nodes of the backup.
pub(crate) const NOT_JOINED: &str = "the node has not joined since the cluster was restored";
/// The longest uid that agents accept as a directory name.
const UID_BYTES_MAX: usize = 128;

/// A volume on a node's disk that has no PersistentVolume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrphanedVolume<'a> {
    /// The node that has the data.
    pub node: &'a str,
    pub(crate) uid: &'a str,
}

/// The reason why a snapshot may be older than a claim's data on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewerData {
    /// A node reports another volume of the claim.
    Reported(String),
    /// A node has not reported its volumes yet.
    Unknown(String),
}

/// Whether a change of a Node may change which existing data an unbound claim is reattached to.
pub fn affects_claims(before: Option<&Object>, after: Option<&Object>) -> bool {
    let [before, after] = [before, after].map(|side| side.and_then(object::of::<Node>));
    let [old, new] = [before, after].map(|node| {
        let volumes = node.into_iter().flat_map(inherited_volumes);
        volumes.map(|volume| (&volume.uid, &volume.claim))
    });
    before.is_some_and(awaits_rejoin) != after.is_some_and(awaits_rejoin) || old.ne(new)
}

impl State {
    /// Returns the existing data of an unbound claim, or the reason why the claim must wait.
    pub(crate) fn orphan_for(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Result<Option<OrphanedVolume<'_>>, String> {
        let Some(meta) = claim
            .metadata
            .as_ref()
            .filter(|_| self.supports(Feature::VolumeReattachment))
        else {
            return Ok(None);
        };
        // A generic ephemeral volume always starts empty.
        if controller_ref(&meta.owner_references).is_some_and(|owner| owner.kind == Kind::Pod.as_str()) {
            return Ok(None);
        }
        let (orphans, awaited) = self.find_orphans(meta);
        match orphans[..] {
            [orphan] => Ok(Some(orphan)),
            [] if awaited.is_empty() => Ok(None),
            [] => Err(format!(
                "its data may be on a node that has not joined since the restore ({}): join that node, or delete it with \
                 `ctl delete node/NAME` if it is lost",
                format_nodes(&awaited)
            )),
            [first, second, ..] => Err(format!(
                "{} volumes from before the restore belong to a claim with this name, including {} on {} and {} on {}: move the \
                 unwanted ones out of the agent's volumes directory",
                orphans.len(),
                provisioned_path(first.uid),
                first.node,
                provisioned_path(second.uid),
                second.node
            )),
        }
    }

    /// Returns why a snapshot must not replace the volume of a bound claim, unless the user requests an overwrite.
    pub fn newer_data(&self, claim: &PersistentVolumeClaim) -> Option<NewerData> {
        self.bound_volume(claim)?;
        if self
            .volume_report(claim)
            .is_some_and(|report| report.claim.is_empty())
        {
            return None; // this cluster has used the volume
        }
        let (orphans, awaited) = self.find_orphans(claim.metadata.as_ref()?);
        if let Some(orphan) = orphans.first() {
            return Some(NewerData::Reported(describe_rival(orphan)));
        }
        let node = awaited.first()?;
        Some(NewerData::Unknown(format!(
            "node {node} has not joined since the cluster was restored, and may have newer data: join it, or run \
             `ctl delete node/{node}` if it is lost"
        )))
    }

    /// Returns why no pod, move or backup may be the first in this cluster to use a claim's volume: a node has, or may have,
    /// another volume of the claim.
    pub fn rival_volume(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        if !self.supports(Feature::VolumeLineage) || self.volume_report(claim)?.claim.is_empty() {
            return None;
        }
        self.newer_data(claim)
            .map(|(NewerData::Reported(why) | NewerData::Unknown(why))| why)
    }

    /// Returns the node's report about the volume that a claim is bound to.
    fn volume_report(&self, claim: &PersistentVolumeClaim) -> Option<&NodeVolume> {
        let volume = self.bound_volume(claim)?;
        let uid = &volume.metadata.as_ref()?.uid;
        let reports = &self.node(node_name(volume)?)?.status.as_ref()?.volumes;
        reports
            .iter()
            .find(|report| report.uid == *uid && !report.removed)
    }

    /// Returns the orphaned volumes with a claim's name, and the nodes that have not reported their volumes yet.
    fn find_orphans(&self, meta: &ObjectMeta) -> (Vec<OrphanedVolume<'_>>, BTreeSet<String>) {
        let name = format!("{}/{}", meta.namespace, meta.name);
        let (mut orphans, mut awaited) = (Vec::new(), BTreeSet::new());
        for node in self.nodes() {
            let node_name = node.metadata.as_ref().map_or("", |meta| &meta.name);
            if awaits_rejoin(node) {
                awaited.insert(node_name.to_owned());
            }
            let matching =
                inherited_volumes(node).filter(|volume| volume.claim == name && self.is_orphan(&volume.uid));
            orphans.extend(matching.map(|volume| OrphanedVolume {
                node: node_name,
                uid: &volume.uid,
            }));
        }
        (orphans, awaited)
    }

    /// Whether a reported volume has a valid uid that no object uses. The node chooses the uid, so it is validated before it becomes the
    /// uid and the path of a PersistentVolume.
    fn is_orphan(&self, uid: &str) -> bool {
        let is_valid = (1..=UID_BYTES_MAX).contains(&uid.len())
            && uid
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        is_valid && !self.by_uid.contains_key(uid)
    }
}

fn describe_rival(orphan: &OrphanedVolume<'_>) -> String {
    format!(
        "node {} has another volume of this claim, {}, which may be newer than the cluster backup. To use that volume, delete the \
         claim and its pods, and create the claim again. Otherwise move it out of the agent's volumes directory",
        orphan.node,
        provisioned_path(orphan.uid)
    )
}

fn awaits_rejoin(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| &status.conditions);
    conditions.any(|condition| condition.r#type == "Ready" && condition.message == NOT_JOINED)
}

/// The volumes that a node had before it joined this cluster.
fn inherited_volumes(node: &Node) -> impl Iterator<Item = &NodeVolume> {
    let volumes = node.status.iter().flat_map(|status| &status.volumes);
    volumes.filter(|volume| !volume.removed && !volume.claim.is_empty())
}
