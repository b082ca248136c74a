//! `events [--stats] [--interval 5s] ID`: prints usage statistics and OOM events as JSON lines, with runc's fields.

mod stats;

use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use base::duration;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde_json::{Value, json};

use super::super::arguments::Arguments;
use super::super::state::{ContainerRecord, Status, read_unlocked};
use super::super::{GlobalOptions, OciError, invalid};
use super::step_error;
use stats::stats;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn events(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let interval = match arguments.value("interval") {
        None => DEFAULT_INTERVAL,
        Some(text) => parse_duration(text)
            .filter(|interval| !interval.is_zero())
            .ok_or_else(|| {
                invalid(format!(
                    "duration interval {text:?} must be greater than 0, such as 5s or 500ms"
                ))
            })?,
    };
    let (record, status) = read_unlocked(&globals.state_root, arguments.id()?)?;
    if matches!(status, Status::Stopped | Status::Creating) {
        return Err(invalid(format!("container with id {} is not running", record.id)));
    }
    if record.no_cgroup {
        return Err(invalid(format!(
            "container with id {} has no cgroup, so it has no statistics",
            record.id
        )));
    }
    if arguments.is_enabled("stats") {
        print_event(&record, "stats", Some(stats(&record.cgroup()?)?))?;
        return Ok(0);
    }
    let Some(process) = record.open_pidfd()? else {
        return Err(invalid(format!("container with id {} is not running", record.id)));
    };
    stream_events(&record, &process, interval)
}

/// Prints events until the container exits or the reader closes the pipe.
fn stream_events(record: &ContainerRecord, process: &OwnedFd, interval: Duration) -> Result<i32, OciError> {
    let cgroup = record.cgroup()?;
    let oom = cgroup.oom_events()?;
    let mut kills = cgroup.oom_kills()?;
    let mut next = Instant::now() + interval;
    loop {
        let mut polled = vec![PollFd::new(process.as_fd(), PollFlags::POLLIN)];
        if let Some(oom) = &oom {
            polled.push(PollFd::new(oom.as_fd(), PollFlags::POLLIN));
        }
        let left = next.saturating_duration_since(Instant::now());
        let timeout = PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX);
        match poll(&mut polled, timeout) {
            Err(nix::errno::Errno::EINTR) => continue,
            result => result
                .map_err(io::Error::from)
                .map_err(step_error("wait for events"))?,
        };
        let is = |index: usize| {
            polled
                .get(index)
                .and_then(PollFd::revents)
                .is_some_and(|events| !events.is_empty())
        };
        let (ended, woken) = (is(0), is(1));
        if let (true, Some(oom)) = (woken, &oom) {
            let mut count = [0; 8];
            sys::fd::read(oom.as_fd(), &mut count).map_err(step_error("read the OOM event counter"))?;
        }
        if ended {
            return Ok(0);
        }
        // Check the counter too, because the event also fires when the cgroup is removed, and v2 has no event.
        let now = cgroup.oom_kills()?;
        if now > kills || (woken && cgroup.exists()) {
            kills = now;
            if !print_event(record, "oom", None)? {
                return Ok(0);
            }
        }
        if Instant::now() >= next {
            next += interval;
            if !print_event(record, "stats", Some(stats(&cgroup)?))? {
                return Ok(0);
            }
        }
    }
}

/// Prints one event. Returns false if the reader has closed the pipe.
fn print_event(record: &ContainerRecord, kind: &str, data: Option<Value>) -> Result<bool, OciError> {
    let mut event = json!({ "type": kind, "id": record.id });
    if let Some(data) = data {
        event["data"] = data;
    }
    match writeln!(io::stdout(), "{event}") {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(step_error("write an event")(error)),
    }
}

/// Parses a duration such as `1m30s`, `5s` or `500ms`.
fn parse_duration(text: &str) -> Option<Duration> {
    let syntax = duration::Syntax {
        units: &["h", "m", "s", "ms", "us"],
        allows_plus: false,
    };
    syntax.parse(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (text, milliseconds) in [("5s", 5000), ("1m30s", 90_000), ("500ms", 500), ("1h", 3_600_000)] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_millis(milliseconds)),
                "{text}"
            );
        }
        for text in ["", "5", "s", "5x", "-1s", "99999999999s", "5s\u{e4}"] {
            assert_eq!(parse_duration(text), None, "{text:?}");
        }
    }
}
