//! Helpers for field types that many kinds share.

pub mod conditions;
pub mod int_or_percent;
pub mod quantity;
