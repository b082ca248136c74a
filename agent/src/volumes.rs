//! The data of PersistentVolumeClaims on this node: `volumes/UID/data` in the data directory. UID is that of the PersistentVolume, so
//! a later claim with the same name does not find old files.
//!
//! Two rules apply. **A volume is never recreated.** It is built under a temporary name, renamed into place, and recorded in the ledger.
//! No pod writes to it before the cluster has recorded it too. From then on, a missing volume makes its pods wait with an error. **A
//! volume is removed only by an order that names it**, never because a list omits it, so an unknown directory stays.
//!
//! The directory can be a separate disk, which a marker file identifies. While that disk is not mounted, no volume is created, and
//! removals wait until the disk is back.
//!
//! Moves, backups, restores and imports are `jobs`. A job never writes to a volume that pods can use: it fills a new one (`staging`).
//!
//! Only jobs keep files open. Mounts belong to the pods, and an image stays mounted until no pod or job uses it.

pub(crate) mod device;
mod fence;
mod image;
mod inherited;
mod jobs;
mod metadata;
pub(crate) mod quota;
mod removal;
mod request;
mod size;
mod staging;
mod subvolume;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use agent_transfer::tree::is_out_of_space;
use base::error_chain;
use proto::Message;
use proto::v1::volume::Source;
use proto::v1::{BoundVolume, NodeVolume, Pod, PodSpec};
use tokio::sync::{Notify, watch};
use tonic::{Code, Status};

use crate::host::durable::sync_dir;
use crate::host::files::{self, FileError, create_dir, remove_tree};
use crate::items::ClusterItems;
use crate::ledger::{Ledger, LedgerError, VolumeState};
use crate::settings::{LAST_POD_FILE, Settings};

use self::jobs::Jobs;
pub(crate) use self::jobs::{Job, VolumeReader, spawn_job};
use self::metadata::VolumeMetadata;
use self::quota::QuotaSupport;
pub(crate) use self::request::StorageRequest;
use self::size::VolumeSize;
pub(crate) use self::staging::{Resume, Staging};

/// The marker file of the volumes' disk. Its name is not a valid uid.
const DISK_MARKER: &str = ".disk";
/// The name prefix of a volume that is being created.
const CREATING_PREFIX: &str = ".new-";
/// The name prefix of a volume that is being removed.
const REMOVING_PREFIX: &str = ".gone-";
/// The part of a volume that pods see.
const DATA: &str = "data";
/// The maximum number of volumes in a node's status, which would otherwise be too large. Further volumes are kept but not reported.
const REPORTED_MAX: usize = 1_000;

/// The reason why a volume is unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(
        "the volume's data is missing from this node (was the disk replaced?): put {} back, restore a backup with `ctl volume restore`, or delete the claim",
        .path.display()
    )]
    Missing { path: PathBuf },
    #[error(
        "the disk with this node's volumes is not mounted: mount it at {}; if it is lost, run `touch {}` to start with an empty one",
        .directory.display(),
        .directory.join(DISK_MARKER).display()
    )]
    DiskNotMounted { directory: PathBuf },
    #[error("{} is not a directory on this node: create it, or correct the PersistentVolume", .path.display())]
    NoDirectory { path: PathBuf },
    #[error("the volume is still in use by the terminating pod {pod}")]
    InUse { pod: String },
    #[error("the volume is still in use by a move, backup, restore or import")]
    Busy,
    #[error("the volume is being deleted")]
    Removed,
    #[error("the volume is being moved to another node, and this pod was evicted for that")]
    Fenced,
    #[error(
        "the node's disk is nearly full, and more data would get its pods evicted; free space, or choose another node"
    )]
    DiskPressure,
    #[error("`{uid}` is not a valid uid")]
    Uid { uid: String },
    #[error(transparent)]
    Ledger(#[from] LedgerError),
}

