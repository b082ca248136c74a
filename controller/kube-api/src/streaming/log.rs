//! A container's log over a WebSocket, for browsers (Kubernetes, apimachinery/pkg/util/httpstream/wsstream/stream.go).

use std::pin::pin;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt;
use http::header::SEC_WEBSOCKET_KEY;
use http::{Request, Response};
use http_body_util::BodyDataStream;
use tonic::body::Body;

use crate::LOG_TARGET;
use crate::failure::Failure;
use crate::streaming::upgrade::{Negotiated, Outgoing};

/// Sends each chunk as a text message in base64. The other protocols send binary messages.
const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";
const PROTOCOLS: [&str; 3] = ["binary.k8s.io", BASE64_PROTOCOL, ""];
/// The time that the client gets to close after the end of the log. Closing the connection at once would lose the last output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the body of `response` as WebSocket messages if the client requested that, and otherwise returns the response.
pub(crate) fn upgrade_if_requested(
    mut request: Request<Body>,
    response: Response<Body>,
) -> Result<Response<Body>, Failure> {
    if !request.headers().contains_key(SEC_WEBSOCKET_KEY) {
        return Ok(response);
    }
    let negotiated = Negotiated::from_headers(request.headers(), "log", &PROTOCOLS, &[])?;
    let (upgraded, switching) = (hyper::upgrade::on(&mut request), negotiated.response());
    tokio::spawn(async move {
        let Ok(upgraded) = upgraded.await else {
            return tracing::debug!(target: LOG_TARGET, "a client disconnected before its log started");
        };
        let (mut incoming, outgoing) = negotiated.split(upgraded);
        let mut receiving = pin!(async move { while incoming.next().await.is_some() {} });
        let is_open = tokio::select! {
            () = &mut receiving => false,
            is_open = send_log(response.into_body(), &outgoing, negotiated.protocol) => is_open,
        };
        if is_open && outgoing.close().await && tokio::time::timeout(CLOSE_TIMEOUT, receiving).await.is_err()
        {
            tracing::debug!(target: LOG_TARGET, "a client did not close its log");
        }
    });
    Ok(switching)
}

/// Returns whether the whole log was sent. After a failure the connection is dropped without a close frame, so the client notices it.
async fn send_log(log: Body, outgoing: &Outgoing, protocol: &str) -> bool {
    let mut chunks = BodyDataStream::new(log);
    while let Some(chunk) = chunks.next().await {
        let is_sent = match chunk {
            Ok(chunk) if protocol == BASE64_PROTOCOL => outgoing.send_text(&STANDARD.encode(chunk)).await,
            Ok(chunk) => outgoing.send(&chunk).await,
            Err(status) => {
                tracing::debug!(target: LOG_TARGET, %status, "a log broke off");
                false
            }
        };
        if !is_sent {
            return false;
        }
    }
    true
}
