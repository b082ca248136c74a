//! File descriptors: pipes, eventfd, memfd, epoll, signalfd, and closing descriptors that must not be inherited.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::{cvt, cvt_int, into_owned_fd};

/// Closes every descriptor from `first` on.
pub fn close_from(first: u32) -> io::Result<()> {
    close_range(first, 0)
}

/// Closes every descriptor from `first` on, except the two in `keep`.
pub fn close_from_except(first: u32, keep: [BorrowedFd<'_>; 2]) -> io::Result<()> {
    let mut keep = keep.map(|fd| fd.as_raw_fd() as u32);
    keep.sort_unstable();
    let mut from = first;
    for number in keep {
        if number > from {
            close_between(from, number - 1, 0)?;
        }
        from = from.max(number + 1);
    }
    close_from(from)
}

/// Closes a descriptor that other code still owns. Only for a child that is about to exec.
pub fn close(fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: as in `close_between`.
    cvt_int(unsafe { libc::close(fd.as_raw_fd()) }).map(drop)
}

/// Sets close-on-exec on every descriptor from `first` on. They stay open until then, so a failed exec can still be reported.
pub fn cloexec_from(first: u32) -> io::Result<()> {
    close_range(first, libc::CLOSE_RANGE_CLOEXEC)
}

fn close_range(first: u32, flags: u32) -> io::Result<()> {
    close_between(first, u32::MAX, flags)
}

fn close_between(first: u32, last: u32, flags: u32) -> io::Result<()> {
    // SAFETY: the arguments are integers. Closing a descriptor that an OwnedFd still holds makes later calls fail with EBADF but
    // touches no memory; the caller must order its calls accordingly. Only children that are about to exec call this.
    cvt(unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) }).map(drop)
}

/// Duplicates `fd` onto `target` without close-on-exec. Intended for descriptors 0 to 2 in a child.
pub fn dup_onto(fd: BorrowedFd<'_>, target: i32) -> io::Result<()> {
    if fd.as_raw_fd() == target {
        return set_cloexec(fd, false);
    }
    // SAFETY: the arguments are integers. The child is about to exec and owns the descriptors that it overwrites.
    cvt_int(unsafe { libc::dup2(fd.as_raw_fd(), target) }).map(drop)
}

/// Duplicates onto a number of at least `min`, close-on-exec.
pub fn dup_above(fd: BorrowedFd<'_>, min: i32) -> io::Result<OwnedFd> {
    // SAFETY: the arguments are integers; the result is a new descriptor.
    into_owned_fd(libc::c_long::from(unsafe {
        libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, min)
    }))
}

/// Sets or clears close-on-exec.
pub fn set_cloexec(fd: BorrowedFd<'_>, on: bool) -> io::Result<()> {
    // SAFETY: the arguments are integers.
    cvt_int(unsafe {
        libc::fcntl(
            fd.as_raw_fd(),
            libc::F_SETFD,
            if on { libc::FD_CLOEXEC } else { 0 },
        )
    })
    .map(drop)
}

/// Sets or clears non-blocking mode.
pub fn set_nonblocking(fd: BorrowedFd<'_>, on: bool) -> io::Result<()> {
    // SAFETY: the arguments are integers.
    let flags = cvt_int(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_GETFL) })?;
    let flags = if on {
        flags | libc::O_NONBLOCK
    } else {
        flags & !libc::O_NONBLOCK
    };
    // SAFETY: the arguments are integers.
    cvt_int(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_SETFL, flags) }).map(drop)
}

/// Creates a close-on-exec pipe and returns the read end and the write end.
pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let mut ends = [0; 2];
    // SAFETY: `ends` holds the two integers that the call writes.
    cvt_int(unsafe { libc::pipe2(ends.as_mut_ptr(), libc::O_CLOEXEC) })?;
    Ok((into_owned_fd(ends[0].into())?, into_owned_fd(ends[1].into())?))
}

/// Reads once, retrying on EINTR.
pub fn read(fd: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        // SAFETY: the buffer is valid for writes of the given length.
        let ret = unsafe { libc::read(fd.as_raw_fd(), buffer.as_mut_ptr().cast(), buffer.len()) };
        match cvt(ret as libc::c_long) {
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            result => return result.map(|count| count as usize),
        }
    }
}