/// ABORTED and UNAVAILABLE make the controller retry the call.
impl From<VolumeError> for Status {
    fn from(error: VolumeError) -> Self {
        let code = match &error {
            VolumeError::File(error) if is_out_of_space(&error.source) => Code::ResourceExhausted,
            VolumeError::DiskPressure => Code::ResourceExhausted,
            VolumeError::File(_) | VolumeError::Ledger(_) => Code::Internal,
            VolumeError::Missing { .. } | VolumeError::NoDirectory { .. } | VolumeError::Removed => {
                Code::NotFound
            }
            VolumeError::DiskNotMounted { .. } | VolumeError::Fenced => Code::FailedPrecondition,
            VolumeError::InUse { .. } | VolumeError::Busy => Code::Aborted,
            VolumeError::Uid { .. } => Code::InvalidArgument,
        };
        Status::new(code, error_chain(&error))
    }
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError {
    move |source| files::file_error(action, path)(source).into()
}

/// All volumes of the node.
#[derive(Debug)]
pub struct VolumeStore {
    directory: PathBuf,
    monitors: PathBuf,
    /// Uids of the removed volumes whose removal order still exists.
    removed: Mutex<BTreeSet<String>>,
    /// Uids of the last removed volumes. A delayed call must not stage one again, because no further removal order would follow.
    tombstones: Mutex<VecDeque<String>>,
    /// Uids of the volumes whose creation the cluster may not have recorded yet.
    unrecorded: Mutex<BTreeSet<String>>,
    /// Uids of the volumes whose rename is not synced yet. They must not be reported: after a power failure, their pods would wait
    /// forever for a volume that may not be recreated.
    unsynced: Mutex<BTreeSet<String>>,
    /// The measured sizes, by uid.
    sizes: Mutex<BTreeMap<String, VolumeSize>>,
    /// NAMESPACE/NAME of the claims of inherited volumes, by uid.
    inherited: Mutex<BTreeMap<String, String>>,
    disk: QuotaSupport,
    /// The last error of each pending removal, by uid.
    removal_errors: Mutex<BTreeMap<String, String>>,
    /// Serializes creation and removal, because two pods of one claim may start together.
    operation_lock: Mutex<()>,
    jobs: Jobs,
    changed: Notify,
}

impl VolumeStore {
    /// Opens the volumes' directory of an agent with these settings.
    pub fn new(settings: &Settings) -> Self {
        let directory = settings.volumes_dir();
        // A killed agent may have renamed a volume without syncing the directory.
        if directory.exists()
            && let Err(error) = sync_dir(&directory)
        {
            let cause = error_chain(&error);
            tracing::warn!(cause, "failed to sync the volumes' directory");
        }
        Self {
            directory,
            monitors: settings.monitors_dir(),
            removed: Mutex::default(),
            tombstones: Mutex::default(),
            unrecorded: Mutex::default(),
            unsynced: Mutex::default(),
            sizes: Mutex::default(),
            inherited: Mutex::default(),
            disk: QuotaSupport::default(),
            removal_errors: Mutex::default(),
            operation_lock: Mutex::default(),
            jobs: Jobs::default(),
            changed: Notify::new(),
        }
    }

    fn removed(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock_ignoring_poison(&self.removed)
    }

