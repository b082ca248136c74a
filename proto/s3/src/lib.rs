//! A blocking S3 client for backups, shared by the agent and `ctl`. The entry point is [`Client`].
//!
//! Requests use Signature Version 4. Every request has time limits and a bounded number of attempts, and every response
//! a size limit. Redirects are never followed, so requests go only to the configured server, or to the bucket's region if that
//! server is Amazon S3.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod credentials;
mod error;
mod location;
mod role;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use base::Backoff;
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use outbound::BlockingClient;
use outbound::tls::{Roots, Trust, client_config};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Bucket, Credentials, S3Action};
use ureq::http::request::Builder;
use ureq::http::{Request, Uri};

pub use credentials::Authentication;
use credentials::CredentialSource;
pub use error::Error;
pub use location::BucketLookup;
use location::{parse_url, relocate};
pub use outbound::ProxySettings;
pub use role::Role;
use role::RoleSession;

/// Attempts of one request.
const ATTEMPTS_MAX: u32 = 4;
/// The time limit of one attempt, against a server that sends slowly. It allows 16 MiB at 20 KiB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(900);
/// The validity of a signature, which covers all attempts.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(REQUEST_TIMEOUT.as_secs() * ATTEMPTS_MAX as u64);
/// The size limit of an error response and of one page of a listing, which has 1,000 keys of at most 1 KiB.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
/// The pages of one listing: two million objects, or 15 TiB of a repository.
const PAGES_MAX: usize = 2_000;

/// Builds a request, and signs it unless the access is anonymous.
type Signer<'a> = &'a dyn Fn(Option<&Credentials>) -> Builder;

/// The location of a bucket and the credentials for it.
#[derive(Default)]
pub struct Config<'a> {
    /// `http[s]://HOST[:PORT]/BUCKET[/PREFIX]`. All keys are relative to the prefix, which is percent-decoded.
    pub url: &'a str,
    /// Empty: us-east-1, or the region that the server reports.
    pub region: &'a str,
    /// PEM certificates. Empty: the root certificates of the machine.
    pub ca_bundle: &'a [u8],
    /// A certificate and its key in PEM format, or empty.
    pub client_certificate: &'a [u8],
    /// The source of credentials.
    pub authentication: Authentication<'a>,
    /// A role to assume with those credentials.
    pub role: Option<Role<'a>>,
    /// The place of the bucket's name in requests.
    pub lookup: BucketLookup,
    /// The proxy for HTTPS.
    pub proxy: ProxySettings,
}

/// The direct contents of a directory, or all objects below it.
#[derive(Debug, Default)]
pub struct Listing {
    /// The keys relative to the directory, and the sizes.
    pub objects: Vec<(String, u64)>,
    /// The names of the subdirectories.
    pub directories: BTreeSet<String>,
}

/// A client for one bucket. Threads can share it.
pub struct Client {
    url: String,
    /// Empty, or ends with a slash.
    prefix: String,
    bucket: Bucket,
    /// The bucket in the configured region, or else in the first one that the server reports.
    located: OnceLock<Bucket>,
    lookup: BucketLookup,
    credentials: CredentialSource,
    role: Option<RoleSession>,
    http: BlockingClient,
    /// The time limit for connecting, and for each read and write.
    stall_timeout: Duration,
    backoff: Backoff,
}

impl Client {
    /// Validates the configuration. It sends no request.
    pub fn new(config: &Config<'_>) -> Result<Self, Error> {
        let url = config.url.trim_end_matches('/').to_owned();
        let (bucket, prefix) =
            parse_url(&url, config.region, config.lookup).ok_or(Error::Url { url: url.clone() })?;
        let server = bucket.base_url().as_str().parse();
        let http = config.http_client(
            &server.map_err(|_| Error::Url { url: url.clone() })?,
            REQUEST_TIMEOUT,
        )?;
        Ok(Self {
            url,
            prefix,
            located: if config.region.is_empty() {
                OnceLock::new()
            } else {
                bucket.clone().into()
            },
            bucket,
            lookup: config.lookup,
            credentials: CredentialSource::new(config.authentication),
            role: config
                .role
                .map(|role| RoleSession::new(role, config))
                .transpose()?,
            http,
            stall_timeout: Duration::from_secs(30),
            backoff: Backoff::from_millis(500, 2_000),
        })
    }

    /// Creates the bucket if the server reports that it is missing. `probe` is a small object that the credentials may read; it need not exist.
    pub fn create_missing_bucket(&self, probe: &str) -> Result<(), Error> {
        match self.get(probe, DOCUMENT_BYTES_MAX) {
            Err(Error::Refused { code, .. }) if code == "NoSuchBucket" => {}
            response => return response.map(drop),
        }
        let bucket = self.bucket();
        let request = |keys: Option<&Credentials>| match keys {
            Some(keys) => Request::put(bucket.create_bucket(keys).sign(SIGNATURE_LIFETIME).as_str()),
            None => Request::put(bucket.base_url().as_str()),
        };
        // The body depends only on the region.
        let body = bucket.create_bucket(&Credentials::new("", "")).body();
        match self.send(&request, Some(body.as_bytes()), DOCUMENT_BYTES_MAX) {
            // A concurrent backup has created it.
            Err(Error::Refused { status: 409, .. }) => Ok(()),
            Err(Error::Refused { url, .. }) => Err(Error::Refused {
                url,
                status: 404,
                code: "NoSuchBucket".to_owned(),
            }),
            response => response.map(drop),
        }
    }

