//! The status records that the child sends to its parent over a socket before exec.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

/// A setup step of the child. The discriminant is sent over the socket.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    EnterCgroup,
    OomScore,
    RaiseLimit,
    Affinity,
    JoinNamespace,
    MapIds,
    BecomeRoot,
    TimeNamespace,
    Clone,
    CgroupNamespace,
    Keyring,
    Signals,
    Propagation,
    Loopback,
    Hostname,
    AttachRoot,
    Target,
    InsideProc,
    NotProc,
    MakeFilesystem,
    AttachMount,
    ChangeMount,
    Console,
    Sysctl,
    Mask,
    ReadonlyPath,
    Hooks,
    Pivot,
    ReadonlyRoot,
    RootPropagation,
    Stdio,
    Label,
    Limit,
    Personality,
    Scheduler,
    IoPriority,
    MemoryPolicy,
    Directory,
    DirectoryOutside,
    Ids,
    Capabilities,
    NoNewPrivs,
    FindExecutable,
    Ready,
    Seccomp,
    CloseFds,
    Exec,
}

impl Step {
    const ALL: [Step; 47] = [
        Step::EnterCgroup,
        Step::OomScore,
        Step::RaiseLimit,
        Step::Affinity,
        Step::JoinNamespace,
        Step::MapIds,
        Step::BecomeRoot,
        Step::TimeNamespace,
        Step::Clone,
        Step::CgroupNamespace,
        Step::Keyring,
        Step::Signals,
        Step::Propagation,
        Step::Loopback,
        Step::Hostname,
        Step::AttachRoot,
        Step::Target,
        Step::InsideProc,
        Step::NotProc,
        Step::MakeFilesystem,
        Step::AttachMount,
        Step::ChangeMount,
        Step::Console,
        Step::Sysctl,
        Step::Mask,
        Step::ReadonlyPath,
        Step::Hooks,
        Step::Pivot,
        Step::ReadonlyRoot,
        Step::RootPropagation,
        Step::Stdio,
        Step::Label,
        Step::Limit,
        Step::Personality,
        Step::Scheduler,
        Step::IoPriority,
        Step::MemoryPolicy,
        Step::Directory,
        Step::DirectoryOutside,
        Step::Ids,
        Step::Capabilities,
        Step::NoNewPrivs,
        Step::FindExecutable,
        Step::Ready,
        Step::Seccomp,
        Step::CloseFds,
        Step::Exec,
    ];
}

/// A failed step, with the index of the affected object and the errno.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StepFailure {
    pub(crate) step: Step,
    pub(crate) index: u32,
    pub(crate) errno: i32,
}

/// Attaches the step and index to the error of a failed call.
pub(crate) fn in_step<T>(step: Step, index: usize, result: io::Result<T>) -> Result<T, StepFailure> {
    result.map_err(|error| StepFailure {
        step,
        index: index as u32,
        errno: error.raw_os_error().unwrap_or(EIO),
    })
}

const EIO: i32 = nix::errno::Errno::EIO as i32;

/// A message from the child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusRecord {
    /// The intermediate child has spawned the container's process with this PID and exits.
    Pid(i32),
    /// The namespaces exist and the root is not yet entered, so hooks can run. The parent replies with one byte.
    Hooks,
    /// Setup is complete and the process waits to be released.
    Ready,
    /// The seccomp listener is attached to this message.
    Listener,
    /// The next call is exec.
    Exec,
    /// A step failed and the child exits.
    Failed(StepFailure),
}

/// Maximum wait for the next record from a pod's process. Another process in its PID namespace may send it SIGSTOP, which must
/// not block the pod's monitor forever.
pub(crate) const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

/// Bytes of a record: kind, step, two unused, then two little-endian numbers.
const RECORD_BYTES: usize = 12;