    /// The volumes for the node's status.
    pub(crate) fn statuses(&self) -> Vec<NodeVolume> {
        let mut present = list_directory(&self.directory).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to list volumes");
            Vec::new()
        });
        let unsynced = lock_ignoring_poison(&self.unsynced).clone(); // read after the listing, so that it covers every listed volume
        present.retain(|uid| !unsynced.contains(uid));
        let new = lock_ignoring_poison(&self.unrecorded).clone();
        present.sort_by_key(|uid| !new.contains(uid)); // pods are waiting for these
        let sizes = lock_ignoring_poison(&self.sizes).clone();
        let present = present.into_iter().filter(|name| is_uid(name)).map(|uid| {
            let size = sizes.get(&uid).copied().unwrap_or_default();
            NodeVolume {
                uid,
                removed: false,
                used: size.bytes,
                held: size.is_enforced,
                claim: String::new(),
            }
        });
        let removed = self.removed().clone().into_iter().map(|uid| NodeVolume {
            uid,
            removed: true,
            ..NodeVolume::default()
        });
        let mut volumes: Vec<NodeVolume> = removed.chain(present).take(REPORTED_MAX).collect();
        self.add_inherited_claims(&mut volumes);
        volumes
    }

    /// Returns when the result of `statuses` may have changed.
    pub(crate) async fn wait_for_change(&self) {
        self.changed.notified().await;
    }

    /// Whether the volumes' disk is mounted. The first call marks the directory as that disk.
    fn has_disk(&self, ledger: &Ledger) -> Result<bool, VolumeError> {
        let mark = self.directory.join(DISK_MARKER);
        if !mark.exists() {
            if ledger.volume_state(DISK_MARKER)?.is_some() {
                return Ok(false);
            }
            create_dir(&self.directory, 0o711)?;
            fs::write(&mark, "").map_err(file_error("write", &mark))?;
            sync_dir(&self.directory)?;
            sync_dir(self.directory.parent().unwrap_or(&self.directory))?;
        }
        ledger.set_volume_state(DISK_MARKER, VolumeState::Created)?;
        Ok(true)
    }

    fn require_disk(&self, ledger: &Ledger) -> Result<(), VolumeError> {
        let directory = self.directory.clone();
        self.has_disk(ledger)?
            .then_some(())
            .ok_or(VolumeError::DiskNotMounted { directory })
    }

    /// Prepares a volume for a pod, and creates it if it has never existed. `claim` is NAMESPACE/NAME.
    pub(crate) fn publish(
        &self,
        ledger: &Ledger,
        pod: &str,
        claim: &str,
        volume: &BoundVolume,
    ) -> Result<(), VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        let uid = &volume.uid;
        check_uid(uid)?;
        if let Some(pod) = self.terminating_pod_using_volume(ledger, uid, pod)? {
            return Err(VolumeError::InUse { pod });
        }
        if !volume.path.is_empty() {
            let path = PathBuf::from(&volume.path);
            return (path.is_dir() || device::is_block_device(&path))
                .then_some(())
                .ok_or(VolumeError::NoDirectory { path });
        }
        self.require_disk(ledger)?;
        let path = self.directory.join(uid);
        let note = ledger.volume_state(uid)?;
        if !is_complete(&path) {
            // An existing directory without its data also counts as missing, because a volume is renamed into place only when it is
            // complete.
            if volume.made || note.is_some() || path.exists() {
                return Err(VolumeError::Missing { path });
            }
            let new = self.create(claim, volume)?;
            self.rename_into_place(&new, uid)?;
        }
        self.sync_rename(uid)?;
        if image::is_image(&path) {
            image::mount(&path)?;
        }
        let mut new = lock_ignoring_poison(&self.unrecorded);
        if volume.made {
            new.remove(uid);
        } else {
            new.insert(uid.clone());
        }
        drop(new);
        if lock_ignoring_poison(&self.inherited).remove(uid).is_some() {
            self.changed.notify_one();
        }
        Ok(ledger.set_volume_state(uid, VolumeState::Created)?)
    }

    /// Builds an empty volume, and returns its temporary path.
    fn create(&self, claim: &str, volume: &BoundVolume) -> Result<PathBuf, VolumeError> {
        let uid = &volume.uid;
        let new = self.directory.join(format!("{CREATING_PREFIX}{uid}"));
        remove_volume_dir(&new)?; // no pod has ever used it
        create_dir(&new, 0o711)?;
        let mut label = VolumeMetadata {
            claim: claim.to_owned(),
            held_bytes: None,
            requested_bytes: request::requested_bytes(volume),
        };
        let data = new.join(DATA);
        if volume.image {
            let bytes = volume.size.max(0).unsigned_abs();
            label.held_bytes = Some(bytes);
            // Free the space at once, because the next attempt may be much later.
            image::create(&new, bytes).or_else(|error| remove_volume_dir(&new).and(Err(error)))?;
        } else {
            if self.disk.enable_limits(&self.directory) && subvolume::is_btrfs(&new) {
                subvolume::create(&data).map_err(file_error("create", &data))?;
            }
            create_dir(&data, 0o777)?;
        }
        label.write(&new)?; // syncs the directory too
        Ok(new)
    }

    fn rename_into_place(&self, new: &Path, uid: &str) -> Result<(), VolumeError> {
        lock_ignoring_poison(&self.unsynced).insert(uid.to_owned());
        let path = self.directory.join(uid);
        fs::rename(new, &path).map_err(file_error("finish creating", &path))
    }

    /// Makes `rename_into_place` durable, after which the volume is reported.
    fn sync_rename(&self, uid: &str) -> Result<(), VolumeError> {
        if lock_ignoring_poison(&self.unsynced).contains(uid) {
            sync_dir(&self.directory)?;
            lock_ignoring_poison(&self.unsynced).remove(uid);
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Uids and names of this node's pods that use a volume.
    fn pods_using_volume(&self, uid: &str) -> Result<Vec<(String, String)>, VolumeError> {
        let mut users = Vec::new();
        for pod in list_directory(&self.monitors).map_err(file_error("inspect", &self.monitors))? {
            let path = self.monitors.join(&pod).join(LAST_POD_FILE);
            let seen = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(file_error("read", &path))?,
            };
            // An unreadable file was written by an agent that was killed before the pod ran.
            let seen = Pod::decode(&seen).unwrap_or_default();
            if seen
                .spec
                .iter()
                .flat_map(bound_volumes)
                .any(|volume| volume.uid == uid)
            {
                let name = seen
                    .metadata
                    .map(|meta| meta.name)
                    .filter(|name| !name.is_empty());
                users.push((pod.clone(), name.unwrap_or(pod)));
            }
        }
        Ok(users)
    }

    /// Returns a terminating pod that still uses a volume. Desired pods may share a volume.
    fn terminating_pod_using_volume(
        &self,
        ledger: &Ledger,
        uid: &str,
        but: &str,
    ) -> Result<Option<String>, VolumeError> {
        for (other, name) in self.pods_using_volume(uid)? {
            if other != but && !ledger.is_desired(&other)? {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The volumes of a pod's claims.
pub(crate) fn bound_volumes(spec: &PodSpec) -> impl Iterator<Item = &BoundVolume> {
    bound_volumes_by_claim(spec).map(|(_, volume)| volume)
}

/// The volumes of a pod's claims, each with the claim's name.
pub(crate) fn bound_volumes_by_claim(spec: &PodSpec) -> impl Iterator<Item = (&str, &BoundVolume)> {
    let sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    sources.filter_map(|source| match source {
        Source::PersistentVolumeClaim(claim) => Some((claim.claim_name.as_str(), claim.volume.as_ref()?)),
        _ => None,
    })
}

/// The directory that pods mount: below `volumes`, or the path of a static PersistentVolume.
pub(crate) fn data_dir(volumes: &Path, volume: &BoundVolume) -> PathBuf {
    match volume.path.as_str() {
        "" if image::is_image(&volumes.join(&volume.uid)) => image::data_dir(&volumes.join(&volume.uid)),
        "" => volumes.join(&volume.uid).join(DATA),
        path => PathBuf::from(path),
    }
}

/// Whether a volume's directory has its data.
fn is_complete(volume: &Path) -> bool {
    volume.join(DATA).is_dir() || image::is_image(volume)
}

fn check_uid(uid: &str) -> Result<(), VolumeError> {
    is_uid(uid)
        .then_some(())
        .ok_or_else(|| VolumeError::Uid { uid: uid.to_owned() })
}

/// Validates a uid, which is used as a directory name.
fn is_uid(text: &str) -> bool {
    let is_of_uid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    !text.is_empty() && text.len() <= 128 && text.bytes().all(is_of_uid)
}

/// Lists a directory. A missing directory is empty.
fn list_directory(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string());
    }
    names.sort_unstable();
    Ok(names)
}

/// Removes the directory of a volume: a plain directory, a subvolume or an image.
fn remove_volume_dir(path: &Path) -> Result<(), VolumeError> {
    image::unmount(path)?;
    subvolume::remove(&path.join(DATA)).map_err(file_error("remove", path))?;
    remove_tree(path).map_err(|error| file_error("remove", path)(io::Error::other(error)))
}

/// Executes removal orders and measures the volumes until the task is dropped.
pub(crate) async fn run(
    node_name: String,
    volumes: Arc<VolumeStore>,
    ledger: Arc<Ledger>,
    services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    tokio::select! {
        () = removal::watch_removals(&node_name, &volumes, &ledger, services, reached) => {}
        () = size::measure(&volumes, &ledger) => {}
    }
}

#[cfg(test)]
mod tests;
