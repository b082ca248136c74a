//! Fixtures and helpers that the tests share.

pub(crate) mod bundle;
pub(crate) mod engine;
pub(crate) mod filter;
pub(crate) mod pod;
pub(crate) mod program;
pub(crate) mod sandbox;
