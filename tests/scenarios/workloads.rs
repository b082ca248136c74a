//! Scenarios of pods and their workload controllers.

mod autoscaling;
mod daemon_sets;
mod debugging;
pub(crate) mod deployments;
mod example_applications;
mod managed_rollouts;
pub(crate) mod pods;
mod resize;
mod simulate;
