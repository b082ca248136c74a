//! Scenarios of pods and their workload controllers.

mod autoscaling;
mod config_rollouts;
mod daemon_sets;
mod debugging;
mod deployments;
mod example_applications;
mod managed_rollouts;
mod pods;
mod resize;
mod simulate;
