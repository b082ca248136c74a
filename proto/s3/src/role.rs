//! Gets the temporary keys of a role from the AWS Security Token Service (STS).
//!
//! The settings and the default endpoints are those of restic (internal/backend/s3/s3.go). rusty-s3 signs requests only for S3.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use outbound::BlockingClient;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};
use rusty_s3::Credentials;
use ureq::http::request::Builder;
use ureq::http::{Request, Uri};

use crate::credentials::CredentialSource;
use crate::{Config, Error};

/// The lifetime of a session. Every role allows an hour.
const SESSION_SECONDS: u64 = 3600;
/// The time for which the keys are used. The rest of the session covers the slowest request.
const CACHE_TIME: Duration = Duration::from_secs(SESSION_SECONDS / 2);
/// The limits of one request. A response has a few KiB.
const TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// A role to assume. All fields except `arn` may be empty.
#[derive(Clone, Copy, Default)]
pub struct Role<'a> {
    /// The ARN of the role.
    pub arn: &'a str,
    /// The name of the session.
    pub session_name: &'a str,
    /// The external ID that the role's trust policy requires.
    pub external_id: &'a str,
    /// An IAM policy that further restricts the session.
    pub policy: &'a str,
    /// The region of the service. Empty: that of the bucket.
    pub region: &'a str,
    /// The URL of the service. Empty: Amazon's endpoint for the region.
    pub endpoint: &'a str,
}

pub(crate) struct RoleSession {
    endpoint: Uri,
    region: String,
    form: String,
    http: BlockingClient,
    cached: Mutex<Option<(Instant, Credentials)>>,
}

impl RoleSession {
    pub(crate) fn new(role: Role<'_>, config: &Config<'_>) -> Result<Self, Error> {
        let region = or_default(role.region, config.region);
        let endpoint = match (role.endpoint, region) {
            ("", "") => "https://sts.amazonaws.com".to_owned(),
            ("", _) if region.starts_with("cn-") => format!("https://sts.{region}.amazonaws.com.cn"),
            ("", _) => format!("https://sts.{region}.amazonaws.com"),
            (given, _) => given.to_owned(),
        };
        let mut form = format!("Action=AssumeRole&Version=2011-06-15&DurationSeconds={SESSION_SECONDS}");
        let parameters = [
            ("RoleArn", role.arn),
            ("RoleSessionName", or_default(role.session_name, "bulkhead")),
            ("ExternalId", role.external_id),
            ("Policy", role.policy),
        ];
        for (name, value) in parameters.into_iter().filter(|(_, value)| !value.is_empty()) {
            form.push_str(&format!(
                "&{name}={}",
                utf8_percent_encode(value, NON_ALPHANUMERIC)
            ));
        }
        let url = endpoint.parse::<Uri>().ok().filter(|url| url.scheme().is_some());
        let endpoint = url.ok_or_else(|| failure("the endpoint is not a URL"))?;
        Ok(Self {
            http: config.http_client(&endpoint, TIMEOUT)?,
            endpoint,
            region: or_default(region, "us-east-1").to_owned(),
            form,
            cached: Mutex::default(),
        })
    }

    /// Returns the keys of the role. The credentials from `source` sign the request for them.
    pub(crate) fn keys(&self, source: &CredentialSource, now: Instant) -> Result<Credentials, Error> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, keys)) = cached.as_ref().filter(|(expiry, _)| now < *expiry) {
            return Ok(keys.clone());
        }
        let own = source
            .get(now)?
            .ok_or_else(|| failure("the access is anonymous"))?;
        let keys = self.fetch(&own)?;
        *cached = Some((now + CACHE_TIME, keys.clone()));
        Ok(keys)
    }

    fn fetch(&self, own: &Credentials) -> Result<Credentials, Error> {
        let url = self.endpoint.to_string();
        let failed = |error: ureq::Error| Error::from_transport(&url, &error);
        let response = self.http.send(|agent| {
            let request = sign(&self.endpoint, &self.region, &self.form, own, Timestamp::now());
            agent.run(request.body(self.form.as_str())?)
        });
        let (head, body) = response.map_err(failed)?.into_parts();
        let body = body
            .into_with_config()
            .limit(RESPONSE_BYTES_MAX)
            .read_to_vec()
            .map_err(failed)?;
        if head.status.is_success() {
            return parse_keys(&body).ok_or_else(|| failure("the response has no keys"));
        }
        Err(match Error::from_response(&url, head.status.as_u16(), &body) {
            Error::Refused { status, code, .. } => failure(&format!("{url} returned status {status} {code}")),
            transient => transient,
        })
    }
}

/// Builds the POST request for a form, with Signature Version 4.
fn sign(endpoint: &Uri, region: &str, form: &str, keys: &Credentials, time: Timestamp) -> Builder {
    let sha256 = |text: &str| hex::encode(digest::digest(&digest::SHA256, text.as_bytes()));
    let time = format!("{time:.0}").replace(['-', ':'], "");
    let scope = format!("{}/{region}/sts/aws4_request", &time[.."YYYYMMDD".len()]);
    let mut headers = vec![
        ("content-type", "application/x-www-form-urlencoded"),
        ("host", endpoint.authority().map_or("", |host| host.as_str())),
        ("x-amz-date", time.as_str()),
        ("x-amz-security-token", keys.token().unwrap_or_default()),
    ];
    headers.retain(|(_, value)| !value.is_empty());
    let names = Vec::from_iter(headers.iter().map(|(name, _)| *name)).join(";");
    let lines = String::from_iter(headers.iter().flat_map(|&(name, value)| [name, ":", value, "\n"]));
    let canonical = format!("POST\n{}\n\n{lines}\n{names}\n{}", endpoint.path(), sha256(form));
    let signed = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", sha256(&canonical));
    // Each part of the scope derives the next key, and the last key signs.
    let mut mac = format!("AWS4{}", keys.secret()).into_bytes();
    for part in scope.split('/').chain([signed.as_str()]) {
        mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &mac), part.as_bytes())
            .as_ref()
            .to_vec();
    }
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
        keys.key(),
        hex::encode(mac)
    );
    let request = Request::post(endpoint.clone()).header("authorization", authorization);
    headers
        .into_iter()
        .fold(request, |request, (name, value)| request.header(name, value))
}

fn parse_keys(body: &[u8]) -> Option<Credentials> {
    let text = str::from_utf8(body).ok()?;
    let [id, secret, token] = ["<AccessKeyId>", "<SecretAccessKey>", "<SessionToken>"]
        .map(|tag| Some(text.split_once(tag)?.1.split_once('<')?.0.trim()));
    Some(Credentials::new_with_token(id?, secret?, token?))
}

fn or_default<'a>(value: &'a str, default: &'a str) -> &'a str {
    if value.is_empty() { default } else { value }
}

fn failure(cause: &str) -> Error {
    Error::AssumeRole {
        cause: cause.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_equals_that_of_botocore() {
        let keys = Credentials::new_with_token("id", "secret", "token");
        let endpoint = Uri::from_static("https://sts.test:9000");
        let request = sign(
            &endpoint,
            "eu-west-1",
            "Action=AssumeRole",
            &keys,
            Timestamp::UNIX_EPOCH,
        );
        let header = request.headers_ref().unwrap()["authorization"].to_str().unwrap();
        assert!(
            header.ends_with("=f5e1b68727b8b4502d513d87de846dd5bf02bcb59d7fca065bc728ce876f76ef"),
            "{header}"
        );
    }
}