    /// Stores an object atomically. The server rejects content that was damaged in transit, and the upload is then repeated.
    pub fn put(&self, key: &str, content: &[u8]) -> Result<(), Error> {
        let key = format!("{}{key}", self.prefix);
        // restic sends this checksum too. Some servers reject or ignore the newer `x-amz-checksum-*`, and Object Lock requires one.
        let checksum = BASE64_STANDARD.encode(Md5::digest(content));
        let request = |keys: Option<&Credentials>| {
            let mut action = self.bucket().put_object(keys, &key);
            action.headers_mut().insert("content-md5", &checksum);
            Request::put(action.sign(SIGNATURE_LIFETIME).as_str()).header("content-md5", &checksum)
        };
        self.send(&request, Some(content), DOCUMENT_BYTES_MAX).map(drop)
    }

    /// Returns an object of at most `bytes_max`, or `None` if it does not exist.
    pub fn get(&self, key: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, Error> {
        self.read(key, &|keys| self.get_request(key, keys), bytes_max)
    }

    /// Returns the part of an object that lies in a non-empty range, or `None` if the object does not exist.
    pub fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, Error> {
        let bytes = format!("bytes={}-{}", range.start, range.end - 1);
        let request = |keys: Option<&Credentials>| self.get_request(key, keys).header("range", &bytes);
        match self.read(key, &request, range.end - range.start) {
            Err(Error::Refused { status: 416, .. }) => Ok(Some(Vec::new())),
            response => response,
        }
    }

    /// Deletes an object, if it exists.
    pub fn delete(&self, key: &str) -> Result<(), Error> {
        let key = format!("{}{key}", self.prefix);
        let request = |keys: Option<&Credentials>| {
            let action = self.bucket().delete_object(keys, &key);
            Request::delete(action.sign(SIGNATURE_LIFETIME).as_str())
        };
        missing_as_none(self.send(&request, None, DOCUMENT_BYTES_MAX)).map(drop)
    }

    /// Lists the objects and the subdirectories directly in a directory. The empty string is the top directory.
    pub fn list_directory(&self, directory: &str) -> Result<Listing, Error> {
        self.list(directory, Some("/"))
    }

    /// Lists all objects below a directory.
    pub fn list_recursively(&self, directory: &str) -> Result<Listing, Error> {
        self.list(directory, None)
    }

    fn list(&self, directory: &str, delimiter: Option<&str>) -> Result<Listing, Error> {
        let slash = if directory.is_empty() { "" } else { "/" };
        let prefix = format!("{}{directory}{slash}", self.prefix);
        // If a server encodes keys in another way, skipping them would make a repository appear empty.
        let relative = |key: &str| match key.strip_prefix(&prefix) {
            Some(name) => Ok(name.trim_end_matches('/').to_owned()),
            None => Err(self.bad_response("the listing has a key outside the requested prefix")),
        };
        let (mut listing, mut token) = (Listing::default(), None::<String>);
        for _ in 0..PAGES_MAX {
            let page = self.list_page(&prefix, delimiter, token.as_deref())?;
            for object in page.contents {
                let size = object.size.unwrap_or_default();
                listing.objects.push((relative(&object.key)?, size));
            }
            for common in page.common_prefixes {
                listing.directories.insert(relative(&common.prefix)?);
            }
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(listing);
            }
        }
        Err(self.bad_response(&format!("the listing has more than {PAGES_MAX} pages")))
    }

    fn list_page(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        token: Option<&str>,
    ) -> Result<ListObjectsV2Response, Error> {
        let request = |keys: Option<&Credentials>| {
            let mut action = self.bucket().list_objects_v2(keys);
            action.with_prefix(prefix);
            if let Some(delimiter) = delimiter {
                action.with_delimiter(delimiter);
            }
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            Request::get(action.sign(SIGNATURE_LIFETIME).as_str())
        };
        let body = self.send(&request, None, DOCUMENT_BYTES_MAX)?;
        parse_listing(&String::from_utf8_lossy(&body))
            .ok_or_else(|| self.bad_response("it is not a listing of objects"))
    }

    fn read(&self, key: &str, request: Signer<'_>, bytes_max: u64) -> Result<Option<Vec<u8>>, Error> {
        let response = missing_as_none(self.send(request, None, bytes_max));
        // S3 denies access to a missing object if the credentials may list only a prefix of the bucket.
        if matches!(&response, Err(Error::Refused { code, .. }) if code == "AccessDenied") {
            let key = format!("{}{key}", self.prefix);
            let page = self.list_page(&key, None, None)?;
            if page.next_continuation_token.is_none() && page.contents.iter().all(|object| object.key != key)
            {
                return Ok(None);
            }
        }
        response
    }

