//! Integration with the service manager: readiness, shutdown and watchdog notifications (sd_notify(3), sd_watchdog_enabled(3)), periodic
//! release of unused memory, and starting a unit after setup.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The delay before memory is first released, by which time the startup code has run.
const FIRST_RELEASE_DELAY: Duration = Duration::from_secs(5);
/// How often unused memory is released. Each release costs a few hundred page faults, which is negligible at this interval.
const RELEASE_INTERVAL: Duration = Duration::from_secs(30);

/// Releases unused memory periodically. Most of a service's resident memory is code that ran only at startup or for a few calls. Errors are
/// passed to `failed`.
pub async fn release_memory_periodically(
    release: fn() -> io::Result<()>,
    failed: impl Fn(io::Error),
) -> Infallible {
    tokio::time::sleep(FIRST_RELEASE_DELAY).await;
    loop {
        release().unwrap_or_else(&failed);
        tokio::time::sleep(RELEASE_INTERVAL).await;
    }
}

/// Why a unit could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// systemd is running, but `systemctl` could not be executed.
    #[error("failed to run systemctl")]
    Systemctl(#[source] io::Error),
    /// `systemctl` reported a failure.
    #[error("systemctl {verb} {unit} failed; see `journalctl -u {unit}`: {stderr}")]
    Refused {
        /// The `systemctl` subcommand.
        verb: &'static str,
        /// The name of the unit.
        unit: String,
        /// The standard error output of `systemctl`.
        stderr: String,
    },
}

/// Enables `unit`, starts or restarts it, and waits until it is ready. Returns `false` if systemd is not running or the unit does not
/// exist.
pub fn enable_and_restart(unit: &str) -> Result<bool, StartError> {
    // sd_booted(3)
    if !Path::new("/run/systemd/system").is_dir() {
        return Ok(false);
    }
    let systemctl = |verb: &'static str, more: &[&str]| {
        let output = Command::new("systemctl").arg(verb).args(more).arg(unit).output();
        let output = output.map_err(StartError::Systemctl)?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        Err(StartError::Refused {
            verb,
            unit: unit.to_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })
    };
    if systemctl("show", &["--property=LoadState", "--value"])?.trim_ascii() != b"loaded" {
        return Ok(false);
    }
    systemctl("enable", &[])?;
    systemctl("restart", &[])?;
    Ok(true)
}

/// Sends a notification to the service manager, if there is one.
pub fn notify(state: &str) -> io::Result<()> {
    match notify_socket()? {
        Some(manager) => manager.send(state.as_bytes()).map(drop),
        None => Ok(()),
    }
}

/// Connects to the service manager's notification socket. Returns `None` if there is no service manager.
pub fn notify_socket() -> io::Result<Option<UnixDatagram>> {
    let path = std::env::var_os("NOTIFY_SOCKET");
    path.map(|path| connect(&path)).transpose()
}

fn connect(path: &OsStr) -> io::Result<UnixDatagram> {
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    Ok(socket)
}

/// Sends watchdog notifications periodically if the unit enables the watchdog. Errors are passed to `failed`.
pub async fn watchdog(failed: impl Fn(io::Error)) -> Infallible {
    let told = |name| std::env::var(name).ok();
    let Some(every) = watchdog_interval(told("WATCHDOG_USEC"), told("WATCHDOG_PID"), std::process::id())
    else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(every).await;
        // Notify from a spawned task, so that the watchdog fires if the runtime's workers are stuck.
        let told = tokio::spawn(async { notify("WATCHDOG=1") }).await;
        told.unwrap_or_else(|cause| Err(io::Error::other(cause)))
            .unwrap_or_else(&failed);
    }
}

/// Returns a third of the watchdog timeout, which tolerates one late notification. Returns `None` if the watchdog is not enabled for this
/// process.
fn watchdog_interval(microseconds: Option<String>, process: Option<String>, own: u32) -> Option<Duration> {
    let whole: u64 = microseconds?.parse().ok()?;
    let ours = process.is_none_or(|process| process.parse() == Ok(own));
    (ours && whole > 0).then(|| Duration::from_micros(whole) / 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_is_enabled_only_for_the_named_process() {
        let text = |text: &str| Some(text.to_owned());
        let third = Some(Duration::from_secs(20));
        assert_eq!(watchdog_interval(text("60000000"), text("7"), 7), third);
        assert_eq!(watchdog_interval(text("60000000"), None, 7), third);
        assert_eq!(
            watchdog_interval(text("60000000"), text("8"), 7),
            None,
            "it was inherited"
        );
        assert_eq!(watchdog_interval(None, None, 7), None);
        assert_eq!(watchdog_interval(text("0"), None, 7), None);
        assert_eq!(watchdog_interval(text("x"), None, 7), None);
    }

    #[test]
    fn notification_reaches_an_abstract_socket() {
        let name = format!("bulkhead-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let manager = UnixDatagram::bind_addr(&address).unwrap();
        let told = connect(OsStr::new(&format!("@{name}"))).unwrap();
        told.send(b"READY=1").unwrap();
        let mut buffer = [0; 16];
        let count = manager.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..count], b"READY=1");
        assert!(connect(OsStr::new("/no/such/socket")).is_err());
    }
}
