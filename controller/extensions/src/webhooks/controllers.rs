//! The identities and the concurrency limits of the reviews that the cluster's own controllers request.

use std::sync::Arc;

use model::Kind;
use model::admission::Attributes;
use model::admission::review::Denial;
use reconcile::{Deleter, DeletionRequest};
use rpc::backup_limits::KeyedSemaphore;
use state::State;
use state::rbac::{self, RbacUser};
use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};

use super::dispatcher::Scope;
use super::{Dispatcher, Notes, Origin};

/// The namespace of the service accounts of Kubernetes' controllers.
const CONTROLLERS_NAMESPACE: &str = "kube-system";
/// Maximum number of reviews of one namespace. A slow webhook can hold only the permits of the namespaces that it selects.
const NAMESPACE_REVIEWS_MAX: usize = 16;
/// Maximum number of reviews of all namespaces. It bounds their memory.
const REVIEWS_MAX: usize = 1024;

/// Limits the concurrent reviews of one loop of the leader.
pub struct ReviewLimits {
    all: Arc<Semaphore>,
    by_namespace: KeyedSemaphore,
}

/// The limits that apply to one namespace. Its own permits come first, so that its waiting reviews hold none of the shared ones.
pub struct ReviewPermits([Arc<Semaphore>; 2]);

impl Default for ReviewLimits {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(REVIEWS_MAX)),
            by_namespace: KeyedSemaphore::new(NAMESPACE_REVIEWS_MAX),
        }
    }
}

impl ReviewLimits {
    /// Returns the limits for a review in this namespace.
    pub fn for_namespace(&self, namespace: &str) -> ReviewPermits {
        ReviewPermits([self.by_namespace.get(namespace), self.all.clone()])
    }
}

impl ReviewPermits {
    /// Waits until a review may start.
    pub async fn acquire(&self) -> Result<[SemaphorePermit<'_>; 2], AcquireError> {
        let [own, shared] = &self.0;
        Ok([own.acquire().await?, shared.acquire().await?])
    }
}

/// One write of a controller. It has no client, so its warnings are discarded.
pub(super) struct ControllerCall {
    user: RbacUser,
    notes: Notes,
}

impl ControllerCall {
    pub(super) fn new(owner: Option<Kind>) -> Self {
        Self {
            user: controller_user(owner),
            notes: Notes::default(),
        }
    }

    /// See [`Origin::begin`].
    pub(super) fn begin<'a>(&'a self, state: &'a State, request: &mut Attributes) -> Scope<'a> {
        let origin = Origin {
            user: &self.user,
            notes: &self.notes,
            dry_run: false,
        };
        origin.begin(state, request)
    }
}

impl Dispatcher {
    /// Runs both phases for a deletion that a reconciler has planned.
    pub async fn admit_controller_deletion(
        &self,
        state: State,
        request: &DeletionRequest,
    ) -> Result<(), Denial> {
        let Some(live) = state.get(&request.target.to_proto()) else {
            return Ok(());
        };
        let user = match request.deleter {
            Deleter::Controller(kind) => controller_user(Some(kind)),
            Deleter::GarbageCollector => account_user("generic-garbage-collector"),
            Deleter::PodGarbageCollector => account_user("pod-garbage-collector"),
            Deleter::JobTtl => account_user("ttl-after-finished-controller"),
        };
        let notes = Notes::default();
        let origin = Origin {
            user: &user,
            notes: &notes,
            dry_run: false,
        };
        let scope = Scope {
            state: &state,
            notes: &notes,
            item: 0,
        };
        self.review_deletion(scope, origin, &live, &request.operation)
            .await?;
        Ok(())
    }
}

/// Returns the user as which Kubernetes writes the objects of this kind of owner. Policies exempt these users by name.
pub(super) fn controller_user(owner: Option<Kind>) -> RbacUser {
    let account = match owner {
        Some(Kind::Pod) => "ephemeral-volume-controller",
        Some(Kind::Namespace) => "namespace-controller",
        Some(Kind::Deployment) => "deployment-controller",
        Some(Kind::HorizontalPodAutoscaler) => "horizontal-pod-autoscaler",
        Some(Kind::CronJob) => "cronjob-controller",
        Some(Kind::StatefulSet) => "statefulset-controller",
        Some(Kind::DaemonSet) => "daemon-set-controller",
        Some(Kind::Job) => "job-controller",
        Some(Kind::ReplicationController) => "replication-controller",
        _ => "replicaset-controller",
    };
    account_user(account)
}

fn account_user(account: &str) -> RbacUser {
    let groups = rbac::account_groups(CONTROLLERS_NAMESPACE);
    RbacUser::authenticated(rbac::account_user(CONTROLLERS_NAMESPACE, account), &groups)
}
