//! Keeps the monitor responsive during a start that runs OCI hooks.
//!
//! While such a start waits for a hook, it runs the event loop itself. Logs, probes, signals and the fence's renewals therefore continue.
//! The start is deferred to the main loop first, so no other handler is on the stack meanwhile.

use std::io;
use std::time::Instant;

use sys::process::Termination;

use super::connection::Mode;
use super::protocol::Request;
use super::server::Server;

/// A child for whose exit a start waits.
#[derive(Debug)]
pub(super) struct AwaitedChild {
    pub(super) pid: i32,
    pub(super) termination: Option<Termination>,
}

impl Server {
    /// Whether a request must wait for the main loop. A restarted agent must not see a state that omits the starting container.
    pub(super) fn must_defer(&self, request: &Request) -> bool {
        match request {
            Request::Start { spec } | Request::Hold { spec } => {
                self.awaited.is_some() || spec.config.hooks().is_some()
            }
            Request::State { .. } => self.awaited.is_some(),
            _ => false,
        }
    }

    /// Executes the deferred requests, starting with the oldest connection.
    pub(super) fn resume_deferred(&mut self) {
        let is_deferred = |mode: &Mode| matches!(mode, Mode::Deferred(_));
        while let Some((&key, connection)) = self.connections.iter_mut().find(|(_, it)| is_deferred(&it.mode))
        {
            // Without an immediate response, the request has set another mode.
            if let Mode::Deferred(request) = std::mem::replace(&mut connection.mode, Mode::Resumed)
                && let Some(reply) = self.handle_request(key, *request)
            {
                self.set_mode(key, Mode::Requests);
                self.send_reply(key, &reply);
            }
            self.drive(key);
        }
    }

    /// Handles events until an unreaped child has exited, and reaps it. Returns `None` at the deadline.
    pub(super) fn serve_until_exit(
        &mut self,
        pid: i32,
        deadline: Instant,
    ) -> io::Result<Option<Termination>> {
        self.awaited = Some(AwaitedChild {
            pid,
            termination: None,
        });
        let result = loop {
            let now = Instant::now();
            self.tick(now);
            let termination = self.awaited.as_ref().and_then(|child| child.termination);
            if termination.is_some() || now >= deadline {
                break Ok(termination);
            }
            if let Err(error) = self.handle_events(Some(deadline)) {
                break Err(error);
            }
        };
        self.awaited = None;
        result
    }
}
