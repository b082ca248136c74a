//! Runs a bounded number of jobs, at most one for each object.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use state::key::ObjectKey;
use tokio::task::{AbortHandle, JoinSet};

use crate::plan::certificate::Step;

/// The most jobs in flight. CAs limit the requests per second from one address.
pub(crate) const JOBS_MAX: usize = 8;
/// The most jobs of one namespace, so that its slow orders do not delay the renewals of others.
pub(crate) const JOBS_PER_NAMESPACE_MAX: usize = 4;

/// What a job does, with the digests of its inputs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Registration(String),
    Certificate(Step, String, String),
}

struct Running {
    purpose: Purpose,
    /// The hosts that the job proves control of.
    hosts: Vec<String>,
    task: AbortHandle,
}

/// The running jobs, and the objects that wait for a slot. Dropping it cancels the jobs.
#[derive(Default)]
pub(crate) struct Slots {
    tasks: JoinSet<Result<(), String>>,
    running: BTreeMap<ObjectKey, Running>,
    waiting: BTreeMap<ObjectKey, Vec<String>>,
}

impl Slots {
    /// Starts a job unless the object has one. If no slot is free, [`Slots::take_waiting`] returns the object later.
    pub(crate) fn start(
        &mut self,
        key: &ObjectKey,
        purpose: Purpose,
        hosts: &[String],
        job: BoxFuture<'static, Result<(), String>>,
    ) {
        if self.running.contains_key(key) {
            return;
        }
        let hosts = hosts.to_vec();
        if self.has_slot(key, &hosts) {
            let task = self.tasks.spawn(job);
            self.running.insert(key.clone(), Running { purpose, hosts, task });
        } else {
            self.waiting.insert(key.clone(), hosts);
        }
    }

    /// Cancels an object's job unless it has the `wanted` purpose, and ends the object's wait for a slot.
    pub(crate) fn cancel_unless(&mut self, key: &ObjectKey, wanted: Option<&Purpose>) {
        self.waiting.remove(key);
        if let Some(running) = self
            .running
            .get(key)
            .filter(|running| Some(&running.purpose) != wanted)
        {
            running.task.abort();
            self.running.remove(key);
        }
    }

    /// Waits until a job ends, and returns its object and its result.
    pub(crate) async fn next_finished(&mut self) -> (ObjectKey, Result<(), String>) {
        while let Some(finished) = self.tasks.join_next_with_id().await {
            let (id, result) = finished.unwrap_or_else(|error| (error.id(), Err(error.to_string())));
            let found = self.running.iter().find(|(_, running)| running.task.id() == id);
            // A cancelled job is no longer listed.
            if let Some(key) = found.map(|(key, _)| key.clone()) {
                self.running.remove(&key);
                return (key, result);
            }
        }
        std::future::pending().await
    }

    /// Removes and returns the first waiting object that has a slot now.
    pub(crate) fn take_waiting(&mut self) -> Option<ObjectKey> {
        if self.running.len() >= JOBS_MAX {
            return None;
        }
        let mut waiting = self.waiting.iter();
        let key = waiting.find(|(key, hosts)| self.has_slot(key, hosts))?.0.clone();
        self.waiting.remove(&key);
        Some(key)
    }

    /// Two orders for one host do not run together, because a node can answer only one TLS-ALPN-01 challenge for it.
    fn has_slot(&self, key: &ObjectKey, hosts: &[String]) -> bool {
        let neighbours = self
            .running
            .keys()
            .filter(|other| other.namespace() == key.namespace());
        self.running.len() < JOBS_MAX
            && neighbours.count() < JOBS_PER_NAMESPACE_MAX
            && !self
                .running
                .values()
                .any(|running| running.hosts.iter().any(|host| hosts.contains(host)))
    }
}
