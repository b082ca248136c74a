//! The credentials that sign requests.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use outbound::{BlockingClient, ProxySettings};
use rusty_s3::Credentials;
use rusty_s3::credentials::Ec2SecurityCredentialsMetadataResponse;
use ureq::http::Request;
use ureq::http::request::Builder;

use crate::Error;

/// The time for which the keys of an instance role are cached. EC2 replaces them some minutes before they expire.
const CACHE_TIME: Duration = Duration::from_secs(60);
/// The limits of one request to the metadata service. Its largest response has about 2 KiB.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);
const METADATA_BYTES_MAX: u64 = 64 << 10;

/// The source of credentials. Unlike restic, the client never falls back to another source.
#[derive(Clone, Copy, Default)]
pub enum Authentication<'a> {
    /// Requests are not signed.
    #[default]
    Anonymous,
    /// An access key.
    Keys {
        /// The ID of the key.
        id: &'a str,
        /// The secret of the key.
        secret: &'a str,
        /// The token of temporary credentials, or empty.
        session_token: &'a str,
    },
    /// The role of this machine, from version 2 of the EC2 instance metadata service.
    InstanceRole {
        /// The URL of the service.
        endpoint: &'a str,
    },
}

pub(crate) enum CredentialSource {
    Fixed(Option<Credentials>),
    InstanceRole {
        endpoint: String,
        cached: Mutex<Option<(Instant, Credentials)>>,
    },
}

impl CredentialSource {
    pub(crate) fn new(authentication: Authentication<'_>) -> Self {
        match authentication {
            Authentication::Anonymous => Self::Fixed(None),
            // An empty token is not sent.
            Authentication::Keys {
                id,
                secret,
                session_token,
            } => Self::Fixed(Some(Credentials::new_with_token(id, secret, session_token))),
            Authentication::InstanceRole { endpoint } => Self::InstanceRole {
                endpoint: endpoint.trim_end_matches('/').to_owned(),
                cached: Mutex::default(),
            },
        }
    }

    /// Returns `None` for anonymous access.
    pub(crate) fn get(&self, now: Instant) -> Result<Option<Credentials>, Error> {
        let (endpoint, cached) = match self {
            Self::Fixed(credentials) => return Ok(credentials.clone()),
            Self::InstanceRole { endpoint, cached } => (endpoint, cached),
        };
        let mut cached = cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.as_ref().is_none_or(|(expiry, _)| *expiry <= now) {
            let fetched = fetch_role(endpoint).map_err(|cause| Error::InstanceRole {
                cause: cause.to_string(),
            })?;
            *cached = Some((now + CACHE_TIME, fetched));
        }
        Ok(cached.as_ref().map(|(_, credentials)| credentials.clone()))
    }
}

fn fetch_role(endpoint: &str) -> Result<Credentials, Box<dyn std::error::Error>> {
    if !endpoint.starts_with("http://") {
        return Err("the URL of the metadata service must start with http://".into());
    }
    // A proxy would see the keys, or return those of its own machine.
    let http = BlockingClient::new(
        &endpoint.parse()?,
        None,
        &ProxySettings::default(),
        METADATA_TIMEOUT,
    );
    let send = |request: Builder| -> Result<String, ureq::Error> {
        let request = request.body("")?;
        let (head, body) = http.send(|agent| agent.run(request.clone()))?.into_parts();
        if !head.status.is_success() {
            return Err(ureq::Error::StatusCode(head.status.as_u16()));
        }
        body.into_with_config().limit(METADATA_BYTES_MAX).read_to_string()
    };
    let token = send(
        Request::put(format!("{endpoint}/latest/api/token"))
            .header("x-aws-ec2-metadata-token-ttl-seconds", "60"),
    )?;
    let get = |role: &str| {
        let url = format!("{endpoint}/latest/meta-data/iam/security-credentials/{role}");
        send(Request::get(url).header("x-aws-ec2-metadata-token", token.trim()))
    };
    let document = get(get("")?.lines().next().ok_or("the machine has no role")?)?;
    // The parser's error could quote a key.
    let parsed = Ec2SecurityCredentialsMetadataResponse::deserialize(&document);
    Ok(parsed.map_err(|_| "the response has no keys")?.into_credentials())
}
