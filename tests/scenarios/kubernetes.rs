//! Behaviour of the Kubernetes API that operators, charts and Kubernetes' conformance suite depend on.

mod admission_policies;
mod api_access;
mod as_written;
mod certificates;
mod controllers;
mod crd_conversion;
mod events;
mod field_ownership;
mod kubelet_metrics;
mod permissions;
mod protobuf;
mod runtime_class;
mod tunnel;
mod webhooks;