    fn bucket(&self) -> &Bucket {
        self.located.get().unwrap_or(&self.bucket)
    }

    fn get_request(&self, key: &str, keys: Option<&Credentials>) -> Builder {
        let key = format!("{}{key}", self.prefix);
        let action = self.bucket().get_object(keys, &key);
        Request::get(action.sign(SIGNATURE_LIFETIME).as_str())
    }

    /// Sends a request until it succeeds or fails permanently, and returns the response's body. All requests of this client are idempotent.
    fn send(&self, request: Signer<'_>, body: Option<&[u8]>, bytes_max: u64) -> Result<Vec<u8>, Error> {
        for retries in 0..ATTEMPTS_MAX - 1 {
            let region = self.bucket().region();
            match self.send_once(request, body, bytes_max) {
                Err(_) if self.bucket().region() != region => {}
                Err(error) if error.is_transient() => std::thread::sleep(self.backoff.delay(retries)),
                response => return response,
            }
        }
        self.send_once(request, body, bytes_max)
    }

    fn send_once(&self, request: Signer<'_>, body: Option<&[u8]>, bytes_max: u64) -> Result<Vec<u8>, Error> {
        let keys = match &self.role {
            Some(role) => Some(role.keys(&self.credentials, Instant::now())?),
            None => self.credentials.get(Instant::now())?,
        };
        let request = request(keys.as_ref()).body(()).map_err(|_| Error::Url {
            url: self.url.clone(),
        })?;
        let failed = |error| Error::from_transport(&self.url, &error);
        let wants_range = request.headers().contains_key("range");
        let stall = Some(self.stall_timeout);
        let response = self.http.send(|agent| {
            let request = agent.configure_request(request.clone());
            let request = request.timeout_resolve(stall);
            let request = request.timeout_per_read(stall).timeout_per_write(stall).build();
            match body {
                Some(body) => agent.run(request.map(|()| body)),
                None => agent.run(request),
            }
        });
        let (head, body) = response.map_err(failed)?.into_parts();
        // ureq rejects a body that reaches the limit.
        let read = |bytes: u64| body.into_with_config().limit(bytes + 1).read_to_vec();
        match head.status.as_u16() {
            200 if wants_range => Err(self.bad_response("the server ignores the Range header")),
            200..=299 => read(bytes_max).map_err(failed),
            status => {
                let body = read(DOCUMENT_BYTES_MAX).map_err(failed)?;
                let header = head
                    .headers
                    .get("x-amz-bucket-region")
                    .and_then(|value| value.to_str().ok());
                if matches!(status, 301 | 307 | 400 | 403)
                    && let Some(region) = header.or_else(|| parse_region(&body))
                    && let Some(bucket) = relocate(&self.url, region, self.lookup)
                {
                    self.located.get_or_init(|| bucket);
                }
                Err(Error::from_response(&self.url, status, &body))
            }
        }
    }

    fn bad_response(&self, cause: &str) -> Error {
        Error::Response {
            url: self.url.clone(),
            cause: cause.to_owned(),
        }
    }
}

impl Config<'_> {
    fn http_client(&self, server: &Uri, timeout: Duration) -> Result<BlockingClient, Error> {
        let tls = (server.scheme_str() == Some("https")).then(|| self.tls_config());
        Ok(BlockingClient::new(
            server,
            tls.transpose()?,
            &self.proxy,
            timeout,
        ))
    }

    fn tls_config(&self) -> Result<rustls::ClientConfig, Error> {
        let roots = Roots::from_bundle(self.ca_bundle).map_err(|cause| Error::Certificate {
            url: self.url.to_owned(),
            cause: cause.to_string(),
        })?;
        let (builder, pem) = (client_config(Trust::Roots(roots)), self.client_certificate);
        if pem.is_empty() {
            return Ok(builder.with_no_client_auth());
        }
        // The parser's errors could quote the key.
        let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let identity = chain.ok().zip(PrivateKeyDer::from_pem_slice(pem).ok());
        let tls = identity.and_then(|(chain, key)| builder.with_client_auth_cert(chain, key).ok());
        tls.ok_or(Error::ClientCertificate)
    }
}

fn parse_region(error: &[u8]) -> Option<&str> {
    let (_, rest) = str::from_utf8(error).ok()?.split_once("<Region>")?;
    Some(rest.split_once('<')?.0)
}

/// rusty-s3 requires Amazon's XML namespace, which some servers omit or spell differently.
fn parse_listing(body: &str) -> Option<ListObjectsV2Response> {
    let (_, content) = body.split_once("<ListBucketResult")?.1.split_once('>')?;
    let start = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;
    ListObjectsV2::parse_response(body)
        .or_else(|_| ListObjectsV2::parse_response(&format!("{start}{content}")))
        .ok()
}

fn missing_as_none(response: Result<Vec<u8>, Error>) -> Result<Option<Vec<u8>>, Error> {
    match response {
        Err(Error::Refused { code, .. }) if code == "NoSuchKey" => Ok(None),
        response => response.map(Some),
    }
}

#[cfg(test)]
mod tests;