/// Writes once, retrying on EINTR.
pub fn write(fd: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
    loop {
        // SAFETY: the bytes outlive the call and have the given length.
        match cvt(unsafe { libc::write(fd.as_raw_fd(), bytes.as_ptr().cast(), bytes.len()) } as libc::c_long)
        {
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            result => return result.map(|count| count as usize),
        }
    }
}

/// Writes to standard error. Ignores errors, because they cannot be reported anywhere.
pub fn write_stderr(bytes: &[u8]) {
    // SAFETY: the bytes outlive the call and have the given length.
    unsafe { libc::write(2, bytes.as_ptr().cast(), bytes.len()) };
}

/// Creates a non-blocking, close-on-exec eventfd.
pub fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: the arguments are integers.
    into_owned_fd(libc::c_long::from(unsafe {
        libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK)
    }))
}

/// Creates a sealable in-memory file.
pub fn memfd(name: &CStr) -> io::Result<OwnedFd> {
    // SAFETY: the name is NUL-terminated.
    into_owned_fd(libc::c_long::from(unsafe {
        libc::memfd_create(name.as_ptr(), libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING)
    }))
}

/// Seals a memfd against writes, resizing and further seals.
pub fn seal(fd: BorrowedFd<'_>) -> io::Result<()> {
    let seals = libc::F_SEAL_SEAL | libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_WRITE;
    // SAFETY: the arguments are integers.
    cvt_int(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_ADD_SEALS, seals) }).map(drop)
}

/// A non-blocking signalfd. The signals must be blocked first.
#[derive(Debug)]
pub struct SignalFd(OwnedFd);

impl SignalFd {
    /// Watches these signals.
    pub fn new(signals: &[i32]) -> io::Result<Self> {
        let set = crate::process::sigset(signals)?;
        // SAFETY: `set` outlives the call; -1 requests a new descriptor.
        let fd = unsafe { libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) };
        into_owned_fd(fd.into()).map(SignalFd)
    }

    /// Returns the next pending signal, if any.
    pub fn next(&self) -> io::Result<Option<i32>> {
        let mut buffer = [0u8; size_of::<libc::signalfd_siginfo>()];
        match read(std::os::fd::AsFd::as_fd(&self.0), &mut buffer) {
            // struct signalfd_siginfo begins with ssi_signo, a u32 (signalfd(2)).
            Ok(count) if count == buffer.len() => {
                Ok(Some(
                    u32::from_ne_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]) as i32,
                ))
            }
            Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl std::os::fd::AsFd for SignalFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// An epoll set. The caller identifies each registered descriptor by a token.
#[derive(Debug)]
pub struct Epoll(OwnedFd);

/// A readiness event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// The token with which the descriptor was registered.
    pub token: u64,
    /// Can be read, or has hung up.
    pub readable: bool,
    /// Can be written.
    pub writable: bool,
    /// Hung up or failed.
    pub closed: bool,
}

/// Maximum events returned by one wait.
pub const EVENTS_MAX: usize = 32;

impl Epoll {
    /// An empty set.
    pub fn new() -> io::Result<Self> {
        // SAFETY: the argument is an integer.
        into_owned_fd(libc::c_long::from(unsafe {
            libc::epoll_create1(libc::EPOLL_CLOEXEC)
        }))
        .map(Epoll)
    }

    /// Registers a descriptor.
    pub fn add(&self, fd: BorrowedFd<'_>, token: u64, readable: bool, writable: bool) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, fd, token, readable, writable)
    }

    /// Changes a descriptor's interest mask.
    pub fn modify(&self, fd: BorrowedFd<'_>, token: u64, readable: bool, writable: bool) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_MOD, fd, token, readable, writable)
    }

