//! Limits for pods and containers. Code that admits pods validates their specifications against these limits.

pub use crate::container::{DEPTH_MAX, MOUNTS_MAX};
pub use crate::monitor::{CONTAINERS_MAX, EXECS_AND_PROBES_MAX};
