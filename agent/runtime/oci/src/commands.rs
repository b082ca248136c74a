//! Subcommand dispatch, and helpers that several subcommands share.

mod console;
mod create;
mod events;
mod exec;
mod features_and_spec;
mod json;
mod kill_and_delete;
mod pause_and_update;
mod query;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use oci_spec::runtime::{LinuxNamespace, LinuxNamespaceType, Process, Spec};

use super::arguments::Arguments;
use super::config::requests_user_namespace;
use super::state::{ContainerRecord, StateDirectory, Status};
use super::{GlobalOptions, OciError, SPEC_VERSION, file_error, invalid};
use console::Console;
use runtime::container::{RunningProcess, Stdio};

/// Timeout for a killed container to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const SIGKILL: i32 = nix::libc::SIGKILL;

const USAGE: &str = "\
usage: bulkhead-runtime [--root DIR] [--log FILE] [--log-format text|json] [--systemd-cgroup] [--rootless true|false|auto] [--debug] \
COMMAND [FLAGS] ...
  create run [--bundle DIR] [--config FILE] [--pid-file FILE] [--console-socket SOCKET] [--pidfd-socket SOCKET] [--preserve-fds N] ID
  start state pause resume ID
  kill [--all] ID [SIGNAL]
  delete [--force] ID | --regex PATTERN
  exec [--process FILE] [--tty] [--detach] [--user UID[:GID]] [--cwd DIR] [--env NAME=VALUE] [--cap NAME] ID [PROGRAM ...]
  ps [--format table|json] ID [PS OPTIONS]
  list [--format table|json] [--quiet]
  update [--resources FILE|-] [--memory BYTES] [--cpu-quota US] [--pids-limit N] ... ID
  events [--stats] [--interval 5s] ID
  features
  spec [--bundle DIR] [--rootless]
bulkhead-runtime monitor --dir DIR
";

const SUBCOMMANDS: [&str; 17] = [
    "create",
    "run",
    "start",
    "state",
    "delete",
    "pause",
    "resume",
    "update",
    "events",
    "checkpoint",
    "restore",
    "kill",
    "exec",
    "ps",
    "list",
    "spec",
    "features",
];

/// Runs the subcommand and returns its exit code.
pub(super) fn run(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    if arguments.is_enabled("version") {
        // Exactly three lines: go-runc's parser fails at a fourth.
        println!("bulkhead-runtime version {}", env!("CARGO_PKG_VERSION"));
        println!("commit: {}", option_env!("BULKHEAD_COMMIT").unwrap_or("unknown"));
        println!("spec: {SPEC_VERSION}");
        return Ok(0);
    }
    if arguments.is_enabled("help") || matches!(arguments.subcommand.as_deref(), Some("help")) {
        return match arguments.subcommand.as_deref() {
            // podman assumes checkpoint support if `checkpoint --help` succeeds.
            Some(subcommand @ ("checkpoint" | "restore")) => Err(checkpoint_unsupported(subcommand)),
            // The message matches runc's.
            Some(subcommand) if subcommand != "help" && !SUBCOMMANDS.contains(&subcommand) => {
                Err(invalid(format!("No help topic for '{subcommand}'")))
            }
            _ => {
                print!("{USAGE}");
                Ok(0)
            }
        };
    }
    let Some(subcommand) = arguments.subcommand.as_deref() else {
        eprint!("{USAGE}");
        return Err(invalid("no command given"));
    };
    let (least, most) = match subcommand {
        "delete" if arguments.value("regex").is_some() => (0, 0),
        "create" | "run" | "start" | "state" | "delete" | "pause" | "resume" | "update" | "events"
        | "checkpoint" | "restore" => (1, 1),
        "kill" => (1, 2),
        "exec" | "ps" => (1, usize::MAX),
        _ => (0, 0),
    };
    if !SUBCOMMANDS.contains(&subcommand) {
        return Err(OciError::UnknownCommand {
            verb: subcommand.to_owned(),
        });
    }
    arguments.check_positional_count(least, most)?;
    match subcommand {
        "create" => create::create(globals, arguments),
        "start" => create::start(globals, arguments),
        "run" => create::run(globals, arguments),
        "state" => query::state(globals, arguments),
        "kill" => kill_and_delete::kill(globals, arguments),
        "delete" => kill_and_delete::delete(globals, arguments),
        "exec" => exec::exec(globals, arguments).map_err(|error| OciError::Exec(Box::new(error))),
        "ps" => query::ps(globals, arguments),
        "list" => query::list(globals, arguments),
        "pause" => pause_and_update::pause(globals, arguments),
        "resume" => pause_and_update::resume(globals, arguments),
        "update" => pause_and_update::update(globals, arguments),
        "events" => events::events(globals, arguments),
        "spec" => features_and_spec::spec(arguments),
        "features" => features_and_spec::features(),
        subcommand => Err(checkpoint_unsupported(subcommand)),
    }
}

