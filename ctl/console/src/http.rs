//! The HTTP server.
//!
//! | request | credential | response |
//! |---|---|---|
//! | `POST /api/session` | a sign-in code | the token |
//! | `GET /api/session` | the token | 204 |
//! | `GET /api/socket` | the token, as a subprotocol | a WebSocket |
//! | `GET /assets/FILE` | | the file |
//! | any other `GET` | | `index.html`, whose script selects the page |
//!
//! No response except the WebSocket contains data of the cluster, and no request has a body.

mod assets;
mod guard;
mod peer;
mod sign_in;

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use self::assets::Assets;
use self::guard::Rejection;
use self::sign_in::{Redeemed, SignIn};
use crate::methods::Backend;
use crate::{Notice, socket};

/// Concurrent HTTP connections. A browser opens six. Further connections wait in the listen queue.
const CONNECTIONS_MAX: usize = 128;
/// Concurrent WebSockets. Each tab has one.
const SOCKETS_MAX: usize = 64;
/// The size limit of a request's head. Browsers add the cookies of every other server on localhost.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// An idle connection, or one with an incomplete head, is closed after this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after `accept` has failed, which usually means that the process has no free file descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The WebSocket subprotocol. The browser offers the token as a second one, because its WebSocket API cannot set headers.
const PROTOCOL: &str = "bulkhead.v1";

type Reply = Response<Full<Bytes>>;

pub(crate) struct Server {
    pub(crate) port: u16,
    assets: Assets,
    sign_in: RefCell<SignIn>,
    sockets: Arc<Semaphore>,
    backend: Rc<Backend>,
    notify: Box<dyn Fn(Notice)>,
}

impl Server {
    pub(crate) fn new(port: u16, backend: Backend, notify: Box<dyn Fn(Notice)>) -> io::Result<Self> {
        Ok(Self {
            port,
            assets: Assets::embedded(),
            sign_in: RefCell::new(SignIn::new()?),
            sockets: Arc::new(Semaphore::new(SOCKETS_MAX)),
            backend: Rc::new(backend),
            notify,
        })
    }

    pub(crate) fn link(&self) -> String {
        self.link_with(self.sign_in.borrow().code())
    }

    pub(crate) fn launch_link(&self) -> io::Result<String> {
        Ok(self.link_with(&self.sign_in.borrow_mut().issue_launch_code(Instant::now())?))
    }

    /// The host is an address, because another user can listen on the same port of ::1, which is also `localhost`.
    fn link_with(&self, code: &str) -> String {
        format!("http://127.0.0.1:{}/#code={code}", self.port)
    }

