//! The decisions about a watchdog device, and their order relative to the record.
//!
//! Invariant: while the record has a volume, the device runs, and each operation that feeds it follows its own check of the lease.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::WatchdogError;

/// The requested timeout. It is the time that an agent has for a restart. With a longer one, a failover would exceed a minute if the
/// reset also takes down the leader, whose successor starts its wait again.
pub(super) const TIMEOUT_SECONDS: u16 = 8;
/// A shorter timeout leaves no time for a restart, and a longer one would delay a failover by more than half an hour.
const TIMEOUT_RANGE_SECONDS: RangeInclusive<u16> = 5..=480;
/// How long after the expiry of the lease the device is still fed, so that a restarted agent has time to connect.
const GRACE_MS: u32 = 5_000;
/// The timeouts between the last successful check and the reset. The agent can freeze for almost one timeout between the check and its
/// write, and for another before it is killed, which closes and thereby feeds the device. The third timeout expires.
const TIMEOUTS_UNTIL_RESET: u32 = 3;

/// The clock, the device and the record's file. Each operation on the device feeds it at most once.
pub(super) trait Machine {
    /// Returns the milliseconds since boot.
    fn now_ms(&mut self) -> u64;
    /// Opens the device, which starts it.
    fn open(&mut self, device: &Path) -> Result<(), WatchdogError>;
    /// Requests a timeout, and returns the timeout that the device reports afterwards.
    fn configure(&mut self, seconds: u16) -> Result<u16, WatchdogError>;
    fn feed(&mut self) -> Result<(), WatchdogError>;
    /// Stops and closes the device. It stays open after a failure.
    fn stop(&mut self) -> Result<(), WatchdogError>;
    /// Replaces or deletes the record atomically.
    fn save(&mut self, record: Option<&Record>) -> Result<(), WatchdogError>;
}

/// The state that the next agent in the same boot needs. It exists whenever the device may be running.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) device: PathBuf,
    pub(super) timeout_seconds: u16,
    /// The expiry of the lease, in milliseconds since boot. An outdated value only causes an earlier reset.
    pub(super) lease_ms: u64,
    /// The volumes that the promise covers, by their names in `volumesInUse`.
    pub(super) volumes: BTreeSet<String>,
}

