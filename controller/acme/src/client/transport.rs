//! HTTPS requests to a CA, with limits on time and size. Each request has its own connection.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use outbound::tls::{Roots, Trust, client_config};
use outbound::{HttpClient, HttpError, HttpRequest, RetryAfter, Routing};
use serde::de::DeserializeOwned;

use super::Error;
use super::messages::quote;

/// The time limit of one request, from the DNS query to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response. An order or a chain for 100 hosts has less than 40 KiB.
const RESPONSE_BYTES_MAX: u64 = 128 << 10;
/// The longest URL that is stored in a status.
const URL_BYTES_MAX: usize = 2048;

/// Maps the path and the body of a request to its response, without a connection.
pub type SimulatedCa = fn(&str, &[u8]) -> BoxFuture<'static, http::Response<Bytes>>;

/// Sends requests to servers that one set of root certificates verifies.
pub(crate) enum Transport {
    Tls(Box<HttpClient>),
    Simulated(SimulatedCa),
}

/// A complete response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Transport {
    /// Trusts the PEM certificates of `bundle`, or the machine's if it is empty.
    pub(crate) fn new(bundle: &[u8]) -> Result<Self, String> {
        let roots = Roots::from_bundle(bundle)
            .map_err(|_| "no root certificate can verify the CA: set spec.caBundle to valid certificates")?;
        let tls = client_config(Trust::Roots(roots)).with_no_client_auth();
        let client = HttpClient::new(tls, Routing::PreferProxy, REQUEST_TIMEOUT);
        Ok(Self::Tls(client.into()))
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
        let client = match self {
            Self::Tls(client) => client,
            Self::Simulated(respond) => return Ok(Response::new(respond(uri.path(), body.as_bytes()).await)),
        };
        // The client adds `User-Agent`, which RFC 8555, section 6.1, requires.
        let mut request = HttpRequest::new(method, uri);
        request.body = body.into();
        if request.method == Method::POST {
            let media_type = HeaderValue::from_static("application/jose+json");
            request.headers.insert(CONTENT_TYPE, media_type);
        }
        match client.fetch(&request, RESPONSE_BYTES_MAX).await {
            Ok(response) => Ok(Response::new(response)),
            Err(HttpError::TooLong { most, .. }) => Err(Error::Malformed(format!("it exceeds {most} bytes"))),
            Err(error) => Err(Error::Unreachable {
                server: quote(&outbound::url::host(&request.url)),
                cause: quote(&base::error_chain(&error)),
            }),
        }
    }
}

impl Response {
    fn new(response: http::Response<Bytes>) -> Self {
        let (head, body) = response.into_parts();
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
        RetryAfter::parse(&self.headers)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}
