//! Bearer token authentication, and the termination of open calls whose token or certificate becomes invalid.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use host::clock::unix_now;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Request};
use hyper::body::{Body as Frames, Frame};
use identity::account_token::{AccountTokenError, Claims, check_for_audience};
use identity::authorities::Authorities;
use identity::listen::Caller;
use identity::principal::{Authenticated, Identity};
use raft::Node;
use state::State;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

/// The case-insensitive prefix of the token (RFC 6750, section 2.1).
const SCHEME: &[u8] = b"Bearer ";
/// The minimum interval between checks of an open call's token against the state. There can be thousands of such calls, and thousands of
/// changes per second.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Verifies tokens. Clones share their state.
#[derive(Clone)]
pub(crate) struct TokenVerifier {
    node: Node,
    authorities: Authorities,
}

/// A token that was valid when its call began.
#[derive(Clone)]
pub(crate) struct VerifiedToken {
    node: Node,
    claims: Arc<Claims>,
    /// The CA whose key signed the token.
    ca: String,
}

/// The interval between checks of a credential's expiry. A single timer is not enough, because the clock can be set.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// Completes with the reason when a call must be terminated.
pub(crate) type Invalidation = Pin<Box<dyn Future<Output = Status> + Send>>;

impl TokenVerifier {
    /// Creates a verifier that uses this member's state and CAs.
    pub(crate) fn new(node: Node, authorities: Authorities) -> Self {
        Self { node, authorities }
    }

    /// Returns a state that includes every acknowledged write.
    pub(crate) async fn state(&self) -> Result<State, Status> {
        self.node.read().await.map_err(Status::from)
    }

    /// Replaces the anonymous identity of a request with that of its token, and removes the token from the headers. Returns none if there
    /// is no token.
    pub(crate) async fn authenticate(
        &self,
        request: &mut Request<Body>,
    ) -> Result<Option<VerifiedToken>, Status> {
        let Some(token) = take_token(request.headers_mut())? else {
            return Ok(None);
        };
        let caller = request.extensions().get::<Caller>();
        let caller = caller.ok_or_else(|| Status::unauthenticated("no TLS connection"))?;
        if caller.authenticated.identity != Identity::Anonymous {
            return Err(Status::unauthenticated(format!(
                "the connection has the certificate of {} and the request has a bearer token: send only one of them",
                caller.authenticated.identity
            )));
        }
        let (claims, ca) = self.authorities.verify_token(&token).map_err(unauthenticated)?;
        // The signature is verified. Like RBAC, the remaining checks use every acknowledged write, so a deleted ServiceAccount is rejected
        // at once.
        let state = self.state().await?;
        let now = unix_now();
        check(&claims, &ca, &state, now).map_err(unauthenticated)?;
        let bearer = caller.with_bearer(claims.authenticated(), now).ok_or_else(|| {
            Status::resource_exhausted("this service account has too many connections; close some")
        })?;
        request.extensions_mut().insert(bearer);
        let claims = Arc::new(claims);
        request.extensions_mut().insert(claims.clone());
        let node = self.node.clone();
        Ok(Some(VerifiedToken { node, claims, ca }))
    }
}

/// Checks that a token signed by this CA is currently valid for this cluster's API.
fn check(claims: &Claims, ca: &str, state: &State, now: u64) -> Result<(), AccountTokenError> {
    check_for_audience("", claims, ca, state, now)
}

fn unauthenticated(cause: AccountTokenError) -> Status {
    Status::unauthenticated(cause.to_string())
}

fn take_token(headers: &mut HeaderMap<HeaderValue>) -> Result<Option<Vec<u8>>, Status> {
    let mut found = headers.get_all(AUTHORIZATION).iter();
    let (Some(value), more) = (found.next(), found.next()) else {
        return Ok(None);
    };
    if more.is_some() {
        return Err(Status::unauthenticated(
            "the request has more than one authorization header",
        ));
    }
    let value = value.as_bytes();
    let token = match value.split_at_checked(SCHEME.len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(SCHEME) => token.to_vec(),
        _ => return Err(Status::unauthenticated("expected `authorization: Bearer TOKEN`")),
    };
    headers.remove(AUTHORIZATION);
    Ok(Some(token))
}

impl VerifiedToken {
    /// Completes when the token expires or is revoked, or when its ServiceAccount, pod or Secret is deleted.
    pub(crate) fn invalidation(&self) -> Invalidation {
        let Self { node, claims, ca } = self.clone();
        Box::pin(async move {
            let mut applied = node.applied();
            loop {
                applied.borrow_and_update();
                let now = unix_now();
                if let Err(cause) = check(&claims, &ca, &node.local_state(), now) {
                    return unauthenticated(cause);
                }
                let checked_at = Instant::now();
                let left = Duration::from_secs(claims.expires().saturating_sub(now));
                let expires = checked_at + left.min(CLOCK_INTERVAL);
                tokio::select! {
                    biased;
                    changed = applied.changed() => if changed.is_err() {
                        return std::future::pending().await; // this member is stopping
                    },
                    () = tokio::time::sleep_until(expires) => continue,
                }
                tokio::time::sleep_until(checked_at + RECHECK_INTERVAL).await;
            }
        })
    }
}

/// Completes when a certificate expires, which its connection may outlast. Revocation closes the connection itself.
pub(crate) fn certificate_expiry(certificate: Arc<Authenticated>) -> Invalidation {
    Box::pin(async move {
        loop {
            let now = unix_now();
            if let Err(ended) = certificate.valid_identity(now) {
                return Status::unauthenticated(ended.to_string());
            }
            // A certificate is valid throughout its last second.
            let left = certificate.not_after.saturating_sub(now).saturating_add(1);
            tokio::time::sleep(Duration::from_secs(left).min(CLOCK_INTERVAL)).await;
        }
    })
}

/// The direction of a call that invalid credentials terminate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    /// The request stream, whose reader gets an error.
    Request,
    /// The response stream, whose trailers carry the reason.
    Response,
}

/// Wraps a body so that it ends when its credentials become invalid.
pub(crate) fn terminate_on_invalidation(body: Body, end: Invalidation, how: Direction) -> Body {
    Body::new(TerminableBody {
        body: Some(body),
        invalidation: end,
        direction: how,
    })
}

struct TerminableBody {
    /// None after termination, which frees the inner stream.
    body: Option<Body>,
    invalidation: Invalidation,
    direction: Direction,
}

impl Frames for TerminableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(status) = this.invalidation.as_mut().poll(cx) {
            this.body = None;
            return Poll::Ready(Some(match this.direction {
                Direction::Request => Err(status),
                Direction::Response => trailers(&status),
            }));
        }
        Pin::new(body).poll_frame(cx)
    }

    /// An error response consists only of headers.
    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Frames::is_end_stream)
    }
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}
