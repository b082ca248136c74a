//! An in-memory disk that models real failure modes. A crash loses an arbitrary subset of the unsynced sectors. A failed sync drops the
//! dirty pages, and the next sync succeeds. The disk can also fill up or fail a single operation.
//!
//! A crash preserves a prefix of the unsynced directory changes, as journaling file systems do.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use super::{Dir, DiskSpace, File};

/// The unit that a disk writes atomically.
const SECTOR: usize = 512;

/// The fault to inject. Operation numbers count only mutations (create, write, rename, remove, sync).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// No fault.
    None,
    /// This operation and all later ones fail. See [`SimDir::after_crash`].
    CrashAt(u64),
    /// This operation fails once with EIO. A failed sync loses its pending writes.
    FailAt(u64),
    /// The disk holds at most this many bytes.
    Capacity(u64),
    /// Like `Capacity`, but the limit is not reflected in the reported free space, as with a quota.
    Quota(u64),
}

/// A simulated directory on a disk of its own.
#[derive(Clone, Debug)]
pub struct SimDir {
    disk: Arc<Disk>,
}

/// An open file in a [`SimDir`].
#[derive(Clone, Debug)]
pub struct SimFile {
    inode: usize,
    disk: Arc<Disk>,
}

#[derive(Debug)]
struct Disk {
    world: Mutex<DiskState>,
    /// Notified when a stall ends.
    moves: Condvar,
}

#[derive(Debug)]
struct DiskState {
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    unsynced_changes: Vec<DirectoryChange>,
    operations: u64,
    fault: Fault,
    stalled: bool,
    /// The maximum latency of a batch of writes.
    latency_max: Duration,
    random: u64,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    durable: Vec<u8>,
    unsynced_writes: Vec<(usize, Vec<u8>)>,
}

#[derive(Clone, Debug)]
enum DirectoryChange {
    Link(String, usize),
    Rename(String, String),
    Unlink(String),
}

impl SimDir {
    /// Creates an empty disk. `seed` determines which unsynced data survives a crash.
    pub fn new(fault: Fault, seed: u64) -> Self {
        let world = DiskState {
            inodes: Vec::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_changes: Vec::new(),
            operations: 0,
            fault,
            stalled: false,
            latency_max: Duration::ZERO,
            random: seed.wrapping_mul(2).wrapping_add(1),
        };
        let disk = Disk {
            world: Mutex::new(world),
            moves: Condvar::new(),
        };
        Self { disk: Arc::new(disk) }
    }

    /// Blocks every mutation from now until the machine crashes.
    pub fn stall(&self) {
        self.disk.lock().stalled = true;
    }

    /// Replaces the fault to inject.
    pub fn set_fault(&self, fault: Fault) {
        self.lock().fault = fault;
    }

    /// Returns the fault to inject.
    pub fn fault(&self) -> Fault {
        self.lock().fault
    }

    /// Sets the maximum latency of a batch of writes, in simulated time.
    pub fn set_latency(&self, max: Duration) {
        self.lock().latency_max = max;
    }

    /// Returns the number of mutations so far.
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Simulates a crash and returns the disk as the next boot finds it, with all synced data and a random subset of the rest. All further
    /// mutations of `self` fail.
    pub fn after_crash(&self, fault: Fault) -> Self {
        let mut world = self.lock();
        let mut names = world.durable_names.clone();
        let changes = world.unsynced_changes.len();
        let kept = world.below(changes + 1);
        let changes = world.unsynced_changes[..kept].to_vec();
        for change in changes {
            change.apply(&mut names);
        }
        let linked: BTreeSet<usize> = names.values().copied().collect();
        let found = |(number, inode): (usize, &Inode)| match linked.contains(&number) {
            true => inode.clone(),
            false => Inode::default(), // an unlinked file does not survive a crash
        };
        let mut inodes: Vec<Inode> = world.inodes.iter().enumerate().map(found).collect();
        for inode in &mut inodes {
            for (offset, bytes) in std::mem::take(&mut inode.unsynced_writes) {
                for (i, sector) in sectors(offset, &bytes) {
                    if world.below(2) == 0 {
                        put(&mut inode.durable, i, sector);
                    }
                }
            }
            inode.bytes = inode.durable.clone();
        }
        let random = world.next();
        (world.fault, world.stalled) = (Fault::CrashAt(0), false);
        let latency_max = world.latency_max;
        drop(world);
        self.disk.moves.notify_all();
        let disk = Self::new(fault, random);
        let mut next = disk.lock();
        next.latency_max = latency_max;
        next.inodes = inodes;
        next.names = names.clone();
        next.durable_names = names;
        drop(next);
        disk
    }

