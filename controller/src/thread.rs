//! A thread with tasks of its own, which neither wait behind others nor make them wait.
//!
//! Consensus has one, for the library, the state machine and the members' port: so no number of calls and watches holds up a heartbeat; and
//! a heartbeat wakes one thread, where a runtime of several wakes a second one each time to look for more work, which was half of what an
//! idle member did. Kubernetes' API has another: a change wakes all informers of its kind at once, and agents would be behind them.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Runs until it is dropped; what is left to do there ends then.
pub(crate) struct Thread {
    runtime: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Thread {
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

    /// Does it there, with all the tasks that it begins.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.spawn(work)
    }
}

impl Drop for Thread {
    /// Waits for it: the log is closed with its tasks, and another member may be started on the same directory then.
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a thread of tasks panicked");
        }
    }
}
