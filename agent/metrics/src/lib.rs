//! The kubelet's metrics endpoints.

/// The kubelet's port.
pub const PORT: u16 = 10_250;
