//! Gives containers the devices of device plugins. docs/internals/devices.md describes the design.
//!
//! [`DeviceManager`] registers plugins, counts their devices and allocates them. [`Allocation::resolve`] combines the plugins' responses
//! with the files of the Container Device Interface (CDI), and [`Edits::apply`] changes an OCI configuration accordingly.
//! This crate has no cluster types: the agent describes a container with a [`Request`].

mod allocate;
mod cdi;
mod edits;
mod error;
mod manager;
mod plugins;
pub mod protocol;
mod resolve;
mod store;

pub use self::allocate::Request;
pub use self::edits::{DeviceNode, Edits};
pub use self::error::DeviceError;
pub use self::manager::{Config, DeviceCount, DeviceManager, PLUGIN_DIR};
pub use self::resolve::{Allocation, NVIDIA_VARIABLE};

#[cfg(test)]
mod tests;
