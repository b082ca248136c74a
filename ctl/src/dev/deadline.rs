//! Waits for the steps of `ctl dev up`, which share one timeout.

use std::path::Path;
use std::time::{Duration, Instant};

use super::layout::ClusterRecord as Record;
use super::{UpArgs, process};
use crate::error::CtlError;

/// The polling interval for readiness, because not every condition can be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The deadline for the whole `up`.
pub(super) struct Deadline {
    deadline: Instant,
    seconds: u64,
}

impl Deadline {
    pub(super) fn from_args(args: &UpArgs) -> Self {
        Self {
            deadline: Instant::now() + Duration::from_secs(args.timeout),
            seconds: args.timeout,
        }
    }

    /// Polls until `condition` returns true. An error is final only after the deadline, or if a process of the cluster has exited.
    pub(super) async fn wait_until(
        &self,
        record: &Record,
        what: &str,
        mut condition: impl AsyncFnMut() -> Result<bool, CtlError>,
    ) -> Result<(), CtlError> {
        loop {
            let result = condition().await;
            if matches!(result, Ok(true)) {
                return Ok(());
            }
            if let Some(ended) = record
                .processes
                .iter()
                .find(|process| !process::is_running(process))
            {
                return Err(CtlError::rejected(format!(
                    "{} exited: {}",
                    ended.name,
                    last_line(&ended.log)
                )));
            }
            if Instant::now() >= self.deadline {
                let cause = result
                    .err()
                    .map(|error| format!(" ({error})"))
                    .unwrap_or_default();
                return Err(CtlError::TimedOut {
                    what: format!("{what}{cause}"),
                    seconds: self.seconds,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn last_line(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().last().unwrap_or("its log is empty").to_owned()
}
