//! Gives third-party crates the same features in every cargo command. This crate has no code.
//!
//! Cargo unifies features only across the selected packages, so `cargo test -p model` would compile dependencies again with fewer
//! features than `cargo build` did. Every crate has this one as a development dependency, which selects all features without adding a
//! dependency to the product. `tests/scenarios/architecture.rs` reports a missing entry.
