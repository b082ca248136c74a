//! Tests against a driver in the same process, which mounts real file systems in a private mount namespace. They need root.

mod calls;
mod driver;
mod faults;
mod node;
mod registration;
