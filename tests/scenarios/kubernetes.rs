//! Behaviour of the Kubernetes API that operators, charts and Kubernetes' conformance suite depend on.

mod controllers;
mod events;
mod permissions;
