//! A pod's first container, which its monitor builds while the network is attached (`Request::Hold`). Its program runs when the plan says so.

use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use runtime::monitor::NOT_RELEASED;
use runtime::monitor::protocol::{HOLDS, PodState, Request};
use runtime::monitor::{client, frame};
use runtime::seccomp::DEFAULT_EDITION;
use runtime::spec::ContainerSpec;

use super::actor::{Actor, Monitor};
use super::monitor::{Client, MonitorError};

/// A monitor without containers has nothing to do but to read.
const WRITE_WAIT: Duration = Duration::from_secs(5);

/// The monitor gives the container up when this is dropped, as it is with an agent that dies.
#[derive(Debug)]
pub(super) struct Hold(UnixStream);

impl Hold {
    /// By a worker: the actors' thread is in the kernel for the network meanwhile. None where the monitor can't be asked, which an
    /// ordinary start will then tell.
    pub(super) fn ask(directory: &Path, spec: &ContainerSpec) -> Option<Self> {
        let ask = || -> Result<Self, MonitorError> {
            let mut stream = UnixStream::from(client::Client::connect(directory)?);
            let (spec, mut bytes) = (Box::new(spec.clone()), Vec::new());
            frame::encode_json(&Request::Hold { spec }, &mut bytes)?;
            stream.set_write_timeout(Some(WRITE_WAIT))?;
            stream.write_all(&bytes)?;
            Ok(Self(stream))
        };
        let held =
            ask().inspect_err(|error| tracing::debug!(spec.id, %error, "a container is not built ahead"));
        held.ok()
    }

    /// What a start would have answered.
    pub(super) async fn release(self) -> Result<PodState, MonitorError> {
        Client::of(self.0)?.state_after(&Request::Release).await
    }

    /// Returns when nothing of the container is left in the kernel.
    async fn give_up(self) -> Result<(), MonitorError> {
        self.0.shutdown(Shutdown::Write)?;
        Client::of(self.0)?.answer().await.map(drop)
    }
}

/// Whether the monitor gave up by itself, as it does after some seconds: an ordinary start is to follow.
pub(super) fn has_lapsed(answer: &Result<PodState, MonitorError>) -> bool {
    matches!(answer, Err(MonitorError::Failed { reason, .. }) if reason == NOT_RELEASED)
}

impl Actor {
    /// Whether its monitor would hold a container, as that is prepared.
    pub(super) fn can_hold(&self) -> bool {
        let Monitor::Up {
            state, keeper: None, ..
        } = &self.monitor
        else {
            return false;
        };
        state.version >= HOLDS && state.seccomp_edition == DEFAULT_EDITION && state.containers.is_empty()
    }

    /// What was prepared does not start. The next attempt removes its files, so its monitor has to be done with them.
    pub(super) async fn forgo(&mut self) {
        let Some(hold) = self.ahead.take().and_then(|ahead| ahead.made.ok()?.hold) else {
            return;
        };
        if let Err(error) = hold.give_up().await {
            // Its watcher tells of a monitor that is gone.
            tracing::warn!(uid = self.uid, %error, "a monitor did not say that it gave a container up");
        }
    }
}
