//! Upgrades a request to a bidirectional stream: WebSocket, or SPDY as kubectl uses before 1.30 (commands) and 1.31 (port forwarding).

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Mutex;
use tonic::body::Body;

use crate::failure::{self, Failure};
use crate::streaming::websocket::{self, Message, Reader};

/// The `Upgrade` header of a SPDY client.
const SPDY: &str = "SPDY/3.1";
/// Negotiates the protocol on SPDY streams. The client sends one header for each protocol that it offers.
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// The size of one read.
const READ_BYTES: usize = 32 << 10;
/// The time for the closing handshake, after which the server shuts down its side of the connection.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a client then has to read the socket's buffers, which hold several MiB.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60 * 60);

type Socket = TokioIo<Upgraded>;

/// The negotiated transport and protocol.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Negotiated {
    pub(crate) protocol: &'static str,
    /// The `Sec-WebSocket-Accept` value for a WebSocket. None: SPDY runs directly on the connection.
    accept: Option<String>,
}

impl Negotiated {
    /// Picks the first protocol that the client also offers, from the list for its transport. The empty name accepts a client that
    /// offers none.
    pub(crate) fn from_headers(
        headers: &HeaderMap<HeaderValue>,
        what: &str,
        over_socket: &[&'static str],
        over_spdy: &[&'static str],
    ) -> Result<Self, Failure> {
        let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let upgrade = header(UPGRADE).unwrap_or_default();
        let (accept, offers, supported) = match header(SEC_WEBSOCKET_KEY) {
            Some(key) if upgrade.eq_ignore_ascii_case("websocket") => (
                Some(websocket::accept_key(key)),
                SEC_WEBSOCKET_PROTOCOL,
                over_socket,
            ),
            _ if upgrade.eq_ignore_ascii_case(SPDY) => (None, STREAM_PROTOCOL, over_spdy),
            _ => {
                return Err(failure::bad_request(format!(
                    "{what} needs an upgrade to WebSocket or SPDY, and the request has none"
                )));
            }
        };
        let offers = headers
            .get_all(offers)
            .iter()
            .filter_map(|offer| offer.to_str().ok());
        let offers: Vec<&str> = offers.flat_map(|offer| offer.split(',')).map(str::trim).collect();
        let protocol = supported
            .iter()
            .copied()
            .find(|protocol| offers.contains(protocol) || (protocol.is_empty() && offers.is_empty()));
        let protocol = protocol.ok_or_else(|| {
            let supported = supported.join(" or ");
            failure::bad_request(format!(
                "{what} needs the subprotocol {supported}, which the client does not offer"
            ))
        })?;
        Ok(Self { protocol, accept })
    }

    pub(crate) fn is_websocket(&self) -> bool {
        self.accept.is_some()
    }

    /// Builds the 101 response.
    pub(crate) fn response(&self) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        let protocol = HeaderValue::from_static(self.protocol);
        match &self.accept {
            Some(accept) => {
                headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
                if !protocol.is_empty() {
                    headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
                }
                if let Ok(accept) = HeaderValue::try_from(accept) {
                    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
                }
            }
            None => {
                headers.insert(UPGRADE, HeaderValue::from_static(SPDY));
                headers.insert(STREAM_PROTOCOL, protocol);
            }
        }
        response
    }

    /// Splits the upgraded connection into its two directions.
    pub(crate) fn split(&self, upgraded: Upgraded) -> (Incoming, Outgoing) {
        let (read, write) = tokio::io::split(TokioIo::new(upgraded));
        let outgoing = Outgoing {
            write: Arc::new(Mutex::new(Some(write))),
            is_websocket: self.is_websocket(),
        };
        let incoming = Incoming {
            read,
            buffer: vec![0; READ_BYTES],
            messages: self.is_websocket().then(Reader::default),
            outgoing: outgoing.clone(),
        };
        (incoming, outgoing)
    }
}

/// The input from a client.
pub(crate) struct Incoming {
    read: ReadHalf<Socket>,
    buffer: Vec<u8>,
    messages: Option<Reader>,
    /// Used to reply to pings.
    outgoing: Outgoing,
}

impl Incoming {
    /// Reads until the client disconnects.
    pub(crate) async fn discard(mut self) {
        while self.next().await.is_some() {}
    }

