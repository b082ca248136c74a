//! Maps that the state and its indices are built from.

pub(crate) mod string_map;
pub(crate) mod uid_index;
