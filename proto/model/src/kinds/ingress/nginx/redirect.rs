//! Redirects (ingress-nginx, annotations `redirect` and `rewrite`).

use super::reader::{Reader, validate_visible};
use super::template::Template;
use crate::text::excerpt;

pub(super) const NAMES: [&str; 4] = [
    "temporal-redirect",
    "temporal-redirect-code",
    "permanent-redirect",
    "permanent-redirect-code",
];
/// The status codes for which nginx's `return` takes a URL.
const CODES: [(&str, u16); 5] = [
    ("301", 301),
    ("302", 302),
    ("303", 303),
    ("307", 307),
    ("308", 308),
];

/// A redirect of every request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FixedRedirect {
    /// The status code.
    pub code: u16,
    /// The value of `Location`.
    pub location: Template,
}

impl FixedRedirect {
    /// A temporal redirect takes precedence over a permanent one, as in ingress-nginx.
    pub(super) fn parse(reader: &mut Reader<'_>) -> Option<Self> {
        let mut read = |names: &[&str], default_code| {
            reader.require_first(names);
            let code = reader.choice(names[1], &CODES).unwrap_or(default_code);
            let location = reader.parse(names[0], Template::parse_location)?;
            Some(Self { code, location })
        };
        let (temporal, permanent) = (read(&NAMES[..2], 302), read(&NAMES[2..], 301));
        temporal.or(permanent)
    }
}

/// Returns the host with `www.` added or removed. An empty host and a wildcard have no alias.
pub fn www_alias(host: &str) -> Option<String> {
    match host.strip_prefix("www.") {
        Some(domain) => Some(domain.to_owned()),
        None => (!host.is_empty() && !host.starts_with('*')).then(|| format!("www.{host}")),
    }
}

pub(super) fn parse_app_root(text: &str) -> Result<String, String> {
    validate_visible(text, "$\"\\")?;
    match text.split(['?', '#']).next() {
        Some("/") => Err("would redirect / to itself: write another path, or remove it".to_owned()),
        _ if text.starts_with('/') => Ok(text.to_owned()),
        _ => Err(format!("must begin with /, is `{}`", excerpt(text))),
    }
}
