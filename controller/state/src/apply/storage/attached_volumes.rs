//! Maintains each Node's `status.volumesAttached`. Clients such as Cluster API read it after a drain; no decision of the cluster depends on it.

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::v1::{AttachedVolume, VolumeAttachment};

use crate::apply::ApplyContext;
use crate::key::ObjectKey;
use crate::{BeforeAfter, State};

/// The total size of the names in a Node's `volumesAttached`: a quarter of a status. Further volumes are attached, but not listed.
const ATTACHED_NAMES_BYTES_MAX: usize = 16 << 10;

impl ApplyContext {
    /// Updates the Nodes whose VolumeAttachments this command has changed.
    pub(in crate::apply) fn update_attached_volumes(&mut self) {
        let nodes = self
            .changes
            .iter()
            .filter_map(|change| match change.before_after() {
                BeforeAfter::Whole { before, after } => Some(
                    object::of::<VolumeAttachment>(after.or(before)?)?
                        .spec
                        .as_ref()?
                        .node_name
                        .clone(),
                ),
                BeforeAfter::Pod { .. } => None,
            });
        for name in BTreeSet::from_iter(nodes) {
            let Some(mut node) = self.state.node(&name).cloned() else {
                continue;
            };
            let (status, attached) = (
                node.status.get_or_insert_default(),
                self.state.attached_volumes(&name),
            );
            if status.volumes_attached != attached {
                status.volumes_attached = attached;
                self.store(ObjectKey::new(Kind::Node, "", &name), object::from(node));
            }
        }
    }
}

impl State {
    pub(in crate::apply) fn attached_volumes(&self, node: &str) -> Vec<AttachedVolume> {
        let attached = self.csi_volumes_on(node).filter_map(|volume| {
            volume
                .attachment(node)?
                .status
                .as_ref()?
                .attached
                .then_some(volume.unique_name)
        });
        let mut bytes = 0;
        let names = BTreeSet::from_iter(attached).into_iter().take_while(|name| {
            bytes += name.len();
            bytes <= ATTACHED_NAMES_BYTES_MAX
        });
        names
            .map(|name| AttachedVolume {
                name,
                device_path: String::new(),
            })
            .collect()
    }
}
