//! A blocking monitor client for tests and tools. The agent has its own asynchronous client, built on `frame`.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use super::SOCKET;
use super::frame::{self, FrameError, HEADER_BYTES, StreamFrame};
use super::protocol::{PodState, Reply, Request};
use crate::spec::ContainerSpec;

/// An error from a monitor request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection failed.
    #[error("failed to talk to the monitor")]
    Io(#[from] io::Error),
    /// The response is malformed.
    #[error("the monitor's response is malformed")]
    Frame(#[from] FrameError),
    /// The monitor reported a failure.
    #[error("{reason}: {message}")]
    Failed {
        /// A CamelCase reason.
        reason: String,
        /// The chain of causes.
        message: String,
    },
    /// The response does not match the request.
    #[error("unexpected response from the monitor: {reply:?}")]
    Unexpected {
        /// The response.
        reply: Box<Reply>,
    },
}

/// A connection to a monitor.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
}

impl Client {
    /// Connects to the monitor of this directory.
    pub fn connect(directory: &Path) -> io::Result<Self> {
        Ok(Client {
            stream: UnixStream::connect(super::short_path(directory)?.path().join(SOCKET))?,
        })
    }

    /// Sends a request without waiting for a response. Used for `Request::Hold`, whose response follows the next request.
    pub fn send(&mut self, request: &Request) -> Result<(), ClientError> {
        let mut bytes = Vec::new();
        frame::encode_json(request, &mut bytes)?;
        Ok(self.stream.write_all(&bytes)?)
    }

    /// Sends a request and waits for the response.
    pub fn call(&mut self, request: &Request) -> Result<Reply, ClientError> {
        self.send(request)?;
        Ok(frame::decode_json(&read_frame(&mut self.stream)?)?)
    }

    fn call_expecting_done(&mut self, request: &Request) -> Result<(), ClientError> {
        match self.call(request)? {
            Reply::Done => Ok(()),
            reply => Err(reply_to_error(reply)),
        }
    }

    fn call_expecting_state(&mut self, request: &Request) -> Result<PodState, ClientError> {
        match self.call(request)? {
            Reply::State(state) => Ok(state),
            reply => Err(reply_to_error(reply)),
        }
    }

    /// Returns the pod's state as soon as its revision differs from `seen`, or after `wait`.
    pub fn state(&mut self, seen: Option<u64>, wait: Duration) -> Result<PodState, ClientError> {
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        self.call_expecting_state(&Request::State { seen, wait_ms })
    }

    /// Starts a container.
    pub fn start(&mut self, spec: ContainerSpec) -> Result<PodState, ClientError> {
        self.call_expecting_state(&Request::Start { spec: Box::new(spec) })
    }

    /// Signals a container's init process.
    pub fn signal(&mut self, id: &str, signal: i32) -> Result<(), ClientError> {
        self.call_expecting_done(&Request::Signal {
            id: id.to_owned(),
            signal,
        })
    }

    /// Kills a container.
    pub fn kill(&mut self, id: &str) -> Result<(), ClientError> {
        self.call_expecting_done(&Request::Kill { id: id.to_owned() })
    }

    /// Removes an exited container.
    pub fn remove(&mut self, id: &str) -> Result<(), ClientError> {
        self.call_expecting_done(&Request::Remove { id: id.to_owned() })
    }

    /// Runs a hook process in a container, at most once per name.
    pub fn hook(
        &mut self,
        id: &str,
        name: &str,
        args: &[&str],
        timeout_ms: Option<u64>,
    ) -> Result<PodState, ClientError> {
        self.call_expecting_state(&Request::Hook {
            id: id.to_owned(),
            name: name.to_owned(),
            args: args.iter().map(|&arg| arg.to_owned()).collect(),
            timeout_ms,
        })
    }

    /// Allows the containers of a fenced pod to run until `until_ms`, in milliseconds since boot.
    pub fn renew(&mut self, until_ms: u64) -> Result<(), ClientError> {
        self.call_expecting_done(&Request::Renew { until_ms })
    }

    /// Terminates the pod and the monitor.
    pub fn shutdown(&mut self) -> Result<(), ClientError> {
        self.call_expecting_done(&Request::Shutdown)
    }

    /// Turns this connection into the stream of an exec process or a container (`Request::Exec`, `Request::Attach`).
    pub fn stream(mut self, request: &Request) -> Result<Session, ClientError> {
        match self.call(request)? {
            Reply::Streaming => Ok(Session { stream: self.stream }),
            reply => Err(reply_to_error(reply)),
        }
    }
}

fn reply_to_error(reply: Reply) -> ClientError {
    match reply {
        Reply::Failed { reason, message } => ClientError::Failed { reason, message },
        reply => ClientError::Unexpected {
            reply: Box::new(reply),
        },
    }
}

fn read_frame(stream: &mut UnixStream) -> Result<Vec<u8>, ClientError> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let mut payload = vec![0; frame::decode_header(header)?];
    stream.read_exact(&mut payload)?;
    Ok(payload)
}

/// The stream of a process.
#[derive(Debug)]
pub struct Session {
    stream: UnixStream,
}

impl Session {
    /// Sends input or a resize. Empty input closes stdin.
    pub fn send(&mut self, frame: &StreamFrame) -> Result<(), ClientError> {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes)?;
        Ok(self.stream.write_all(&bytes)?)
    }

    /// The next frame; `StreamFrame::Exit` is the last.
    pub fn receive(&mut self) -> Result<StreamFrame, ClientError> {
        Ok(StreamFrame::decode(&read_frame(&mut self.stream)?)?)
    }

    /// Clones the handle, so that one thread can send while another receives.
    pub fn try_clone(&self) -> io::Result<Session> {
        Ok(Session {
            stream: self.stream.try_clone()?,
        })
    }
}
