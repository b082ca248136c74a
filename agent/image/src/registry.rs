//! A client for one repository of a registry (OCI distribution specification 1.1, "Pull"). It resolves tags and fetches manifests
//! and blobs.
//!
//! Every response is bounded. Buffered responses have size and time limits, and a blob is limited to the size in its manifest.

pub(crate) mod auth;
mod credential_helper;
pub(crate) mod credentials;
pub(crate) mod mirrors;
pub(crate) mod settings;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use base::Backoff;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use http::uri::Uri;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use outbound::url::{host, origin, same_origin};
use outbound::{HttpClient, HttpError, HttpRequest, HttpResponse, RetryAfter};
use serde_json::Value;
use tokio::fs::File;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};

use super::manifest::Descriptor;
use super::{DOCUMENT_BYTES_MAX, Digest, lock};
use auth::{Login, basic_header, bearer_header, challenges, parse_token, token_request};
use mirrors::Endpoint;

/// The `Accept` header: the supported manifest and index media types.
const MANIFEST_MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// Size limit of a token service's response. Tokens have about 4 KiB.
const TOKEN_BYTES_MAX: u64 = 1 << 20;
/// Limits on the bytes read from an error response, and on the characters reported from it.
const ERROR_BYTES_MAX: u64 = 64 << 10;
const ERROR_CHARACTERS_MAX: usize = 400;
/// The minimum progress of a blob download in each `Http::response_timeout` period. Otherwise a trickle of bytes would block this pull
/// and all other pulls of the image forever. The value is low enough for a slow link that many pulls share.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
/// Maximum number of consecutive connections that make less than the minimum progress.
const ATTEMPTS_MAX: u32 = 5;
/// Retries of one request after a 401 response.
const CHALLENGES_MAX: usize = 4;
/// Limits on the number and length of waits after a rate-limit response. Beyond them the pull fails, and no pull retries before
/// the `Retry-After` time.
const WAITS_MAX: u32 = 3;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The wait after a 429 response without `Retry-After`.
const WAIT_DEFAULT: Duration = Duration::from_secs(10);

/// A request to a registry failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The request got no usable response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The registry returned an error status.
    #[error("{host} returned {status}{message}")]
    ErrorStatus {
        /// The server.
        host: String,
        /// The response status.
        status: StatusCode,
        /// The server's message, prefixed with a colon.
        message: String,
    },
    /// The registry requires credentials, but none are available.
    #[error("{host} requires credentials")]
    CredentialsRequired {
        /// The server.
        host: String,
    },
    /// The token service returned an error status.
    #[error("its token service at {host} returned {status}{message}")]
    TokenService {
        /// The service.
        host: String,
        /// The response status.
        status: StatusCode,
        /// The service's message, prefixed with a colon.
        message: String,
    },
    /// The token, or the input for the token request, is invalid.
    #[error("cannot get a token from its token service: {reason}")]
    Token {
        /// The reason why it is invalid.
        reason: String,
    },
    /// The registry has rate-limited this node.
    #[error("the rate limit of {host} is exceeded; retry in {} s", .wait.as_secs())]
    RateLimited {
        /// The server.
        host: String,
        /// The time until the next request is allowed.
        wait: Duration,
    },
    /// A blob's size differs from the size in the manifest.
    #[error("the size of blob {blob} from {host} differs from the size in its manifest")]
    SizeMismatch {
        /// The server.
        host: String,
        /// The blob.
        blob: String,
    },
    /// Writing the blob to the node's disk failed.
    #[error("failed to write the download to disk")]
    Write {
        /// Cause.
        source: io::Error,
    },
}

