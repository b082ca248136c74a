//! Has the monitor build a pod's first container while the network is being attached (`Request::Hold`). The program runs only after
//! `plan` chooses to start it.

use runtime::monitor::NOT_RELEASED;
use runtime::monitor::protocol::{HOLD_MIN_VERSION, PodState, Request};
use runtime::seccomp::DEFAULT_EDITION;

use super::prepare::PreparedRun;
use crate::pod::actor::{Actor, Monitor, StepError};
use crate::pod::monitor::{Client, MonitorError};

/// A container that the monitor has built but not started. The monitor discards it when this value is dropped or the agent dies.
#[derive(Debug)]
pub(crate) struct HeldContainer(Client);

impl HeldContainer {
    /// Starts the program, and returns the same response as an ordinary start.
    pub(crate) async fn release(mut self) -> Result<PodState, MonitorError> {
        self.0.call_expecting_state(&Request::Release).await
    }
}

/// Whether the monitor discarded the container after its timeout of a few seconds. An ordinary start must follow.
pub(crate) fn has_expired(answer: &Result<PodState, MonitorError>) -> bool {
    matches!(answer, Err(MonitorError::Failed { reason, .. }) if reason == NOT_RELEASED)
}

impl Actor {
    /// Whether the pod's monitor can hold a container.
    fn can_hold(&self) -> bool {
        let Monitor::Up {
            state, keeper: None, ..
        } = &self.monitor
        else {
            return false;
        };
        state.version >= HOLD_MIN_VERSION
            && state.seccomp_edition == DEFAULT_EDITION
            && state.containers.is_empty()
    }

    /// Prepares a container and has the monitor build it, if the monitor can hold one. If the request fails, the ordinary start
    /// reports the cause.
    pub(crate) async fn build_and_hold(&mut self, index: usize) -> Result<(), StepError> {
        if !self.can_hold() {
            return Ok(());
        }
        self.prepared = self.prepare(index).await?;
        let Some(PreparedRun { result: Ok(made), .. }) = &mut self.prepared else {
            return Ok(());
        };
        // Do not hold a container that needs the agent's descriptors. The monitor opens them by number, so after a discarded hold it could
        // open a number that the agent has already reused for another pod's files.
        if !made.built.open_fds.is_empty() {
            return Ok(());
        }
        let spec = Box::new(made.built.spec.clone());
        let ask = async {
            let mut client = Client::connect(&self.paths.monitor).await?;
            client
                .send_without_reply(&Request::Hold { spec })
                .await
                .map(|()| HeldContainer(client))
        };
        match ask.await {
            Ok(hold) => made.hold = Some(hold),
            Err(error) => {
                tracing::debug!(uid = self.uid, %error, "failed to build a container in advance")
            }
        }
        Ok(())
    }

    /// Discards the prepared container. The next attempt removes its files, so this waits until the monitor has released them.
    pub(crate) async fn discard_prepared(&mut self) {
        let Some(hold) = self.prepared.take().and_then(|ahead| ahead.result.ok()?.hold) else {
            return;
        };
        // The monitor responds after it has removed the container from the kernel.
        if let Err(error) = hold.0.close_and_read_reply().await {
            // Only log the error. The task that watches the monitor reports it if the monitor has died.
            tracing::warn!(uid = self.uid, %error, "a monitor did not confirm that it discarded a held container");
        }
    }
}
