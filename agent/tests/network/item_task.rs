//! Runs one of the agent's tasks that apply `ClusterItems` to the kernel.

use std::sync::Arc;
use std::thread::JoinHandle;

use agent::items::ClusterItems;
use testkit::{TIMEOUT, patient};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::Netns;

/// A task on its own thread in a node's namespace. It stops when this value is dropped.
pub(super) struct ItemTask {
    items: Option<watch::Sender<Arc<ClusterItems>>>,
    applied: watch::Receiver<u64>,
    thread: Option<JoinHandle<()>>,
}

impl ItemTask {
    /// Starts `task`, which receives the items and reports each revision that it has applied.
    pub(super) fn start<F: Future<Output = ()>>(
        netns: &Netns,
        items: watch::Sender<Arc<ClusterItems>>,
        task: impl FnOnce(watch::Receiver<Arc<ClusterItems>>, watch::Sender<u64>) -> F + Send + 'static,
    ) -> Self {
        let receiver = items.subscribe();
        let (report, applied) = watch::channel(0);
        let thread =
            netns.run(move || std::thread::spawn(move || new_runtime().block_on(task(receiver, report))));
        Self {
            items: Some(items),
            applied,
            thread: Some(thread),
        }
    }

    /// Sends `items` as the next revision, and waits until the task has applied them.
    pub(super) fn apply(&mut self, mut items: ClusterItems) {
        let sender = self.items.as_ref().unwrap();
        let revision = sender.borrow().revision + 1;
        items.revision = revision;
        sender.send_replace(Arc::new(items));
        self.wait_for_revision(revision);
    }

    pub(super) fn wait_for_revision(&mut self, revision: u64) {
        new_runtime().block_on(async {
            let applied = self.applied.wait_for(|applied| *applied == revision);
            let applied = tokio::time::timeout(patient(TIMEOUT), applied).await;
            applied
                .expect("the revision is applied in time")
                .expect("the task is running");
        });
    }
}

impl Drop for ItemTask {
    fn drop(&mut self) {
        drop(self.items.take());
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking());
    }
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}
