//! The HTTP probe, as in Kubernetes (1.34, pkg/probe/http: http.go and request.go). Redirects to the same host are followed, and the last
//! response decides. A redirect to another host is a success with a warning. Certificates are not verified.
//!
//! Deviation: only HTTP/1.1 is used, which every server with HTTP/2 over TLS also supports.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::error_chain;
use bytes::Bytes;
use http::header::{
    ACCEPT, CONNECTION, CONTENT_LENGTH, HOST, LOCATION, REFERER, TRAILER, TRANSFER_ENCODING, USER_AGENT,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use proto::v1::{HttpGetAction, HttpHeader};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::attempt::{ProbeOutcome, classify_connect_error, timeout_message};
use super::url::Url;

/// The maximum number of requests per attempt. Go's client stops at the tenth redirect.
const REQUESTS_MAX: usize = 10;
/// The maximum number of bytes that are read of a response body.
const BODY_BYTES_MAX: usize = 10 << 10;
/// The maximum number of header lines in a response; more is an error.
const HEADERS_MAX: usize = 1_000;
/// The `User-Agent` of probes. Servers recognize probes by the prefix `kube-probe/`, and exempt them from authentication and redirects.
const PROBE_USER_AGENT: HeaderValue = HeaderValue::from_static("kube-probe/1.36 bulkhead-probe");

/// A response whose body has not been read yet.
pub(super) struct PendingResponse {
    status: StatusCode,
    location: Option<String>,
    body: Incoming,
    /// The body has no declared length, so it ends when the connection closes.
    open_ended: bool,
    /// Drives the connection.
    _connection: AbortOnDropHandle<()>,
}

/// Probes the container at `address`, or the host that the probe specifies.
pub(super) async fn get(
    action: &HttpGetAction,
    port: u16,
    address: IpAddr,
    timeout: Duration,
) -> ProbeOutcome {
    let deadline = Instant::now() + timeout;
    match follow_redirects(action, port, address, timeout).await {
        Ok(head) => evaluate_response(head, deadline).await,
        Err(answer) => answer,
    }
}

/// Follows redirects to the same host, and returns the final response or the failure.
pub(super) async fn follow_redirects(
    action: &HttpGetAction,
    port: u16,
    address: IpAddr,
    timeout: Duration,
) -> Result<PendingResponse, ProbeOutcome> {
    let deadline = Instant::now() + timeout;
    let host = match action.host.as_str() {
        "" => address.to_string(),
        host => host.to_owned(),
    };
    let first = Url::new(action.scheme == "HTTPS", &host, port, &action.path);
    let (headers, mut host_header) = build_headers(&action.http_headers).map_err(ProbeOutcome::Failed)?;
    let mut url = first.clone();
    let mut referer = None;
    for _ in 0..REQUESTS_MAX {
        let result = timeout_at(
            deadline,
            send_get(&url, &headers, host_header.as_ref(), referer.as_ref()),
        )
        .await;
        let head = match result {
            Ok(Ok(head)) => head,
            Ok(Err(answer)) => return Err(answer.with_context(&format!("Get \"{url}\""))),
            Err(_) => {
                return Err(ProbeOutcome::Failed(format!(
                    "Get \"{url}\": {}",
                    timeout_message(timeout)
                )));
            }
        };
        let Some(location) = head.location.as_ref().filter(|_| is_followed(head.status)) else {
            return Ok(head);
        };
        let next = url.join(location).map_err(|reason| {
            ProbeOutcome::Failed(format!("failed to follow Location \"{location}\": {reason}"))
        })?;
        if next.host() != first.host() {
            return Ok(head);
        }
        // The probe's own Host header is kept until a redirect has an absolute URL.
        if Url::is_absolute(location) {
            host_header = None;
        }
        let referred = !url.is_tls() || next.is_tls();
        referer = referred.then(|| url.to_string());
        url = next;
    }
    Err(ProbeOutcome::Failed(format!(
        "Get \"{url}\": stopped after {REQUESTS_MAX} redirects"
    )))
}

/// Whether Go follows this redirect status (net/http, redirectBehavior).
fn is_followed(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

/// Evaluates the final response. A truncated response gives no result.
async fn evaluate_response(mut head: PendingResponse, deadline: Instant) -> ProbeOutcome {
    let body = match timeout_at(deadline, read_body(&mut head.body, head.open_ended)).await {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => {
            return ProbeOutcome::Unknown(format!(
                "the response was truncated: {}",
                describe_hyper_error(&error)
            ));
        }
        Err(_) => return ProbeOutcome::Unknown("timed out reading the response".to_owned()),
    };
    match head.status.as_u16() {
        200..=299 => ProbeOutcome::Success,
        300..=399 => ProbeOutcome::Warning(format!(
            "Probe terminated redirects, Response body: {}",
            String::from_utf8_lossy(&body)
        )),
        status => ProbeOutcome::Failed(format!("HTTP probe failed with statuscode: {status}")),
    }
}

async fn read_body(body: &mut Incoming, open_ended: bool) -> Result<Vec<u8>, hyper::Error> {
    let mut bytes = Vec::new();
    while bytes.len() < BODY_BYTES_MAX {
        let data = match body.frame().await {
            None => break,
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            // Many servers close the connection without a TLS close_notify.
            Some(Err(error)) if open_ended && is_unexpected_eof(&error) => break,
            Some(Err(error)) => return Err(error),
        };
        let remaining = BODY_BYTES_MAX - bytes.len();
        bytes.extend_from_slice(&data[..data.len().min(remaining)]);
    }
    Ok(bytes)
}

fn is_unexpected_eof(error: &hyper::Error) -> bool {
    base::find_cause::<io::Error>(error).is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
}

/// Returns the headers for all requests, and the probe's own Host header if it has one.
fn build_headers(given: &[HttpHeader]) -> Result<(HeaderMap, Option<HeaderValue>), String> {
    let mut headers = HeaderMap::new();
    for header in given {
        let name = HeaderName::from_bytes(header.name.as_bytes());
        let name = name.map_err(|_| format!("invalid header field name {:?}", header.name))?;
        let value = HeaderValue::from_bytes(header.value.as_bytes());
        let value = value.map_err(|_| format!("invalid header field value for {:?}", header.name))?;
        headers.append(name, value);
    }
    // The first of several values decides. An empty value suppresses the default header.
    for (name, default) in [
        (USER_AGENT, PROBE_USER_AGENT),
        (ACCEPT, HeaderValue::from_static("*/*")),
    ] {
        match headers.get(&name) {
            None => drop(headers.insert(name, default)),
            Some(value) if value.is_empty() => drop(headers.remove(name)),
            Some(_) => {}
        }
    }
    let host = headers.remove(HOST).filter(|host| !host.is_empty());
    // These headers describe a body, and the request has none (Go, net/http, reqWriteExcludeHeader).
    for name in [CONTENT_LENGTH, TRANSFER_ENCODING, TRAILER] {
        headers.remove(name);
    }
    if !headers.contains_key(CONNECTION) {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok((headers, host))
}

async fn send_get(
    url: &Url,
    headers: &HeaderMap,
    host_header: Option<&HeaderValue>,
    referer: Option<&String>,
) -> Result<PendingResponse, ProbeOutcome> {
    let failed = |error: &dyn std::fmt::Display| ProbeOutcome::Failed(error.to_string());
    let stream = TcpStream::connect((url.host(), url.port())).await;
    let stream = stream.map_err(|error| classify_connect_error(&error))?;
    let peer = stream
        .peer_addr()
        .map_err(|error| classify_connect_error(&error))?;
    let mut request = Request::new(Empty::<Bytes>::new());
    *request.method_mut() = Method::GET;
    *request.uri_mut() = url.target().parse().map_err(|error| failed(&error))?;
    *request.headers_mut() = headers.clone();
    let own = HeaderValue::try_from(url.authority()).map_err(|error| failed(&error))?;
    request
        .headers_mut()
        .insert(HOST, host_header.cloned().unwrap_or(own));
    if let Some(referer) = referer.and_then(|referer| HeaderValue::try_from(referer).ok()) {
        request.headers_mut().entry(REFERER).or_insert(referer);
    }
    if !url.is_tls() {
        return exchange(stream, request).await;
    }
    let connector = tokio_rustls::TlsConnector::from(Arc::clone(&UNVERIFIED_TLS_CONFIG));
    let stream = connector.connect(server_name(url, peer), stream).await;
    exchange(stream.map_err(|error| failed(&error))?, request).await
}

/// Returns the name for SNI. No SNI is sent for an IP address or an invalid name.
fn server_name(url: &Url, peer: SocketAddr) -> ServerName<'static> {
    let name = ServerName::try_from(url.host().to_owned());
    name.unwrap_or_else(|_| ServerName::IpAddress(peer.ip().into()))
}

async fn exchange<S>(stream: S, request: Request<Empty<Bytes>>) -> Result<PendingResponse, ProbeOutcome>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let failed = |error: hyper::Error| ProbeOutcome::Failed(describe_hyper_error(&error));
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(HEADERS_MAX)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(failed)?;
    let connection = tokio::spawn(async move {
        // Only log a connection error, because the request fails with the same error.
        if let Err(error) = connection.await {
            tracing::trace!(%error, "a probe's connection ended");
        }
    });
    let _connection = AbortOnDropHandle::new(connection);
    let answer = sender.send_request(request).await.map_err(failed)?;
    let location = answer.headers().get(LOCATION);
    let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    Ok(PendingResponse {
        status: answer.status(),
        open_ended: !answer.headers().contains_key(CONTENT_LENGTH)
            && !answer.headers().contains_key(TRANSFER_ENCODING),
        location: location.filter(|location| !location.is_empty()),
        body: answer.into_body(),
        _connection,
    })
}

fn describe_hyper_error(error: &hyper::Error) -> String {
    error_chain(error)
}

/// A TLS configuration that accepts any certificate. Like Kubernetes' probes (`InsecureSkipVerify`), a probe checks that a container
/// responds, not its identity.
static UNVERIFIED_TLS_CONFIG: LazyLock<Arc<rustls::ClientConfig>> = LazyLock::new(|| {
    let mut config = rpc::unverified_tls::client_config();
    config.resumption = rustls::client::Resumption::disabled(); // each probe does a full handshake
    Arc::new(config)
});

#[cfg(test)]
mod tests;
