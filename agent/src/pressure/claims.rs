//! Finds the PersistentVolumeClaims that use more of the node's disk than they request.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use proto::v1::volume::Source;
use proto::v1::{Pod, PodSpec};

use super::victim::OversizedClaim;
use crate::desired;
use crate::host::disk_usage;
use crate::host::thresholds::Signal;
use crate::volumes::{self, StorageRequest, VolumeStore, quota};

/// Measures the volumes on the file system of `data_dir`. `requests` accumulates the requests of pods' volumes, because a volume
/// without a stored request still fills the disk after its pod was evicted.
pub(super) fn find_oversized_claims(
    volumes: &VolumeStore,
    data_dir: &Path,
    pods: &[Arc<Pod>],
    requests: &mut BTreeMap<String, StorageRequest>,
    signal: Signal,
) -> Vec<OversizedClaim> {
    requests.extend(volumes.stored_requests());
    for pod in pods {
        let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
        for (name, volume) in pod.spec.iter().flat_map(volumes::bound_volumes_by_claim) {
            let request = volumes.request_of(format!("{namespace}/{name}"), volume);
            requests.extend(request.map(|request| (volume.uid.clone(), request)));
        }
    }
    let device = |path: &Path| fs::metadata(path).map(|directory| directory.dev()).ok();
    let disk = device(data_dir);
    requests.retain(|_, request| disk.is_some() && device(&request.data) == disk);
    let oversized = requests.iter().filter_map(|(uid, request)| {
        let taken = disk_usage::total_usage(&[&request.data]);
        let taken = taken.inspect_err(|error| tracing::warn!(uid, %error, "failed to measure a volume"));
        let taken = taken.ok()?;
        volumes.record_size(uid, taken.bytes);
        let (uses, requests) = match signal {
            Signal::Inodes => (taken.files, quota::inode_limit(request.bytes)),
            Signal::Disk | Signal::Memory => (taken.bytes, request.bytes),
        };
        let writers = pods
            .iter()
            .filter(|pod| pod.spec.as_ref().is_some_and(|spec| can_write(spec, uid)));
        (uses > requests).then(|| OversizedClaim {
            claim: request.claim.clone(),
            uses,
            requests,
            writers: writers.map(|pod| desired::uid(pod).to_owned()).collect(),
        })
    });
    oversized.collect()
}

/// Whether a container of the pod mounts the volume with this uid read-write.
fn can_write(spec: &PodSpec, uid: &str) -> bool {
    let mut writable = spec.volumes.iter().filter(|volume| match &volume.source {
        Some(Source::PersistentVolumeClaim(source)) => {
            !source.read_only && source.volume.as_ref().is_some_and(|bound| bound.uid == uid)
        }
        _ => false,
    });
    writable.any(|volume| {
        let containers = spec.init_containers.iter().chain(&spec.containers);
        let mut mounts = containers
            .chain(&spec.ephemeral_containers)
            .flat_map(|container| &container.volume_mounts);
        mounts.any(|mount| mount.name == volume.name && !mount.read_only)
    })
}
