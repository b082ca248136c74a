//! Reads and writes the replicated state.

use futures_util::future::BoxFuture;
use leader::{Write, WriteError};
use model::object::{self, Typed};
use proto::state::v1::Transaction;
use proto::v1::Object;
use state::State;
use state::key::ObjectKey;
use tokio::sync::watch;

use crate::SimulatedCa;

/// The cluster, as its leader sees it in one term.
pub trait Cluster: Send + Sync {
    /// Returns the applied state.
    fn state(&self) -> State;
    /// Returns the time in seconds since 1970.
    fn now(&self) -> i64;
    /// Proposes a transaction and waits until [`Cluster::state`] includes it. The error explains why that is not known to be the case.
    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), WriteError>>;
    /// Subscribes to the revision that all nodes have applied.
    fn settled(&self) -> watch::Receiver<u64>;
    /// Returns the CA that replaces all real ones in a simulation.
    fn simulated_ca(&self) -> Option<SimulatedCa> {
        None
    }
}

/// Like [`Write::put`], and assigns the uid of a new object.
pub(crate) fn put(state: &State, mut object: Object) -> Write {
    if object::meta(&object).uid.is_empty() {
        let (key, revision) = (object::key(&object), state.revision().to_string());
        let parts = ["acme", &key.kind, &key.namespace, &key.name, &revision];
        object::meta_mut(&mut object).uid = state::identity::uid(&parts);
    }
    Write::put(object)
}

/// Returns the stored object of type `T` with this namespace and name.
pub(crate) fn find<'a, T: Typed>(state: &'a State, namespace: &str, name: &str) -> Option<&'a T> {
    state
        .records()
        .get(&ObjectKey::new(T::KIND, namespace, name))?
        .typed()
}
