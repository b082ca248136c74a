//! The data of claims on this node's disk: `volumes/UID/data` in the data directory, by the uid of the PersistentVolume, so that no
//! later claim of the same name finds old files.
//!
//! Two rules stand above everything. **What was there once is never made anew**: a volume is made under another name and put in
//! place whole, the ledger notes it, and no pod writes into it before the cluster has noted it too; from then on a missing one is an
//! error that its pods wait with. **Nothing is removed because a list lacks it**: only an order that names the volume removes it,
//! and a directory that nobody knows stays.
//!
//! The directory can be a disk of its own. A file in it says that it is there: while a disk that was there once is away, nothing is
//! made in its place, and what is to be removed goes when it is back.
//!
//! Nothing is held open here: mounts live in the pods, and that of an image until no pod has it.

mod image;
mod inherited;
mod label;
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

use crate::ledger::{Ledger, LedgerError, VolumeNote};
use crate::node::Node;
use crate::objects::Services;
use crate::pod;
use crate::settings::Settings;

use self::label::Label;
use self::quota::Disk;
pub(crate) use self::request::Request;
use self::size::Size;

/// The file that says that the disk is there. It is no uid.
const DISK: &str = ".disk";
/// What an unfinished volume's name begins with.
const NEW: &str = ".new-";
/// And that of one that is being removed.
const GONE: &str = ".gone-";
/// The part of a volume that pods see.
const DATA: &str = "data";
/// Volumes that a node tells of: with more its status would be too large. Those beyond are kept like the others.
const TOLD_MAX: usize = 1_000;
/// After this time an order is tried again that could not be carried out.
const AGAIN: Duration = Duration::from_secs(1);
/// How often it is looked whether a disk is back on which something is to be removed.
const LOOK: Duration = Duration::from_secs(60);

