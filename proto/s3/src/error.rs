//! The failures of S3 requests, each with the next step for the user.

/// The longest error code that is taken from a response.
const CODE_CHARS_MAX: usize = 64;

/// A failed request. Messages quote neither a response's text nor a signed URL.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The URL cannot be parsed.
    #[error(
        "`{url}` is not the URL of a bucket; expected http[s]://HOST[:PORT]/BUCKET[/PREFIX], with a host name for the bucket lookup DNS"
    )]
    Url {
        /// The given URL.
        url: String,
    },
    /// The server's certificate cannot be verified.
    #[error("cannot verify the certificate of {url}: {cause}; set caBundle to the PEM certificate of its CA")]
    Certificate {
        /// The bucket's URL.
        url: String,
        /// The reason.
        cause: String,
    },
    /// The client certificate cannot be used.
    #[error("RESTIC_TLS_CLIENT_CERT must have a certificate and its unencrypted key in PEM format")]
    ClientCertificate,
    /// The metadata service has not returned credentials.
    #[error("cannot get the keys of the instance role: {cause}; check that the machine has a role")]
    InstanceRole {
        /// The failure.
        cause: String,
    },
    /// The Security Token Service has not returned the keys of a role.
    #[error(
        "cannot assume the role: {cause}; check its ARN, its trust policy, the external ID and the STS endpoint"
    )]
    AssumeRole {
        /// The failure.
        cause: String,
    },
    /// Every attempt timed out, lost its connection or received a server error.
    #[error(
        "no usable response from {url}: {cause}; check that the server runs and is reachable, then try again"
    )]
    Unavailable {
        /// The bucket's URL.
        url: String,
        /// The failure of the last attempt.
        cause: String,
    },
    /// The server refused the request, and would refuse it again.
    #[error("{url} refused the request with status {status} {code}; {}", advice(*.status, .code))]
    Refused {
        /// The bucket's URL.
        url: String,
        /// The HTTP status.
        status: u16,
        /// S3's error code; empty if the response has none.
        code: String,
    },
    /// A response is malformed or too large.
    #[error("unexpected response from {url}: {cause}; check that the URL is that of an S3 server")]
    Response {
        /// The bucket's URL.
        url: String,
        /// The defect.
        cause: String,
    },
}

impl Error {
    /// Returns whether a later attempt can succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::InstanceRole { .. })
    }

    /// Returns whether the server has no space for an object.
    pub fn is_bucket_full(&self) -> bool {
        matches!(self, Self::Refused { status, code, .. } if is_full(*status, code))
    }

    /// Classifies a response that is not a success.
    pub(crate) fn from_response(url: &str, status: u16, body: &[u8]) -> Self {
        let (url, code) = (url.to_owned(), parse_code(body).unwrap_or_default());
        match (status, code.as_str()) {
            (408 | 429 | 500 | 502..=504, _)
            | (_, "RequestTimeout" | "BadDigest" | "IncompleteBody" | "Throttling") => Self::Unavailable {
                url,
                cause: format!("status {status} {code}"),
            },
            _ => Self::Refused { url, status, code },
        }
    }

    /// Classifies a failure of the connection.
    pub(crate) fn from_transport(url: &str, error: &ureq::Error) -> Self {
        let tls = match error {
            ureq::Error::Rustls(tls) => Some(tls),
            ureq::Error::Io(error) => error.get_ref().and_then(|inner| inner.downcast_ref()),
            _ => None,
        };
        let (url, cause) = (url.to_owned(), error.to_string());
        match (tls, error) {
            (Some(rustls::Error::InvalidCertificate(_)), _) => Self::Certificate { url, cause },
            (_, ureq::Error::BodyExceedsLimit(_)) => Self::Response { url, cause },
            (_, ureq::Error::BadUri(_)) => Self::Url { url },
            _ => Self::Unavailable { url, cause },
        }
    }
}

/// Extracts the error code (Amazon S3 API Reference, "Error responses").
fn parse_code(body: &[u8]) -> Option<String> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once("<Code>")?;
    let code = rest.chars().take_while(char::is_ascii_alphanumeric);
    Some(code.take(CODE_CHARS_MAX).collect())
}

fn is_full(status: u16, code: &str) -> bool {
    status == 507 || code.ends_with("QuotaExceeded")
}

fn advice(status: u16, code: &str) -> &'static str {
    match (status, code) {
        (_, "NoSuchBucket") => "create the bucket, or correct the URL",
        (_, "ExpiredToken" | "InvalidToken") => "renew the temporary credentials and AWS_SESSION_TOKEN",
        (_, "RequestTimeTooSkewed") => "correct the clock of this machine",
        (300..=399, _) | (_, "AuthorizationQueryParametersError" | "AuthorizationHeaderMalformed") => {
            "use the URL and the region of the bucket's own endpoint"
        }
        _ if is_full(status, code) => "free space in the bucket",
        (401 | 403, _) => {
            "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their permissions on the bucket"
        }
        _ => "check the URL and the server's log",
    }
}
