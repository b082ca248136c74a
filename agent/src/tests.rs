//! Tests that span several modules.

pub(crate) mod stub_node;
