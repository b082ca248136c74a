//! Tests of the OCI command line, `bulkhead-runtime`.

mod basics;
mod commands;
mod config;
mod cycles;
mod engine_calls;
mod exec;
mod hooks;
mod lifecycle;
mod limits;
mod mounts;
mod namespaces;
mod notify;
mod process;
mod validation;
