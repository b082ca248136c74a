//! Seccomp notifications: sends the filter's listener descriptor to the supervisor.

use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use oci_spec::runtime::LinuxSeccomp;
use serde_json::{Value, json};

use super::process_plan::invalid;
use super::{Options, StartError};
use crate::seccomp;

/// The supervisor's socket path, and the metadata to send with the descriptor.
#[derive(Debug)]
pub(crate) struct SeccompAgent {
    path: PathBuf,
    metadata: Option<String>,
    state: Value,
}

impl SeccompAgent {
    /// Returns `None` if the profile does not use notifications.
    pub(super) fn from_profile(
        profile: &LinuxSeccomp,
        options: &Options<'_>,
    ) -> Result<Option<SeccompAgent>, StartError> {
        let Some(path) = seccomp::listener_path(profile)? else {
            return Ok(None);
        };
        let state = options.state.ok_or_else(|| {
            invalid(
                "linux.seccomp.listenerPath",
                "notifications are not supported here",
            )
        })?;
        Ok(Some(SeccompAgent {
            path: path.to_owned(),
            metadata: profile.listener_metadata().clone(),
            state: state.clone(),
        }))
    }

    /// Sends one JSON document with the descriptor `seccompFd` (runtime-spec 1.2, config-linux.md, The Container Process State).
    pub(super) fn send_listener(mut self, pid: i32, listener: BorrowedFd<'_>) -> Result<(), StartError> {
        if self.state["pid"] == 0 {
            self.state["pid"] = pid.into();
        }
        let text = json!({
            "ociVersion": crate::spec::SPEC_VERSION,
            "fds": ["seccompFd"],
            "pid": pid,
            "metadata": self.metadata.unwrap_or_default(),
            "state": self.state,
        })
        .to_string();
        let fail = |action| {
            let path = Some(self.path.clone());
            move |source| StartError::Host { action, path, source }
        };
        // The message matches runc's, because its users search for it.
        let mut agent = UnixStream::connect(&self.path).map_err(fail("connect with seccomp agent"))?;
        // Send the whole state with the descriptor, as runc and crun do, because some listeners read only once.
        let bytes = text.as_bytes();
        let sent = sys::socket::write_with_fds(agent.as_fd(), bytes, &[listener])
            .map_err(fail("send the seccomp listener to"))?;
        agent
            .write_all(&bytes[sent..])
            .map_err(fail("send the seccomp listener to"))
    }
}