    /// Deregisters a descriptor. Call it before closing the descriptor.
    pub fn remove(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_DEL, fd, 0, false, false)
    }

    fn control(
        &self,
        op: i32,
        fd: BorrowedFd<'_>,
        token: u64,
        readable: bool,
        writable: bool,
    ) -> io::Result<()> {
        let events = if readable {
            libc::EPOLLIN | libc::EPOLLRDHUP
        } else {
            0
        } | if writable { libc::EPOLLOUT } else { 0 };
        let mut event = libc::epoll_event {
            events: events as u32,
            u64: token,
        };
        // SAFETY: `event` outlives the call.
        cvt_int(unsafe { libc::epoll_ctl(self.0.as_raw_fd(), op, fd.as_raw_fd(), &raw mut event) }).map(drop)
    }

    /// Waits for events for at most `timeout` (`None`: no timeout). Returns no events if a signal interrupts it. Allocates.
    pub fn wait(&self, timeout: Option<Duration>) -> io::Result<Vec<Event>> {
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX];
        // SAFETY: `events` holds EVENTS_MAX entries.
        let ret = unsafe {
            libc::epoll_wait(
                self.0.as_raw_fd(),
                events.as_mut_ptr(),
                EVENTS_MAX as libc::c_int,
                timeout_ms(timeout),
            )
        };
        collect_events(&events, cvt_int(ret).map(|count| count as usize))
    }

    /// Like `wait`, but releases unused memory first. Intended for long waits.
    pub fn wait_releasing_memory(&self, timeout: Option<Duration>) -> io::Result<Vec<Event>> {
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX];
        crate::memory::release_heap_and_stack();
        let count = crate::memory::drop_code_and_wait(self.0.as_raw_fd(), &mut events, timeout_ms(timeout));
        collect_events(&events, count)
    }
}

fn timeout_ms(timeout: Option<Duration>) -> libc::c_int {
    // Round up, because a wait that returns slightly early would cause a busy loop.
    timeout.map_or(-1, |time| {
        i32::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
    })
}

fn collect_events(events: &[libc::epoll_event], count: io::Result<usize>) -> io::Result<Vec<Event>> {
    let count = match count {
        Err(error) if error.raw_os_error() == Some(libc::EINTR) => 0,
        count => count?,
    };
    Ok(events[..count]
        .iter()
        .map(|event| {
            let bits = event.events as i32;
            Event {
                token: event.u64,
                readable: bits & (libc::EPOLLIN | libc::EPOLLRDHUP | libc::EPOLLHUP | libc::EPOLLERR) != 0,
                writable: bits & libc::EPOLLOUT != 0,
                closed: bits & (libc::EPOLLHUP | libc::EPOLLERR | libc::EPOLLRDHUP) != 0,
            }
        })
        .collect())
}

impl std::os::fd::AsFd for Epoll {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Waits until `fd` is readable (for a pidfd, until the process exits). Returns false on timeout.
pub fn wait_readable(fd: BorrowedFd<'_>, timeout: Option<Duration>) -> io::Result<bool> {
    let deadline = timeout.map(|time| std::time::Instant::now() + time);
    loop {
        let left = match deadline {
            None => -1,
            Some(at) => {
                let left = at.saturating_duration_since(std::time::Instant::now());
                i32::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
            }
        };
        let mut poll = libc::pollfd {
            fd: fd.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        };
        // SAFETY: the pointer refers to one valid pollfd, matching the count.
        match cvt_int(unsafe { libc::poll(&raw mut poll, 1, left) }) {
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            Err(error) => return Err(error),
            Ok(count) => return Ok(count > 0),
        }
    }
}

/// Takes the descriptors that the service manager passed to this process (sd_listen_fds(3)), in order, and sets close-on-exec on
/// them. A second call returns none. Allocates.
pub fn take_listen_fds() -> io::Result<Vec<OwnedFd>> {
    /// The first passed descriptor (SD_LISTEN_FDS_START).
    const START: i32 = 3;
    static TAKEN: AtomicBool = AtomicBool::new(false);
    let variable = |name| std::env::var(name).ok();
    let is_ours = variable("LISTEN_PID").is_some_and(|pid| pid.parse() == Ok(std::process::id()));
    let count: i32 = variable("LISTEN_FDS")
        .and_then(|count| count.parse().ok())
        .unwrap_or(0);
    if !is_ours || TAKEN.swap(true, Ordering::Relaxed) {
        return Ok(Vec::new());
    }
    let numbers = START..START.saturating_add(count);
    let taken = numbers.map(|number| {
        // SAFETY: the arguments are integers. The call fails if the descriptor is not open.
        cvt_int(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) })?;
        // The manager opened the descriptor for this process, and only this code takes ownership, once.
        into_owned_fd(number.into())
    });
    taken.collect()
}

/// Closes a child's inherited copy of a descriptor that the parent keeps. The child must not use it afterwards.
pub fn close_inherited(fd: BorrowedFd<'_>) {
    // SAFETY: the argument is an integer. The caller is a child that never returns, so the OwnedFd behind `fd` is not dropped
    // here.
    unsafe { libc::close(fd.as_raw_fd()) };
}
