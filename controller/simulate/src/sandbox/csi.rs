//! Simulated CSI drivers: a live node mounts and unmounts volumes at once, and every detach succeeds.

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CsiReport, Put, RegisteredDriver};
use proto::v1::{CsiNode, ObjectMeta};
use state::key::ObjectKey;
use state::kinds::nodes::watchdog_volumes;
use state::record::PodRecord;

use super::{START_MS, Sandbox};
use crate::SimulationError;

impl Sandbox<'_> {
    /// Whether a volume of a bound pod has no VolumeAttachment for the pod's node.
    pub(crate) fn awaits_attachment(&self, key: &ObjectKey, pod: &PodRecord) -> bool {
        let spec = pod.template.spec().filter(|_| pod.template.has_claims);
        let mut volumes = spec
            .into_iter()
            .flat_map(|spec| self.state.csi_volumes_of(key, spec));
        volumes.any(|volume| volume.is_attachable() && volume.attachment(&pod.node).is_none())
    }

    /// Returns the first report of the new node `name`, which copies the node of `template`. A topology label that identifies the copied
    /// node gets the new name, because the new node has none of its local volumes.
    pub(crate) fn copy_csi_drivers(&self, template: &mut ObjectMeta, name: &str) -> Option<CsiReport> {
        let spec = self
            .state
            .find_typed::<CsiNode>("", &template.name)?
            .spec
            .as_ref()?;
        let drivers = spec.drivers.iter().map(|driver| {
            let topology = driver.topology_keys.iter().filter_map(|key| {
                let value = template.labels.get_mut(key)?;
                if *value == template.name || *value == driver.node_id {
                    name.clone_into(value);
                }
                Some((key.clone(), value.clone()))
            });
            RegisteredDriver {
                name: driver.name.clone(),
                node_id: name.to_owned(),
                topology: topology.collect(),
                max_volumes: driver
                    .allocatable
                    .as_ref()
                    .and_then(|it| it.count)
                    .map_or(0, Into::into),
            }
        });
        Some(CsiReport {
            node: name.to_owned(),
            drivers_known: true,
            drivers: drivers.collect(),
            ..CsiReport::default()
        })
    }

    pub(super) fn run_csi_drivers(&mut self) -> Result<(), SimulationError> {
        for key in std::mem::take(&mut self.unattached_pods) {
            let pod = self.state.records().get(&key).and_then(|record| record.pod());
            match pod.is_some_and(|pod| self.awaits_attachment(&key, pod)) {
                true => self.unattached_pods.insert(key),
                false => self.reports.insert((self.now + START_MS, key)),
            };
        }
        let nodes = std::mem::take(&mut self.nodes_with_changed_claims);
        let mut operations = Vec::from_iter(nodes.iter().filter_map(|node| self.volume_report(node)));
        let first = ObjectKey::new(Kind::VolumeAttachment, "", "");
        let terminating = self.state.terminating_keys().range(first..);
        for key in terminating.take_while(|key| key.kind == Kind::VolumeAttachment) {
            let mut object = self.state.get(&key.to_proto());
            if let Some(attachment) = &mut object {
                object::meta_mut(attachment).finalizers.clear();
            }
            operations.push(Op::Put(Box::new(Put { object })));
        }
        operations
            .into_iter()
            .try_for_each(|operation| self.apply_operation(operation))
    }

    /// Returns the report of a live node whose pods need other volumes than it has reported.
    fn volume_report(&self, node: &str) -> Option<Op> {
        let status = self
            .state
            .node(node)
            .filter(|_| !self.is_lost(node))?
            .status
            .as_ref()?;
        let pods = self.state.unfinished_pods_on(node);
        let volumes =
            pods.filter_map(|(key, pod)| Some(self.state.csi_volumes_of(key, pod.template.spec()?)));
        let volumes_in_use = Vec::from_iter(BTreeSet::from_iter(volumes.flatten().map(|it| it.unique_name)));
        (volumes_in_use != status.volumes_in_use).then(|| {
            let covered = self.state.node(node).into_iter().flat_map(watchdog_volumes);
            Op::ReportCsi(CsiReport {
                node: node.to_owned(),
                sequence: status.csi_reports,
                volumes_in_use,
                watchdog_volumes: covered.cloned().collect(),
                watchdog_reset_ms: status.watchdog.as_ref().map_or(0, |it| it.reset_ms),
                ..CsiReport::default()
            })
        })
    }
}
