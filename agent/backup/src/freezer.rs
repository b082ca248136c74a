//! Freezes a pod through two open files. Access to the cgroup's directory would also let a worker move and kill processes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use agent_process::frame;
use runtime::cgroup::Cgroup;

/// The time limit for a change of the state. A process in uninterruptible sleep delays a freeze.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The freezer of one cgroup.
pub struct CgroupFreezer {
    /// The cgroup version, 1 or 2.
    version: u8,
    /// The file that sets the state, and the file that reports it.
    files: [File; 2],
}

impl CgroupFreezer {
    /// Opens the files, in the agent.
    pub fn open(cgroup: &Cgroup) -> io::Result<Self> {
        let (version, directory, control, state) = match cgroup.layout().is_v2() {
            true => (2, cgroup.directories().pop(), "cgroup.freeze", "cgroup.events"),
            false => (1, cgroup.controller("freezer"), "freezer.state", "freezer.state"),
        };
        let directory = directory.ok_or_else(|| io::Error::other("the node has no freezer cgroup"))?;
        let control = File::options().write(true).open(directory.join(control))?;
        let files = [control, File::open(directory.join(state))?];
        Ok(Self { version, files })
    }

    /// Passes the files to a worker.
    pub async fn send(&self, worker: &tokio::net::UnixStream) -> io::Result<()> {
        frame::send_tag(worker, self.version, &self.files).await
    }

    pub(crate) fn receive(agent: &UnixStream) -> io::Result<Self> {
        let (version, files) = frame::blocking::receive_tag(agent)?;
        let files = frame::descriptor_pair(files)?.map(File::from);
        Ok(Self { version, files })
    }

    /// Returns when the kernel reports the new state.
    pub(crate) fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        let (command, expected) = match (self.version, frozen) {
            (1, true) => ("FROZEN", "FROZEN"),
            (1, false) => ("THAWED", "THAWED"),
            (_, true) => ("1", "frozen 1"),
            (_, false) => ("0", "frozen 0"),
        };
        let ([control, state], started) = (&self.files, Instant::now());
        while started.elapsed() < TIMEOUT {
            // v1 may stay in FREEZING when a process forked meanwhile; writing again makes it try again.
            control.write_all_at(command.as_bytes(), 0)?;
            let mut text = [0; 128];
            let length = state.read_at(&mut text, 0)?;
            if String::from_utf8_lossy(&text[..length]).contains(expected) {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}
