//! The retry loop of the calls that compute a small change from the stored objects: scale, cordon and rollback.

#[cfg(test)]
pub(super) mod fixtures;

use extensions::webhooks::Origin;
use host::new_uuid;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Key, Operation, Precondition, Put, Transaction};
use proto::v1::{Object, ObjectMeta};
use state::State;
use tonic::Status;

use crate::{ATTEMPTS_MAX, Author, Service, attempt_id, too_many_conflicts};

/// The change that a call computed from the state.
pub(super) struct Change {
    /// Empty if nothing needs to change.
    pub(super) transaction: Transaction,
    /// The response if nothing needs to change.
    pub(super) unchanged_objects: Vec<Object>,
}

impl Service {
    /// Computes a change and proposes it. It retries if a concurrent write fails the preconditions. `origin` is `None` if admission webhooks
    /// and policies have reviewed the request already.
    pub(super) async fn propose_change(
        &self,
        what: &str,
        by: &Author,
        origin: Option<Origin<'_>>,
        decide: impl Fn(&State) -> Result<Change, Status>,
    ) -> Result<(Vec<Object>, u64), Status> {
        let id = new_uuid();
        for attempt in 0..ATTEMPTS_MAX {
            let state = self.state().await?;
            let mut change = decide(&state)?;
            if let Some(origin) = origin {
                self.review_transaction(&state, origin, &mut change.transaction)
                    .await?;
            }
            if change.transaction.operations.is_empty() {
                return Ok((change.unchanged_objects, state.revision()));
            }
            let body = Body::Transaction(change.transaction);
            match self.propose(by, attempt_id(&id, attempt), body).await? {
                Ok(applied) => return Ok((applied.objects, applied.revision)),
                Err(refusal) => {
                    tracing::debug!(attempt, ?refusal, what, "retrying a change after a conflict")
                }
            }
        }
        Err(too_many_conflicts(what))
    }

    pub(super) async fn propose_single_change(
        &self,
        key: &Key,
        by: &Author,
        origin: Option<Origin<'_>>,
        decide: impl Fn(&State) -> Result<Change, Status>,
    ) -> Result<Object, Status> {
        let (objects, _) = self
            .propose_change(&format!("{} {}", key.kind, key.name), by, origin, decide)
            .await?;
        let object = objects.into_iter().next();
        object.ok_or_else(|| Status::internal("the state machine's reply has no object"))
    }
}

/// Returns the precondition that the object still has this resourceVersion.
pub(super) fn version_precondition(key: Key, meta: &ObjectMeta) -> Precondition {
    Precondition {
        key: Some(key),
        expect: Some(Expect::ResourceVersion(meta.resource_version.clone())),
    }
}

pub(super) fn put(object: Object) -> Operation {
    Operation {
        operation: Some(Op::Put(Box::new(Put { object: Some(object) }))),
    }
}
