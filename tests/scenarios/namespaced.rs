//! Scenarios that need only a Namespace. They run in one process and share a cluster; `Cluster::shared` lists the rules.

mod config_rollouts;
mod debugging;
mod deployments;
mod jobs;
mod manifests;
mod pod_status;
mod pods;
mod quotas;
