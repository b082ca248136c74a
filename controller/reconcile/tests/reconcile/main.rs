//! Integration tests of `state` and `reconcile`: the rules of `apply`, random commands, and simulated clusters.

// Clippy's exception for tests does not cover their helpers, and this whole program is a test.
#![allow(clippy::unwrap_used)]

mod address_pools;
mod adoption;
mod affinity;
mod apply;
mod autoscaler;
mod ca_rotation;
mod claims;
mod config_rollout;
mod cron_job;
mod daemon_set;
mod deletion;
mod deployment;
mod disruption_budget;
mod encryption;
mod failover;
mod fencing;
mod finalizers;
mod finished_pods;
mod history;
mod image_locality;
mod incremental;
mod indexed_job;
mod ingress;
mod ingress_features;
mod job;
mod join_token;
mod lost_nodes;
mod managed_rollout;
mod namespace_deletion;
mod namespaces;
mod pod_admission;
mod pod_security;
mod priority;
mod properties;
mod quota;
mod rbac;
mod replication_controller;
mod resources;
mod restore;
mod retries;
mod revoke;
mod rollout;
mod scheduling;
mod schema_level;
mod select;
mod service;
mod simulation;
mod stateful_set;
mod status;
mod support;
mod taints;
mod volumes;
mod warnings;