    pub(crate) async fn serve(self: Rc<Self>, listener: TcpListener) -> Infallible {
        spawn_local(self.backend.clone().monitor_cluster());
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let slot = slots
                .clone()
                .acquire_owned()
                .await
                .expect("the semaphore is never closed");
            let accepted = listener.accept().await;
            // Without TCP_NODELAY, the echo of a key in a terminal would wait for an acknowledgement.
            match accepted.and_then(|(stream, peer)| stream.set_nodelay(true).map(|()| (stream, peer))) {
                Ok((stream, peer)) => {
                    let server = self.clone();
                    spawn_local(async move {
                        server.serve_connection(stream, peer).await;
                        drop(slot);
                    });
                }
                Err(error) => {
                    self.warn(format!("failed to accept a connection: {error}"));
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn serve_connection(self: Rc<Self>, stream: TcpStream, peer: std::net::SocketAddr) {
        let service = service_fn(|request: Request<hyper::body::Incoming>| {
            let reply = self.respond(request.map(drop), &|| peer::is_same_user(peer, self.port));
            std::future::ready(Ok::<_, Infallible>(reply))
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        // Every other error is the client's: it disconnected, timed out, or has received a 400 for a malformed request.
        if let Err(error) = connection.await
            && error.is_user()
        {
            self.warn(format!("failed to serve {peer}: {error}"));
        }
    }

    fn respond(self: &Rc<Self>, request: Request<()>, is_same_user: &dyn Fn() -> io::Result<bool>) -> Reply {
        let routed = guard::check(&request).and_then(|()| self.route(request, is_same_user));
        let mut reply = routed.unwrap_or_else(|Rejection(status, message)| text(status, message));
        guard::add_security_headers(reply.headers_mut());
        reply
    }

    fn route(
        self: &Rc<Self>,
        request: Request<()>,
        is_same_user: &dyn Fn() -> io::Result<bool>,
    ) -> Result<Reply, Rejection> {
        let bearer = guard::header(&request, "authorization").and_then(|value| value.strip_prefix("Bearer "));
        match (request.method(), request.uri().path()) {
            (&Method::POST, "/api/session") => self.redeem(bearer.unwrap_or_default(), is_same_user),
            (&Method::GET, "/api/session") => {
                self.authenticate(bearer)?;
                Ok(text(StatusCode::NO_CONTENT, ""))
            }
            (&Method::GET, "/api/socket") => self.upgrade(request),
            (&Method::GET | &Method::HEAD, _) => self.assets.respond(&request),
            _ => Err(Rejection(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")),
        }
    }

    fn authenticate(&self, token: Option<&str>) -> Result<(), Rejection> {
        match token.is_some_and(|token| self.sign_in.borrow().is_token(token)) {
            true => Ok(()),
            false => Err(Rejection::SIGNED_OUT),
        }
    }

    fn redeem(&self, code: &str, is_same_user: &dyn Fn() -> io::Result<bool>) -> Result<Reply, Rejection> {
        let redeemed = self
            .sign_in
            .borrow_mut()
            .redeem(code, Instant::now(), is_same_user);
        match redeemed {
            Ok(Redeemed::Link) => (self.notify)(Notice::Link(self.link())),
            Ok(Redeemed::LaunchCode) => {}
            Ok(Redeemed::Nothing) => return Err(Rejection::SIGNED_OUT),
            Err(error) => {
                self.warn(format!("failed to sign a browser in: {error}"));
                return Err(Rejection::SIGNED_OUT);
            }
        }
        Ok(text(StatusCode::OK, self.sign_in.borrow().token()))
    }

    /// Performs the opening handshake of RFC 6455, 4.2.
    fn upgrade(self: &Rc<Self>, request: Request<()>) -> Result<Reply, Rejection> {
        let protocols = guard::header(&request, "sec-websocket-protocol").unwrap_or_default();
        self.authenticate(
            protocols
                .split(',')
                .find_map(|name| name.trim().strip_prefix("token.")),
        )?;
        let key = guard::header(&request, "sec-websocket-key")
            .filter(|_| guard::header(&request, "sec-websocket-version") == Some("13"))
            .ok_or(Rejection(
                StatusCode::BAD_REQUEST,
                "expected a WebSocket handshake",
            ))?;
        let accept = tungstenite::handshake::derive_accept_key(key.as_bytes());
        let too_many = Rejection(
            StatusCode::SERVICE_UNAVAILABLE,
            "too many tabs are open; close one",
        );
        let slot = self.sockets.clone().try_acquire_owned().map_err(|_| too_many)?;
        let server = self.clone();
        spawn_local(async move {
            // The upgrade fails only if the browser disconnects first.
            if let Ok(stream) = hyper::upgrade::on(request).await
                && let Err(error) = socket::serve(TokioIo::new(stream), server.backend.clone()).await
            {
                server.warn(format!("closed the connection of a tab: {error}"));
            }
            drop(slot);
        });
        let headers = [
            ("connection", "upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-protocol", PROTOCOL),
            ("sec-websocket-accept", &accept),
        ];
        Ok(reply(StatusCode::SWITCHING_PROTOCOLS, &headers, Bytes::new()))
    }

    fn warn(&self, message: String) {
        (self.notify)(Notice::Warning(message));
    }
}

fn text(status: StatusCode, body: &str) -> Reply {
    let headers = [
        ("content-type", "text/plain; charset=utf-8"),
        ("cache-control", "no-store"),
    ];
    reply(status, &headers, Bytes::copy_from_slice(body.as_bytes()))
}

fn reply(status: StatusCode, headers: &[(&'static str, &str)], body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body));
    *reply.status_mut() = status;
    for (name, value) in headers {
        let value = HeaderValue::from_str(value).expect("header values are constants, hex or base64");
        reply
            .headers_mut()
            .insert(header::HeaderName::from_static(name), value);
    }
    reply
}

#[cfg(test)]
mod tests;