impl Record {
    fn reset_ms(&self) -> u32 {
        GRACE_MS + TIMEOUTS_UNTIL_RESET * 1000 * u32::from(self.timeout_seconds)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Handle {
    Closed,
    Open,
    Configured,
}

pub(super) struct Feeder<M> {
    machine: M,
    /// The device for new promises.
    device: Option<PathBuf>,
    handle: Handle,
    lease_ms: u64,
    record: Option<Record>,
    saved: Option<Record>,
}

impl<M: Machine> Feeder<M> {
    pub(super) fn new(machine: M, device: Option<PathBuf>, record: Option<Record>) -> Self {
        Self {
            machine,
            device,
            handle: Handle::Closed,
            lease_ms: record.as_ref().map_or(0, |it| it.lease_ms),
            saved: record.clone(),
            record,
        }
    }

    /// Returns the covered volumes, and the longest time from the expiry of the lease to the reset.
    pub(super) fn promise(&self) -> (Vec<String>, u32) {
        let promise = |it: &Record| (it.volumes.iter().cloned().collect(), it.reset_ms());
        self.armed().map(promise).unwrap_or_default()
    }

    /// Whether the machine is reset unless the lease is renewed. False once the device has evidently failed to do that.
    pub(super) fn expects_reset(&mut self) -> bool {
        let now_ms = self.machine.now_ms();
        self.armed()
            .is_some_and(|it| now_ms <= self.lease_ms + u64::from(it.reset_ms()))
    }

    pub(super) fn renew(&mut self, until_ms: u64) {
        self.lease_ms = self.lease_ms.max(until_ms);
    }

    pub(super) fn retain(&mut self, in_use: &BTreeSet<String>) {
        if let Some(record) = &mut self.record {
            record.volumes.retain(|name| in_use.contains(name));
        }
    }

    /// Whether [`Self::cover`] would make a new promise.
    pub(super) fn would_add(&self, volume: &str) -> bool {
        self.device.is_some() && self.armed().is_none_or(|it| !it.volumes.contains(volume))
    }

    /// Adds a volume to the promise. Returns false if the node has no device for new promises.
    pub(super) fn cover(&mut self, volume: &str) -> Result<bool, WatchdogError> {
        let promised = self.armed().filter(|it| it.volumes.contains(volume));
        let is_new = promised.is_none();
        let Some(device) = promised.map(|it| &it.device).or(self.device.as_ref()).cloned() else {
            return Ok(false);
        };
        self.check_lease()?;
        self.record.get_or_insert_with(|| Record {
            device,
            timeout_seconds: TIMEOUT_SECONDS,
            lease_ms: 0,
            volumes: BTreeSet::new(),
        });
        self.save()?;
        if let Err(error) = self.feed() {
            if self.handle == Handle::Closed && self.armed().is_none() {
                self.record = None; // the device has not started, and may belong to another program
            }
            return Err(error);
        }
        // The agent may have been frozen for any time before the device started.
        self.check_lease()?;
        let before = self.record.clone();
        if let Some(record) = &mut self.record {
            record.volumes.insert(volume.to_owned());
        }
        self.save().inspect_err(|_| self.record = before)?;
        if is_new {
            tracing::info!(volume, "armed the watchdog");
        }
        Ok(true)
    }

    /// Feeds the device if the lease permits that, or stops it if it covers no volume.
    pub(super) fn tick(&mut self) -> Result<(), WatchdogError> {
        let saved = self.save();
        if self.record.is_none() {
            return saved;
        }
        if self.armed().is_some() {
            return self.feed().and(saved);
        }
        self.open()?;
        // The device must not stop while the file has a volume, which the next agent would report as covered.
        if let Err(error) = saved.and_then(|()| self.machine.stop()) {
            return self.machine.feed().and(Err(error));
        }
        tracing::info!("disarmed the watchdog");
        (self.handle, self.record) = (Handle::Closed, None);
        self.save()
    }

    fn armed(&self) -> Option<&Record> {
        self.record.as_ref().filter(|it| !it.volumes.is_empty())
    }

    fn check_lease(&mut self) -> Result<(), WatchdogError> {
        match may_feed(self.lease_ms, self.machine.now_ms()) {
            true => Ok(()),
            false => Err(WatchdogError::NoLease),
        }
    }

    fn feed(&mut self) -> Result<(), WatchdogError> {
        loop {
            self.check_lease()?;
            match self.handle {
                Handle::Closed => self.open()?,
                Handle::Open => self.configure()?,
                Handle::Configured => return self.machine.feed(),
            }
        }
    }

    fn open(&mut self) -> Result<(), WatchdogError> {
        if self.handle == Handle::Closed {
            if let Some(record) = &self.record {
                self.machine.open(&record.device)?;
            }
            self.handle = Handle::Open;
        }
        Ok(())
    }

    fn configure(&mut self) -> Result<(), WatchdogError> {
        if let Some(record) = &mut self.record {
            let seconds = self.machine.configure(record.timeout_seconds)?;
            let breaks_promise = !record.volumes.is_empty() && seconds > record.timeout_seconds;
            if breaks_promise || !TIMEOUT_RANGE_SECONDS.contains(&seconds) {
                return Err(WatchdogError::Unsuitable {
                    device: record.device.clone(),
                    reason: "does not support a suitable timeout",
                });
            }
            record.timeout_seconds = seconds;
        }
        self.handle = Handle::Configured;
        Ok(())
    }

    fn save(&mut self) -> Result<(), WatchdogError> {
        if let Some(record) = &mut self.record {
            record.lease_ms = self.lease_ms;
        }
        if self.saved != self.record {
            self.machine.save(self.record.as_ref())?;
            self.saved.clone_from(&self.record);
        }
        Ok(())
    }
}

/// A `lease_ms` of 0 means that the node has had no lease since it booted.
fn may_feed(lease_ms: u64, now_ms: u64) -> bool {
    lease_ms > 0 && now_ms <= lease_ms + u64::from(GRACE_MS)
}
