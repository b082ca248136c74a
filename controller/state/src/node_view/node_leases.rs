//! The Leases in `kube-node-lease`, which are generated from the Nodes at each read. Storing them would cost 500 writes per second with
//! 5,000 nodes.
//!
//! A Lease is renewed until its node is marked lost. A stored Lease with the same name takes precedence.

use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{Lease, LeaseSpec, MicroTime, Node, Object, ObjectMeta, OwnerReference};

use super::slices::merge_sorted;
use crate::fields::conditions;
use crate::key::ObjectKey;
use crate::kinds::nodes::is_lost;
use crate::record::millis;
use crate::{Scope, State, identity};

/// The namespace of the Leases.
pub const NAMESPACE: &str = "kube-node-lease";
/// The kubelet's renewal interval. Renewal times are multiples of it, so all members return the same time.
pub const RENEWAL_INTERVAL_MS: i64 = 10_000;
/// The kubelet's default `nodeLeaseDurationSeconds`. The cluster's own lease may be shorter than the renewal interval.
const DURATION_SECONDS: i32 = 40;

/// Whether a scope can contain the Lease of a node.
pub fn is_in_scope(scope: Scope) -> bool {
    scope.kind == Kind::Lease && scope.namespace.is_none_or(|namespace| namespace == NAMESPACE)
}

/// Generates the Leases of a state at one time.
#[derive(Clone, Copy, Debug)]
pub struct LeaseGenerator<'a> {
    /// The state with the Nodes.
    pub state: &'a State,
    /// Milliseconds since 1970.
    pub now_ms: i64,
}

impl<'a> LeaseGenerator<'a> {
    /// Returns the stored or generated Lease with this key.
    pub fn get(self, key: &Key) -> Option<Object> {
        let node = self.state.node(&key.name).filter(|_| key.namespace == NAMESPACE);
        self.state.get(key).or_else(|| self.generate(node?))
    }

    /// Returns the stored and generated Leases in a scope whose keys follow `after`, in key order.
    pub fn select(self, scope: Scope<'a>, after: Option<&Key>) -> impl Iterator<Item = Object> + use<'a> {
        let stored = self
            .state
            .select(scope, after)
            .map(|stored| stored.object().into_owned());
        let has_generated =
            is_in_scope(scope) && after.is_none_or(|after| after.namespace.as_str() <= NAMESPACE);
        let after = after.filter(|after| after.namespace == NAMESPACE);
        let after = after.map(|after| object::make_key(Kind::Node, "", &after.name));
        let nodes = self.state.select(node_scope(scope), after.as_ref());
        let generated = nodes
            .take_while(move |_| has_generated)
            .filter_map(move |node| self.generate(object::of(&node.object())?));
        merge_sorted(stored, generated, ObjectKey::from_object)
    }

    /// Returns the Lease of a node, unless a stored Lease has its name.
    pub fn generate(self, node: &Node) -> Option<Object> {
        let meta = node.metadata.as_ref()?;
        if self.state.has_record(Kind::Lease, NAMESPACE, &meta.name) {
            return None;
        }
        let ready = node
            .status
            .as_ref()
            .and_then(|status| conditions::get(&status.conditions, "Ready"));
        let alive_until = match ready.filter(|_| is_lost(node)) {
            Some(lost) => millis(lost.last_transition_time.as_ref()),
            None => self.now_ms,
        };
        let renewed =
            (alive_until - alive_until % RENEWAL_INTERVAL_MS).max(millis(meta.creation_timestamp.as_ref()));
        Some(object::from(Lease {
            metadata: Some(ObjectMeta {
                name: meta.name.clone(),
                namespace: NAMESPACE.to_owned(),
                uid: identity::uid(&[&meta.uid, NAMESPACE]),
                resource_version: self.state.revision().to_string(),
                creation_timestamp: meta.creation_timestamp,
                owner_references: vec![OwnerReference {
                    api_version: Kind::Node.api_version().to_owned(),
                    kind: Kind::Node.as_str().to_owned(),
                    name: meta.name.clone(),
                    uid: meta.uid.clone(),
                    ..OwnerReference::default()
                }],
                ..ObjectMeta::default()
            }),
            spec: Some(LeaseSpec {
                holder_identity: Some(meta.name.clone()),
                lease_duration_seconds: Some(DURATION_SECONDS),
                renew_time: Some(MicroTime {
                    seconds: renewed / 1000,
                    nanos: 0,
                }),
                ..LeaseSpec::default()
            }),
            ..Lease::default()
        }))
    }
}

/// Returns the scope of the Nodes whose Leases are in `leases`.
pub fn node_scope(leases: Scope<'_>) -> Scope<'_> {
    Scope {
        names: leases.names,
        ..Scope::all(Kind::Node, None)
    }
}
