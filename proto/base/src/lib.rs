//! Small pure mechanisms that all programs share. The crate has no dependencies, so the state machine and the static runtime can use it.

mod backoff;
pub mod duration;
mod error;

pub use backoff::Backoff;
pub use error::{causes, error_chain, find_cause, root_cause};

/// The CPU architecture of this program, with the name that images and Kubernetes use.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "x86_64") {
    "amd64"
} else if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    std::env::consts::ARCH
};
