//! restic's lock files (restic, "References: Design", "Locks"), which rustic neither reads nor writes.
//!
//! A process writes its lock and then reads all others, so of two conflicting processes at least one yields. This needs a location whose
//! listings include completed writes, as those of S3 do.
//!
//! restic waits 30 minutes for the lock of a dead host. An exclusive lock blocks backups, so Bulkhead's has a short lease: its holder
//! rewrites it often, and stops changing the repository if it cannot. Another job removes it after watching it stay unchanged for much
//! longer. Both measure only durations, so the difference between their clocks does not matter.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::MasterKey;
use rustix::io::Errno;
use rustix::process::Pid;
use serde_json::{Value, json};

use crate::backend::{hash, parse_id};
use crate::error::Error;
use crate::key::Cipher;
use crate::store::Store;
use crate::tracker::{Tracker, lock};

/// The age at which a shared lock is rewritten, as in restic.
const REFRESH_AGE: SignedDuration = SignedDuration::from_mins(5);
/// The age at which a job stops because it could not rewrite its lock. The distance to `STALE_AGE` allows for clock differences.
const LOST_AGE: SignedDuration = SignedDuration::from_mins(20);
/// The age at which restic considers a lock stale.
const STALE_AGE: SignedDuration = SignedDuration::from_mins(30);
/// `REFRESH_AGE` and `LOST_AGE` of an exclusive lock.
const EXCLUSIVE_AGES: (SignedDuration, SignedDuration) =
    (SignedDuration::from_secs(5), SignedDuration::from_mins(1));
/// The time for which a lock with a short lease must stay unchanged. It allows two minutes for the holder's last request.
const TAKEOVER_TIME: Duration = if cfg!(test) {
    Duration::from_millis(90)
} else {
    Duration::from_mins(3)
};
/// The number of times that a job checks whether a watched lock still exists.
const WATCH_POLLS: u32 = 180;
/// The field of a lock with a short lease. restic ignores it.
const SHORT_LEASE_FIELD: &str = "bulkhead_short_lease";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The size limit of a decompressed lock. A real one has about 150 bytes.
const LOCK_BYTES_MAX: u64 = 4096;
/// Attempts to read all locks while other processes remove theirs.
const LISTINGS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Shared,
    Exclusive,
}

/// A held lock. A thread refreshes it, and dropping it removes it.
pub(crate) struct Lock(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

/// The validity of the job's lock, if it has one. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Lease {
    /// Wall-clock time, which also passes while the machine is suspended.
    end: Arc<Mutex<Option<Timestamp>>>,
    /// The name of the lock's current file.
    file: Arc<Mutex<Option<String>>>,
}

/// A lock of another process that excludes the requested one.
struct Conflict {
    holder: String,
    /// The lock's name, and the time within which a live holder would replace it. `None` if that is too long to wait.
    expiry: Option<(String, Duration)>,
}

/// The directory `locks` of a repository.
pub(crate) struct LockFiles {
    store: Store,
    cipher: Cipher,
    pub(crate) hostname: String,
    lease: Lease,
}

impl Mode {
    /// Returns the ages at which a lock is rewritten and lost.
    fn ages(self) -> (SignedDuration, SignedDuration) {
        match self {
            Self::Shared => (REFRESH_AGE, LOST_AGE),
            Self::Exclusive => EXCLUSIVE_AGES,
        }
    }
}

impl Lease {
    pub(crate) fn check(&self) -> Result<(), Error> {
        match lock(&self.end).is_some_and(|end| Timestamp::now() > end) {
            true => Err(Error::LockLost),
            false => Ok(()),
        }
    }

    /// Fails if another process has removed the lock, and may have used the repository since. `restic unlock --remove-all` does that, and
    /// so does a host with a wrong clock or with the same host name.
    pub(crate) fn check_file(&self, store: &Store) -> Result<(), Error> {
        // The guard keeps a refresh from removing the file during the request.
        match &*lock(&self.file) {
            Some(name) if store.read(name)?.is_none() => Err(Error::LockLost),
            _ => Ok(()),
        }
    }

    /// Records that a lock was written. An expired lease stays expired, because another job may have used the repository since.
    pub(crate) fn renew(&self, mode: Mode, written: Timestamp) {
        let mut end = lock(&self.end);
        if end.is_none_or(|end| Timestamp::now() <= end) {
            *end = Some(written + mode.ages().1);
        }
    }
}

impl LockFiles {
    pub(crate) fn new(store: Store, key: &MasterKey, lease: Lease) -> Result<Self, Error> {
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname");
        let hostname = hostname.map_err(|error| Error::file("read", "the host name".as_ref(), error))?;
        Ok(Self {
            store,
            cipher: Cipher::new(&key.encrypt, &key.mac.k, &key.mac.r)?,
            hostname: hostname.trim().to_owned(),
            lease,
        })
    }

    /// Locks the repository, and removes stale locks. If the lock is lost later, the job fails through `tracker`.
    pub(crate) fn acquire(self, mode: Mode, tracker: Tracker) -> Result<Lock, Error> {
        let written = Timestamp::now();
        let own = self.write(mode, written)?;
        let conflict = self.find_conflict(Some(&own), mode);
        conflict
            .and_then(|conflict| {
                conflict.map_or(Ok(()), |Conflict { holder, .. }| Err(Error::Locked { holder }))
            })
            .inspect_err(|_| self.release(&own))?;
        self.lease.renew(mode, written);
        *lock(&self.lease.file) = Some(own.clone());
        let (stop, stopped) = mpsc::channel();
        let refresher = std::thread::spawn(move || self.refresh(own, mode, written, &stopped, &tracker));
        Ok(Lock(Some((stop, refresher))))
    }

