//! Applies a node's report of its CSI drivers and volumes. The member that received the report has validated it.
//!
//! The objects are those that a kubelet writes (Kubernetes, pkg/volume/csi/nodeinfomanager).

use std::collections::BTreeSet;

use model::csi::NODE_ID_ANNOTATION;
use model::{Kind, object};
use proto::state::v1::{CsiReport, RegisteredDriver};
use proto::v1::{CsiNode, CsiNodeDriver, NodeWatchdog, ObjectMeta, OwnerReference, VolumeNodeResources};

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::identity;
use crate::key::ObjectKey;

impl ApplyContext {
    pub(super) fn apply_csi_report(&mut self, report: &CsiReport) -> Result<(), Rejection> {
        let key = ObjectKey::new(Kind::Node, "", &report.node);
        let Some(mut node) = self.state.node(&report.node).cloned() else {
            return reject(RejectionReason::NotFound, format!("{key} does not exist"));
        };
        let status = node.status.get_or_insert_default();
        // A delayed report could otherwise release a volume that the node has staged again.
        if report.sequence != status.csi_reports {
            return reject(RejectionReason::Conflict, format!("{key} has a newer CSI report"));
        }
        status.csi_reports += 1;
        if report.sequence == 0 {
            // VolumeAttachments outlive the status of a Node that is deleted or restored.
            status.volumes_attached = self.state.attached_volumes(&report.node);
        }
        status.volumes_in_use.clone_from(&report.volumes_in_use);
        status.watchdog = watchdog_promise(report);
        let meta = node.metadata.get_or_insert_default();
        let uid = meta.uid.clone();
        if report.drivers_known {
            describe_drivers(meta, &report.drivers);
        }
        // The Node comes first, because a provisioner expects a label for each topology key of the CSINode.
        self.store(key, object::from(node));
        match report.drivers_known {
            true => self.store_csi_node(report, uid),
            false => Ok(()),
        }
    }

    fn store_csi_node(&mut self, report: &CsiReport, node_uid: String) -> Result<(), Rejection> {
        let key = ObjectKey::new(Kind::CsiNode, "", &report.node);
        let stored = self.state.find_typed::<CsiNode>("", &report.node).cloned();
        let mut new = stored.clone().unwrap_or_default();
        new.spec.get_or_insert_default().drivers = report.drivers.iter().map(csi_node_driver).collect();
        let meta = new.metadata.get_or_insert_default();
        if stored.is_none() {
            meta.name.clone_from(&report.node);
            meta.uid = identity::uid(&["csinode", &node_uid, &self.state.revision.to_string()]);
        }
        meta.owner_references = vec![OwnerReference {
            api_version: Kind::Node.api_version().to_owned(),
            kind: Kind::Node.as_str().to_owned(),
            name: report.node.clone(),
            uid: node_uid,
            ..OwnerReference::default()
        }];
        match stored {
            None if !report.drivers.is_empty() => self.create(&key, &object::from(new))?,
            Some(stored) if stored != new => self.store(key, object::from(new)),
            None | Some(_) => {}
        }
        Ok(())
    }
}

/// Each report makes a new promise, to which an earlier verdict does not apply. Positions are stored, because the names can already fill
/// half of a status.
fn watchdog_promise(report: &CsiReport) -> Option<NodeWatchdog> {
    let covered = BTreeSet::from_iter(&report.watchdog_volumes);
    let positions = (0_u32..).zip(&report.volumes_in_use);
    let volumes =
        Vec::from_iter(positions.filter_map(|(position, name)| covered.contains(name).then_some(position)));
    (report.watchdog_reset_ms > 0 && !volumes.is_empty()).then_some(NodeWatchdog {
        reset_ms: report.watchdog_reset_ms,
        volumes,
        has_reset: false,
    })
}

/// Sets the node id annotation and adds the topology labels. The labels outlive their driver, because PersistentVolumes select them.
fn describe_drivers(meta: &mut ObjectMeta, drivers: &[RegisteredDriver]) {
    for (key, value) in drivers.iter().flat_map(|driver| &driver.topology) {
        meta.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    meta.annotations.remove(NODE_ID_ANNOTATION);
    if !drivers.is_empty() {
        let ids = drivers.iter().map(|it| (it.name.as_str(), it.node_id.as_str()));
        let ids: serde_json::Value = ids.collect();
        meta.annotations
            .insert(NODE_ID_ANNOTATION.to_owned(), ids.to_string());
    }
}

fn csi_node_driver(driver: &RegisteredDriver) -> CsiNodeDriver {
    CsiNodeDriver {
        name: driver.name.clone(),
        node_id: driver.node_id.clone(),
        topology_keys: driver.topology.keys().cloned().collect(),
        allocatable: (driver.max_volumes > 0).then(|| VolumeNodeResources {
            count: Some(i32::try_from(driver.max_volumes).unwrap_or(i32::MAX)),
        }),
    }
}
