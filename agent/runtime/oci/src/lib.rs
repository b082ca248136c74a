//! The OCI runtime command line. `bulkhead-runtime` has the subcommands `create`, `start`, `state`, `kill`, `delete`, `run`,
//! `exec`, `ps`, `list`, `pause`, `resume`, `update`, `events`, `features` and `spec`, with the flags, exit codes and messages
//! that engines expect from runc. Start reading at `main`, then `commands`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod arguments;
mod commands;
mod config;
pub mod copy_helper;
mod hooks;
mod notify;
mod rootless;
mod state;
pub mod systemd;

use std::ffi::OsString;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use arguments::Arguments;
use base::error_chain;

pub use config::{CONFIG_BYTES_MAX, read_config, requests_user_namespace};
pub use runtime::spec::SPEC_VERSION;
pub use state::{ContainerRecord, Status, read_state};

/// The newest specification version that is supported. Its additions to `SPEC_VERSION` are implemented.
const SPEC_VERSION_MAX: &str = "1.3.0";
/// Root's runtime directory, which lasts until shutdown. It holds container state by default.
const RUN_DIRECTORY: &str = "/run/bulkhead";
/// The subdirectory that caches compiled seccomp filters, because the same profiles recur.
const SECCOMP_CACHE_DIRECTORY: &str = "seccomp-cache";
/// Exit code of a failed command. Engines inspect the error text.
const EXIT_FAILURE: i32 = 1;
/// runc's exit codes for an unknown subcommand and for an exec that failed to start its process.
const EXIT_UNKNOWN_COMMAND: i32 = 3;
const EXIT_EXEC_FAILED: i32 = 255;
const SIGKILL: i32 = nix::libc::SIGKILL;
/// The cgroup manager name that leaves a container in its creator's cgroup.
const NO_CGROUP: &str = "disabled";

