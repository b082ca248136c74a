//! Waits for the steps of `ctl dev up`, which share one timeout.

use std::path::Path;
use std::time::{Duration, Instant};

use super::layout::Cluster as Record;
use super::{Up, process};
use crate::error::CtlError;

/// The polling interval for readiness, because not every condition can be watched.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The deadline for the whole `up`.
pub(super) struct Time {
    deadline: Instant,
    seconds: u64,
}

impl Time {
    pub(super) fn of(args: &Up) -> Self {
        Self {
            deadline: Instant::now() + Duration::from_secs(args.timeout),
            seconds: args.timeout,
        }
    }

    /// Polls until `ask` returns true. An error is final only after the deadline, or if a process of the cluster has exited.
    pub(super) async fn wait_until(
        &self,
        record: &Record,
        what: &str,
        mut ask: impl AsyncFnMut() -> Result<bool, CtlError>,
    ) -> Result<(), CtlError> {
        loop {
            let answer = ask().await;
            if matches!(answer, Ok(true)) {
                return Ok(());
            }
            if let Some(ended) = record
                .processes
                .iter()
                .find(|process| !process::is_running(process))
            {
                return Err(CtlError::refused(format!(
                    "{} exited: {}",
                    ended.name,
                    last_line(&ended.log)
                )));
            }
            if Instant::now() >= self.deadline {
                let cause = answer
                    .err()
                    .map(|error| format!(" ({error})"))
                    .unwrap_or_default();
                return Err(CtlError::TimedOut {
                    what: format!("{what}{cause}"),
                    seconds: self.seconds,
                });
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn last_line(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().last().unwrap_or("its log is empty").to_owned()
}