    /// Corrupts one bit of a file.
    pub fn damage(&self, name: &str, offset: usize) {
        let mut world = self.lock();
        let inode = world.names[name];
        world.inodes[inode].bytes[offset] ^= 1;
        world.inodes[inode].durable[offset] ^= 1;
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock()
    }

    fn lock_for_mutation(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock_for_mutation()
    }
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.world.lock().expect("no holder panics")
    }

    /// Locks the disk for a mutation, waiting while it is stalled.
    fn lock_for_mutation(&self) -> MutexGuard<'_, DiskState> {
        let world = self.lock();
        let moves = self.moves.wait_while(world, |world| world.stalled);
        moves.expect("no holder panics")
    }
}

/// Splits a write at sector boundaries.
fn sectors(offset: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let start = offset + at;
        let len = (SECTOR - start % SECTOR).min(bytes.len() - at);
        let piece = (len > 0).then(|| (start, &bytes[at..at + len]));
        at += len;
        piece
    })
}

fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if file.len() < offset + bytes.len() {
        file.resize(offset + bytes.len(), 0);
    }
    file[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl DirectoryChange {
    fn apply(self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Link(name, inode) => {
                names.insert(name, inode);
            }
            Self::Rename(from, to) => {
                if let Some(inode) = names.remove(&from) {
                    names.insert(to, inode);
                }
            }
            Self::Unlink(name) => {
                names.remove(&name);
            }
        }
    }
}

impl DiskState {
    /// Xorshift, which is deterministic for a seed and random enough to choose what survives a crash.
    fn next(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }

    fn linked_bytes(&self) -> u64 {
        let linked = self.names.values();
        linked.map(|&inode| self.inodes[inode].bytes.len() as u64).sum()
    }

    fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit as u64) as usize
    }

    fn step(&mut self) -> io::Result<()> {
        let operation = self.operations;
        self.operations += 1;
        match self.fault {
            Fault::CrashAt(at) if operation >= at => Err(io::Error::other("the machine is gone")),
            Fault::FailAt(at) if operation == at => Err(io::Error::from_raw_os_error(5)), // EIO
            _ => Ok(()),
        }
    }

    fn change(&mut self, change: DirectoryChange) {
        change.clone().apply(&mut self.names);
        self.unsynced_changes.push(change);
    }

    fn find(&self, name: &str) -> io::Result<usize> {
        self.names
            .get(name)
            .copied()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Dir for SimDir {
    type File = SimFile;

    fn create(&self, name: &str) -> io::Result<SimFile> {
        let mut world = self.lock_for_mutation();
        world.step()?;
        let inode = world.inodes.len();
        world.inodes.push(Inode::default());
        world.change(DirectoryChange::Link(name.to_owned(), inode));
        Ok(SimFile {
            inode,
            disk: self.disk.clone(),
        })
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        let inode = self.lock().find(name)?;
        Ok(SimFile {
            inode,
            disk: self.disk.clone(),
        })
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut world = self.lock_for_mutation();
        world.step()?;
        world.find(from)?;
        world.change(DirectoryChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut world = self.lock_for_mutation();
        world.step()?;
        world.find(name)?;
        world.change(DirectoryChange::Unlink(name.to_owned()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut world = self.lock_for_mutation();
        world.step()?;
        world.unsynced_changes.clear();
        world.durable_names = world.names.clone();
        Ok(())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let world = self.lock();
        Ok(match world.fault {
            Fault::Capacity(total) => DiskSpace {
                free: total.saturating_sub(world.linked_bytes()),
                total,
            },
            _ => DiskSpace {
                free: u64::MAX,
                total: u64::MAX,
            },
        })
    }

    fn display(&self) -> String {
        "the simulated disk".to_owned()
    }

    fn latency(&self) -> Duration {
        let mut world = self.lock();
        let max = world.latency_max.as_micros() as usize;
        Duration::from_micros(world.below(max + 1) as u64)
    }
}

impl SimFile {
    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock()
    }

    fn lock_for_mutation(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock_for_mutation()
    }
}

impl File for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let world = self.lock();
        let bytes = &world.inodes[self.inode].bytes;
        let offset = offset as usize;
        let found = bytes
            .get(offset..offset + buf.len())
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buf.copy_from_slice(found);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut world = self.lock_for_mutation();
        let step = world.step();
        if let Fault::Capacity(capacity) | Fault::Quota(capacity) = world.fault {
            let linked = world.linked_bytes();
            let end = offset as usize + bytes.len();
            let more = end.saturating_sub(world.inodes[self.inode].bytes.len());
            if linked + more as u64 > capacity {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        if let (Err(_), Fault::FailAt(_)) = (&step, world.fault) {
            return step;
        }
        let inode = &mut world.inodes[self.inode];
        inode.unsynced_writes.push((offset as usize, bytes.to_vec())); // a crash may keep parts of its last write
        put(&mut inode.bytes, offset as usize, bytes);
        step
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.lock().inodes[self.inode].bytes.len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        let mut world = self.lock_for_mutation();
        let step = world.step();
        let crashed = matches!((&step, world.fault), (Err(_), Fault::CrashAt(_)));
        let inode = &mut world.inodes[self.inode];
        if crashed {
            return step; // the pending writes may or may not survive
        }
        let writes = std::mem::take(&mut inode.unsynced_writes);
        if step.is_ok() {
            for (offset, bytes) in writes {
                put(&mut inode.durable, offset, &bytes);
            }
        } // a failed sync drops the dirty pages, so a second sync succeeds without them
        step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_synced_bytes_are_sure_to_survive() {
        let mut lost = 0;
        for seed in 0..64 {
            let dir = SimDir::new(Fault::None, seed);
            let file = dir.create("a").unwrap();
            file.write_at(b"kept", 0).unwrap();
            file.sync().unwrap();
            dir.sync().unwrap();
            file.write_at(&[1; 2000], 4).unwrap();
            let after = dir.after_crash(Fault::None);
            let file = after.open("a").unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_at(&mut bytes, 0).unwrap();
            assert_eq!(&bytes[..4], b"kept");
            lost += usize::from(bytes != [&b"kept"[..], &[1; 2000]].concat());
        }
        assert!(lost > 32, "{lost}");
    }

    #[test]
    fn replace_is_old_or_new_after_a_crash_at_any_operation() {
        for crash_at in 0..12 {
            for seed in 0..16 {
                let dir = SimDir::new(Fault::CrashAt(crash_at), seed);
                let acknowledged = crate::store::replace(&dir, "a", &[1; 1500]).is_ok();
                let told_again = acknowledged && crate::store::replace(&dir, "a", &[2; 1500]).is_ok();
                let after = dir.after_crash(Fault::None);
                let found = crate::store::read(&after, "a", 10_000).unwrap();
                let allowed: &[Option<Vec<u8>>] = match (acknowledged, told_again) {
                    (false, _) => &[None, Some(vec![1; 1500])],
                    (true, false) => &[Some(vec![1; 1500]), Some(vec![2; 1500])],
                    (true, true) => &[Some(vec![2; 1500])],
                };
                assert!(allowed.contains(&found), "crash at {crash_at}, seed {seed}");
            }
        }
    }
}
