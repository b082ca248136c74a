//! The data about a pod that the kubelet's metrics need: the counts of its probe results, and the directories whose usage is measured.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use agent_csi::VolumeManager;
use agent_metrics::stats::{FileSystem, ProbeCount, VolumeKind, VolumeStats};
use proto::v1::{Pod, PodSpec, Quantity, Volume};

use super::PodHandle;
use super::files::Paths;
use super::volume::VolumeType;
use super::volume::driver::csi::{CsiSource, used_volumes};
use crate::settings::Settings;

/// How often each probe of a pod had each result. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProbeCounts(Arc<Mutex<Vec<ProbeCount>>>);

/// A volume whose usage is reported.
#[derive(Debug)]
pub(crate) struct MeasuredVolume {
    pub(crate) name: String,
    pub(crate) kind: VolumeKind,
    pub(crate) directory: PathBuf,
    /// The volume's size limit in bytes, or `u64::MAX`.
    pub(crate) limit: u64,
}

impl ProbeCounts {
    pub(super) fn add(&self, container: &str, probe: &'static str, result: &'static str) {
        let mut counts = self.lock();
        let is_same =
            |it: &&mut ProbeCount| (&*it.container, it.probe, it.result) == (container, probe, result);
        match counts.iter_mut().find(is_same) {
            Some(found) => found.count += 1,
            None => counts.push(ProbeCount {
                container: container.to_owned(),
                probe,
                result,
                count: 1,
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<ProbeCount>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PodHandle {
    /// Returns the results of the pod's probes since this agent started.
    pub(crate) fn probe_counts(&self) -> Vec<ProbeCount> {
        self.view.probe_counts.lock().clone()
    }
}

/// Returns the directory that contains a run's writable layer.
pub(crate) fn run_directory(settings: &Settings, uid: &str, run: &str) -> PathBuf {
    Paths::new(settings, uid).run(run)
}

/// Returns the pod's emptyDir volumes and its claims on this node's disks.
pub(crate) fn measured_volumes(settings: &Settings, uid: &str, spec: &PodSpec) -> Vec<MeasuredVolume> {
    let paths = Paths::new(settings, uid);
    let measured = |volume: &Volume| {
        let (kind, directory, limit) = match VolumeType::new(volume) {
            VolumeType::EmptyDir(source) => {
                let kind = if source.medium.is_empty() {
                    VolumeKind::Disk
                } else {
                    VolumeKind::Memory
                };
                (
                    kind,
                    paths.volume(&volume.name),
                    source.size_limit.as_ref().and_then(bytes),
                )
            }
            VolumeType::Persistent(driver) => {
                let (directory, size) = driver.measured_directory(&paths)?;
                let kind = VolumeKind::Claim(driver.managed_claim()?.to_owned());
                (kind, directory, Some(size))
            }
            VolumeType::HostPath(_) | VolumeType::Config | VolumeType::Projected | VolumeType::Image => {
                return None;
            }
        };
        Some(MeasuredVolume {
            name: volume.name.clone(),
            kind,
            directory,
            limit: limit
                .filter(|bytes| *bytes > 0)
                .map_or(u64::MAX, i64::unsigned_abs),
        })
    };
    spec.volumes.iter().filter_map(measured).collect()
}

/// Returns the usage that CSI drivers last reported for the pod's claims. The agent never walks those volumes.
pub(crate) fn csi_volume_stats(csi: &VolumeManager, pod: &Pod) -> Vec<VolumeStats> {
    let measured = used_volumes(pod).into_iter().filter_map(|volume| {
        let CsiSource::Claim(claim, _) = volume.source else {
            return None;
        };
        let usage = csi.usage(crate::desired::uid(pod), volume.target_name())?;
        let count = |value: i64| value.max(0).unsigned_abs();
        Some(VolumeStats {
            name: volume.name.to_owned(),
            kind: VolumeKind::Claim(claim.claim_name.clone()),
            usage: FileSystem {
                time: jiff::Timestamp::try_from(usage.time).ok()?.as_second(),
                device: String::new(),
                capacity: count(usage.bytes.total),
                available: count(usage.bytes.available),
                used: count(usage.bytes.used),
                inodes: count(usage.inodes.total),
                inodes_free: count(usage.inodes.available),
                inodes_used: count(usage.inodes.used),
            },
        })
    });
    measured.collect()
}

fn bytes(quantity: &Quantity) -> Option<i64> {
    Some(model::quantity::from_proto(quantity).ok()?.bytes())
}
