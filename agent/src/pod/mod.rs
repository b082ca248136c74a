//! Pods: one task each.
//!
//! `actor` is the task: it observes, asks `plan` for the next step, carries it out (`execute`), and reports (`status`).
//! `plan` and `status` are pure, as are `env`, `resources`, `backoff` and the counting part of `probe`. `spec` turns a pod
//! into what the runtime builds; `volume`, `files` and `image` prepare what it needs on disk. `monitor` talks to the process
//! that owns the pod's containers, which goes on when the agent ends and is found again by the next one. `evict` measures
//! volumes that have a limit. `resize` gives containers that run another `size`.
//!
//! Always: no step relies on the one before having finished; what a crash leaves is adopted or removed; a pod is reported
//! gone only when nothing of it but its logs is on the node.

mod account;
mod actor;
mod adopt;
mod backoff;
mod container;
mod credentials;
mod downward;
mod enter;
mod env;
mod evict;
mod execute;
mod fence;
mod files;
mod finished;
mod groundwork;
mod history;
mod hold;
mod hook;
mod image;
mod isolation;
mod last_words;
mod leave;
mod links;
pub mod monitor;
mod names;
mod plan;
mod prepare;
mod probe;
mod record;
pub(crate) mod recover;
mod refusal;
mod resize;
mod resources;
mod rlimits;
mod runs;
mod scratch;
mod security;
mod selinux;
mod size;
pub(crate) mod spare;
mod spec;
mod status;
mod stop;
mod sub_paths;
mod view;
mod volume;
mod wish;

#[cfg(test)]
mod adopt_test;
#[cfg(test)]
mod claim_test;
#[cfg(test)]
mod halt_test;
#[cfg(test)]
mod hook_test;
#[cfg(test)]
mod image_test;
#[cfg(test)]
mod mounts_test;
#[cfg(test)]
mod names_test;
#[cfg(test)]
mod prepare_test;
#[cfg(test)]
mod real_test;
#[cfg(test)]
mod spare_test;
#[cfg(test)]
mod strange_test;

use std::sync::Arc;
use std::time::Instant;

use proto::v1::{Pod, PodSpec};
use rpc::v1::{ContainerEnd, InspectResponse, PodReport};
use tokio::sync::watch;

use crate::configs::Configs;
use crate::node::Node;

pub(crate) use files::{SEEN, is_mounted, remove_tree};
pub(crate) use finished::Finished;
pub(crate) use history::has_terminal_phase;
pub use isolation::IsolationError;
pub(crate) use leave::Leaving;
pub(crate) use size::{Allotments, requested};
pub use view::ContainerHandle;
pub(crate) use volume::usage::{Taken, bytes_in, taken_by};

/// Mounts that a container has besides its volumes: those of every container, devices, cgroups by controller, files of the pod.
const OWN_MOUNTS_MAX: usize = 64;
const _: () = {
    use model::validate::limits as accepted;
    use runtime::limits as possible;
    assert!(accepted::CONTAINERS_MAX <= possible::CONTAINERS_MAX);
    assert!(accepted::EXEC_PROBES_MAX <= possible::EXECS_AND_PROBES_MAX);
    assert!(accepted::MOUNTS_MAX + OWN_MOUNTS_MAX <= possible::MOUNTS_MAX);
    assert!(accepted::DEPTH_MAX <= possible::DEPTH_MAX);
};

/// Desired state of one pod, as the ledger has it.
#[derive(Clone, Debug, Default)]
pub struct Desired {
    /// None: it is to go, and its end is reported with `gone`.
    pub pod: Option<Arc<Pod>>,
    /// ConfigMaps and Secrets of the node's pods.
    pub(crate) configs: Arc<Configs>,
    /// Since when the machine stops, by a clock that nobody sets: the pod's containers end, with its grace, and its actor after
    /// them. All else stays for the next start of the machine.
    pub(crate) halted: Option<Instant>,
    /// It is to go, and other nodes may still lead to it.
    pub(crate) leaving: Option<Leaving>,
}