/// Returns the error for checkpoint and restore, which are not supported.
fn checkpoint_unsupported(subcommand: &str) -> OciError {
    invalid(format!(
        "{subcommand} is not supported: there is no CRIU in this runtime"
    ))
}

fn print_json(value: &serde_json::Value) {
    println!("{value:#}");
}

fn step_error(action: &'static str) -> impl FnOnce(io::Error) -> OciError {
    move |source| OciError::Step { action, source }
}

/// Selects a process's standard streams: the runtime's own, a terminal whose master is sent to the console socket, or a terminal
/// whose master the runtime relays.
fn select_stdio(
    terminal: bool,
    detach: bool,
    arguments: &Arguments,
) -> Result<(Stdio, Option<Console>), OciError> {
    match (terminal, arguments.non_empty_value("console-socket")) {
        (false, None) => Ok((
            Stdio::inherit().map_err(step_error("copy the standard streams"))?,
            None,
        )),
        (false, Some(_)) => Err(invalid(
            "cannot use console socket if the process has no terminal",
        )),
        (true, None) if detach => Err(invalid(
            "cannot allocate tty if the runtime will detach without setting console socket",
        )),
        (true, None) => {
            let (console, socket) = Console::pair().map_err(step_error("create a socket pair"))?;
            let size = Console::size();
            // As in runc.
            let stdio = Stdio::Terminal {
                socket,
                size,
                bare_newlines: true,
            };
            Ok((stdio, Some(console)))
        }
        (true, Some(path)) => {
            let socket = UnixStream::connect(path).map_err(file_error("connect to", path.as_ref()))?;
            let socket = OwnedFd::from(socket);
            // The receiver of the master configures the terminal.
            let stdio = Stdio::Terminal {
                socket,
                size: None,
                bare_newlines: false,
            };
            Ok((stdio, None))
        }
    }
}

/// Returns the number of descriptors to pass, starting at 3: systemd's (sd_listen_fds(3)), then those of `--preserve-fds`. Sets
/// the environment so that the process, as PID 1, finds systemd's descriptors.
fn prepare_passed_fds(arguments: &Arguments, process: &mut Process) -> Result<u32, OciError> {
    let preserved: u32 = arguments.number("preserve-fds")?.unwrap_or(0);
    let Some(count) = listen_fd_count() else {
        return Ok(preserved);
    };
    process
        .env_mut()
        .get_or_insert_default()
        .extend([format!("LISTEN_FDS={count}"), "LISTEN_PID=1".to_owned()]);
    preserved
        .checked_add(count)
        .filter(|count| *count < PASSED_FDS_MAX)
        .ok_or_else(|| {
            invalid(format!(
                "{preserved} and {count} descriptors are too many to pass"
            ))
        })
}

/// Returns the number of descriptors from systemd. As with crun, a caller that forwards its own descriptors may unset LISTEN_PID.
fn listen_fd_count() -> Option<u32> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let ours = std::env::var_os("LISTEN_PID").is_none() || number("LISTEN_PID") == Some(std::process::id());
    number("LISTEN_FDS").filter(|count| ours && *count > 0)
}

