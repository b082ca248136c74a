//! Cross-origin resource sharing (ingress-nginx, annotation `cors`).

use super::reader::{Reader, list_entries};
use crate::kinds::ingress::host_matches;
use crate::text::excerpt;

pub(super) const NAMES: [&str; 7] = [
    "enable-cors",
    "cors-allow-origin",
    "cors-allow-methods",
    "cors-allow-headers",
    "cors-expose-headers",
    "cors-allow-credentials",
    "cors-max-age",
];
/// The defaults of ingress-nginx.
const DEFAULT_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const DEFAULT_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const DEFAULT_MAX_AGE_SECONDS: u32 = 1_728_000;

/// The CORS policy of an Ingress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cors {
    /// The origins that may read responses.
    pub origins: Origins,
    /// The headers for such an origin, except `Access-Control-Allow-Origin`.
    pub headers: Vec<(&'static str, String)>,
}

/// A set of origins (RFC 6454).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origins {
    /// Every origin.
    Any,
    /// Origins in lower case. A leading `*.` in a host stands for one label.
    Listed(Vec<String>),
}

impl Cors {
    pub(super) fn parse(reader: &mut Reader<'_>) -> Option<Self> {
        reader.require_first(&NAMES);
        reader.flag("enable-cors").filter(|is_enabled| *is_enabled)?;
        let mut list = |name: &str| reader.tokens(name).map(|tokens| tokens.join(", "));
        let methods = list("cors-allow-methods").unwrap_or_else(|| DEFAULT_METHODS.to_owned());
        let allowed = list("cors-allow-headers").unwrap_or_else(|| DEFAULT_HEADERS.to_owned());
        let exposed = list("cors-expose-headers");
        let max_age = reader.number("cors-max-age", 0..=u32::MAX);
        let mut headers = vec![
            ("Access-Control-Allow-Methods", methods),
            ("Access-Control-Allow-Headers", allowed),
            (
                "Access-Control-Max-Age",
                max_age.unwrap_or(DEFAULT_MAX_AGE_SECONDS).to_string(),
            ),
        ];
        headers.extend(exposed.map(|exposed| ("Access-Control-Expose-Headers", exposed)));
        if reader.flag("cors-allow-credentials").unwrap_or(true) {
            headers.push(("Access-Control-Allow-Credentials", "true".to_owned()));
        }
        let origins = reader.parse("cors-allow-origin", Origins::parse);
        Some(Self {
            origins: origins.unwrap_or(Origins::Any),
            headers,
        })
    }
}

impl Origins {
    /// Returns the value of `Access-Control-Allow-Origin` for a request with this `Origin`, if the origin is allowed.
    pub fn allow<'a>(&self, origin: Option<&'a str>) -> Option<&'a str> {
        let Self::Listed(listed) = self else {
            return Some("*");
        };
        let lower = origin?.to_ascii_lowercase();
        let (scheme, authority) = split_origin(&lower).filter(|_| !lower.contains('*'))?;
        let mut listed = listed.iter().filter_map(|one| one.split_once("://"));
        origin.filter(|_| listed.any(|one| one.0 == scheme && host_matches(one.1, authority)))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let listed: Vec<String> = list_entries(text)?.map(str::to_ascii_lowercase).collect();
        if listed.iter().any(|one| one == "*") {
            return Ok(Self::Any);
        }
        match listed.iter().find(|one| split_origin(one).is_none()) {
            Some(wrong) => Err(format!(
                "`{}` is not an origin: write https://example.com, https://*.example.com:8443 or *, without a path",
                excerpt(wrong)
            )),
            None => Ok(Self::Listed(listed)),
        }
    }
}

/// Splits `SCHEME://HOST[:PORT]` after its scheme. Returns `None` for any other text.
pub(super) fn split_origin(origin: &str) -> Option<(&str, &str)> {
    let (scheme, authority) = origin.split_once("://")?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, "0"));
    let is_name = |text: &str| {
        !text.is_empty()
            && text
                .chars()
                .all(|one| one.is_ascii_alphanumeric() || matches!(one, '-' | '.'))
    };
    let is_valid = is_name(scheme) && is_name(host.strip_prefix("*.").unwrap_or(host));
    (is_valid && port.parse::<u16>().is_ok()).then_some((scheme, authority))
}
