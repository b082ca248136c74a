//! A connection to systemd: through its private socket (for root) or the system bus, or through a user instance's private socket.
//! Calls are sequential, and each has a timeout.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use super::SystemdError;
use super::wire::{Message, MessageKind, PREFIX_BYTES, Writer};

/// Timeout for one response or job, as in runc.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of an authentication line. The specification leaves the limit to the bus.
const LINE_BYTES_MAX: usize = 512;
/// Maximum signals buffered while waiting for a response; at the limit, the oldest is dropped. Only JobRemoved signals are
/// buffered, one per job on the host.
const SIGNALS_MAX: usize = 256;
/// This directory exists if the host was booted with systemd (sd_booted(3)).
const BOOTED_MARKER: &str = "/run/systemd/system";
/// systemd's private socket, which speaks the D-Bus protocol directly, without a bus daemon.
const PRIVATE_SOCKET: &str = "/run/systemd/private";
const SYSTEM_BUS: &str = "/run/dbus/system_bus_socket";
/// The private socket of a user instance, relative to the session directory.
const SESSION_PRIVATE_SOCKET: &str = "systemd/private";

const SYSTEMD: &str = "org.freedesktop.systemd1";
const SYSTEMD_PATH: &str = "/org/freedesktop/systemd1";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";
const BUS: &str = "org.freedesktop.DBus";
const JOB_REMOVED: &str = "JobRemoved";

/// An authenticated connection to systemd.
#[derive(Debug)]
pub(super) struct Connection {
    stream: UnixStream,
    serial: u32,
    /// systemd's bus name, taken from its responses. Signals from other senders are ignored.
    peer: String,
    via_bus: bool,
    signals: Vec<Message>,
}

fn connection_error(action: &'static str) -> impl FnOnce(io::Error) -> SystemdError {
    move |source| SystemdError::Connection { action, source }
}

/// Maps a UID to the parent user namespace, where the user's systemd runs. Rootless podman calls the runtime as root of a user
/// namespace.
fn uid_in_parent_namespace(id: u32) -> io::Result<u32> {
    let maps = fs::read_to_string("/proc/self/uid_map")?;
    let found = maps.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().map_while(|word| word.parse::<u32>().ok());
        let (inside, outside, count) = (numbers.next()?, numbers.next()?, numbers.next()?);
        let offset = id.checked_sub(inside).filter(|offset| *offset < count)?;
        outside.checked_add(offset)
    });
    Ok(found.unwrap_or(id))
}

impl Connection {
    /// Connects to the system instance, or to the user instance with this session directory.
    pub(super) fn open(session: Option<&Path>) -> Result<Connection, SystemdError> {
        if !Path::new(BOOTED_MARKER).is_dir() {
            return Err(SystemdError::NotRunning);
        }
        let private = session.map_or(PRIVATE_SOCKET.into(), |session| {
            session.join(SESSION_PRIVATE_SOCKET)
        });
        let (stream, bus) = match UnixStream::connect(private) {
            Ok(stream) => (stream, false),
            Err(error) if session.is_some() => {
                let action = "connect to the user's systemd at systemd/private in XDG_RUNTIME_DIR";
                return Err(connection_error(action)(error));
            }
            Err(source) => match UnixStream::connect(SYSTEM_BUS) {
                Ok(stream) => (stream, true),
                Err(_) => {
                    return Err(SystemdError::Connection {
                        action: "connect to systemd at /run/systemd/private or /run/dbus/system_bus_socket",
                        source,
                    });
                }
            },
        };
        let mut connection = Connection {
            stream,
            serial: 0,
            peer: String::new(),
            via_bus: bus,
            signals: Vec::new(),
        };
        let own = nix::unistd::geteuid().as_raw();
        connection.authenticate(match session {
            Some(_) => uid_in_parent_namespace(own).map_err(connection_error("read /proc/self/uid_map"))?,
            None => own,
        })?;
        if bus {
            connection.call_bus("Hello", Writer::default())?;
            let rule =
                format!("type='signal',sender='{SYSTEMD}',interface='{MANAGER}',member='{JOB_REMOVED}'");
            connection.call_bus("AddMatch", Writer::default().string(&rule))?;
        }
        // On the bus, systemd sends job signals only if a client has subscribed. On its private socket, it always sends them.
        if bus {
            connection.call("Subscribe", Writer::default())?;
        }
        Ok(connection)
    }

