//! Sends the pods and other objects of workloads to admission webhooks and policies in background tasks, so that the leader's loop never
//! waits for one.

use std::panic::AssertUnwindSafe;

use extensions::webhooks::{Dispatcher, ReviewLimits, ReviewPermits};
use futures_util::FutureExt;
use futures_util::future::join_all;
use host::clock;
use model::Kind;
use proto::state::v1::{CreatePods, NewPod};
use proto::v1::{Object, PodTemplateSpec};
use raft::Node;
use reconcile::{
    DeletionRequest, ObjectAdmissionOutcome, ObjectAdmissionRequest, PodAdmissionOutcome,
    PodAdmissionRequest, Reconciler,
};
use tokio::task::{JoinError, JoinSet};

/// The running admissions of one term. Dropping it cancels them; the next leader starts its own.
pub(super) struct PodAdmitter {
    node: Node,
    dispatcher: Dispatcher,
    tasks: JoinSet<Outcome>,
    limits: ReviewLimits,
    /// Deletions have their own limits, so that their reviews never delay the replacement of a pod.
    deletion_limits: ReviewLimits,
}

/// A finished request.
pub(super) enum Outcome {
    Pods(Box<PodAdmissionOutcome>),
    Objects(Box<ObjectAdmissionOutcome>),
    Deletion(Box<DeletionRequest>, Result<(), String>),
}

impl Outcome {
    pub(super) fn record(self, reconciler: &mut Reconciler) {
        match self {
            Self::Pods(outcome) => reconciler.record_admission(*outcome, clock::now_ms()),
            Self::Deletion(request, outcome) => {
                reconciler.record_deletion_review(*request, outcome, clock::now_ms())
            }
            Self::Objects(outcome) => reconciler.record_object_admission(*outcome, clock::now_ms()),
        }
    }
}

impl PodAdmitter {
    pub(super) fn new(node: Node, dispatcher: Dispatcher) -> Self {
        Self {
            node,
            dispatcher,
            tasks: JoinSet::new(),
            limits: ReviewLimits::default(),
            deletion_limits: ReviewLimits::default(),
        }
    }

    /// Starts one task for each request. The reconciler has at most one request of each type for a workload at a time.
    pub(super) fn start(&mut self, pods: Vec<PodAdmissionRequest>, objects: Vec<ObjectAdmissionRequest>) {
        if pods.is_empty() && objects.is_empty() {
            return;
        }
        for request in pods {
            let task = self.new_task(request.namespace());
            self.tasks.spawn(task.run(request));
        }
        for request in objects {
            let task = self.new_task(request.owner.namespace());
            self.tasks.spawn(task.run_for_objects(request));
        }
    }

    /// Starts one task for each deletion.
    pub(super) fn start_deletions(&mut self, requests: Vec<DeletionRequest>) {
        for request in requests {
            let task = Task {
                node: self.node.clone(),
                dispatcher: self.dispatcher.clone(),
                permits: self.deletion_limits.for_namespace(request.target.namespace()),
            };
            self.tasks.spawn(task.run_for_deletion(Box::new(request)));
        }
    }

    fn new_task(&mut self, namespace: &str) -> Task {
        Task {
            node: self.node.clone(),
            dispatcher: self.dispatcher.clone(),
            permits: self.limits.for_namespace(namespace),
        }
    }

    /// Waits for the next finished request. It is safe to cancel.
    pub(super) async fn next_outcome(&mut self) -> Outcome {
        while let Some(joined) = self.tasks.join_next().await {
            if let Some(outcome) = log_failure(joined) {
                return outcome;
            }
        }
        std::future::pending().await
    }

    pub(super) fn try_next_outcome(&mut self) -> Option<Outcome> {
        log_failure(self.tasks.try_join_next()?)
    }
}

struct Task {
    node: Node,
    dispatcher: Dispatcher,
    permits: ReviewPermits,
}

impl Task {
    async fn run(self, request: PodAdmissionRequest) -> Outcome {
        let mut admissions = Vec::with_capacity(request.pods.len());
        for pod in &request.pods {
            admissions.push(self.admit(&request.operation, pod));
        }
        let results = join_all(admissions).await;
        Outcome::Pods(Box::new(PodAdmissionOutcome { request, results }))
    }

    /// Stops at the first denial, so a denied template costs one review per attempt.
    async fn run_for_objects(self, request: ObjectAdmissionRequest) -> Outcome {
        let (mut admitted, mut denial, mut warnings) = (Vec::new(), None, Vec::new());
        for object in &request.objects {
            match self.admit_object(request.owner.kind, object).await {
                Ok((object, warning)) => {
                    admitted.push(object);
                    warnings.extend(warning);
                }
                Err(message) => {
                    denial = Some(message);
                    break;
                }
            }
        }
        Outcome::Objects(Box::new(ObjectAdmissionOutcome {
            request,
            admitted,
            denial,
            warnings,
        }))
    }

    async fn run_for_deletion(self, request: Box<DeletionRequest>) -> Outcome {
        let outcome = AssertUnwindSafe(self.admit_deletion(&request))
            .catch_unwind()
            .await;
        Outcome::Deletion(
            request,
            outcome.unwrap_or_else(|_| Err("the review panicked; see the controller's log".to_owned())),
        )
    }

    async fn admit_deletion(&self, request: &DeletionRequest) -> Result<(), String> {
        let _permits = self.permits.acquire().await.map_err(|cause| cause.to_string())?;
        // Boxed, so that a deletion that waits for its permits takes little memory.
        let admitted = Box::pin(
            self.dispatcher
                .admit_controller_deletion(self.node.local_state(), request),
        )
        .await;
        admitted.map_err(|denial| denial.message)
    }

    async fn admit_object(&self, owner: Kind, object: &Object) -> Result<(Object, Option<String>), String> {
        let _permits = self.permits.acquire().await.map_err(|cause| cause.to_string())?;
        let state = self.node.local_state();
        let admitted = Box::pin(self.dispatcher.admit_workload_object(&state, owner, object)).await;
        admitted.map_err(|denial| denial.message)
    }

    async fn admit(&self, operation: &CreatePods, pod: &NewPod) -> Result<Option<PodTemplateSpec>, String> {
        let _permits = self.permits.acquire().await.map_err(|cause| cause.to_string())?;
        let state = self.node.local_state();
        // Boxed, so that a pod that waits for its permits takes little memory.
        let admitted = Box::pin(self.dispatcher.admit_workload_pod(&state, operation, pod)).await;
        admitted.map_err(|denial| denial.message)
    }
}

/// A task fails only by a panic. The reconciler repeats a request that gets no outcome.
fn log_failure(joined: Result<Outcome, JoinError>) -> Option<Outcome> {
    joined
        .inspect_err(|cause| tracing::error!(%cause, "the admission of a workload's pods failed"))
        .ok()
}
