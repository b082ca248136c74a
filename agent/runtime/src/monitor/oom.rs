//! OOM kills: finds the victim's name in the kernel log (the cgroup only counts kills), and emulates group kills on cgroup v1.

use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use super::poller::{FdOwner, Poller};
use crate::cgroup::{Cgroup, CgroupError};

/// How long to poll for a kill after an OOM event. v1 sends the event before the kill, and may print to a slow console in
/// between.
const POLL_DURATION: Duration = Duration::from_secs(10);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Emulates v2's memory.oom.group on v1: kills the whole container after the kernel kills one process. v1 sends no event for a
/// host-wide OOM kill.
#[derive(Debug)]
pub(super) struct OomGroupEmulator {
    event: OwnedFd,
    token: u64,
    /// The time of the next poll, and the time to stop polling.
    polling: Option<(Instant, Instant)>,
}

impl OomGroupEmulator {
    /// Watches a descriptor from `Cgroup::oom_events`.
    pub(super) fn new(event: OwnedFd, member: FdOwner, watch: &mut Poller) -> io::Result<Self> {
        let token = watch.add(event.as_fd(), member)?;
        Ok(OomGroupEmulator {
            event,
            token,
            polling: None,
        })
    }

    /// Handles an OOM event by starting to poll.
    pub(super) fn handle_event(&mut self, now: Instant) -> io::Result<()> {
        sys::fd::read(self.event.as_fd(), &mut [0; 8])?;
        self.polling = Some((now, now + POLL_DURATION));
        Ok(())
    }

    pub(super) fn next_poll_at(&self) -> Option<Instant> {
        self.polling.map(|(next, _)| next)
    }

    /// Polls if a poll is due. Returns true once the container's processes have been killed.
    pub(super) fn poll(&mut self, cgroup: &Cgroup, now: Instant) -> Result<bool, CgroupError> {
        let Some((next, until)) = self.polling.filter(|(next, _)| now >= *next) else {
            return Ok(false);
        };
        if cgroup.oom_kills()? > 0 {
            self.polling = None;
            cgroup.kill()?;
            return Ok(true);
        }
        self.polling = Some((next.max(now) + POLL_INTERVAL, until)).filter(|_| now < until);
        Ok(false)
    }

    pub(super) fn close(self, watch: &mut Poller) {
        watch.remove(self.event.as_fd(), self.token);
    }
}

/// Maximum size of a /dev/kmsg record (the kernel's CONSOLE_EXT_LOG_MAX). A read into a smaller buffer fails.
const RECORD_BYTES_MAX: usize = 8 << 10;
/// Maximum records to scan, so that a log flood cannot block the monitor. The default ring buffer holds fewer.
const RECORDS_MAX: usize = 20_000;

/// Name of the process that the kernel last killed in `cgroup` (a path below the hierarchy's root) or below it.
pub(super) fn find_victim(cgroup: &Path) -> io::Result<Option<String>> {
    let mut log = OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open("/dev/kmsg")?;
    let mut record = vec![0; RECORD_BYTES_MAX];
    let mut name = None;
    for _ in 0..RECORDS_MAX {
        match log.read(&mut record) {
            Ok(0) => break,
            Ok(count) => {
                let text = String::from_utf8_lossy(&record[..count]);
                if let Some(found) = parse_victim(&text, cgroup) {
                    name = Some(found.to_owned());
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            // Records were overwritten during the scan. The next read continues with the oldest remaining one.
            Err(error) if error.raw_os_error() == Some(nix::libc::EPIPE) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(name)
}

/// Parses a record such as `oom-kill:constraint=CONSTRAINT_MEMCG,...,oom_memcg=/a,task_memcg=/a/b,task=name,pid=7,uid=0`
/// (mm/oom_kill.c, dump_oom_summary). The name may contain commas, so its end is found from the right.
fn parse_victim<'a>(record: &'a str, cgroup: &Path) -> Option<&'a str> {
    let (_, text) = record.split_once("oom-kill:constraint=")?;
    let (_, rest) = text.split_once(",task_memcg=")?;
    let (group, rest) = rest.split_once(",task=")?;
    let (name, _) = rest.rsplit_once(",pid=")?;
    Path::new(group).starts_with(cgroup).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: &str = "4,812,5,-;oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=/,mems_allowed=0,\
        oom_memcg=/bulkhead/pod-1/web,task_memcg=/bulkhead/pod-1/web,task=a,b,pid=77,uid=100000\n";

    #[test]
    fn victim_is_reported_only_for_the_matching_cgroup() {
        assert_eq!(
            parse_victim(RECORD, Path::new("/bulkhead/pod-1/web")),
            Some("a,b")
        );
        assert_eq!(parse_victim(RECORD, Path::new("/bulkhead/pod-1")), Some("a,b"));
        assert_eq!(parse_victim(RECORD, Path::new("/bulkhead/pod-1/we")), None);
        assert_eq!(
            parse_victim("6,1,2,-;eth0: link up\n", Path::new("/bulkhead")),
            None
        );
    }
}
