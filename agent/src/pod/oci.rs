//! Converts a pod and its containers to the runtime's specifications.

pub(crate) mod apparmor;
pub(crate) mod container;
pub(crate) mod downward;
pub(crate) mod env;
pub(crate) mod env_files;
pub(crate) mod hostname_dns;
pub(crate) mod resources;
pub(crate) mod rlimits;
pub(crate) mod sandbox_spec;
mod seccomp;
pub(crate) mod security;
pub(crate) mod selinux;
mod service_links;
pub(crate) mod sub_paths;