    /// Returns the next WebSocket message, or the next bytes of a SPDY connection. None: the client disconnected.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(messages) = &mut self.messages {
                match messages.next() {
                    Ok(Some(Message::Data(data))) => return Some(data),
                    Ok(Some(Message::Ping(data))) => {
                        if !self.outgoing.write(&websocket::encode_pong(data)).await {
                            return None;
                        }
                        continue;
                    }
                    Ok(Some(Message::Close)) => return None,
                    Ok(None) => {}
                    Err(cause) => {
                        tracing::debug!(%cause, "closing a WebSocket after a protocol error");
                        return None;
                    }
                }
            }
            let Ok(count @ 1..) = self.read.read(&mut self.buffer).await else {
                return None;
            };
            match &mut self.messages {
                Some(messages) => messages.push(&self.buffer[..count]),
                None => return Some(self.buffer[..count].to_vec()),
            }
        }
    }
}

/// The output to a client. Clones share the connection, and each writes whole messages or frames.
#[derive(Clone)]
pub(crate) struct Outgoing {
    /// None after the shutdown.
    write: Arc<Mutex<Option<WriteHalf<Socket>>>>,
    is_websocket: bool,
}

impl Outgoing {
    /// Sends a message or a frame. Returns false if the client disconnected.
    pub(crate) async fn send(&self, bytes: &[u8]) -> bool {
        match self.is_websocket {
            true => self.write(&websocket::encode_binary(bytes)).await,
            false => self.write(bytes).await,
        }
    }

    /// Sends a WebSocket text message. Returns false if the client disconnected.
    pub(crate) async fn send_text(&self, text: &str) -> bool {
        self.write(&websocket::encode_text(text)).await
    }

    /// Sends a close frame if the transport is a WebSocket.
    pub(crate) async fn close(&self) -> bool {
        !self.is_websocket || self.write(&websocket::encode_close()).await
    }

    /// Ends the output, and waits while the client reads it. The caller reads the input concurrently, and cancels this at its end.
    ///
    /// kubectl sends a ping every 5 s. A closed socket would answer with a reset, and discard the unsent output (RFC 9112, section 9.6).
    pub(crate) async fn finish(&self) {
        if !self.close().await {
            return;
        }
        tokio::time::sleep(CLOSE_TIMEOUT).await;
        let write = self.write.lock().await.take();
        if let Some(mut write) = write
            && write.shutdown().await.is_ok()
        {
            tokio::time::sleep(LINGER_TIMEOUT).await;
            tracing::debug!("a client did not close its stream");
        }
    }

    async fn write(&self, bytes: &[u8]) -> bool {
        let mut write = self.write.lock().await;
        let Some(write) = write.as_mut() else {
            return true; // only pongs follow the shutdown
        };
        write.write_all(bytes).await.is_ok() && write.flush().await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate(headers: &[(&'static str, &'static str)]) -> Result<Negotiated, u16> {
        let headers = headers.iter().map(|(name, value)| {
            let name = HeaderName::from_static(name);
            (name, HeaderValue::from_static(value))
        });
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(name, value);
        }
        Negotiated::from_headers(&map, "exec", &["v5", "v4"], &["v4"])
            .map_err(|failure| failure.code().as_u16())
    }

    #[test]
    fn preferred_common_protocol_is_negotiated() {
        let socket = [("upgrade", "WebSocket"), ("sec-websocket-key", "a")];
        let offer = |offer: &'static str| [&socket[..], &[("sec-websocket-protocol", offer)]].concat();
        let result = negotiate(&offer("v4, v5")).unwrap();
        assert_eq!((result.protocol, result.is_websocket()), ("v5", true));
        assert_eq!(negotiate(&offer("v3")), Err(400));
        assert_eq!(negotiate(&socket), Err(400));
        let spdy = [
            ("upgrade", "SPDY/3.1"),
            ("x-stream-protocol-version", "v5"),
            ("x-stream-protocol-version", "v4"),
        ];
        let result = negotiate(&spdy).unwrap();
        assert_eq!((result.protocol, result.is_websocket()), ("v4", false));
        let result = result.response();
        assert_eq!(result.headers()["upgrade"], "SPDY/3.1");
        assert_eq!(
            result
                .headers()
                .get_all("x-stream-protocol-version")
                .iter()
                .count(),
            1
        );
        assert_eq!(negotiate(&[]), Err(400));
    }
}
