//! Labels, annotations and taints that have a defined meaning in Kubernetes or Bulkhead.

pub mod at_most_once;
pub mod backup;
pub mod compatibility;
pub mod encryption;
pub mod isolation;
pub mod load_balancer;
pub mod oom_kill;
pub mod rollout;
pub mod wellknown;