/// Fills unused numbers in the range of passed descriptors with placeholders, so that the runtime's own files cannot land there.
/// Call it before opening any file, and hold the result until the process is spawned.
pub(super) fn reserve_passed_fds(arguments: &Arguments) -> Result<Vec<OwnedFd>, OciError> {
    let preserved: u32 = arguments.number("preserve-fds")?.unwrap_or(0);
    let end = preserved
        .saturating_add(listen_fd_count().unwrap_or(0))
        .saturating_add(3);
    let mut fillers = Vec::new();
    if end == 3 {
        return Ok(fillers);
    }
    if end >= PASSED_FDS_MAX {
        return Err(invalid(format!("{} descriptors are too many to pass", end - 3)));
    }
    let null = File::open("/dev/null").map_err(step_error("open /dev/null"))?;
    let mut next = OwnedFd::from(null);
    // Each duplicate takes the lowest free number.
    while (next.as_raw_fd() as u32) < end {
        let above = sys::fd::dup_above(next.as_fd(), 3).map_err(step_error("reserve a descriptor number"))?;
        fillers.push(std::mem::replace(&mut next, above));
    }
    Ok(fillers)
}

/// Maximum passed descriptors. A process's limit is rarely higher.
const PASSED_FDS_MAX: u32 = 1 << 16;

/// Writes the PID file and sends the pidfd to `--pidfd-socket`, if requested.
fn report_pid(arguments: &Arguments, running: &RunningProcess) -> Result<(), OciError> {
    write_pid_file(arguments, running.pid)?;
    let Some(path) = arguments.non_empty_value("pidfd-socket") else {
        return Ok(());
    };
    UnixStream::connect(path)
        .and_then(|socket| sys::socket::send_fds(socket.as_fd(), b"pidfd", &[running.pidfd.as_fd()]))
        .map_err(file_error("send the pidfd to", path.as_ref()))
}

fn write_pid_file(arguments: &Arguments, pid: i32) -> Result<(), OciError> {
    let Some(path) = arguments.non_empty_value("pid-file").map(PathBuf::from) else {
        return Ok(());
    };
    // Write to a temporary file and rename, because engines read the file as soon as it exists.
    let mut new = path.clone().into_os_string();
    new.push(".new");
    fs::write(&new, pid.to_string())
        .and_then(|()| fs::rename(&new, &path))
        .map_err(file_error("write", &path))
}

/// Protects the runtime's executable if a container process could be host root and overwrite it. That includes a joined user
/// namespace, whose maps are unknown. This may re-execute the runtime, so call it before any side effect.
fn protect_binary(config: &Spec) -> Result<(), OciError> {
    let linux = config.linux().as_ref();
    let namespaces = linux.and_then(|linux| linux.namespaces().as_ref());
    let own = |one: &LinuxNamespace| one.typ() == LinuxNamespaceType::User && one.path().is_none();
    let maps = linux.and_then(|linux| linux.uid_mappings().as_ref());
    let has_root = maps.is_some_and(|maps| maps.iter().any(|map| map.host_id() == 0));
    if namespaces.is_some_and(|list| list.iter().any(own)) && !has_root {
        return Ok(());
    }
    runtime::binary::protect().map_err(step_error("run from a read-only mount"))
}

/// Like `protect_binary`, for a container without a user namespace. It runs before the full parse, which a re-execution would repeat.
fn protect_binary_before_parse(config: &[u8]) -> Result<(), OciError> {
    if requests_user_namespace(config) {
        return Ok(());
    }
    runtime::binary::protect().map_err(step_error("run from a read-only mount"))
}

/// Opens and locks a container, for subcommands that change it.
fn open_container(
    globals: &GlobalOptions,
    id: &str,
) -> Result<(StateDirectory, ContainerRecord, Status), OciError> {
    let directory = StateDirectory::open(&globals.state_root, id)?;
    let Some(record) = directory.read()? else {
        return Err(OciError::NoContainer { id: id.to_owned() });
    };
    let status = directory.status(&record)?;
    Ok((directory, record, status))
}
