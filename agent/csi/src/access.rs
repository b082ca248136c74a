//! Runs work that blocks for as long as a file system's server is down.

use std::io;
use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};

use crate::error::CsiError;

/// Runs one piece of work at a time in a new thread. Tokio's blocking threads are few, and all pods and the ledger need them.
#[derive(Debug, Default)]
pub struct AccessThread(Arc<Mutex<()>>);

impl AccessThread {
    /// Returns the result of `work`. If the future is dropped, the work continues, and further calls fail until it has returned.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CsiError> {
        let turn = Arc::clone(&self.0)
            .try_lock_owned()
            .map_err(|_| CsiError::Blocked)?;
        let (sender, receiver) = oneshot::channel();
        let thread = std::thread::Builder::new().spawn(move || {
            let result = work();
            drop(turn);
            if sender.send(result).is_err() {
                tracing::info!("a delayed access to a volume has returned");
            }
        });
        thread.map_err(CsiError::Thread)?;
        receiver
            .await
            .map_err(|closed| CsiError::Thread(io::Error::other(closed)))
    }

    /// Fails while earlier work is still running.
    pub fn check_idle(&self) -> Result<(), CsiError> {
        self.0.try_lock().map(drop).map_err(|_| CsiError::Blocked)
    }
}
