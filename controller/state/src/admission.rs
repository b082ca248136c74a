//! Admission rules that depend on other objects: defaults, limits and policies for new pods and claims.

mod limit_range;
pub mod pod_security;
mod priority;
pub(crate) mod qos;
pub(crate) mod quota;
mod runtime_class;
pub(crate) mod service_account_token;
pub mod webhooks;
