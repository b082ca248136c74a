//! The leader's pure decisions.
