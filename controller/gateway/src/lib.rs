//! The Gateway API (`gateway.networking.k8s.io`, standard channel): compiles its objects into listeners and routes for nodes, and into
//! status conditions.
//!
//! The crate is pure: it has no I/O, clock or randomness. It reads other objects through [`Cluster`]. Start at [`Graph`], which observes
//! changes and evaluates only the objects that they affect. Every member keeps one graph for its nodes, and the leader keeps another for
//! the status. No Raft command depends on the result, so it may change between versions without a new schema level.
//!
//! Comments cite the types of the specification, `apis/v1` in kubernetes-sigs/gateway-api.

mod attachment;
pub mod diagnosis;
mod graph;
mod hostname;
mod id;
mod listeners;
mod ownership;
mod parse;
mod service;
mod status;
mod versions;

pub use graph::Graph;
pub use id::{GATEWAYS, GROUP, Id, Name, Resource};
pub use ownership::displaced_gateways;
pub use service::ServicePlan;
pub use status::{SUPPORTED_FEATURES, SharedAddresses};

use model::Kind;
use model::annotations::load_balancer::POOL as POOL_ANNOTATION;
use proto::v1::{Ingress, Object};

/// The `controllerName` of the GatewayClasses that Bulkhead serves.
pub const CONTROLLER_NAME: &str = "bulkhead.io/gateway";
/// Longest message of a condition. Messages quote the spec, and a status has hundreds of conditions.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The objects that Gateways and routes refer to.
pub trait Cluster {
    /// Returns a stored object of any kind except Pod.
    fn object(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Object>;
    /// Whether an Ingress belongs to the built-in ingress controller.
    fn is_built_in_ingress(&self, ingress: &Ingress) -> bool;
}

/// The reason and message of a condition that is not met.
#[derive(Clone, Debug, PartialEq)]
struct Problem {
    reason: &'static str,
    message: String,
}

impl Problem {
    fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let mut message: String = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Self { reason, message }
    }

    fn with_reason(self, reason: &'static str) -> Self {
        Self { reason, ..self }
    }

    /// Describes a reference to another namespace that no ReferenceGrant permits.
    fn not_permitted(from: &Id, kind: &str, to: &Name) -> Self {
        let message = format!(
            "the reference to {kind} {to} needs a ReferenceGrant in namespace {} from {}s in namespace {}",
            to.namespace,
            from.resource.kind(),
            from.name.namespace
        );
        Self::new("RefNotPermitted", message)
    }
}

#[cfg(test)]
mod tests;