/// Why a volume cannot be had.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("failed to {action} {}", .path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(
        "its data are not on this node, where they were once (was the disk replaced?): bring {} back, or delete the claim",
        .path.display()
    )]
    Missing { path: PathBuf },
    #[error(
        "the disk with the volumes of this node is away: mount it at {}; if it is gone for good, `touch {}` begins with an empty one",
        .directory.display(),
        .directory.join(DISK).display()
    )]
    Away { directory: PathBuf },
    #[error("{} is no directory of this node: make it, or correct the PersistentVolume", .path.display())]
    NoDirectory { path: PathBuf },
    #[error("the pod {pod}, which is to go, still has it")]
    Held { pod: String },
    #[error("`{uid}` is no uid")]
    Uid { uid: String },
    #[error(transparent)]
    Ledger(#[from] LedgerError),
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError {
    let path = path.to_owned();
    move |source| VolumeError::File { action, path, source }
}

/// All volumes of the node.
#[derive(Debug)]
pub struct Volumes {
    directory: PathBuf,
    monitors: PathBuf,
    /// Uids of those that were removed by an order that stands.
    removed: Mutex<BTreeSet<String>>,
    /// Uids of those of which the cluster may not know yet that they were made.
    new: Mutex<BTreeSet<String>>,
    /// Uids of those that are put in place, until that is on the disk. The cluster must not hear of them: after a power cut their pods
    /// would wait for ever for a volume that nobody may make again.
    unsynced: Mutex<BTreeSet<String>>,
    /// How large they are, by uid.
    sizes: Mutex<BTreeMap<String, Size>>,
    /// NAMESPACE/NAME of the claims of inherited volumes, by uid.
    inherited: Mutex<BTreeMap<String, String>>,
    disk: Disk,
    /// Why those are still there that are to be removed, by uid.
    kept: Mutex<BTreeMap<String, String>>,
    /// Who makes or removes one has it: two pods of one claim may begin together.
    turn: Mutex<()>,
    news: Notify,
}

impl Volumes {
    /// Those of an agent with these settings.
    pub fn new(settings: &Settings) -> Self {
        let directory = settings.volumes_dir();
        // An agent that was killed may have put one in place or taken one away without that.
        if directory.exists()
            && let Err(error) = sync(&directory)
        {
            let cause = runtime::monitor::chain(&error);
            tracing::warn!(cause, "the last changes of volumes may not be on their disk");
        }
        Self {
            directory,
            monitors: settings.monitors_dir(),
            removed: Mutex::default(),
            new: Mutex::default(),
            unsynced: Mutex::default(),
            sizes: Mutex::default(),
            inherited: Mutex::default(),
            disk: Disk::default(),
            kept: Mutex::default(),
            turn: Mutex::default(),
            news: Notify::new(),
        }
    }

    fn removed(&self) -> MutexGuard<'_, BTreeSet<String>> {
        locked(&self.removed)
    }

    /// What the node says of them.
    pub(crate) fn told(&self) -> Vec<NodeVolume> {
        let mut there = names(&self.directory).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to look for volumes");
            Vec::new()
        });
        let unsynced = locked(&self.unsynced).clone(); // after the look: what that saw too early is in it
        there.retain(|uid| !unsynced.contains(uid));
        let new = locked(&self.new).clone();
        there.sort_by_key(|uid| !new.contains(uid)); // somebody waits for these
        let sizes = locked(&self.sizes).clone();
        let there = there.into_iter().filter(|name| is_uid(name)).map(|uid| {
            let size = sizes.get(&uid).copied().unwrap_or_default();
            NodeVolume {
                uid,
                removed: false,
                used: size.bytes,
                held: size.is_held,
                claim: String::new(),
            }
        });
        let removed = self.removed().clone().into_iter().map(|uid| NodeVolume {
            uid,
            removed: true,
            ..NodeVolume::default()
        });
        let mut volumes: Vec<NodeVolume> = removed.chain(there).take(TOLD_MAX).collect();
        self.add_inherited_claims(&mut volumes);
        volumes
    }

    /// Returns once there is something new to tell.
    pub(crate) async fn news(&self) {
        self.news.notified().await;
    }

    /// Whether the disk is there that the volumes were on. The first look at an empty directory takes it for that.
    fn has_disk(&self, ledger: &Ledger) -> Result<bool, VolumeError> {
        let mark = self.directory.join(DISK);
        if !mark.exists() {
            if ledger.volume(DISK)?.is_some() {
                return Ok(false);
            }
            make_directory(&self.directory, 0o711)?;
            fs::write(&mark, "").map_err(failed("write", &mark))?;
            sync(&self.directory)?;
            sync(self.directory.parent().unwrap_or(&self.directory))?;
        }
        ledger.note_volume(DISK, VolumeNote::Made)?;
        Ok(true)
    }

    /// Has a volume ready for a pod, and makes one that never was. `claim`: NAMESPACE/NAME.
    pub(crate) fn publish(
        &self,
        ledger: &Ledger,
        pod: &str,
        claim: &str,
        volume: &BoundVolume,
    ) -> Result<(), VolumeError> {
        let _turn = locked(&self.turn);
        let uid = &volume.uid;
        if !is_uid(uid) {
            return Err(VolumeError::Uid { uid: uid.clone() });
        }
        if let Some(pod) = self.holder(ledger, uid, pod)? {
            return Err(VolumeError::Held { pod });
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
            return Err(VolumeError::Away { directory });
        }
        let path = self.directory.join(uid);
        let note = ledger.volume(uid)?;
        if !path.join(DATA).is_dir() && !image::is_one(&path) {
            // Also where something of it is left: it was put in place whole.
            if volume.made || note.is_some() || path.exists() {
                return Err(VolumeError::Missing { path });
            }
            self.make(claim, volume)?;
        }
        if locked(&self.unsynced).contains(uid) {
            sync(&self.directory)?;
            locked(&self.unsynced).remove(uid);
            self.news.notify_one();
        }
        if image::is_one(&path) {
            image::mount(&path)?;
        }
        let mut new = locked(&self.new);
        if volume.made {
            new.remove(uid);
        } else {
            new.insert(uid.clone());
        }
        drop(new);
        if locked(&self.inherited).remove(uid).is_some() {
            self.news.notify_one();
        }
        Ok(ledger.note_volume(uid, VolumeNote::Made)?)
    }

    fn make(&self, claim: &str, volume: &BoundVolume) -> Result<(), VolumeError> {
        let uid = &volume.uid;
        let new = self.directory.join(format!("{NEW}{uid}"));
        remove_whole(&new)?; // no pod has ever had it
        make_directory(&new, 0o711)?;
        let mut label = Label {
            claim: claim.to_owned(),
            held_bytes: None,
            requested_bytes: request::requested_bytes(volume),
        };
        let data = new.join(DATA);
        if volume.image {
            let bytes = volume.size.max(0).unsigned_abs();
            label.held_bytes = Some(bytes);
            // Its room is given back at once: the next try may be far.
            image::make(&new, bytes).or_else(|error| remove_whole(&new).and(Err(error)))?;
        } else {
            if subvolume::is_btrfs(&new) && self.disk.keeps_limits(&self.directory) {
                subvolume::make(&data).map_err(failed("create", &data))?;
            }
            make_directory(&data, 0o777)?;
        }
        label.write(&new)?; // syncs the directory too
        locked(&self.unsynced).insert(uid.clone());
        let path = self.directory.join(uid);
        fs::rename(&new, &path).map_err(failed("put in place", &path))
    }

    /// Uids and names of the pods of this node that have a volume.
    fn users(&self, uid: &str) -> Result<Vec<(String, String)>, VolumeError> {
        let mut users = Vec::new();
        for pod in names(&self.monitors).map_err(failed("look at", &self.monitors))? {
            let path = self.monitors.join(&pod).join(pod::SEEN);
            let seen = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(failed("read", &path))?,
            };
            // What can't be read was written by an agent that was killed before anything of the pod ran.
            let seen = Pod::decode(&seen).unwrap_or_default();
            if seen.spec.iter().flat_map(of_pod).any(|volume| volume.uid == uid) {
                let name = seen
                    .metadata
                    .map(|meta| meta.name)
                    .filter(|name| !name.is_empty());
                users.push((pod.clone(), name.unwrap_or(pod)));
            }
        }
        Ok(users)
    }

    /// A pod that has a volume and is not wanted any more. Two that are both wanted may have it together.
    fn holder(&self, ledger: &Ledger, uid: &str, but: &str) -> Result<Option<String>, VolumeError> {
        for (other, name) in self.users(uid)? {
            if other != but && !ledger.wants(&other)? {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Carries out the order to remove a volume. It is gone for everybody at once; its files follow.
    fn remove(&self, ledger: &Ledger, uid: &str) -> Result<(), VolumeError> {
        let _turn = locked(&self.turn);
        if !is_uid(uid) {
            return Err(VolumeError::Uid { uid: uid.to_owned() });
        }
        if let Some(pod) = self.holder(ledger, uid, "")? {
            return Err(VolumeError::Held { pod });
        }
        if ledger.volume(uid)?.is_some() && !self.has_disk(ledger)? {
            // The order is kept here: it would be gone before the disk is back.
            ledger.note_volume(uid, VolumeNote::ToRemove)?;
            tracing::warn!(
                uid,
                "a volume is to be removed whose disk is away: it goes when that is back"
            );
        } else {
            self.take_away(uid)?;
            ledger.forget_volume(uid)?;
        }
        if self.removed().insert(uid.to_owned()) {
            self.news.notify_one();
        }
        Ok(())
    }

    fn take_away(&self, uid: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(uid);
        let gone = self.directory.join(format!("{GONE}{uid}"));
        match fs::rename(&path, &gone) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => {
                renamed.map_err(failed("remove", &path))?;
                tracing::info!(uid, "removed a volume, as its claim was deleted");
                sync(&self.directory)
            }
        }
    }

    /// Removes what was to go while its disk was away, and the files of volumes that are gone or were never finished, also those that an
    /// earlier agent left.
    /// Whether some wait for their disk.
    fn clear(&self, ledger: &Ledger) -> Result<bool, VolumeError> {
        let late = ledger.volumes_to_remove()?;
        let waits = !late.is_empty() && !self.has_disk(ledger)?;
        if !waits {
            for uid in late {
                self.take_away(&uid)?;
                ledger.forget_volume(&uid)?;
            }
        }
        let there = names(&self.directory).map_err(failed("look at", &self.directory))?;
        // Each is tried: one that can't be removed keeps no other's room.
        let cleared: Vec<_> = there.iter().map(|name| self.clear_one(name)).collect();
        cleared.into_iter().collect::<Result<(), _>>()?;
        Ok(waits)
    }

    /// Removes an entry of the volumes' directory if it is what is left of one.
    fn clear_one(&self, name: &str) -> Result<(), VolumeError> {
        let path = self.directory.join(name);
        if name.starts_with(NEW) {
            let _turn = locked(&self.turn); // whoever is still making it has put it in place by then
            remove_whole(&path)?;
        } else if name.starts_with(GONE) {
            let project = quota::project(&path.join(DATA));
            remove_whole(&path)?;
            if let Some(project) = project {
                let given = quota::give_back(&self.directory, project);
                given.map_err(failed("give back the quota of", &path))?;
            }
        }
        Ok(())
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The volumes of a pod's claims.
pub(crate) fn of_pod(spec: &PodSpec) -> impl Iterator<Item = &BoundVolume> {
    by_claim(spec).map(|(_, volume)| volume)
}

/// The same, each with the name of its claim.
pub(crate) fn by_claim(spec: &PodSpec) -> impl Iterator<Item = (&str, &BoundVolume)> {
    let sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    sources.filter_map(|source| match source {
        Source::PersistentVolumeClaim(claim) => Some((claim.claim_name.as_str(), claim.volume.as_ref()?)),
        _ => None,
    })
}

/// What pods see of a volume: in the directory of all, or where somebody else has made it.
pub(crate) fn data_of(volumes: &Path, volume: &BoundVolume) -> PathBuf {
    match volume.path.as_str() {
        "" if image::is_one(&volumes.join(&volume.uid)) => image::data(&volumes.join(&volume.uid)),
        "" => volumes.join(&volume.uid).join(DATA),
        path => PathBuf::from(path),
    }
}

/// It becomes a name in a directory.
fn is_uid(text: &str) -> bool {
    let is_of_uid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    !text.is_empty() && text.len() <= 128 && text.bytes().all(is_of_uid)
}

/// Names in a directory; none where it is not there.
fn names(directory: &Path) -> io::Result<Vec<String>> {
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

/// Whatever the agent's umask is.
fn make_directory(path: &Path, mode: u32) -> Result<(), VolumeError> {
    fs::create_dir_all(path).map_err(failed("create", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed("set the mode of", path))
}

/// The directory of a volume, of whatever sort that is.
fn remove_whole(path: &Path) -> Result<(), VolumeError> {
    image::unmount(path)?;
    subvolume::remove(&path.join(DATA)).map_err(failed("remove", path))?;
    pod::remove_tree(path).map_err(|error| failed("remove", path)(io::Error::other(error)))
}

fn sync(directory: &Path) -> Result<(), VolumeError> {
    let synced = File::open(directory).and_then(|file| file.sync_all());
    synced.map_err(failed("sync", directory))
}

/// Removes volumes as ordered and measures the others, until it is dropped.
pub(crate) async fn run(
    node: Arc<Node>,
    services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    tokio::select! {
        () = follow(node.clone(), services, reached) => {}
        () = size::measure(node) => {}
    }
}

/// Nobody waits for it: what Services need is in force without it.
async fn follow(node: Arc<Node>, mut services: watch::Receiver<Arc<Services>>, reached: watch::Sender<u64>) {
    loop {
        let told = services.borrow_and_update().clone();
        reached.send_replace(told.revision);
        let own = told.removals.values().filter(|removal| removal.node == node.name);
        let orders: BTreeSet<String> = own.map(|removal| removal.uid.clone()).collect();
        let node = node.clone();
        let done = tokio::task::spawn_blocking(move || carry_out(&node, &orders)).await;
        let again = done.unwrap_or_else(|error| {
            tracing::error!(%error, "removing volumes failed");
            Some(AGAIN)
        });
        tokio::select! {
            changed = services.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(again.unwrap_or_default()), if again.is_some() => {}
        }
    }
}

/// When to try again; none where all orders are carried out.
fn carry_out(node: &Node, orders: &BTreeSet<String>) -> Option<Duration> {
    let volumes = &node.volumes;
    // The controller has heard of those whose orders are gone.
    volumes.removed().retain(|uid| orders.contains(uid));
    let mut again = None;
    // What keeps each, so that it is told once and not at each try.
    let mut kept = locked(&volumes.kept);
    kept.retain(|uid, _| orders.contains(uid));
    for uid in orders {
        let Err(error) = volumes.remove(&node.ledger, uid) else {
            kept.remove(uid);
            continue;
        };
        let cause = runtime::monitor::chain(&error);
        if kept.get(uid) != Some(&cause) {
            tracing::info!(uid, cause, "a volume is not removed yet");
            kept.insert(uid.clone(), cause);
        }
        again = Some(AGAIN);
    }
    drop(kept);
    match volumes.clear(&node.ledger) {
        Ok(waits) => again.or(waits.then_some(LOOK)),
        Err(error) => {
            let cause = runtime::monitor::chain(&error);
            tracing::warn!(cause, "files of removed volumes are left");
            Some(AGAIN)
        }
    }
}

#[cfg(test)]
#[path = "volumes/held_test.rs"]
mod held_tests;
#[cfg(test)]
#[path = "volumes_test.rs"]
mod tests;
