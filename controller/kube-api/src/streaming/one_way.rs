//! Sends a streamed response over a WebSocket: a container's log (Kubernetes, apimachinery/pkg/util/httpstream/wsstream/stream.go) or a
//! watch (apiserver/pkg/endpoints/handlers/watch.go, `HandleWS`). Each frame of the response's body becomes one message.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt;
use http::header::{CONTENT_TYPE, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL};
use http::{Request, Response};
use http_body_util::BodyDataStream;
use tonic::body::Body;

use crate::failure::Failure;
use crate::protobuf;
use crate::streaming::upgrade::{CLOSE_TIMEOUT, Negotiated, Outgoing};

const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";
const LOG_PROTOCOLS: [&str; 3] = ["binary.k8s.io", BASE64_PROTOCOL, ""];

/// How a frame of the body becomes a message.
#[derive(Clone, Copy)]
enum Framing {
    Binary,
    Base64Text,
    Text,
    /// Binary, without the length that precedes a protobuf event in an HTTP response.
    ProtobufEvent,
}

/// Sends a log over a WebSocket if the client requested that, and otherwise returns the response.
pub(crate) fn upgrade_log(
    request: Request<Body>,
    response: Response<Body>,
) -> Result<Response<Body>, Failure> {
    if !request.headers().contains_key(SEC_WEBSOCKET_KEY) {
        return Ok(response);
    }
    let negotiated = Negotiated::from_headers(request.headers(), "log", &LOG_PROTOCOLS, &[])?;
    let framing = match negotiated.protocol {
        BASE64_PROTOCOL => Framing::Base64Text,
        _ => Framing::Binary,
    };
    Ok(upgrade(request, negotiated, response.into_body(), framing))
}

/// Like [`upgrade_log`], for a watch.
pub(crate) fn upgrade_watch(
    mut request: Request<Body>,
    response: Response<Body>,
) -> Result<Response<Body>, Failure> {
    if !request.headers().contains_key(SEC_WEBSOCKET_KEY) {
        return Ok(response);
    }
    // A subprotocol has no effect on a watch, but a browser fails the connection unless the server confirms one of its offers.
    let offers = request.headers_mut().remove(SEC_WEBSOCKET_PROTOCOL);
    let protocol = offers.and_then(|offers| offers.to_str().ok()?.split(',').next()?.trim().parse().ok());
    let negotiated = Negotiated::from_headers(request.headers(), "watch", &[""], &[])?;
    let framing = match response.headers().get(CONTENT_TYPE) {
        Some(media_type) if media_type == protobuf::WATCH_MEDIA_TYPE => Framing::ProtobufEvent,
        _ => Framing::Text,
    };
    let mut switching = upgrade(request, negotiated, response.into_body(), framing);
    if let Some(protocol) = protocol {
        switching.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(switching)
}

fn upgrade(
    mut request: Request<Body>,
    negotiated: Negotiated,
    body: Body,
    framing: Framing,
) -> Response<Body> {
    let (upgraded, switching) = (hyper::upgrade::on(&mut request), negotiated.response());
    tokio::spawn(async move {
        let Ok(upgraded) = upgraded.await else {
            return tracing::debug!("a client disconnected before its WebSocket opened");
        };
        let (incoming, outgoing) = negotiated.split(upgraded);
        let mut is_complete = false;
        let sending = async {
            is_complete = send_body(body, &outgoing, framing).await;
            if is_complete {
                outgoing.finish().await;
            }
        };
        tokio::select! {
            () = incoming.discard() => {}
            () = sending => return,
        }
        // RFC 6455, section 5.5.1: each side sends one close frame.
        if !is_complete
            && tokio::time::timeout(CLOSE_TIMEOUT, outgoing.close())
                .await
                .is_err()
        {
            tracing::debug!("a client did not read the close frame of its WebSocket");
        }
    });
    switching
}

/// Returns whether the whole body was sent. After a failure the connection is dropped without a close frame, so the client notices it.
async fn send_body(body: Body, outgoing: &Outgoing, framing: Framing) -> bool {
    let mut chunks = BodyDataStream::new(body);
    while let Some(chunk) = chunks.next().await {
        // The chunk lives until it is written, so an unread event counts against the limits of its watch.
        let is_sent = match (&chunk, framing) {
            (Ok(chunk), Framing::Binary) => outgoing.send(chunk).await,
            (Ok(chunk), Framing::Base64Text) => outgoing.send_text(&STANDARD.encode(chunk)).await,
            (Ok(chunk), Framing::Text) => outgoing.send_text(&String::from_utf8_lossy(chunk)).await,
            (Ok(chunk), Framing::ProtobufEvent) => {
                outgoing
                    .send(chunk.get(size_of::<u32>()..).unwrap_or_default())
                    .await
            }
            (Err(status), _) => {
                tracing::debug!(%status, "a streamed response broke off");
                false
            }
        };
        if !is_sent {
            return false;
        }
    }
    true
}
