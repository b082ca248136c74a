//! A pod's first container, which its monitor builds while the network is attached (`Request::Hold`). Its program runs when the plan says so.

use runtime::monitor::NOT_RELEASED;
use runtime::monitor::protocol::{HOLDS, PodState, Request};
use runtime::seccomp::DEFAULT_EDITION;

use super::actor::{Actor, Monitor, Trouble};
use super::monitor::{Client, MonitorError};
use super::prepare::Prepared;

/// The monitor gives the container up when this is dropped, as it is with an agent that dies.
#[derive(Debug)]
pub(super) struct Hold(Client);

impl Hold {
    /// What a start would have answered.
    pub(super) async fn release(mut self) -> Result<PodState, MonitorError> {
        self.0.state_after(&Request::Release).await
    }
}

/// Whether the monitor gave up by itself, as it does after some seconds: an ordinary start is to follow.
pub(super) fn has_lapsed(answer: &Result<PodState, MonitorError>) -> bool {
    matches!(answer, Err(MonitorError::Failed { reason, .. }) if reason == NOT_RELEASED)
}

impl Actor {
    /// Whether its monitor would hold a container.
    fn can_hold(&self) -> bool {
        let Monitor::Up {
            state, keeper: None, ..
        } = &self.monitor
        else {
            return false;
        };
        state.version >= HOLDS && state.seccomp_edition == DEFAULT_EDITION && state.containers.is_empty()
    }

    /// Prepares a container and has its monitor begin with it, if that can hold one. Where it can't be asked, an ordinary start will tell why.
    pub(super) async fn hold(&mut self, index: usize) -> Result<(), Trouble> {
        if !self.can_hold() {
            return Ok(());
        }
        self.ahead = self.prepare(index).await?;
        let Some(Prepared { made: Ok(made), .. }) = &mut self.ahead else {
            return Ok(());
        };
        // A monitor opens our descriptors by their numbers. Where a hold is given up it may do so after they were closed, and find
        // another pod's files under them.
        if !made.built.held.is_empty() {
            return Ok(());
        }
        let spec = Box::new(made.built.spec.clone());
        let ask = async {
            let mut client = Client::connect(&self.paths.monitor).await?;
            client.tell(&Request::Hold { spec }).await.map(|()| Hold(client))
        };
        match ask.await {
            Ok(hold) => made.hold = Some(hold),
            Err(error) => tracing::debug!(uid = self.uid, %error, "a container is not built ahead"),
        }
        Ok(())
    }

    /// What was prepared does not start. The next attempt removes its files, so its monitor has to be done with them.
    pub(super) async fn forgo(&mut self) {
        let Some(hold) = self.ahead.take().and_then(|ahead| ahead.made.ok()?.hold) else {
            return;
        };
        // The answer comes when nothing of the container is left in the kernel.
        if let Err(error) = hold.0.leave().await {
            // Its watcher tells of a monitor that is gone.
            tracing::warn!(uid = self.uid, %error, "a monitor did not say that it gave a container up");
        }
    }
}
