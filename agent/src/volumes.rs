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
//! This module keeps no files open. Mounts belong to the pods, and an image stays mounted until no pod uses it.

mod image;
mod inherited;
mod metadata;
pub(crate) mod quota;
mod request;
mod size;
mod subvolume;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::Message;
use proto::v1::volume::Source;
use proto::v1::{BoundVolume, NodeVolume, Pod, PodSpec};
use tokio::sync::{Notify, watch};

use crate::items::ClusterItems;
use crate::ledger::{Ledger, LedgerError, VolumeState};
use crate::settings::{LAST_POD_FILE, Settings};
use crate::util::fs_util::remove_tree;

use self::metadata::VolumeMetadata;
use self::quota::QuotaSupport;
pub(crate) use self::request::StorageRequest;
use self::size::VolumeSize;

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
/// The pause before a failed removal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval for checking whether a disk with pending removals is back.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a volume is unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("failed to {action} {}", .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(
        "the volume's data is missing from this node (was the disk replaced?): restore {}, or delete the claim",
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
    #[error("`{uid}` is not a valid uid")]
    Uid { uid: String },
    #[error(transparent)]
    Ledger(#[from] LedgerError),
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError {
    let path = path.to_owned();
    move |source| VolumeError::File { action, path, source }
}

/// All volumes of the node.
#[derive(Debug)]
pub struct VolumeStore {
    directory: PathBuf,
    monitors: PathBuf,
    /// Uids of the removed volumes whose removal order still exists.
    removed: Mutex<BTreeSet<String>>,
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
    changed: Notify,
}

impl VolumeStore {
    /// Opens the volumes' directory of an agent with these settings.
    pub fn new(settings: &Settings) -> Self {
        let directory = settings.volumes_dir();
        // A killed agent may have renamed a volume without syncing the directory.
        if directory.exists()
            && let Err(error) = sync(&directory)
        {
            let cause = runtime::monitor::error_chain(&error);
            tracing::warn!(cause, "failed to sync the volumes' directory");
        }
        Self {
            directory,
            monitors: settings.monitors_dir(),
            removed: Mutex::default(),
            unrecorded: Mutex::default(),
            unsynced: Mutex::default(),
            sizes: Mutex::default(),
            inherited: Mutex::default(),
            disk: QuotaSupport::default(),
            removal_errors: Mutex::default(),
            operation_lock: Mutex::default(),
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
            create_directory(&self.directory, 0o711)?;
            fs::write(&mark, "").map_err(file_error("write", &mark))?;
            sync(&self.directory)?;
            sync(self.directory.parent().unwrap_or(&self.directory))?;
        }
        ledger.set_volume_state(DISK_MARKER, VolumeState::Created)?;
        Ok(true)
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
        if !is_uid(uid) {
            return Err(VolumeError::Uid { uid: uid.clone() });
        }
        if let Some(pod) = self.terminating_pod_using_volume(ledger, uid, pod)? {
            return Err(VolumeError::InUse { pod });
        }
        if !volume.path.is_empty() {
            let path = PathBuf::from(&volume.path);
            return path
                .is_dir()
                .then_some(())
                .ok_or(VolumeError::NoDirectory { path });
        }
        if !self.has_disk(ledger)? {
            let directory = self.directory.clone();
            return Err(VolumeError::DiskNotMounted { directory });
        }
        let path = self.directory.join(uid);
        let note = ledger.volume_state(uid)?;
        if !path.join(DATA).is_dir() && !image::is_image(&path) {
            // An existing directory without its data also counts as missing, because a volume is renamed into place only when it is
            // complete.
            if volume.made || note.is_some() || path.exists() {
                return Err(VolumeError::Missing { path });
            }
            self.create(claim, volume)?;
        }
        if lock_ignoring_poison(&self.unsynced).contains(uid) {
            sync(&self.directory)?;
            lock_ignoring_poison(&self.unsynced).remove(uid);
            self.changed.notify_one();
        }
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

    fn create(&self, claim: &str, volume: &BoundVolume) -> Result<(), VolumeError> {
        let uid = &volume.uid;
        let new = self.directory.join(format!("{CREATING_PREFIX}{uid}"));
        remove_volume_dir(&new)?; // no pod has ever used it
        create_directory(&new, 0o711)?;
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
            if subvolume::is_btrfs(&new) && self.disk.enforces_limits(&self.directory) {
                subvolume::create(&data).map_err(file_error("create", &data))?;
            }
            create_directory(&data, 0o777)?;
        }
        label.write(&new)?; // syncs the directory too
        lock_ignoring_poison(&self.unsynced).insert(uid.clone());
        let path = self.directory.join(uid);
        fs::rename(&new, &path).map_err(file_error("finish creating", &path))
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

    /// Executes a removal order. The volume is renamed at once, and its files are deleted later.
    fn remove(&self, ledger: &Ledger, uid: &str) -> Result<(), VolumeError> {
        let _turn = lock_ignoring_poison(&self.operation_lock);
        if !is_uid(uid) {
            return Err(VolumeError::Uid { uid: uid.to_owned() });
        }
        if let Some(pod) = self.terminating_pod_using_volume(ledger, uid, "")? {
            return Err(VolumeError::InUse { pod });
        }
        if ledger.volume_state(uid)?.is_some() && !self.has_disk(ledger)? {
            // Store the order, because the controller withdraws it before the disk is back.
            ledger.set_volume_state(uid, VolumeState::PendingRemoval)?;
            tracing::warn!(uid, "deferring the removal of a volume until its disk is mounted");
        } else {
            self.rename_for_removal(uid)?;
            ledger.remove_volume_state(uid)?;
        }
        if self.removed().insert(uid.to_owned()) {
            self.changed.notify_one();
        }
        Ok(())
    }

    fn rename_for_removal(&self, uid: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(uid);
        let gone = self.directory.join(format!("{REMOVING_PREFIX}{uid}"));
        match fs::rename(&path, &gone) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => {
                renamed.map_err(file_error("remove", &path))?;
                tracing::info!(uid, "removed a volume, as its claim was deleted");
                sync(&self.directory)
            }
        }
    }

    /// Executes the removals that waited for the disk, and deletes the files of removed or incomplete volumes, also those of an
    /// earlier agent. Returns whether removals still wait for the disk.
    fn clean_up(&self, ledger: &Ledger) -> Result<bool, VolumeError> {
        let late = ledger.volumes_to_remove()?;
        let waits = !late.is_empty() && !self.has_disk(ledger)?;
        if !waits {
            for uid in late {
                self.rename_for_removal(&uid)?;
                ledger.remove_volume_state(&uid)?;
            }
        }
        let present = list_directory(&self.directory).map_err(file_error("inspect", &self.directory))?;
        // Try every entry, so that one failure does not keep the space of the others.
        let cleared: Vec<_> = present.iter().map(|name| self.clean_up_entry(name)).collect();
        cleared.into_iter().collect::<Result<(), _>>()?;
        Ok(waits)
    }

    /// Deletes an entry of the volumes' directory if it is a removed or incomplete volume.
    fn clean_up_entry(&self, name: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(name);
        if name.starts_with(CREATING_PREFIX) {
            let _turn = lock_ignoring_poison(&self.operation_lock); // wait for a creation in progress to rename it
            remove_volume_dir(&path)?;
        } else if name.starts_with(REMOVING_PREFIX) {
            let project = quota::project(&path.join(DATA));
            remove_volume_dir(&path)?;
            if let Some(project) = project {
                let given = quota::release_project(&self.directory, project);
                given.map_err(file_error("release the quota of", &path))?;
            }
        }
        Ok(())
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

/// Creates a directory with this mode, regardless of the umask.
fn create_directory(path: &Path, mode: u32) -> Result<(), VolumeError> {
    fs::create_dir_all(path).map_err(file_error("create", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(file_error("set the mode of", path))
}

/// Removes the directory of a volume: a plain directory, a subvolume or an image.
fn remove_volume_dir(path: &Path) -> Result<(), VolumeError> {
    image::unmount(path)?;
    subvolume::remove(&path.join(DATA)).map_err(file_error("remove", path))?;
    remove_tree(path).map_err(|error| file_error("remove", path)(io::Error::other(error)))
}

fn sync(directory: &Path) -> Result<(), VolumeError> {
    let synced = File::open(directory).and_then(|file| file.sync_all());
    synced.map_err(file_error("sync", directory))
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
        () = watch_removals(&node_name, &volumes, &ledger, services, reached) => {}
        () = size::measure(&volumes, &ledger) => {}
    }
}

/// Acknowledges each revision at once, because Services do not depend on removals.
async fn watch_removals(
    node_name: &str,
    volumes: &Arc<VolumeStore>,
    ledger: &Arc<Ledger>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    loop {
        let items = services.borrow_and_update().clone();
        reached.send_replace(items.revision);
        let own = items
            .removals
            .values()
            .filter(|removal| removal.node == node_name);
        let orders: BTreeSet<String> = own.map(|removal| removal.uid.clone()).collect();
        let (volumes, ledger) = (volumes.clone(), ledger.clone());
        let done = tokio::task::spawn_blocking(move || execute_removals(&volumes, &ledger, &orders)).await;
        let again = done.unwrap_or_else(|error| {
            tracing::error!(%error, "removing volumes failed");
            Some(RETRY_DELAY)
        });
        tokio::select! {
            changed = services.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(again.unwrap_or_default()), if again.is_some() => {}
        }
    }
}

/// Returns the delay before a retry, or `None` if all orders were executed.
fn execute_removals(volumes: &VolumeStore, ledger: &Ledger, orders: &BTreeSet<String>) -> Option<Duration> {
    // A withdrawn order means that the controller has recorded the removal.
    volumes.removed().retain(|uid| orders.contains(uid));
    let mut again = None;
    // Log each cause once, not at every attempt.
    let mut kept = lock_ignoring_poison(&volumes.removal_errors);
    kept.retain(|uid, _| orders.contains(uid));
    for uid in orders {
        let Err(error) = volumes.remove(ledger, uid) else {
            kept.remove(uid);
            continue;
        };
        let cause = runtime::monitor::error_chain(&error);
        if kept.get(uid) != Some(&cause) {
            tracing::info!(uid, cause, "a volume is not removed yet");
            kept.insert(uid.clone(), cause);
        }
        again = Some(RETRY_DELAY);
    }
    drop(kept);
    match volumes.clean_up(ledger) {
        Ok(waits) => again.or(waits.then_some(DISK_CHECK_INTERVAL)),
        Err(error) => {
            let cause = runtime::monitor::error_chain(&error);
            tracing::warn!(cause, "failed to delete the files of removed volumes");
            Some(RETRY_DELAY)
        }
    }
}

#[cfg(test)]
mod tests;
