//! A blocking S3 client for backups, shared by the agent and `ctl`. The entry point is [`Client`].
//!
//! Requests use path-style URLs and Signature Version 4. Every request has time limits and a bounded number of attempts, and every response
//! a size limit. Redirects are never followed, so requests go only to the configured server, or to the bucket's region if that
//! server is Amazon S3.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod error;
mod tls;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use ureq::http::request::Builder;
use ureq::http::{Request, Uri};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector, TcpConnector};

pub use error::Error;

/// Attempts of one request. The delay doubles after each.
const ATTEMPTS_MAX: u32 = 4;
/// The time limit of one attempt, against a server that sends slowly. It allows 16 MiB at 20 KiB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(900);
/// The validity of a signature, which covers all attempts.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(REQUEST_TIMEOUT.as_secs() * ATTEMPTS_MAX as u64);
/// The size limit of an error response and of one page of a listing, which has 1,000 keys of at most 1 KiB.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
/// The pages of one listing: two million objects, or 15 TiB of a repository.
const PAGES_MAX: usize = 2_000;
/// A region is a label of a host name.
const REGION_BYTES_MAX: usize = 63;

/// The location of a bucket and the credentials for it.
pub struct Config<'a> {
    /// `http[s]://HOST[:PORT]/BUCKET[/PREFIX]`. All keys are relative to the prefix.
    pub url: &'a str,
    /// Empty: us-east-1, or the region that the server reports.
    pub region: &'a str,
    /// PEM certificates. Empty: the root certificates of the machine.
    pub ca_bundle: &'a [u8],
    /// The access key.
    pub access_key_id: &'a str,
    /// The secret of the access key.
    pub secret_access_key: &'a str,
    /// The token of temporary credentials, or empty.
    pub session_token: &'a str,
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
    credentials: Credentials,
    agent: ureq::Agent,
    /// The time limit for connecting, and for each read and write.
    stall_timeout: Duration,
    first_retry_delay: Duration,
}

impl Client {
    /// Validates the configuration. It sends no request.
    pub fn new(config: &Config<'_>) -> Result<Self, Error> {
        let url = config.url.trim_end_matches('/').to_owned();
        let (bucket, prefix) = parse_url(&url, config.region).ok_or(Error::Url { url: url.clone() })?;
        let agent = ureq::Agent::config_builder()
            .proxy(None)
            .max_redirects(0)
            .http_status_as_error(false)
            .timeout_global(Some(REQUEST_TIMEOUT))
            .build();
        let agent = match bucket.base_url().scheme() {
            "https" => {
                let tls = tls::TlsConnector::new(config.ca_bundle).map_err(|cause| Error::Certificate {
                    url: url.clone(),
                    cause: cause.to_string(),
                })?;
                ureq::Agent::with_parts(
                    agent,
                    ().chain(TcpConnector::default()).chain(tls),
                    DefaultResolver::default(),
                )
            }
            _ => agent.new_agent(),
        };
        Ok(Self {
            url,
            prefix,
            located: if config.region.is_empty() {
                OnceLock::new()
            } else {
                bucket.clone().into()
            },
            bucket,
            // An empty token is not sent.
            credentials: Credentials::new_with_token(
                config.access_key_id,
                config.secret_access_key,
                config.session_token,
            ),
            agent,
            stall_timeout: Duration::from_secs(30),
            first_retry_delay: Duration::from_millis(500),
        })
    }

    /// Stores an object atomically. The server rejects content that was damaged in transit, and the upload is then repeated.
    pub fn put(&self, key: &str, content: &[u8]) -> Result<(), Error> {
        let key = format!("{}{key}", self.prefix);
        // restic sends this checksum too. Some servers reject or ignore the newer `x-amz-checksum-*`, and Object Lock requires one.
        let checksum = BASE64_STANDARD.encode(Md5::digest(content));
        let request = || {
            let mut action = self.bucket().put_object(Some(&self.credentials), &key);
            action.headers_mut().insert("content-md5", &checksum);
            Request::put(action.sign(SIGNATURE_LIFETIME).as_str()).header("content-md5", &checksum)
        };
        self.send(&request, Some(content), DOCUMENT_BYTES_MAX).map(drop)
    }

