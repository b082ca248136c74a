//! Fencing by a watchdog device: a node that keeps an attached single-node CSI volume without a lease is reset, so that the volume can
//! move. docs/internals/watchdog.md has the safety argument.
//!
//! - `feeder` decides when the device is opened, fed and stopped. It does no I/O of its own.
//! - `linux` accesses the device and the record.
//! - `systemd` checks the settings that could delay the reset.

mod feeder;
mod linux;
mod systemd;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

use base::error_chain;
use tokio::sync::watch;

use self::feeder::Feeder;
use self::linux::Linux;
use crate::auth::csi_link::CsiLink;
use crate::health::notify;
use crate::host::files::FileError;

const FEED_INTERVAL: Duration = Duration::from_secs(1);

/// A failure of the watchdog.
#[derive(Debug, thiserror::Error)]
pub enum WatchdogError {
    /// The device or the record cannot be accessed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The device cannot fence the node.
    #[error("{} {reason}; correct or remove the agent's --watchdog", .device.display())]
    Unsuitable {
        /// The device's path.
        device: PathBuf,
        /// The property that rules it out.
        reason: &'static str,
    },
    /// The machine could outlive the promise.
    #[error("systemd could delay the reset of this node: {}", .steps.join("; "))]
    SystemdSettings {
        /// The changes that the operator must make.
        steps: Vec<String>,
    },
    /// The settings of systemd are unknown.
    #[error("failed to run `systemctl show`")]
    SystemdQuery(#[source] io::Error),
    /// A controller may already count on a reset.
    #[error("the node has no lease")]
    NoLease,
    /// The thread that feeds the device cannot be started.
    #[error("failed to start a thread")]
    Thread(#[source] io::Error),
}

/// The node's watchdog. Clones share their state. The default has no device and promises nothing.
#[derive(Clone, Default)]
pub(crate) struct Watchdog(Option<Arc<Mutex<Shared>>>);

struct Shared {
    feeder: Feeder<Linux>,
    lease: watch::Receiver<u64>,
    /// The cause that was logged last.
    failure: Option<String>,
}

impl Watchdog {
    /// Continues the promise of the previous agent, even without a `device`. The device stays open until the process exits.
    pub(crate) fn start(device: Option<&Path>, run_dir: &Path) -> Result<Self, WatchdogError> {
        if device.is_none() && !linux::has_record(run_dir)? {
            return Ok(Self::default());
        }
        let (machine, record) = Linux::load(run_dir)?;
        if let Some(record) = record.as_ref().filter(|it| Some(it.device.as_path()) != device) {
            let armed = record.device.display();
            tracing::warn!("--watchdog has changed, but {armed} stays armed until its volumes are unmounted");
        }
        if let Some(Err(error)) = device.map(linux::validate_device) {
            tracing::error!(
                cause = error_chain(&error),
                "the watchdog is unusable, so single-node CSI volumes cannot be mounted"
            );
        }
        let watchdog = Self(Some(Arc::new(Mutex::new(Shared {
            feeder: Feeder::new(machine, device.map(Path::to_owned), record),
            lease: watch::channel(0).1,
            failure: None,
        }))));
        // A thread of its own, because a slow start or a busy runtime must not reset the machine.
        let fed = watchdog.clone();
        let feeding = thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            loop {
                if let Some(mut shared) = fed.lock() {
                    shared.tick();
                }
                thread::sleep(FEED_INTERVAL);
            }
        });
        feeding.map_err(WatchdogError::Thread)?;
        Ok(watchdog)
    }

    /// Sets the source of the lease's expiry, in milliseconds since boot.
    pub(crate) fn follow_lease(&self, lease: watch::Receiver<u64>) {
        if let Some(mut shared) = self.lock() {
            shared.lease = lease;
        }
    }

    /// Arms the device for a volume that is in use, and reports the promise. Returns false if the node makes no promise for it.
    pub(crate) async fn cover(&self, volume: &str, link: &CsiLink) -> Result<bool, WatchdogError> {
        let is_new = self.lock().is_some_and(|shared| shared.feeder.would_add(volume));
        if is_new {
            systemd::validate_settings().await?;
        }
        let Some(mut shared) = self.lock() else {
            return Ok(false);
        };
        let result = shared.feeder.cover(volume);
        shared.report(link);
        if let Err(error) = &result {
            tracing::warn!(volume, cause = error_chain(error), "failed to arm the watchdog");
        }
        result
    }

    /// Ends the promise for all volumes except `in_use`, and stops the device after the last one.
    pub(crate) fn retain(&self, in_use: &BTreeSet<String>, link: &CsiLink) {
        if let Some(mut shared) = self.lock() {
            shared.feeder.retain(in_use);
            shared.tick();
            shared.report(link);
        }
    }

    /// Ends the agent's run. At a machine shutdown it holds an armed device until the reset, so that no other program can take it over
    /// with a longer timeout.
    pub(crate) async fn finish(&self, is_shutting_down: bool) {
        let is_armed = || {
            self.lock()
                .is_some_and(|mut shared| shared.feeder.expects_reset())
        };
        if is_armed() {
            tracing::warn!(
                "CSI volumes are still mounted: the watchdog resets this machine unless an agent starts within seconds"
            );
        }
        while is_shutting_down && is_armed() {
            notify(&format!("EXTEND_TIMEOUT_USEC={}", 10 * FEED_INTERVAL.as_micros()));
            tokio::time::sleep(FEED_INTERVAL).await;
        }
    }

    /// Returns the state with the newest lease.
    fn lock(&self) -> Option<MutexGuard<'_, Shared>> {
        let mut shared = self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner);
        let until_ms = *shared.lease.borrow();
        shared.feeder.renew(until_ms);
        Some(shared)
    }
}

impl Shared {
    fn tick(&mut self) {
        let failure = self.feeder.tick().err().map(|error| error_chain(&error));
        match &failure {
            _ if failure == self.failure => {}
            Some(cause) => tracing::error!(cause, "the watchdog may reset this machine"),
            None => tracing::info!("the watchdog is no longer about to reset this machine"),
        }
        self.failure = failure;
    }

    fn report(&self, link: &CsiLink) {
        let (volumes, reset_ms) = self.feeder.promise();
        link.set_watchdog_promise(volumes, reset_ms);
    }
}

#[cfg(test)]
mod tests;
