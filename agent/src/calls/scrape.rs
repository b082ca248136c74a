//! The `proxy` subresource of this node: one request for a metrics endpoint, which a controller has authorized.

use agent_metrics::protocol::Response;
use agent_metrics::render::{Endpoint, NOT_FOUND};
use http::StatusCode;
use rpc::v1::proxy_output::Output;
use rpc::v1::{ProxyHead, ProxyHeader, ProxyOutput, carry_up};

use super::{CallAbort, ToClient};
use crate::kubelet::Collector;

/// The size of one frame of the body.
const CHUNK_BYTES: usize = 64 << 10;

pub(super) async fn respond(collector: &Collector, target: &str, up: &ToClient) -> Result<(), CallAbort> {
    let response = match Endpoint::parse(target) {
        Some(endpoint) => collector.respond(endpoint).await,
        None => Response::error(StatusCode::NOT_FOUND, NOT_FOUND),
    };
    let header = |name: &str, value: String| ProxyHeader {
        name: name.to_owned(),
        value: value.into_bytes(),
    };
    // With the length, a client detects a response that the end of a session has cut short.
    let length = header("content-length", response.body.len().to_string());
    let head = ProxyHead {
        status: response.status,
        headers: vec![header("content-type", response.content_type), length],
    };
    let frame = |output| carry_up::Frame::Scrape(ProxyOutput { output: Some(output) });
    up.send(frame(Output::Head(head))).await?;
    for chunk in response.body.as_bytes().chunks(CHUNK_BYTES) {
        up.send(frame(Output::Data(chunk.to_vec()))).await?;
    }
    Ok(())
}
