//! Admission rules that depend on other objects: defaults, limits and policies for new pods and claims.

mod limit_range;
pub mod pod_security;
mod priority;
pub(crate) mod qos;
pub(crate) mod quota;
mod runtime_class;
pub(crate) mod service_account_token;
pub mod webhooks;

/// The reason why a pod cannot be created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PodError(pub(crate) String);

impl From<String> for PodError {
    fn from(message: String) -> Self {
        Self(message)
    }
}

impl From<PodError> for String {
    fn from(error: PodError) -> Self {
        error.0
    }
}
