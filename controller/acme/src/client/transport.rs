//! HTTPS requests to a CA, with limits on time and size. Each request has its own connection.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, HOST, LOCATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::Error;
use super::messages::quote;

/// The time limit of one request, from the DNS query to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response. An order or a chain for 100 hosts has less than 40 KiB.
const RESPONSE_BYTES_MAX: usize = 128 << 10;
/// The longest URL that is stored in a status.
const URL_BYTES_MAX: usize = 2048;
/// RFC 8555, section 6.1, requires this header.
const AGENT: &str = concat!("bulkhead/", env!("CARGO_PKG_VERSION"));

/// The root certificates of the controller's machine, read at their first use.
static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(found.certs);
    if !found.errors.is_empty() {
        tracing::warn!(errors = ?found.errors, added, "cannot read all root certificates of this machine");
    }
    Arc::new(roots)
});

/// Maps the path and the body of a request to its response, without a connection.
pub type SimulatedCa = fn(&str, &[u8]) -> BoxFuture<'static, http::Response<Bytes>>;

/// Sends requests to servers that one set of root certificates verifies.
pub(crate) enum Transport {
    Tls(TlsConnector),
    Simulated(SimulatedCa),
}

/// A complete response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// The header `Retry-After` (RFC 9110, section 10.2.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryAfter {
    Seconds(i64),
    /// Seconds since 1970.
    Time(i64),
}

impl Transport {
    /// Trusts the PEM certificates of `bundle`, or the machine's if it is empty.
    pub(crate) fn new(bundle: &[u8]) -> Result<Self, String> {
        let roots = match bundle.is_empty() {
            true => SYSTEM_ROOTS.clone(),
            false => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(bundle).flatten());
                Arc::new(roots)
            }
        };
        if roots.is_empty() {
            return Err(
                "no root certificate can verify the CA: set spec.caBundle to valid certificates".to_owned(),
            );
        }
        let provider = Arc::new(rpc::tls::crypto_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.map_err(|error| error.to_string())?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        Ok(Self::Tls(Arc::new(config).into()))
    }

    /// Sends an unsigned request, and fails unless it succeeds.
    pub(super) async fn get(&self, url: &str) -> Result<Response, Error> {
        self.send(Method::GET, url, String::new()).await?.into_success()
    }

    /// Sends a request, and returns the response whatever its status. Redirects are not followed.
    pub(super) async fn send(&self, method: Method, url: &str, body: String) -> Result<Response, Error> {
        let uri = url
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.scheme_str() == Some("https"));
        let uri = uri.ok_or_else(|| Error::Malformed(format!("`{}` is not an HTTPS URL", quote(url))))?;
        let server = uri.authority().map(ToString::to_string).unwrap_or_default();
        let mut request = Request::builder()
            .method(&method)
            .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, &server)
            .header(USER_AGENT, AGENT);
        if method == Method::POST {
            request = request.header(CONTENT_TYPE, "application/jose+json");
        }
        let request = request.body(Full::from(body));
        let request = request.map_err(|error| Error::Malformed(error.to_string()))?;
        let cause = match tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(&uri, request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                return Err(Error::Malformed(format!("it exceeds {RESPONSE_BYTES_MAX} bytes")));
            }
            Ok(Err(error)) => quote(&error.to_string()),
            Err(_) => format!("no response within {} seconds", REQUEST_TIMEOUT.as_secs()),
        };
        let server = quote(&server);
        Err(Error::Unreachable { server, cause })
    }

    async fn exchange(
        &self,
        uri: &Uri,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
        let connector = match self {
            Self::Tls(connector) => connector,
            Self::Simulated(respond) => {
                let body = request.into_body().collect().await?.to_bytes();
                let (head, body) = respond(uri.path(), &body).await.into_parts();
                return Ok(Response::new(head, body));
            }
        };
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned())?;
        let stream = TcpStream::connect((host, uri.port_u16().unwrap_or(443))).await?;
        stream.set_nodelay(true)?;
        let stream = connector.connect(name, stream).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let response = async move {
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
            Ok(Response::new(head, body))
        };
        // The connection closes when `sender` is dropped. A failure that affects the response is reported through the response.
        let (response, closed) = tokio::join!(response, connection);
        if let Err(error) = closed {
            tracing::debug!(%error, "a connection to the CA did not close cleanly");
        }
        response
    }
}

impl Response {
    fn new(head: http::response::Parts, body: Bytes) -> Self {
        Self {
            status: head.status,
            headers: head.headers,
            body,
        }
    }

    /// Converts a status other than 2xx into an error.
    pub(super) fn into_success(self) -> Result<Self, Error> {
        match self.status.is_success() {
            true => Ok(self),
            false => Err(Error::Problem {
                status: self.status,
                // A load balancer in front of the CA sends no problem document.
                problem: serde_json::from_slice(&self.body).unwrap_or_default(),
                retry_after: self.retry_after(),
            }),
        }
    }

    /// Parses the body. `what` names the expected object in the error.
    pub(crate) fn json<T: DeserializeOwned>(&self, what: &str) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| {
            Error::Malformed(format!("cannot parse the {what}: {}", quote(&error.to_string())))
        })
    }

    pub(super) fn location(&self) -> Result<String, Error> {
        let url = self
            .header(LOCATION.as_str())
            .filter(|url| url.len() <= URL_BYTES_MAX);
        let url =
            url.ok_or_else(|| Error::Malformed("the header Location is missing or too long".to_owned()));
        url.map(str::to_owned)
    }

    pub(super) fn nonce(&self) -> Option<String> {
        self.header("replay-nonce").map(str::to_owned)
    }

    pub(crate) fn retry_after(&self) -> Option<RetryAfter> {
        let text = self.header(RETRY_AFTER.as_str())?;
        let date = || {
            jiff::fmt::rfc2822::DateTimeParser::new()
                .parse_timestamp(text)
                .ok()
        };
        let seconds = text.parse().ok().map(RetryAfter::Seconds);
        seconds.or_else(|| date().map(|time| RetryAfter::Time(time.as_second())))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

impl RetryAfter {
    /// Returns the wait in seconds.
    pub(crate) fn seconds_from(self, now: i64) -> i64 {
        match self {
            Self::Seconds(seconds) => seconds.max(0),
            Self::Time(time) => time.saturating_sub(now).max(0),
        }
    }
}
