//! Dynamic admission: the webhooks and CEL policies that administrators configure.
//!
//! [`Dispatcher`] runs the mutating and the validating phase for one object. `apply` puts them around the built-in admission of an apply,
//! `transaction` around the other writing calls, `subresource` around calls that store nothing, and `pods` around the pods of workloads.
//! `objects` does the same for their ReplicaSets, claims and Jobs.
//!
//! The webhooks and policies come from the state before the request. So a request that installs a webhook is not sent to that webhook.

pub mod apply;
pub(crate) mod call;
mod claims;
mod controllers;
mod dispatcher;
mod implied;
mod new_pod;
mod notes;
mod objects;
pub(crate) mod pods;
pub mod subresource;
mod transaction;

use admission::refusal::{Reason, refusal, rejection_status};
use model::admission::review::Denial;
use model::admission::{Attributes, Operation, UserInfo};
use serde_json::{Value, json};
use state::State;
use state::rbac::RbacUser;
use tonic::Status;

pub use call::SimulatedWebhook;
pub use controllers::{ReviewLimits, ReviewPermits};
pub use dispatcher::Dispatcher;
use dispatcher::Scope;
pub use notes::Notes;

/// Maximum number of objects of one request that are reviewed at the same time.
const CONCURRENT_OBJECTS_MAX: usize = 8;

/// The user of a call, and the collector of its warnings and audit annotations.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// The user that webhooks and policies see.
    pub user: &'a RbacUser,
    /// Collects the warnings and audit annotations.
    pub notes: &'a Notes,
    /// The call stores nothing.
    pub dry_run: bool,
}

impl<'a> Origin<'a> {
    /// Sets whether the call stores nothing.
    pub fn with_dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// Completes the only request of a call, and returns the scope of its review.
    fn begin(&self, state: &'a State, request: &mut Attributes) -> Scope<'a> {
        self.complete(request);
        Scope {
            state,
            notes: self.notes,
            item: 0,
        }
    }

    /// Adds the user and the options to the attributes of a request.
    fn complete(&self, request: &mut Attributes) {
        request.user = UserInfo {
            username: self.user.name.clone(),
            uid: self.user.uid.clone(),
            groups: self.user.groups.clone(),
            extra: self.user.extra.clone(),
        };
        request.dry_run = self.dry_run;
        let kind = match request.operation {
            Operation::Create => "CreateOptions",
            Operation::Update => "UpdateOptions",
            Operation::Delete => "DeleteOptions",
            Operation::Connect => return,
        };
        request.options = json!({ "kind": kind, "apiVersion": "meta.k8s.io/v1" });
        if self.dry_run {
            request.options["dryRun"] = Value::from(["All"]);
        }
    }

    /// Converts the denial of one item to the call's error.
    fn reject(&self, item: usize, denial: Denial) -> Status {
        let status = rejection_status(vec![refusal(item, "", Reason::Forbidden, &denial.message)]);
        self.notes.record_denial(denial);
        status
    }
}

fn invalid_mutation(cause: &impl std::fmt::Display) -> Denial {
    Denial::internal(&format!("the mutated object is invalid: {cause}"))
}

/// Runs CPU-intensive work on the blocking thread pool.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Denial> {
    let result = host::blocking(work).await;
    result.map_err(|cause| Denial::internal(&format!("a background task of admission failed: {cause}")))
}