impl StatusRecord {
    fn encode(self) -> [u8; RECORD_BYTES] {
        let (kind, step, first, second) = match self {
            StatusRecord::Pid(pid) => (1, 0, pid as u32, 0),
            StatusRecord::Hooks => (2, 0, 0, 0),
            StatusRecord::Ready => (3, 0, 0, 0),
            StatusRecord::Exec => (4, 0, 0, 0),
            StatusRecord::Listener => (6, 0, 0, 0),
            StatusRecord::Failed(failure) => (5, failure.step as u8, failure.index, failure.errno as u32),
        };
        let mut bytes = [0; RECORD_BYTES];
        bytes[0] = kind;
        bytes[1] = step;
        bytes[4..8].copy_from_slice(&first.to_le_bytes());
        bytes[8..12].copy_from_slice(&second.to_le_bytes());
        bytes
    }

    fn decode(bytes: [u8; RECORD_BYTES]) -> Option<StatusRecord> {
        let first = u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
        let second = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
        Some(match bytes[0] {
            1 => StatusRecord::Pid(first as i32),
            2 => StatusRecord::Hooks,
            3 => StatusRecord::Ready,
            4 => StatusRecord::Exec,
            6 => StatusRecord::Listener,
            5 => StatusRecord::Failed(StepFailure {
                step: *Step::ALL.get(usize::from(bytes[1]))?,
                index: first,
                errno: second as i32,
            }),
            _ => return None,
        })
    }

    pub(crate) fn send(self, socket: BorrowedFd<'_>) -> io::Result<()> {
        sys::socket::send(socket, &self.encode())
    }

    /// Sends the record with a descriptor.
    pub(crate) fn send_with_fd(self, socket: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
        sys::socket::send_fds(socket, &self.encode(), &[fd])
    }

    /// Receives the next record and its descriptor, if any. Returns `None` when all copies of the peer socket are closed.
    pub(crate) fn receive(socket: BorrowedFd<'_>) -> io::Result<Option<(StatusRecord, Option<OwnedFd>)>> {
        let mut bytes = [0; RECORD_BYTES];
        match sys::socket::recv_fds(socket, &mut bytes)? {
            (0, _) => Ok(None),
            (RECORD_BYTES, mut fds) => Self::decode(bytes)
                .map(|record| Some((record, fds.pop())))
                .ok_or_else(|| io::ErrorKind::InvalidData.into()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Like `receive`, with the timeout `timeout` (`None`: no timeout).
    pub(crate) fn receive_with_timeout(
        socket: BorrowedFd<'_>,
        timeout: Option<Duration>,
    ) -> io::Result<Option<(StatusRecord, Option<OwnedFd>)>> {
        match sys::fd::wait_readable(socket, timeout)? {
            true => Self::receive(socket),
            false => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn status_records_round_trip() {
        for (number, step) in Step::ALL.into_iter().enumerate() {
            assert_eq!(step as usize, number, "the table is in the order of the enum");
            let record = StatusRecord::Failed(StepFailure {
                step,
                index: 7,
                errno: 13,
            });
            assert_eq!(StatusRecord::decode(record.encode()), Some(record));
        }
        for record in [
            StatusRecord::Pid(4711),
            StatusRecord::Hooks,
            StatusRecord::Ready,
            StatusRecord::Exec,
        ] {
            assert_eq!(StatusRecord::decode(record.encode()), Some(record));
        }
        assert_eq!(StatusRecord::decode([9; RECORD_BYTES]), None);
    }

    #[test]
    fn receive_times_out_without_a_record() {
        let (ours, theirs) = sys::socket::seqpacket_pair().unwrap();
        let timeout = Some(Duration::from_millis(10));
        let error = StatusRecord::receive_with_timeout(ours.as_fd(), timeout).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        StatusRecord::Exec.send(theirs.as_fd()).unwrap();
        let received = StatusRecord::receive_with_timeout(ours.as_fd(), timeout).unwrap();
        assert!(matches!(received, Some((StatusRecord::Exec, None))));
    }
}
