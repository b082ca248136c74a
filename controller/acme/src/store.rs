//! Reads and writes the replicated state. Every write has a precondition, so a decision that is based on an old state has no effect.

use futures_util::future::BoxFuture;
use model::object::{self, Typed};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Operation, Precondition, Put, SetStatus, Transaction};
use proto::v1::Object;
use state::State;
use state::key::ObjectKey;
use tokio::sync::watch;

/// The cluster, as its leader sees it in one term.
pub trait Cluster: Send + Sync {
    /// Returns the applied state.
    fn state(&self) -> State;
    /// Returns the time in seconds since 1970.
    fn now(&self) -> i64;
    /// Proposes a transaction and waits until [`Cluster::state`] includes it. The error explains why that is not known to be the case.
    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), String>>;
    /// Subscribes to the revision that all nodes have applied.
    fn settled(&self) -> watch::Receiver<u64>;
}

/// One write, and the version of the object that it is based on.
pub(crate) struct Write {
    precondition: Precondition,
    operation: Op,
}

impl Write {
    /// Creates an object that has no resourceVersion, or replaces that version of it.
    pub(crate) fn put(state: &State, mut object: Object) -> Self {
        let precondition = expect_unchanged(&object);
        if object::meta(&object).uid.is_empty() {
            let (key, revision) = (object::key(&object), state.revision().to_string());
            let parts = ["acme", &key.kind, &key.namespace, &key.name, &revision];
            object::meta_mut(&mut object).uid = state::identity::uid(&parts);
        }
        let operation = Op::Put(Box::new(Put { object: Some(object) }));
        Self {
            precondition,
            operation,
        }
    }

    /// Replaces the status of a stored object. The write omits the spec, which would count towards the size limit of a status.
    pub(crate) fn status(changed: Object) -> Self {
        let meta = object::meta(&changed);
        let mut object = object::with_key(object::kind(&changed), &meta.namespace, &meta.name);
        object::meta_mut(&mut object).uid.clone_from(&meta.uid);
        object::copy_status(&mut object, &changed);
        Self {
            precondition: expect_unchanged(&changed),
            operation: Op::SetStatus(Box::new(SetStatus {
                object: Some(object),
                remove_conditions: Vec::new(),
            })),
        }
    }

    pub(crate) fn delete(object: &Object) -> Self {
        Self {
            precondition: expect_unchanged(object),
            operation: Op::Delete(DeleteOp {
                key: Some(object::key(object)),
                ..DeleteOp::default()
            }),
        }
    }
}

/// Commits the writes atomically.
pub(crate) async fn commit(cluster: &dyn Cluster, writes: Vec<Write>) -> Result<(), String> {
    let mut transaction = Transaction::default();
    for write in writes {
        transaction.preconditions.push(write.precondition);
        let operation = Some(write.operation);
        transaction.operations.push(Operation { operation });
    }
    cluster.commit(transaction).await
}

/// Returns the stored object of type `T` with this namespace and name.
pub(crate) fn find<'a, T: Typed>(state: &'a State, namespace: &str, name: &str) -> Option<&'a T> {
    state
        .records()
        .get(&ObjectKey::new(T::KIND, namespace, name))?
        .typed()
}

fn expect_unchanged(object: &Object) -> Precondition {
    let expect = match object::meta(object).resource_version.as_str() {
        "" => Expect::Absent(true),
        version => Expect::ResourceVersion(version.to_owned()),
    };
    Precondition {
        key: Some(object::key(object)),
        expect: Some(expect),
    }
}
