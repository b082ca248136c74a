//! restic's lock files (restic, "References: Design", "Locks"), which rustic neither reads nor writes.
//!
//! A process writes its lock and then reads all others, so of two conflicting processes at least one yields. This needs a location whose
//! listings include completed writes, as those of S3 do.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::MasterKey;
use rustix::io::Errno;
use rustix::process::Pid;
use serde_json::{Value, json};

use crate::backend::{hash, parse_id};
use crate::error::Error;
use crate::key::Cipher;
use crate::store::Store;
use crate::tracker::Tracker;

/// The age at which a lock is rewritten, as in restic.
const REFRESH_AGE: SignedDuration = SignedDuration::from_mins(5);
/// The age at which a job stops because it could not rewrite its lock. The distance to `STALE_AGE` allows for clock differences.
const LOST_AGE: SignedDuration = SignedDuration::from_mins(20);
/// The age at which restic considers a lock stale.
const STALE_AGE: SignedDuration = SignedDuration::from_mins(30);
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

/// The directory `locks` of a repository.
pub(crate) struct LockFiles {
    store: Store,
    cipher: Cipher,
    hostname: String,
}

impl LockFiles {
    pub(crate) fn new(store: Store, key: &MasterKey) -> Result<Self, Error> {
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname");
        let hostname = hostname.map_err(|error| Error::file("read", "the host name".as_ref(), error))?;
        Ok(Self {
            store,
            cipher: Cipher::new(&key.encrypt, &key.mac.k, &key.mac.r)?,
            hostname: hostname.trim().to_owned(),
        })
    }

    /// Locks the repository, and removes stale locks. If the lock is lost later, the job fails through `tracker`.
    pub(crate) fn acquire(self, mode: Mode, tracker: Tracker) -> Result<Lock, Error> {
        let written = Timestamp::now();
        let own = self.write(mode, written)?;
        if let Err(conflict) = self.check_others(&own, mode) {
            self.release(&own);
            return Err(conflict);
        }
        let (stop, stopped) = mpsc::channel();
        let refresher = std::thread::spawn(move || self.refresh(own, mode, written, &stopped, &tracker));
        Ok(Lock(Some((stop, refresher))))
    }

    /// Writes a lock of this process, and returns its name.
    pub(crate) fn write(&self, mode: Mode, time: Timestamp) -> Result<String, Error> {
        let lock = json!({
            "time": time.to_string(),
            "exclusive": mode == Mode::Exclusive,
            "hostname": self.hostname,
            "username": "bulkhead",
            "pid": std::process::id(),
        });
        let content = self.cipher.encrypt(lock.to_string().as_bytes())?;
        let name = format!("locks/{}", hash(&content).to_hex().as_str());
        self.store.write(&name, &content)?;
        Ok(name)
    }

    fn check_others(&self, own: &str, mode: Mode) -> Result<(), Error> {
        for _ in 0..LISTINGS_MAX {
            let mut is_complete = true;
            let locks = self.store.list("locks")?.into_iter();
            for (name, _) in locks.filter(|(name, _)| name != own && parse_id(name).is_some()) {
                match self.store.read(&name)? {
                    Some(content) => self.check_lock(&name, &content, mode)?,
                    // Its holder may have refreshed it, under a name that the listing missed.
                    None => is_complete = false,
                }
            }
            if is_complete {
                return Ok(());
            }
        }
        let holder = "processes whose locks keep changing".to_owned();
        Err(Error::Locked { holder })
    }

    fn check_lock(&self, name: &str, content: &[u8], mode: Mode) -> Result<(), Error> {
        // An empty file remains of an interrupted upload. restic ignores it too.
        if content.is_empty() {
            return Ok(());
        }
        let Some((time, lock)) = self.decode(content) else {
            let holder = format!("the unreadable file {name}");
            return Err(Error::Locked { holder });
        };
        let (hostname, pid) = (&lock["hostname"], &lock["pid"]);
        if Timestamp::now().duration_since(time) > STALE_AGE
            || (*hostname == self.hostname && has_exited(pid))
        {
            return self.store.remove(name);
        }
        if mode == Mode::Exclusive || lock["exclusive"] == true {
            let holder = format!("process {pid} on {hostname} since {time:.0}");
            return Err(Error::Locked { holder });
        }
        Ok(())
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
            if now.duration_since(written) > LOST_AGE {
                tracker.fail(Error::LockLost);
            } else if now.duration_since(written) > REFRESH_AGE {
                match self.write(mode, now) {
                    Ok(new) => {
                        self.release(&std::mem::replace(&mut own, new));
                        written = now;
                    }
                    Err(error) => tracing::warn!(%error, "failed to refresh a repository's lock"),
                }
            }
        }
        self.release(&own);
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