impl RegistryError {
    /// Returns the HTTP status that the error corresponds to, whether it came from the registry or its token service.
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::ErrorStatus { status, .. } => Some(*status),
            Self::CredentialsRequired { .. } => Some(StatusCode::UNAUTHORIZED),
            // Other errors of the token service do not mean that access was denied.
            Self::TokenService { status, .. } => {
                Some(*status).filter(|status| matches!(status.as_u16(), 401 | 403))
            }
            _ => None,
        }
    }

    /// Whether the error is transient, so that a retry may succeed.
    fn is_transient(&self) -> bool {
        match self {
            Self::Http(error) => !matches!(
                error,
                HttpError::Tls { .. } | HttpError::TooManyRedirects { .. } | HttpError::InvalidUrl { .. }
            ),
            Self::ErrorStatus { status, .. } => {
                status.is_server_error() || *status == StatusCode::RANGE_NOT_SATISFIABLE
            }
            _ => false,
        }
    }
}

pub(super) struct RegistryClient {
    http: HttpClient,
    /// `https://HOST/v2/REPOSITORY`
    base: String,
    repository: String,
    login: Login,
    /// `?ns=REGISTRY` for a mirror, which may serve several registries (distribution specification, "Registry Proxying").
    query: String,
    /// The latest `Authorization` header, by origin.
    authorizations: Mutex<BTreeMap<String, HeaderValue>>,
    /// The delays between attempts to resume a blob.
    pub backoff: Backoff,
}

impl RegistryClient {
    pub(super) fn new(http: HttpClient, scheme: &str, endpoint: &Endpoint, login: Login) -> Self {
        let origin = format!("{scheme}://{}", endpoint.host);
        // Some registries accept a bearer token without ever sending a challenge.
        let token = match &login {
            Login::Bearer(token) => bearer_header(token).ok(),
            _ => None,
        };
        let query = endpoint
            .mirror_of
            .as_ref()
            .map(|registry| format!("?ns={registry}"));
        Self {
            http,
            base: format!("{origin}{}/{}", endpoint.path, endpoint.repository),
            repository: endpoint.repository.clone(),
            login,
            query: query.unwrap_or_default(),
            authorizations: Mutex::new(token.map(|token| (origin, token)).into_iter().collect()),
            backoff: Backoff::from_millis(1_000, 7_000).with_factor(3),
        }
    }