/// A pod on this node. Clones are the same.
#[derive(Clone, Debug)]
pub struct Handle {
    node: Arc<Node>,
    report: watch::Receiver<PodReport>,
    view: Arc<view::View>,
    ended: watch::Receiver<bool>,
}

/// Starts the actor of a pod; it adopts a monitor that is there, or cleans up what a crash left. It ends when the pod is
/// gone, at rest on a machine that stops, or, leaving the pod alone, when the sender of `desired` is dropped.
pub fn spawn(node: Arc<Node>, uid: String, desired: watch::Receiver<Desired>) -> Handle {
    let (report_sender, report) = watch::channel(PodReport {
        uid: uid.clone(),
        status: None,
        gone: false,
    });
    let (ended_sender, ended) = watch::channel(false);
    let view = Arc::new(view::View::default());
    // Before any actor runs: one that is to grow asks what all others have.
    if let Some(spec) = desired.borrow().pod.as_ref().and_then(|pod| pod.spec.as_ref()) {
        node.allotments.set(&uid, size::room(spec));
    }
    let actor = actor::Actor::new(
        Arc::clone(&node),
        uid.clone(),
        desired,
        report_sender,
        Arc::clone(&view),
    );
    let (of_actor, view_of_actor) = (Arc::clone(&node), Arc::clone(&view));
    tokio::spawn(async move {
        actor.run().await;
        of_actor.allotments.release(&uid);
        view_of_actor.cleared.send_replace(true);
        ended_sender.send_replace(true);
    });
    Handle {
        node,
        report,
        view,
        ended,
    }
}

/// How long the pod's containers have from being asked to end until they are killed.
pub(crate) fn grace_seconds(spec: &PodSpec) -> u64 {
    spec::grace_ms(spec).unsigned_abs() / 1_000
}

impl Handle {
    /// The pod's status, and at last that it is gone. No status: nothing is known yet.
    pub fn report(&self) -> watch::Receiver<PodReport> {
        self.report.clone()
    }

    /// A container, init containers included; the first one when `name` is empty.
    pub fn container(&self, name: &str) -> Option<ContainerHandle> {
        self.view.container(name)
    }

    /// Reads back from the kernel what isolates the containers that run; the pod's condition says the same afterwards.
    pub async fn inspect(&self) -> Result<InspectResponse, IsolationError> {
        isolation::inspect(&self.node, &self.view).await
    }

    /// The last words of containers that ended, the oldest first.
    pub fn ends(&self) -> Vec<ContainerEnd> {
        self.view.ends()
    }

    /// Has the pod end at once and fail, as its node is short of something; its files go too.
    pub(crate) fn evict(&self, message: String) {
        self.view.lock().eviction = Some(message);
        self.view.wake.notify_one();
    }

    /// Whether that was asked for.
    pub(crate) fn is_evicted(&self) -> bool {
        self.view.lock().eviction.is_some()
    }

    /// Has the files of a pod that has ended removed; they else stay until it is deleted.
    pub(crate) fn clear(&self) {
        if !std::mem::replace(&mut self.view.lock().is_to_be_cleared, true) {
            self.view.wake.notify_one();
        }
    }

    /// Returns when the pod has ended, and has nothing on the node but its logs.
    pub(crate) async fn cleared(&self) {
        let mut cleared = self.view.cleared.subscribe();
        let waited = cleared.wait_for(|is_cleared| *is_cleared).await.is_ok();
        assert!(waited, "the view has the sender");
    }

    /// Returns when the pod has finished and needs no actor any more; see [`Finished`].
    pub(crate) async fn finished(&self) {
        let mut finished = self.view.finished.subscribe();
        let waited = finished.wait_for(|is_finished| *is_finished).await.is_ok();
        assert!(waited, "the view has the sender");
    }

    /// Returns when the actor has ended.
    pub async fn join(mut self) {
        // An error says that the sender is gone, with the task: the same.
        drop(self.ended.wait_for(|ended| *ended).await);
    }
}
