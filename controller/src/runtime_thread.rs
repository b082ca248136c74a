//! A dedicated thread with its own runtime, which isolates its tasks from all others.
//!
//! Consensus runs on one, including the Raft library, the state machine and the peer port, so that API load cannot delay a heartbeat. A
//! heartbeat also wakes only one thread there. A multi-threaded runtime wakes a second worker each time to look for more work, which was
//! half of an idle member's CPU use. The Kubernetes API runs on another, because a change wakes all informers of its kind at once and
//! agents would queue behind them.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Runs until it is dropped, which cancels its remaining tasks.
pub(crate) struct RuntimeThread {
    runtime: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl RuntimeThread {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let run = move || drop(runtime.block_on(stopped));
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
        Ok(Self {
            runtime: handle,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Runs `work`, and every task that it spawns, on this thread.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.spawn(work)
    }
}

impl Drop for RuntimeThread {
    /// Joins the thread. That closes the log, so another member can then be started on the same directory.
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a runtime thread panicked");
        }
    }
}