    /// Returns an object of at most `bytes_max`, or `None` if it does not exist.
    pub fn get(&self, key: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, Error> {
        self.read(key, &|| self.get_request(key), bytes_max)
    }

    /// Returns the part of an object that lies in a non-empty range, or `None` if the object does not exist.
    pub fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Vec<u8>>, Error> {
        let bytes = format!("bytes={}-{}", range.start, range.end - 1);
        let request = || self.get_request(key).header("range", &bytes);
        match self.read(key, &request, range.end - range.start) {
            Err(Error::Refused { status: 416, .. }) => Ok(Some(Vec::new())),
            response => response,
        }
    }

    /// Deletes an object, if it exists.
    pub fn delete(&self, key: &str) -> Result<(), Error> {
        let key = format!("{}{key}", self.prefix);
        let request = || {
            let action = self.bucket().delete_object(Some(&self.credentials), &key);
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
        let relative = |key: &str| Some(key.strip_prefix(&prefix)?.trim_end_matches('/').to_owned());
        let (mut listing, mut token) = (Listing::default(), None::<String>);
        for _ in 0..PAGES_MAX {
            let page = self.list_page(&prefix, delimiter, token.as_deref())?;
            for object in page.contents {
                let size = object.size.unwrap_or_default();
                listing
                    .objects
                    .extend(relative(&object.key).map(|key| (key, size)));
            }
            let directories = page.common_prefixes.iter();
            let directories = directories.filter_map(|common| relative(&common.prefix));
            listing.directories.extend(directories);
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
        let request = || {
            let mut action = self.bucket().list_objects_v2(Some(&self.credentials));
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

    fn read(
        &self,
        key: &str,
        request: &dyn Fn() -> Builder,
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, Error> {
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

    fn get_request(&self, key: &str) -> Builder {
        let key = format!("{}{key}", self.prefix);
        let action = self.bucket().get_object(Some(&self.credentials), &key);
        Request::get(action.sign(SIGNATURE_LIFETIME).as_str())
    }

    /// Sends a request until it succeeds or fails permanently, and returns the response's body. All requests of this client are idempotent.
    fn send(
        &self,
        request: &dyn Fn() -> Builder,
        body: Option<&[u8]>,
        bytes_max: u64,
    ) -> Result<Vec<u8>, Error> {
        let mut delay = self.first_retry_delay;
        for _ in 1..ATTEMPTS_MAX {
            let region = self.bucket().region();
            match self.send_once(request(), body, bytes_max) {
                Err(_) if self.bucket().region() != region => {}
                Err(error) if error.is_transient() => std::thread::sleep(delay),
                response => return response,
            }
            delay *= 2;
        }
        self.send_once(request(), body, bytes_max)
    }

    fn send_once(&self, request: Builder, body: Option<&[u8]>, bytes_max: u64) -> Result<Vec<u8>, Error> {
        let request = request.body(()).map_err(|_| Error::Url {
            url: self.url.clone(),
        })?;
        let failed = |error| Error::from_transport(&self.url, &error);
        let wants_range = request.headers().contains_key("range");
        let stall = Some(self.stall_timeout);
        let request = self.agent.configure_request(request);
        let request = request.timeout_resolve(stall).timeout_connect(stall);
        let request = request.timeout_per_read(stall).timeout_per_write(stall).build();
        let response = match body {
            Some(body) => self.agent.run(request.map(|()| body)),
            None => self.agent.run(request),
        };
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
                    && let Some(bucket) = relocate(&self.url, region)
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

/// Returns the bucket and the prefix of its keys.
fn parse_url(url: &str, region: &str) -> Option<(Bucket, String)> {
    let uri: Uri = url.parse().ok()?;
    let mut segments = uri.path().split('/').skip(1);
    let is_plain = |segment: &str| !matches!(segment, "" | "." | "..");
    if url.contains(['@', '?', '#', '%']) || !segments.clone().all(is_plain) {
        return None;
    }
    // Amazon's global endpoint serves path-style requests only for us-east-1.
    let host = match (uri.authority()?.as_str(), region) {
        ("s3.amazonaws.com", region) if !matches!(region, "" | "us-east-1") => {
            format!("s3.{region}.amazonaws.com")
        }
        (host, _) => host.to_owned(),
    };
    let endpoint = format!("{}://{host}", uri.scheme()?).parse().ok()?;
    let region = if region.is_empty() { "us-east-1" } else { region };
    let bucket = Bucket::new(
        endpoint,
        UrlStyle::Path,
        segments.next()?.to_owned(),
        region.to_owned(),
    );
    Some((
        bucket.ok()?,
        segments.map(|segment| format!("{segment}/")).collect(),
    ))
}

#[expect(
    deprecated,
    reason = "the workspace uses ring; see `rpc::tls::crypto_provider`"
)]
fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns the bucket in a region that the server has named.
fn relocate(url: &str, region: &str) -> Option<Bucket> {
    let is_label = region
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let is_valid = is_label && (1..=REGION_BYTES_MAX).contains(&region.len());
    parse_url(url, region)
        .filter(|_| is_valid)
        .map(|(bucket, _)| bucket)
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
