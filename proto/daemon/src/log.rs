//! Sets up logging. If standard error is connected to the journal, logs go there with structured fields. Otherwise they are written to
//! standard error as text.
//!
//! `BULKHEAD_LOG` sets the filter, for example `info,agent=debug`. SIGHUP reloads it from the file named by `BULKHEAD_SETTINGS`, which is
//! the unit's EnvironmentFile, so the log level can be changed without a restart.

pub(crate) mod aliased;
mod targets;

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::{EnvFilter, ParseError};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};

use self::aliased::Aliased;
use crate::journal::Journal;

/// The environment variable that holds the filter.
pub(crate) const FILTER_VARIABLE: &str = "BULKHEAD_LOG";
/// The environment variable that names the file to reload.
pub(crate) const SETTINGS_FILE_VARIABLE: &str = "BULKHEAD_SETTINGS";

/// A handle for reloading the log filter of a running process.
pub struct LogReloader {
    filter: reload::Handle<Aliased<EnvFilter>, Registry>,
    /// The filter used when none is configured.
    default: &'static str,
}

/// Why the filter could not be reloaded.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error("{SETTINGS_FILE_VARIABLE} names no file to read {FILTER_VARIABLE} from")]
    NoFile,
    #[error("failed to read {path}")]
    Read { path: String, source: io::Error },
    #[error("{FILTER_VARIABLE} in {path} is not a valid log filter")]
    Filter { path: String, source: ParseError },
    #[error(transparent)]
    Gone(#[from] reload::Error),
}

/// Initializes logging. `default` applies if `BULKHEAD_LOG` is unset or invalid.
pub fn init(default: &'static str) -> LogReloader {
    let filter = EnvFilter::try_from_env(FILTER_VARIABLE).unwrap_or_else(|_| EnvFilter::new(default));
    let (filter, handle) = reload::Layer::new(Aliased(filter));
    // If the journal's socket is unavailable, fall back to text, which systemd forwards to the journal.
    let journal = is_journal().then(Journal::open).and_then(Result::ok);
    let text = journal.is_none().then(|| {
        let text = fmt::layer().with_ansi(io::stderr().is_terminal());
        text.map_event_format(Aliased).with_writer(io::stderr)
    });
    tracing_subscriber::registry()
        .with(filter)
        .with(journal)
        .with(text)
        .init();
    LogReloader {
        filter: handle,
        default,
    }
}

/// Compares standard error with JOURNAL_STREAM, the "device and inode numbers of the journal's file descriptor" (systemd.exec(5)). The
/// variable alone is not enough, because standard error may have been redirected.
fn is_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else {
        return false;
    };
    let own = io::stderr()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|own| File::from(own).metadata());
    own.is_ok_and(|own| stream == format!("{}:{}", own.dev(), own.ino()))
}

impl LogReloader {
    /// Reloads the filter on every SIGHUP.
    pub async fn reload_on_sighup(self) -> io::Result<Infallible> {
        let mut hangups = signal(SignalKind::hangup())?;
        loop {
            if hangups.recv().await.is_none() {
                std::future::pending::<()>().await;
            }
            match self.reload_filter() {
                Ok(filter) => tracing::info!(filter, "log settings were read again"),
                Err(cause) => {
                    let cause: &dyn std::error::Error = &cause;
                    tracing::warn!(cause, "log settings stay as they are");
                }
            }
        }
    }

    fn reload_filter(&self) -> Result<String, ReloadError> {
        let path = std::env::var(SETTINGS_FILE_VARIABLE).map_err(|_| ReloadError::NoFile)?;
        let text = match std::fs::read_to_string(&path) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => String::new(), // as for systemd
            read => read.map_err(|source| ReloadError::Read {
                path: path.clone(),
                source,
            })?,
        };
        let chosen = find_setting(&text, FILTER_VARIABLE).unwrap_or(self.default);
        let filter = EnvFilter::builder().parse(chosen);
        let filter = filter.map_err(|source| ReloadError::Filter { path, source })?;
        self.filter.reload(Aliased(filter))?;
        Ok(chosen.to_owned())
    }
}

/// Returns the value of the last `NAME=VALUE` line in an EnvironmentFile, without surrounding quotes (systemd.exec(5)).
pub fn find_setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let value = text
        .split(['\n', '\r'])
        .filter_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix('='))
        .next_back()?
        .trim();
    let quoted = ['"', '\''].into_iter().find_map(|quote| {
        let inner = value.strip_prefix(quote)?;
        inner.strip_suffix(quote)
    });
    Some(quoted.unwrap_or(value)).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_assignment_in_the_environment_file_wins() {
        let text =
            "# BULKHEAD_LOG=trace\nBULKHEAD_LOG=warn\nBULKHEAD_LOGS=x\n BULKHEAD_LOG=\"info,agent=debug\" \n";
        assert_eq!(find_setting(text, FILTER_VARIABLE), Some("info,agent=debug"));
        assert_eq!(
            find_setting("BULKHEAD_LOG='debug'", FILTER_VARIABLE),
            Some("debug")
        );
        assert_eq!(find_setting("BULKHEAD_LOG=\n", FILTER_VARIABLE), None);
        assert_eq!(
            find_setting("# a\rBULKHEAD_LOG=warn\rB=1", FILTER_VARIABLE),
            Some("warn")
        );
        assert_eq!(find_setting("# nothing", FILTER_VARIABLE), None);
    }

    #[test]
    fn test_stderr_is_not_detected_as_the_journal() {
        assert!(!is_journal());
    }
}
