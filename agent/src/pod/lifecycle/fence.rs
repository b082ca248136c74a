//! Fencing of at-most-once pods. Whenever a controller renews the node's lease, the pod's monitor receives the new deadline.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::error_chain;
use proto::v1::Pod;
use sys::time::boottime_ms;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::pod::DesiredPod;
use crate::pod::monitor::{Client, MonitorError};

/// The reason of a container that the fence has stopped or is blocking.
pub(crate) use runtime::monitor::FENCED;

/// The message of a blocked container.
pub(crate) const WAITING_MESSAGE: &str =
    "the pod must not run twice: it starts once a controller has renewed this node's lease";
/// The message of a stopped container.
pub(crate) const TERMINATED_MESSAGE: &str =
    "the node's lease expired, so the container was terminated: the pod must not run twice";

/// Whether a pod is annotated as at-most-once.
pub(crate) fn is_at_most_once(pod: &Pod) -> bool {
    let meta = pod.metadata.as_ref();
    meta.is_some_and(|meta| model::annotations::at_most_once::is_requested(&meta.annotations))
}

/// Forwards the node's leases to one monitor while the pod is desired. It is a separate task, because the monitor must receive them in
/// time whatever step the actor is executing.
#[derive(Debug)]
pub(crate) struct LeaseForwarder {
    /// The last deadline that the monitor received, in milliseconds since boot.
    until_ms: Arc<AtomicU64>,
    _task: AbortOnDropHandle<()>,
}

impl LeaseForwarder {
    /// `directory` is the monitor's directory. `wake` is notified when blocked containers may start.
    pub(crate) fn start(
        directory: PathBuf,
        lease: watch::Receiver<u64>,
        desired: watch::Receiver<DesiredPod>,
        wake: Arc<Notify>,
    ) -> Self {
        let until_ms = Arc::new(AtomicU64::new(0));
        let task = tokio::spawn(forward_leases(
            directory,
            lease,
            desired,
            wake,
            Arc::clone(&until_ms),
        ));
        Self {
            until_ms,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Whether the monitor's lease is valid, as far as the agent knows.
    pub(crate) fn may_start(&self) -> bool {
        boottime_ms() < self.until_ms.load(Ordering::Relaxed)
    }
}

async fn forward_leases(
    directory: PathBuf,
    mut lease: watch::Receiver<u64>,
    desired: watch::Receiver<DesiredPod>,
    wake: Arc<Notify>,
    sent_ms: Arc<AtomicU64>,
) {
    let mut client = None;
    loop {
        // Read the lease before the desired state. Every update that preceded this lease, including the pod's removal, is then visible.
        let until_ms = *lease.borrow_and_update();
        let wanted = desired.borrow().pod.is_some();
        let before = sent_ms.load(Ordering::Relaxed);
        if wanted && until_ms > before {
            match renew(&mut client, &directory, until_ms).await {
                Ok(()) => {
                    sent_ms.store(until_ms, Ordering::Relaxed);
                    if before <= boottime_ms() {
                        wake.notify_one();
                    }
                }
                Err(error) => {
                    client = None;
                    let cause = error_chain(&error);
                    tracing::warn!(
                        cause,
                        "failed to renew the lease of a monitor: {}",
                        directory.display()
                    );
                }
            }
        }
        if lease.changed().await.is_err() {
            return; // the agent stops
        }
    }
}

async fn renew(client: &mut Option<Client>, directory: &Path, until_ms: u64) -> Result<(), MonitorError> {
    let client = match client {
        Some(client) => client,
        None => client.insert(Client::connect(directory).await?),
    };
    client.renew(until_ms).await
}