    /// Watches a conflicting lock until its holder replaces or removes it, and removes it if the holder does neither in time.
    pub(crate) fn remove_if_abandoned(&self, mode: Mode, tracker: &Tracker) -> Result<(), Error> {
        let Some((name, time)) = self
            .find_conflict(None, mode)?
            .and_then(|conflict| conflict.expiry)
        else {
            return Ok(());
        };
        let started = Instant::now();
        while started.elapsed() < time {
            std::thread::sleep(time / WATCH_POLLS);
            tracker.check()?;
            if self.store.read(&name)?.is_none() {
                return Ok(());
            }
        }
        tracing::warn!(path = %self.store.path, %name, "removing an abandoned lock of a repository");
        self.store.remove(&name)
    }

    /// Writes a lock of this process, and returns its name.
    pub(crate) fn write(&self, mode: Mode, time: Timestamp) -> Result<String, Error> {
        let lock = json!({
            "time": time.to_string(),
            "exclusive": mode == Mode::Exclusive,
            SHORT_LEASE_FIELD: mode == Mode::Exclusive,
            "hostname": self.hostname,
            "username": "bulkhead",
            "pid": std::process::id(),
        });
        let content = self.cipher.encrypt(lock.to_string().as_bytes())?;
        let name = format!("locks/{}", hash(&content).to_hex().as_str());
        self.store.write(&name, &content)?;
        Ok(name)
    }

    fn find_conflict(&self, own: Option<&str>, mode: Mode) -> Result<Option<Conflict>, Error> {
        for _ in 0..LISTINGS_MAX {
            let mut is_complete = true;
            let locks = self.store.list("locks")?.into_iter();
            for (name, _) in locks.filter(|(name, _)| Some(name.as_str()) != own && parse_id(name).is_some())
            {
                match self.store.read(&name)? {
                    Some(content) => {
                        if let Some(conflict) = self.check_lock(&name, &content, mode)? {
                            return Ok(Some(conflict));
                        }
                    }
                    // Its holder may have refreshed it, under a name that the listing missed.
                    None => is_complete = false,
                }
            }
            if is_complete {
                return Ok(None);
            }
        }
        let holder = "processes whose locks keep changing".to_owned();
        Ok(Some(Conflict { holder, expiry: None }))
    }

    fn check_lock(&self, name: &str, content: &[u8], mode: Mode) -> Result<Option<Conflict>, Error> {
        // An empty file remains of an interrupted upload. restic ignores it too.
        if content.is_empty() {
            return Ok(None);
        }
        let Some((time, lock)) = self.decode(content) else {
            let holder = format!("the unreadable file {name}");
            // This exceeds `REFRESH_AGE`, within which any live holder replaces its lock.
            let expiry = Some((name.to_owned(), 2 * TAKEOVER_TIME));
            return Ok(Some(Conflict { holder, expiry }));
        };
        let (hostname, pid) = (&lock["hostname"], &lock["pid"]);
        if Timestamp::now().duration_since(time) > STALE_AGE
            || (*hostname == self.hostname && has_exited(pid))
        {
            return self.store.remove(name).map(|()| None);
        }
        if mode == Mode::Exclusive || lock["exclusive"] == true {
            let holder = format!("process {pid} on {hostname} since {time:.0}");
            let expiry = (lock[SHORT_LEASE_FIELD] == true).then(|| (name.to_owned(), TAKEOVER_TIME));
            return Ok(Some(Conflict { holder, expiry }));
        }
        Ok(None)
    }

    fn decode(&self, content: &[u8]) -> Option<(Timestamp, Value)> {
        let lock: Value = self.cipher.decrypt_json(content, LOCK_BYTES_MAX)?;
        Some((lock["time"].as_str()?.parse().ok()?, lock))
    }

    /// Rewrites the lock regularly until the sender of `stopped` is dropped, and then removes it.
    fn refresh(
        &self,
        mut own: String,
        mode: Mode,
        mut written: Timestamp,
        stopped: &mpsc::Receiver<()>,
        tracker: &Tracker,
    ) {
        while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let now = Timestamp::now();
            if let Err(lost) = self.lease.check() {
                tracker.fail(lost);
            } else if now.duration_since(written) > mode.ages().0 {
                match self.write_successor(mode, now) {
                    Ok(new) => {
                        self.release(&std::mem::replace(&mut own, new));
                        written = now;
                    }
                    Err(lost @ Error::LockLost) => drop(tracker.fail(lost)),
                    Err(error) => tracing::warn!(%error, "failed to refresh a repository's lock"),
                }
            }
        }
        self.release(&own);
        *lock(&self.lease.end) = None;
        *lock(&self.lease.file) = None;
    }

    /// Writes the next file of a held lock, and returns its name. The old file must still exist afterwards, or the lock had a gap.
    pub(crate) fn write_successor(&self, mode: Mode, now: Timestamp) -> Result<String, Error> {
        let new = self.write(mode, now)?;
        self.lease
            .check_file(&self.store)
            .inspect_err(|_| self.release(&new))?;
        self.lease.renew(mode, now);
        *lock(&self.lease.file) = Some(new.clone());
        Ok(new)
    }

    fn release(&self, name: &str) {
        if let Err(error) = self.store.remove(name) {
            tracing::warn!(%error, "failed to remove a repository's lock; it expires in 30 minutes");
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, refresher)) = self.0.take() {
            drop(stop);
            if refresher.join().is_err() {
                tracing::error!("the thread of a repository's lock panicked");
            }
        }
    }
}

fn has_exited(pid: &Value) -> bool {
    let pid = pid.as_u64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    pid.is_some_and(|pid| rustix::process::test_kill_process(pid) == Err(Errno::SRCH))
}
