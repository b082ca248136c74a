//! A start in two steps: the container is built while its pod's network is, and its program runs once the asker says so.
//!
//! The monitor does nothing else meanwhile. So it holds only where nothing else needs it: no container's output, no fence.

use std::time::Duration;

use super::connection::Connection;
use super::frame;
use super::protocol::{Reply, Request};
use super::request::failed;
use super::server::Server;

/// Reason of a held start that did not come about, by no fault of the container: `Request::Start` may follow.
pub const NOT_RELEASED: &str = "NotReleased";
/// Longest that a container is held. Signals, and whoever else asks, wait as long.
const HELD_MAX: Duration = Duration::from_secs(5);

impl Server {
    pub(super) fn refuse_hold(&self) -> Option<Reply> {
        let is_needed = !self.containers.is_empty() || self.fence.is_some();
        is_needed.then(|| {
            failed(
                NOT_RELEASED,
                "only the first container of a pod without a fence is held",
            )
        })
    }
}

/// Waits for `Request::Release`; anything else gives the container up.
pub(super) fn released(asker: Option<&mut Connection>) -> Result<(), String> {
    let word = asker
        .ok_or("who held the container has left")?
        .frame_within(HELD_MAX);
    let word = word.map_err(|error| format!("the container was not released: {error}"))?;
    match frame::decode_json(&word) {
        Ok(Request::Release) => Ok(()),
        _ => Err("the container was not released: something else was asked".to_owned()),
    }
}
