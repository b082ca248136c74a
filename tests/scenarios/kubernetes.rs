//! Behaviour of the Kubernetes API that operators, charts and Kubernetes' conformance suite depend on.

mod api_access;
mod certificates;
mod as_written;
mod controllers;
mod events;
mod permissions;
mod runtime_class;
mod field_ownership;
