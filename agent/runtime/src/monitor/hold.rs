//! A two-step start: the container is created while the pod's network is being set up, and its program runs when the client
//! releases it.
//!
//! The monitor blocks during the hold. It therefore accepts a hold only if the pod has no other container and no fence.

use std::time::Duration;

use super::connection::Connection;
use super::frame;
use super::protocol::{Reply, Request};
use super::request::failure_reply;
use super::server::Server;

/// Failure reason for a held start that was abandoned through no fault of the container. The client may retry with
/// `Request::Start`.
pub const NOT_RELEASED: &str = "NotReleased";
/// Maximum duration of a hold. Signals and other clients wait that long too.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

impl Server {
    pub(super) fn check_hold_allowed(&self) -> Option<Reply> {
        let is_needed = !self.containers.is_empty() || self.fence.is_some();
        is_needed.then(|| {
            failure_reply(
                NOT_RELEASED,
                "only the first container of a pod without a fence can be held",
            )
        })
    }
}

/// Waits for `Request::Release`. Any other event aborts the start.
pub(super) fn wait_for_release(client: Option<&mut Connection>) -> Result<(), Box<dyn std::error::Error>> {
    let payload = client
        .ok_or("the client that held the container has disconnected")?
        .wait_for_frame(HOLD_TIMEOUT);
    let payload = payload.map_err(|error| format!("the container was not released: {error}"))?;
    match frame::decode_json(&payload) {
        Ok(Request::Release) => Ok(()),
        _ => Err("the container was not released: the client sent a different request".into()),
    }
}
