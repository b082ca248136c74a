//! The systemd cgroup manager, which requests a transient scope for each container over D-Bus.
//!
//! `Unit` identifies the scope, and `start`, `set_limits` and `stop` are the requests. `properties` passes the limits to systemd, so that
//! its own cgroup writes do not undo the runtime's. `wire` is the D-Bus encoding and `bus` is the connection. The client is built in,
//! because zbus would add 800 KiB and threads to a single-threaded 5 MiB runtime, for five methods and one signal.
//!
//! A scope needs an initial process, but the container must start inside the scope. A `ScopePlaceholder`, a child that waits for the
//! runtime to exit, therefore occupies the scope until the container exists.

mod bus;
mod properties;
pub mod wire;

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use oci_spec::runtime::LinuxResources;
use serde::{Deserialize, Serialize};

use bus::Connection;
pub use properties::PROPERTY_ANNOTATION_PREFIX;
use wire::{MalformedMessage, Value, Writer};

/// An error from a request to systemd.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SystemdError {
    /// systemd is not running. The message matches runc's.
    #[error("systemd not running on this host, cannot use systemd cgroups manager")]
    NotRunning,
    /// The connection failed.
    #[error("failed to {action}")]
    Connection {
        /// The failed operation.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// Authentication failed.
    #[error("systemd rejected the authentication: {response:?}")]
    Authentication {
        /// systemd's response.
        response: String,
    },
    /// systemd sent a malformed message.
    #[error("cannot parse systemd's response")]
    Malformed(#[from] MalformedMessage),
    /// systemd returned an error.
    #[error("systemd rejected {call}: {message} ({name})")]
    Rejected {
        /// The called method.
        call: &'static str,
        /// Name of the error.
        name: String,
        /// The error message.
        message: String,
    },
    /// A job did not complete successfully.
    #[error("systemd's job for {unit} finished with result {result:?}; see `systemctl status {unit}`")]
    Job {
        /// The scope.
        unit: String,
        /// The job's result.
        result: String,
    },
    /// systemd did not respond in time.
    #[error("systemd did not respond within {seconds} s")]
    Timeout {
        /// The timeout, in seconds.
        seconds: u64,
    },
    /// A setting is invalid or cannot be expressed for systemd.
    #[error("{0}")]
    Invalid(String),
    /// An operation on the scope's placeholder process failed.
    #[error("failed to {action} the scope's placeholder process")]
    Placeholder {
        /// The failed operation.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

/// Maximum length of a unit name (systemd's UNIT_NAME_MAX).
const NAME_BYTES_MAX: usize = 255;

/// A scope and the slice that it is in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unit {
    /// `NAME.scope`
    pub scope: String,
    /// `NAME.slice`
    pub slice: String,
    /// The session directory of the user's systemd instance that manages the scope; `None` for the system instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<PathBuf>,
}

impl Unit {
    /// Parses `SLICE:PREFIX:NAME`, the cgroup path format that engines use for systemd. An empty path uses the container's ID.
    pub fn parse(text: &str, id: &str) -> Result<Unit, SystemdError> {
        let (slice, prefix, name) = match text.split(':').collect::<Vec<_>>().as_slice() {
            [""] => ("", "bulkhead", id),
            [slice, prefix, name] => (*slice, *prefix, *name),
            // The message matches runc's.
            _ => {
                return Err(SystemdError::Invalid(format!(
                    "expected cgroupsPath to be of format \"slice:prefix:name\" for systemd cgroups, got {text:?} instead"
                )));
            }
        };
        let unit = Unit {
            scope: match prefix {
                "" => format!("{name}.scope"),
                prefix => format!("{prefix}-{name}.scope"),
            },
            slice: if slice.is_empty() { "system.slice" } else { slice }.to_owned(),
            session: None,
        };
        let named = |text: &str, end: &str| {
            // systemd.unit(5) allows letters, digits and ":-_.\\" in a unit name. The "@" of template units is rejected.
            let good = |byte: u8| byte.is_ascii_alphanumeric() || b":-_.\\".contains(&byte);
            text.len() <= NAME_BYTES_MAX
                && text.len() > end.len()
                && text.ends_with(end)
                && text.bytes().all(good)
        };
        let base = unit.slice.strip_suffix(".slice").unwrap_or_default();
        let split = base == "-" || !base.split('-').any(str::is_empty);
        if !named(&unit.slice, ".slice") || !split {
            return Err(SystemdError::Invalid(format!(
                "invalid slice name: {}",
                unit.slice
            )));
        }
        if !named(&unit.scope, ".scope") || name.is_empty() {
            return Err(SystemdError::Invalid(format!(
                "invalid scope name: {}",
                unit.scope
            )));
        }
        Ok(unit)
    }

    /// Returns the scope's cgroup path; `a-b.slice` is below `a.slice` (systemd.slice(5)). For a user instance, the path is relative to
    /// that instance's cgroup: see `ScopePlaceholder::cgroup`.
    pub fn path(&self) -> PathBuf {
        let mut path = PathBuf::from("/");
        let base = self.slice.strip_suffix(".slice").unwrap_or(&self.slice);
        if base != "-" {
            for (at, _) in base.match_indices('-') {
                path.push(format!("{}.slice", &base[..at]));
            }
            path.push(&self.slice);
        }
        path.join(&self.scope)
    }

    /// Creates the scope with a placeholder process in it. On v2, all controllers are then available. `annotations` holds the
    /// configuration's annotations.
    pub fn start(
        &self,
        id: &str,
        annotations: &HashMap<String, String>,
        resources: &LinuxResources,
        v2: bool,
    ) -> Result<ScopePlaceholder, SystemdError> {
        let annotations = properties::from_annotations(annotations)?;
        let limits = properties::from_resources(resources, v2, &read_proc_devices()?)?;
        let mut systemd = Connection::open(self.session.as_deref())?;
        let holder = ScopePlaceholder::new()?;
        let mut all = properties::for_scope(id, &self.slice, holder.pid as u32, v2);
        all.extend(limits);
        // Of duplicate properties, systemd uses the last.
        all.extend(annotations);
        let body = || {
            let body = Writer::default().string(&self.scope).string("replace");
            body.properties(&all).empty_auxiliary_units()
        };
        let reply = match systemd.call("StartTransientUnit", body()) {
            // A failed unit with this name has not been reset yet.
            Err(SystemdError::Rejected { name, .. }) if name == "org.freedesktop.systemd1.UnitExists" => {
                let _failed = ignore_missing_unit(
                    systemd.call("ResetFailedUnit", Writer::default().string(&self.scope)),
                )?;
                systemd.call("StartTransientUnit", body())?
            }
            reply => reply?,
        };
        self.wait_for_job(&mut systemd, &reply)?;
        Ok(holder)
    }

    fn wait_for_job(&self, systemd: &mut Connection, reply: &wire::Message) -> Result<(), SystemdError> {
        let job = reply.reader().string()?.to_owned();
        match systemd.wait_for_job(&job)?.as_str() {
            "done" => Ok(()),
            result => Err(SystemdError::Job {
                unit: self.scope.clone(),
                result: result.to_owned(),
            }),
        }
    }

    /// Sends updated limits to systemd.
    pub fn set_limits(&self, resources: &LinuxResources, v2: bool) -> Result<(), SystemdError> {
        let limits = properties::from_updatable_resources(resources, v2)?;
        if limits.is_empty() {
            return Ok(());
        }
        let body = Writer::default().string(&self.scope).bool(true);
        let mut systemd = Connection::open(self.session.as_deref())?;
        systemd
            .call("SetUnitProperties", body.properties(&limits))
            .map(drop)
    }

    /// Stops the scope and resets its failed state. It is not an error if the scope no longer exists, which happens when it
    /// becomes empty, or if systemd is no longer running.
    pub fn stop(&self) -> Result<(), SystemdError> {
        let mut systemd = match Connection::open(self.session.as_deref()) {
            Err(SystemdError::NotRunning) => return Ok(()),
            // A user instance exits with the user's last session and removes its scopes.
            Err(SystemdError::Connection { .. }) if self.session.is_some() => return Ok(()),
            systemd => systemd?,
        };
        let stop = Writer::default().string(&self.scope).string("replace");
        if let Some(reply) = ignore_missing_unit(systemd.call("StopUnit", stop))? {
            self.wait_for_job(&mut systemd, &reply)?;
        }
        ignore_missing_unit(systemd.call("ResetFailedUnit", Writer::default().string(&self.scope))).map(drop)
    }
}

/// Maps the NoSuchUnit error to `None`.
fn ignore_missing_unit(
    reply: Result<wire::Message, SystemdError>,
) -> Result<Option<wire::Message>, SystemdError> {
    match reply {
        Err(SystemdError::Rejected { name, .. }) if name == "org.freedesktop.systemd1.NoSuchUnit" => Ok(None),
        reply => reply.map(Some),
    }
}

/// Reads the kernel's names for major device numbers, which systemd's device rules use.
fn read_proc_devices() -> Result<String, SystemdError> {
    std::fs::read_to_string(Path::new("/proc/devices")).map_err(|source| SystemdError::Connection {
        action: "read /proc/devices",
        source,
    })
}

/// A placeholder process in a scope. It exits when this value is dropped or the runtime exits.
#[derive(Debug)]
pub struct ScopePlaceholder {
    pid: i32,
}

impl ScopePlaceholder {
    fn new() -> Result<ScopePlaceholder, SystemdError> {
        let fail = |action| move |source| SystemdError::Placeholder { action, source };
        let us = sys::process::pidfd_open(sys::process::getpid()).map_err(fail("watch"))?;
        let args = sys::process::CloneArgs {
            exit_signal: nix::libc::SIGCHLD,
            ..Default::default()
        };
        // The child only polls, until the runtime kills it or exits.
        let wait = || i32::from(sys::fd::wait_readable(us.as_fd(), None).is_err());
        let pid = sys::process::spawn(args, wait).map_err(fail("start"))?;
        Ok(ScopePlaceholder { pid })
    }

    /// The scope's path in cgroup v2.
    pub fn cgroup(&self) -> Result<PathBuf, SystemdError> {
        let fail = |source| SystemdError::Placeholder {
            action: "find the cgroup of",
            source,
        };
        let text = std::fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).map_err(fail)?;
        let own = text.lines().find_map(|line| line.strip_prefix("0::"));
        own.map(PathBuf::from)
            .ok_or_else(|| fail(io::ErrorKind::NotFound.into()))
    }
}

impl Drop for ScopePlaceholder {
    fn drop(&mut self) {
        // The child is unreaped, so its PID is still valid. Neither call can fail, and `drop` could not report an error.
        drop(sys::process::kill(self.pid, nix::libc::SIGKILL));
        drop(sys::process::wait_pid(self.pid));
    }
}

/// Builds a string property.
fn string_property(name: &str, value: &str) -> (String, Value) {
    (name.to_owned(), Value::String(value.to_owned()))
}

fn bool_property(name: &str, value: bool) -> (String, Value) {
    (name.to_owned(), Value::Bool(value))
}

fn u64_property(name: &str, value: u64) -> (String, Value) {
    (name.to_owned(), Value::U64(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_cgroup_path_parses_into_slice_and_scope() {
        for (text, path) in [
            ("system.slice:docker:abc", "/system.slice/docker-abc.scope"),
            (
                "user-1000.slice:libpod:abc",
                "/user.slice/user-1000.slice/libpod-abc.scope",
            ),
            ("a-b-c.slice:x:y", "/a.slice/a-b.slice/a-b-c.slice/x-y.scope"),
            (":x:abc", "/system.slice/x-abc.scope"),
            ("system.slice::abc", "/system.slice/abc.scope"),
            ("-.slice:x:abc", "/x-abc.scope"),
            ("", "/system.slice/bulkhead-id.scope"),
        ] {
            assert_eq!(Unit::parse(text, "id").unwrap().path(), Path::new(path), "{text}");
        }
        let long = format!("system.slice:x:{}", "y".repeat(250));
        for text in [
            "/docker/abc",
            "a:b",
            "a:b:c:d",
            "system:x:y",
            "a--b.slice:x:y",
            "-a.slice:x:y",
            ".slice:x:y",
            "a/b.slice:x:y",
            "../x.slice:x:y",
            "system.slice:x:",
            "system.slice:x:a/b",
            "system.slice:x:a b",
            "system.slice:x:a\0",
            &long,
        ] {
            assert!(Unit::parse(text, "id").is_err(), "{text:?}");
        }
    }
}