    /// Resolves a tag to its digest. Returns `None` if the registry does not report one. Uses HEAD, which does not count towards
    /// pull rate limits (Docker Hub, "Docker Hub pull usage and limits").
    pub(super) async fn resolve_digest(&self, reference: &str) -> Result<Option<Digest>, RegistryError> {
        let path = format!("manifests/{reference}");
        match self
            .request(Method::HEAD, &path, ACCEPT, MANIFEST_MEDIA_TYPES)
            .await
        {
            Ok(answer) => {
                let reported = answer.response.headers().get("docker-content-digest");
                let reported = reported.and_then(|digest| digest.to_str().ok());
                Ok(reported.and_then(|digest| Digest::try_from(digest.to_owned()).ok()))
            }
            // Fall back to GET: a HEAD response has no error message, and some registries do not support HEAD.
            Err(RegistryError::ErrorStatus { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fetches a manifest by tag or digest, and returns it with its media type.
    pub(super) async fn fetch_manifest(&self, reference: &str) -> Result<(Vec<u8>, String), RegistryError> {
        let path = format!("manifests/{reference}");
        let answer = self
            .request(Method::GET, &path, ACCEPT, MANIFEST_MEDIA_TYPES)
            .await?;
        let media_type = answer.response.headers().get(CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok());
        let media_type = media_type.unwrap_or_default().to_owned();
        Ok((self.http.read_body(answer, DOCUMENT_BYTES_MAX).await?, media_type))
    }

    /// Downloads a blob into `file`, which may already hold a prefix of it. Resumes after interruptions. The caller verifies the
    /// digest.
    pub(super) async fn download_blob(
        &self,
        blob: &Descriptor,
        size: u64,
        file: &mut File,
    ) -> Result<(), RegistryError> {
        let write = |source| RegistryError::Write { source };
        let mut attempts = 0;
        let mut have = file.metadata().await.map_err(write)?.len();
        if have > size {
            file.set_len(0).await.map_err(write)?;
            have = 0;
        }
        while have < size {
            let result = self.download_remainder(blob, have, size, file).await;
            file.flush().await.map_err(write)?;
            let before = std::mem::replace(&mut have, file.metadata().await.map_err(write)?.len());
            match result {
                Err(error) if !error.is_transient() => return Err(error),
                Ok(()) if have == size => break,
                result => {
                    attempts = if have >= before + PROGRESS_BYTES_MIN {
                        1
                    } else {
                        attempts + 1
                    };
                    if attempts >= ATTEMPTS_MAX {
                        let (host, blob) = (self.host(), blob.digest.to_string());
                        return Err(result.err().unwrap_or(RegistryError::SizeMismatch { host, blob }));
                    }
                    tracing::debug!(blob = %blob.digest, have, size, "resuming an interrupted download");
                }
            }
            // The first retry is immediate, because most failures affect only one connection.
            if attempts > 1 {
                tokio::time::sleep(self.backoff.delay(attempts - 2)).await;
            }
        }
        Ok(())
    }

    /// Downloads the rest of a blob with one request (distribution specification, "Pulling blobs": registries SHOULD support
    /// `Range`).
    async fn download_remainder(
        &self,
        blob: &Descriptor,
        have: u64,
        size: u64,
        file: &mut File,
    ) -> Result<(), RegistryError> {
        let write = |source| RegistryError::Write { source };
        let HttpResponse { response, url } = match self.request_blob(blob, have).await {
            Err(error) if error.status() == Some(StatusCode::RANGE_NOT_SATISFIABLE) => {
                file.set_len(0).await.map_err(write)?; // the server rejects the range, so restart
                return Err(error);
            }
            other => other?,
        };
        // A server that ignores `Range` responds with 200 and sends the blob from the start.
        let from = match response.status() {
            StatusCode::PARTIAL_CONTENT => {
                content_range_start(response.headers()).filter(|from| *from <= have)
            }
            _ => Some(0),
        };
        let other_size = || RegistryError::SizeMismatch {
            host: host(&url),
            blob: blob.digest.to_string(),
        };
        let mut at = from.ok_or_else(other_size)?;
        file.set_len(at).await.map_err(write)?;
        file.seek(io::SeekFrom::Start(at)).await.map_err(write)?;
        let mut body = response.into_body();
        loop {
            let goal = at + PROGRESS_BYTES_MIN;
            let some = async {
                while at < goal {
                    let Some(frame) = body.frame().await else {
                        return Ok(true);
                    };
                    let frame = frame.map_err(HttpError::connection_lost(&url))?;
                    let data = frame.into_data().unwrap_or_default();
                    at += data.len() as u64;
                    if at > size {
                        return Err(other_size());
                    }
                    file.write_all(&data).await.map_err(write)?;
                }
                Ok(false)
            };
            let ended = tokio::time::timeout(self.http.response_timeout, some).await;
            if ended.map_err(|_| self.http.timeout_error(&url))?? {
                return Ok(());
            }
        }
    }

    async fn request_blob(&self, blob: &Descriptor, have: u64) -> Result<HttpResponse, RegistryError> {
        let range = match have {
            0 => String::new(),
            _ => format!("bytes={have}-"),
        };
        let path = format!("blobs/{}", blob.digest);
        let mut answer = self.request(Method::GET, &path, RANGE, &range).await;
        // Non-distributable layers are hosted elsewhere. Those hosts never receive the credentials.
        for url in blob
            .urls
            .iter()
            .flatten()
            .filter_map(|url| url.parse::<Uri>().ok())
        {
            if !matches!(&answer, Err(RegistryError::ErrorStatus { .. })) {
                break;
            }
            let mut request = HttpRequest::new(Method::GET, url);
            insert_header(&mut request.headers, RANGE, &range);
            answer = self.send_with_retries(request).await;
            answer = match answer {
                Ok(answer) if !answer.response.status().is_success() => Err(self.status_error(answer).await),
                answer => answer,
            };
        }
        answer
    }

    /// Sends a request for a path in the repository, and authenticates if the registry sends a challenge.
    async fn request(
        &self,
        method: Method,
        path: &str,
        header: HeaderName,
        value: &str,
    ) -> Result<HttpResponse, RegistryError> {
        let url = format!("{}/{path}{}", self.base, self.query);
        let url: Uri = url.parse().map_err(|_| HttpError::InvalidUrl { url })?;
        let mut request = HttpRequest::new(method, url.clone());
        insert_header(&mut request.headers, header, value);
        let mut answer = self.send_authorized(request.clone()).await?;
        // The registry and the target of its redirect may each send a challenge.
        let mut refreshed: Vec<String> = Vec::new();
        let mut exchanges: usize = 0;
        while answer.response.status() == StatusCode::UNAUTHORIZED && exchanges < CHALLENGES_MAX {
            let server = origin(&answer.url);
            if refreshed.contains(&server) {
                break;
            }
            let was_redirected = !same_origin(&answer.url, &request.url);
            request.url = answer.url.clone();
            // Following a redirect drops the `Authorization` header. If a token for the redirect's target is cached, it has not been tried
            // yet, so retry with it before requesting a new one.
            if !(was_redirected && self.authorizations().contains_key(&server)) {
                // The credentials belong to the registry. The target of a redirect gets an anonymous token (CVE-2020-15157).
                let login = if same_origin(&answer.url, &url) {
                    &self.login
                } else {
                    &Login::Anonymous
                };
                let authorization = self.authorize(&answer, login).await?;
                self.authorizations().insert(server.clone(), authorization);
                refreshed.push(server);
            }
            // Frees the connection.
            drop(answer);
            answer = self.send_authorized(request.clone()).await?;
            exchanges += 1;
        }
        match answer.response.status().is_success() {
            true => Ok(answer),
            false => Err(self.status_error(answer).await),
        }
    }

    fn authorizations(&self) -> MutexGuard<'_, BTreeMap<String, HeaderValue>> {
        lock(&self.authorizations)
    }

    async fn send_authorized(&self, mut request: HttpRequest) -> Result<HttpResponse, RegistryError> {
        let authorization = self.authorizations().get(&origin(&request.url)).cloned();
        request
            .headers
            .extend(authorization.map(|value| (AUTHORIZATION, value)));
        self.send_with_retries(request).await
    }

    /// Answers the challenge of a 401 response.
    async fn authorize(&self, refusal: &HttpResponse, login: &Login) -> Result<HeaderValue, RegistryError> {
        let token = |reason| RegistryError::Token { reason };
        let challenges = challenges(refusal.response.headers());
        let Some(challenge) = challenges.iter().find(|one| one.scheme == "bearer") else {
            return match login {
                Login::Basic { name, password } => basic_header(name, password).map_err(token),
                _ => Err(RegistryError::CredentialsRequired {
                    host: host(&refusal.url),
                }),
            };
        };
        if let Login::Bearer(known) = login {
            return bearer_header(known).map_err(token);
        }
        let request = token_request(challenge, &self.repository, login).map_err(token)?;
        let answer = self.send_with_retries(request).await?;
        let (host, status) = (host(&answer.url), answer.response.status());
        if !status.is_success() {
            let message = self.read_error_message(answer).await;
            return Err(RegistryError::TokenService {
                host,
                status,
                message,
            });
        }
        let bytes = self.http.read_body(answer, TOKEN_BYTES_MAX).await?;
        parse_token(&bytes).map_err(|reason| token(format!("invalid response from {host}: {reason}")))
    }

    /// Sends a request, and retries after a 429 or 503 response if the requested wait is short (RFC 6585, 4; RFC 9110, 10.2.3).
    async fn send_with_retries(&self, request: HttpRequest) -> Result<HttpResponse, RegistryError> {
        let mut waits = 0;
        loop {
            let answer = self.http.send(request.clone()).await?;
            let reported = RetryAfter::parse(answer.response.headers()).map(RetryAfter::delay);
            let wait = match answer.response.status() {
                StatusCode::TOO_MANY_REQUESTS => reported.unwrap_or(WAIT_DEFAULT),
                StatusCode::SERVICE_UNAVAILABLE if reported.is_some() => reported.unwrap_or_default(),
                _ => return Ok(answer),
            };
            waits += 1;
            if waits > WAITS_MAX || wait > WAIT_MAX {
                let host = host(&answer.url);
                return Err(RegistryError::RateLimited { host, wait });
            }
            tokio::time::sleep(wait).await;
        }
    }

    async fn status_error(&self, answer: HttpResponse) -> RegistryError {
        RegistryError::ErrorStatus {
            host: host(&answer.url),
            status: answer.response.status(),
            message: self.read_error_message(answer).await,
        }
    }

    /// Returns the message of an error response, prefixed with a colon. Returns an empty string if the body times out.
    async fn read_error_message(&self, answer: HttpResponse) -> String {
        let Ok((bytes, _)) = self.http.read_body_prefix(answer, ERROR_BYTES_MAX).await else {
            return String::new();
        };
        match parse_error_message(&bytes) {
            text if text.is_empty() => text,
            text => format!(": {text}"),
        }
    }

    fn host(&self) -> String {
        self.base
            .parse()
            .map_or_else(|_| self.base.clone(), |url: Uri| host(&url))
    }
}

fn insert_header(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Some(value) = HeaderValue::from_str(value)
        .ok()
        .filter(|value| !value.is_empty())
    {
        headers.insert(name, value);
    }
}

/// Extracts the message from an error body: a registry's JSON (distribution specification, "Error Codes"), a token service's
/// JSON, or plain text.
fn parse_error_message(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let text = match serde_json::from_str::<Value>(&body) {
        Ok(read) => {
            let first = read.pointer("/errors/0").unwrap_or(&read);
            let reported = [
                "message",
                "error_description",
                "details",
                "detail",
                "error",
                "code",
            ];
            let reported = reported.iter().find_map(|key| first.get(key)?.as_str());
            reported.unwrap_or_default().to_owned()
        }
        Err(_) if body.trim_start().starts_with('<') => String::new(), // an HTML page
        Err(_) => body.trim().to_owned(),
    };
    text.chars()
        .take(ERROR_CHARACTERS_MAX)
        .map(|character| if character.is_control() { ' ' } else { character })
        .collect()
}

/// Returns the start offset from a `Content-Range` such as `bytes 100-199/200`.
fn content_range_start(headers: &HeaderMap) -> Option<u64> {
    let range = headers.get(CONTENT_RANGE)?.to_str().ok()?;
    range
        .strip_prefix("bytes ")?
        .split('-')
        .next()?
        .trim()
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_is_extracted_from_the_body() {
        for (body, text) in [
            (
                r#"{"errors":[{"code":"DENIED","message":"no access"}]}"#,
                "no access",
            ),
            (r#"{"errors":[{"code":"DENIED"}]}"#, "DENIED"),
            (r#"{"details":"incorrect password"}"#, "incorrect password"),
            (
                r#"{"error":"invalid_grant","error_description":"expired"}"#,
                "expired",
            ),
            (r#"{"errors":[]}"#, ""),
            ("<html>x</html>", ""),
            ("  busy\u{1b}[2J\n", "busy [2J"),
        ] {
            assert_eq!(parse_error_message(body.as_bytes()), text);
        }
        assert_eq!(parse_error_message(&[b'x'; 5000]).len(), ERROR_CHARACTERS_MAX);
    }
}
