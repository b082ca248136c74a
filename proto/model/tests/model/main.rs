//! Integration tests of the object model, through its public API.

#![allow(clippy::unwrap_used)]

mod admission_policies;
mod at_most_once;
mod autoscalers;
mod cel_rules;
mod config_rollouts;
mod crds;
mod cron_jobs;
mod csi;
mod daemon_sets;
mod disruption_budgets;
mod dynamic_resources;
mod encryption;
mod helpers;
mod indexed_jobs;
mod ingresses;
mod jobs;
mod limits;
mod managed_fields;
mod manifests;
mod merge;
mod network_policies;
mod pod_fields;
mod pod_security;
mod priorities;
mod projected;
mod properties;
mod quotas;
mod rbac;
mod replication_controllers;
mod resources;
mod rollout_annotations;
mod scheduling;
mod secrets;
mod services;
mod stateful_sets;
mod storage;
mod strict;
mod tables;
mod text_encodings;
mod validation;
mod webhooks;
mod wellknown;

#[path = "../../../../tests/fuzz/parsers/checks/manifest.rs"]
mod fuzz_manifest;

#[path = "../../../../tests/fuzz/parsers/checks/patch.rs"]
mod fuzz_patch;
