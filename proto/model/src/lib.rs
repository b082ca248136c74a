//! The API object model: parsing, defaulting and validation, plus quantities, selectors and names.
//!
//! The crate is pure: it uses no I/O, clock or randomness. The entry point for manifests is [`read::manifests`]. The API server
//! passes objects from the wire through [`unknown::fields`], [`cases::second`], [`default::object`] and [`validate::object`], in
//! this order.
//!
//! Invariants: no input causes a panic. Recursion is bounded by [`read::DEPTH_MAX`] and by the limits on CEL rules. No content of
//! a manifest is dropped without an error that gives its position.

pub mod age;
pub mod at_most_once;
pub mod audience;
pub mod capabilities;
pub mod cases;
pub mod custom;
pub mod default;
pub mod difference;
pub mod dispute;
pub mod encryption;
pub mod explain;
pub mod extended;
pub mod huge_pages;
pub mod image;
pub mod indexes;
pub mod json_size;
pub mod jsonpath;
mod kind;
pub mod kinds;
pub mod level;
pub mod merge;
pub mod name;
pub mod object;
pub mod oom_kill;
pub mod patch;
pub mod plain;
pub mod pod_security;
mod rbac;
pub mod read;
pub mod recall;
pub mod resize;
pub mod rules;
pub mod same;
pub mod schedule;
mod schema;
pub mod selector;
pub mod sidecar;
pub mod taint;
pub mod template_hash;
pub mod text;
pub mod unknown;
pub mod uses;
pub mod validate;
pub mod wellknown;
mod wire;
mod workload;
pub mod write;

pub use cel::quantity;
pub use kind::KindError;
pub use kinds::Kind;
