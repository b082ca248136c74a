//! Executes the steps of a pod's plan: starting, hooks, stopping and eviction.

pub(crate) mod backoff;
mod csi;
mod desired;
mod diagnose;
pub(crate) mod early_files;
pub(crate) mod evict;
pub(crate) mod execute;
pub(crate) mod fence;
mod hold;
pub(crate) mod hook;
mod host_users;
mod images;
mod mount_pod;
pub(crate) mod prepare;
pub(crate) mod refresh;
pub(crate) mod refusal;
mod restart_rules;
mod runs;
pub(crate) mod start_gate;
mod stop;
pub(crate) mod stop_gate;
pub(crate) mod termination_message;

#[cfg(test)]
pub(crate) mod tests;
