//! Tests of `api`.

mod crd;
mod creation_order;
mod generated_resources;
mod lease;
mod operator_writes;
mod pod_security;
mod ratcheting;
pub(crate) mod raw_codec;
mod rbac;
mod repeated_restore;
mod rest;
mod rest_clients;
mod rest_writes;
pub(crate) mod service;
mod tenant;
