//! The default seccomp profile, compilation of OCI profiles to BPF filters, and filters that report calls to a pod's monitor.
//!
//! libseccomp takes tens of milliseconds to compile a profile for three architectures, so compiled filters are cached in a
//! directory, keyed by a hash of all inputs.

mod cache;
mod compile;
mod docs;
mod enosys;
mod learned;
mod opcodes;
mod optimize;
mod profile;
mod report;
mod syscalls;

use std::path::Path;

use oci_spec::runtime::{Capability, LinuxSeccomp};
use sys::seccomp::Instruction;

pub use docs::render_docs;
pub use learned::{Unlisted, allowed_by_default, restricted_profile, unlocking_capability};
pub use profile::{DEFAULT_EDITION, default_profile};
pub(crate) use report::syscall_name;
pub use report::{Reporting, ReportingFilter};

/// An error from validating or compiling a profile.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SeccompError {
    /// The profile is invalid or uses an unsupported feature.
    #[error("{field}: {reason}")]
    Invalid {
        /// The invalid field.
        field: String,
        /// The reason why the value is invalid.
        reason: String,
    },
    /// A libseccomp call failed.
    #[error("failed to {action}")]
    Library {
        /// The failed operation.
        action: String,
        /// The libseccomp error.
        source: libseccomp::error::SeccompError,
    },
    /// A system call failed during compilation.
    #[error("failed to {action}")]
    Io {
        /// The failed operation.
        action: &'static str,
        /// The OS error.
        source: std::io::Error,
    },
}

/// Validates a profile without compiling it.
pub fn validate(profile: &LinuxSeccomp) -> Result<(), SeccompError> {
    compile::validate(profile)
}

/// Returns the supervisor's socket path, or `None` if the profile does not use notifications.
pub fn listener_path(profile: &LinuxSeccomp) -> Result<Option<&Path>, SeccompError> {
    compile::listener_path(profile)
}

/// Returns the compiled filter, from `cache` if possible, and the flags to load it with.
pub fn prepare(
    profile: &LinuxSeccomp,
    cache: Option<&Path>,
) -> Result<(Vec<Instruction>, u32), SeccompError> {
    let flags = compile::flags(profile)?;
    let program = match cache {
        Some(directory) => cache::get_or_compile(profile, directory)?,
        None => compile::compile(profile)?,
    };
    Ok((program, flags))
}

/// Like `prepare`, for the default profile, which has no flags. The profile is built only on a cache miss.
pub(crate) fn prepare_default(
    capabilities: &[Capability],
    cache: Option<&Path>,
) -> Result<(Vec<Instruction>, u32), SeccompError> {
    let compile = || compile::compile(&default_profile(capabilities));
    let program = match cache {
        Some(directory) => cache::get_or_insert_with(
            format!("default {DEFAULT_EDITION} {capabilities:?}").as_bytes(),
            directory,
            compile,
        )?,
        None => compile()?,
    };
    Ok((program, 0))
}
