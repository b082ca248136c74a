//! Integration tests of the object model, through its public API.

#![allow(clippy::unwrap_used)]

mod at_most_once;
mod autoscalers;
mod budgets;
mod claims;
mod cron_jobs;
mod custom;
mod daemon_sets;
mod encryption;
mod indexed_jobs;
mod ingresses;
mod jobs;
mod limits;
mod manifests;
mod merge;
mod network_policies;
mod patched_defaults;
mod placement;
mod pod_security;
mod priorities;
mod projected;
mod properties;
mod quotas;
mod rbac;
mod refusals;
mod replication_controllers;
mod resources;
mod rules;
mod saved;
mod secrets;
mod services;
mod stateful_sets;
mod strict;
mod tables;
mod validation;
mod wellknown;
