//! The API object model: parsing, defaulting and validation, plus quantities, selectors and names.
//!
//! The crate is pure: it uses no I/O, clock or randomness. The entry point for manifests is [`read::manifests`]. The API server
//! passes objects from the wire through [`encoding::unknown_fields::fields`], [`encoding::oneof::find_conflict`],
//! [`default::apply_defaults`] and [`validate::object`], in this order.
//!
//! Invariants: no input causes a panic. Recursion is bounded by [`read::DEPTH_MAX`] and by the limits on CEL rules. No content of
//! a manifest is dropped without an error that gives its position.

pub mod admission;
pub mod admission_policy;
pub mod annotations;
pub mod apply;
pub mod client_view;
pub mod config_rollout;
pub mod crd;
pub mod cron;
pub mod csi;
pub mod default;
pub mod display;
pub mod encoding;
mod kind;
pub mod kinds;
pub mod managed_fields;
pub mod name;
pub mod object;
pub mod patch;
pub mod pod_security;
pub mod pod_spec;
pub mod read;
pub mod rollout;
pub mod rules;
mod schema;
pub mod selector;
pub mod status;
pub mod suggestion;
pub mod text;
pub mod validate;
pub mod write;

pub use cel::{InvalidValue, quantity};
pub use kind::KindError;
pub use kinds::Kind;
