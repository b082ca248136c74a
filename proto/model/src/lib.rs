//! What objects mean: read, default, validate; quantities, selectors, names.
//!
//! Pure: no I/O, no clock, no randomness. Whoever reads a manifest starts at [`read::manifests`]; the API server takes
//! objects that came over the wire through [`unknown::fields`] and [`cases::second`], [`default::object`] and [`validate::object`], in this order.
//! What always holds: no input panics, no recursion goes deeper than [`read::DEPTH_MAX`] or the limits of rules in CEL, and nothing that was written in
//! a manifest is dropped without a refusal that names its place.

pub mod age;
pub mod at_most_once;
pub mod audience;
pub mod capabilities;
pub mod cases;
mod cel;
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
pub mod quantity;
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
mod time;
pub mod unknown;
pub mod uses;
pub mod validate;
pub mod wellknown;
mod wire;
mod workload;
pub mod write;

pub use kind::KindError;
pub use kinds::Kind;