    /// Authenticates with the credentials that the kernel passes to the peer (D-Bus Specification, EXTERNAL).
    fn authenticate(&mut self, uid: u32) -> Result<(), SystemdError> {
        let uid = uid.to_string();
        let hex: String = uid.bytes().map(|byte| format!("{byte:02x}")).collect();
        // Send BEGIN immediately, but send calls only after the response. systemd does not process data that it reads together
        // with BEGIN until more data arrives (sd-bus 252, whose own client starts the same way).
        let hello = format!("\0AUTH EXTERNAL {hex}\r\nBEGIN\r\n");
        self.stream
            .write_all(hello.as_bytes())
            .map_err(connection_error("authenticate to systemd"))?;
        let deadline = Instant::now() + TIMEOUT;
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            let mut byte = [0];
            self.receive(&mut byte, deadline)?;
            line.push(byte[0]);
            if line.len() > LINE_BYTES_MAX {
                break;
            }
        }
        if !line.starts_with(b"OK ") || !line.ends_with(b"\r\n") {
            let response = String::from_utf8_lossy(&line).trim().to_owned();
            return Err(SystemdError::Authentication { response });
        }
        Ok(())
    }

    fn receive(&mut self, into: &mut [u8], deadline: Instant) -> Result<(), SystemdError> {
        let mut filled = 0;
        while filled < into.len() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(SystemdError::Timeout {
                    seconds: TIMEOUT.as_secs(),
                });
            }
            let read = self
                .stream
                .set_read_timeout(Some(left))
                .and_then(|()| self.stream.read(&mut into[filled..]));
            match read {
                Ok(0) => {
                    return Err(connection_error("read from systemd")(
                        io::ErrorKind::UnexpectedEof.into(),
                    ));
                }
                Ok(count) => filled += count,
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
                    ) => {}
                Err(error) => return Err(connection_error("read from systemd")(error)),
            }
        }
        Ok(())
    }

    fn read_message(&mut self, deadline: Instant) -> Result<Message, SystemdError> {
        let mut prefix = [0; PREFIX_BYTES];
        self.receive(&mut prefix, deadline)?;
        let mut bytes = vec![0; Message::length(&prefix)?];
        bytes[..PREFIX_BYTES].copy_from_slice(&prefix);
        self.receive(&mut bytes[PREFIX_BYTES..], deadline)?;
        Ok(Message::decode(&bytes)?)
    }

    /// Calls a method of systemd's manager.
    pub(super) fn call(&mut self, member: &'static str, body: Writer) -> Result<Message, SystemdError> {
        let mut message = Message::new(MessageKind::Call).with_body(body);
        message.path = SYSTEMD_PATH.into();
        message.interface = MANAGER.into();
        message.member = member.into();
        if self.via_bus {
            message.destination = SYSTEMD.into();
        }
        let reply = self.send_and_wait(member, message)?;
        self.peer.clone_from(&reply.sender);
        Ok(reply)
    }

    fn call_bus(&mut self, member: &'static str, body: Writer) -> Result<Message, SystemdError> {
        let mut message = Message::new(MessageKind::Call).with_body(body);
        message.path = "/org/freedesktop/DBus".into();
        message.interface = BUS.into();
        message.member = member.into();
        message.destination = BUS.into();
        self.send_and_wait(member, message)
    }

    fn send_and_wait(&mut self, member: &'static str, mut message: Message) -> Result<Message, SystemdError> {
        self.serial += 1;
        message.serial = self.serial;
        self.stream
            .set_write_timeout(Some(TIMEOUT))
            .and_then(|()| self.stream.write_all(&message.encode()))
            .map_err(connection_error("send a request to systemd"))?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let answer = self.read_message(deadline)?;
            match answer.kind {
                MessageKind::Reply if answer.reply_serial == self.serial => return Ok(answer),
                MessageKind::Error if answer.reply_serial == self.serial => {
                    let text = answer.reader().string().unwrap_or_default().to_owned();
                    return Err(SystemdError::Rejected {
                        call: member,
                        name: answer.error,
                        message: text,
                    });
                }
                MessageKind::Signal if answer.member == JOB_REMOVED => {
                    if self.signals.len() >= SIGNALS_MAX {
                        self.signals.remove(0);
                    }
                    self.signals.push(answer);
                }
                // Ignore unrelated messages.
                _ => {}
            }
        }
    }

    /// Waits for a job to finish and returns its result.
    pub(super) fn wait_for_job(&mut self, job: &str) -> Result<String, SystemdError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut kept = std::mem::take(&mut self.signals).into_iter();
        loop {
            let message = match kept.next() {
                Some(message) => message,
                None => self.read_message(deadline)?,
            };
            let removed = message.kind == MessageKind::Signal
                && message.member == JOB_REMOVED
                && message.interface == MANAGER
                && message.sender == self.peer;
            if !removed {
                continue;
            }
            // JobRemoved(u id, o job, s unit, s result), org.freedesktop.systemd1(5).
            let mut body = message.reader();
            body.u32()?;
            if body.string()? == job {
                body.string()?;
                return Ok(body.string()?.to_owned());
            }
        }
    }
}
