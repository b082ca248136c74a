//! Declarative apply: the three-way merge, conflicts between field managers, and the comparison of objects.

pub mod conflicts;
pub mod diff;
pub mod equality;
pub mod inference;
pub mod merge;