/// An error from a command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OciError {
    /// Invalid usage or an invalid configuration.
    #[error("{0}")]
    Invalid(String),
    /// There is no such container.
    #[error("container {id:?} does not exist")]
    NoContainer {
        /// The container ID.
        id: String,
    },
    /// There is no such command.
    #[error("unknown command {verb:?}: see `bulkhead-runtime --help`")]
    UnknownCommand {
        /// The unknown subcommand.
        verb: String,
    },
    /// An exec failed. These errors have their own exit codes.
    #[error("exec failed")]
    Exec(#[source] Box<OciError>),
    /// A configured hook failed.
    #[error("a hook stopped the container")]
    Hook(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A file operation failed.
    #[error("failed to {action} {}", .path.display())]
    File {
        /// The failed operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// A file does not contain the expected JSON.
    #[error("{} is malformed", .path.display())]
    Json {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// Another operation failed.
    #[error("failed to {action}")]
    Step {
        /// The failed operation.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The container's process could not be started.
    #[error("unable to start container process")]
    Start(#[from] runtime::container::StartError),
    /// A created container could not be started.
    #[error(transparent)]
    Release(#[from] runtime::container::ReleaseError),
    /// An operation on the container's cgroup failed.
    #[error(transparent)]
    Cgroup(#[from] runtime::cgroup::CgroupError),
    /// An operation on the container's Intel RDT class of service failed.
    #[error(transparent)]
    Rdt(#[from] runtime::rdt::RdtError),
    /// A request to systemd for the container's scope failed.
    #[error(transparent)]
    Systemd(#[from] systemd::SystemdError),
}

impl OciError {
    fn exit_code(&self) -> i32 {
        match self {
            OciError::UnknownCommand { .. } => EXIT_UNKNOWN_COMMAND,
            OciError::Exec(error) => match &**error {
                OciError::Start(error) => error.exit_code().unwrap_or(EXIT_EXEC_FAILED),
                _ => EXIT_EXEC_FAILED,
            },
            _ => EXIT_FAILURE,
        }
    }
}

impl From<hooks::HookError> for OciError {
    fn from(error: hooks::HookError) -> Self {
        OciError::Hook(Box::new(error))
    }
}

fn invalid(message: impl Into<String>) -> OciError {
    OciError::Invalid(message.into())
}

fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> OciError + use<'a> {
    move |source| OciError::File {
        action,
        path: path.to_owned(),
        source,
    }
}

/// The global flags.
struct GlobalOptions {
    /// The directory that holds container state between commands.
    state_root: PathBuf,
    /// Run without root privileges.
    rootless: bool,
    log: Log,
}

/// Runs one command and returns its exit code.
pub fn main(arguments: Vec<OsString>) -> i32 {
    let mut log = Log {
        path: None,
        json: false,
        debug: false,
    };
    let result = Arguments::parse(arguments).and_then(|arguments| {
        log.configure(&arguments)?;
        let rootless = arguments.subcommand.as_deref() != Some("spec") && rootless::is_enabled(&arguments)?;
        if let Some(other) = arguments
            .value("cgroup-manager")
            .filter(|name| !matches!(*name, "cgroupfs" | "systemd" | NO_CGROUP))
        {
            return Err(invalid(format!(
                "unknown cgroup manager {other:?}: expected cgroupfs, systemd or {NO_CGROUP}"
            )));
        }
        let globals = GlobalOptions {
            state_root: state_root(&arguments, rootless),
            rootless,
            log: log.clone(),
        };
        globals.log.debug(&format!(
            "{} in {}",
            arguments.subcommand.as_deref().unwrap_or("-"),
            globals.state_root.display()
        ));
        let _held = commands::reserve_passed_fds(&arguments)?;
        commands::run(&globals, &arguments)
    });
    match result {
        Ok(code) => code,
        Err(error) => {
            log.error(&error_chain(&error));
            error.exit_code()
        }
    }
}

/// Returns the state directory: `--root` if given, otherwise a directory below /run for root or below the session's runtime
/// directory for other users.
fn state_root(arguments: &Arguments, rootless: bool) -> PathBuf {
    if let Some(root) = arguments.non_empty_value("root") {
        // Make it absolute: its subdirectories are bind mount sources, and a relative source would be resolved against the
        // bundle.
        return std::path::absolute(root).unwrap_or_else(|_| PathBuf::from(root));
    }
    run_directory(rootless).join("oci")
}

fn run_directory(rootless: bool) -> PathBuf {
    match rootless.then(rootless::run_directory).flatten() {
        Some(directory) => directory.join("bulkhead"),
        None => PathBuf::from(RUN_DIRECTORY),
    }
}

/// Returns the seccomp cache directory. Returns `None` if it cannot be created; every start then compiles its filter.
fn seccomp_cache_directory(globals: &GlobalOptions) -> Option<PathBuf> {
    let directory = run_directory(globals.rootless).join(SECCOMP_CACHE_DIRECTORY);
    // Only the owner may write there, because write access allows weakening the filters.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    made.is_ok().then_some(directory)
}

/// The log file and format, in addition to standard error.
#[derive(Clone, Debug)]
struct Log {
    path: Option<PathBuf>,
    json: bool,
    debug: bool,
}

impl Log {
    fn configure(&mut self, arguments: &Arguments) -> Result<(), OciError> {
        self.path = arguments.non_empty_value("log").map(PathBuf::from);
        self.debug = arguments.is_enabled("debug");
        self.json = match arguments.value("log-format") {
            None | Some("text" | "") => false,
            Some("json") => true,
            Some(other) => {
                return Err(invalid(format!(
                    "unknown log format {other:?}: expected json or text"
                )));
            }
        };
        Ok(())
    }

    /// Logs a fatal error and also prints it to standard error, which engines use as their error text.
    fn error(&self, message: &str) {
        let line = self.format_line("error", message);
        self.append(&line);
        match (&self.path, self.json) {
            (None, true) => eprintln!("{line}"),
            _ => eprintln!("bulkhead-runtime: {message}"),
        }
    }

    fn warn(&self, message: &str) {
        let line = self.format_line("warning", message);
        self.append(&line);
        if self.path.is_none() {
            eprintln!("{line}");
        }
    }

    fn debug(&self, message: &str) {
        if self.debug {
            let line = self.format_line("debug", message);
            self.append(&line);
            if self.path.is_none() {
                eprintln!("{line}");
            }
        }
    }

    /// Formats a log line. `--log-format json` produces the format that containerd's shim reads.
    fn format_line(&self, level: &str, message: &str) -> String {
        let time = format!("{:.0}", jiff::Timestamp::now());
        if self.json {
            serde_json::json!({ "level": level, "msg": message, "time": time }).to_string()
        } else {
            format!("time=\"{time}\" level={level} msg={message:?}")
        }
    }

    fn append(&self, line: &str) {
        let Some(path) = &self.path else {
            return;
        };
        let written = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
        if let Err(error) = written {
            eprintln!("failed to write log {}: {error}", path.display());
        }
    }
}
