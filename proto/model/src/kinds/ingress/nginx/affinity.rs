//! Session affinity by a cookie (ingress-nginx, annotation `sessionaffinity`).

use super::reader::{Reader, validate_visible};

pub(super) const NAMES: [&str; 10] = [
    "affinity",
    "affinity-mode",
    "affinity-canary-behavior",
    "session-cookie-name",
    "session-cookie-path",
    "session-cookie-domain",
    "session-cookie-samesite",
    "session-cookie-secure",
    "session-cookie-max-age",
    "session-cookie-expires",
];
const DEFAULT_COOKIE: &str = "INGRESSCOOKIE";

/// The cookie that keeps a client on one pod for as long as that pod is ready, which is the `persistent` mode of ingress-nginx.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CookieAffinity {
    /// The name of the cookie.
    pub name: String,
    /// Its path. By default, that is the path of the rule.
    pub path: Option<String>,
    /// Whether it is `Secure` also in a response without TLS.
    pub is_secure: bool,
    /// Its other attributes, each preceded by `; `.
    pub attributes: String,
}

impl CookieAffinity {
    pub(super) fn parse(reader: &mut Reader<'_>) -> Option<Self> {
        reader.require_first(&NAMES);
        reader.choice("affinity", &[("cookie", ())])?;
        reader.choice("affinity-canary-behavior", &[("sticky", ())]);
        reader.choice("affinity-mode", &[("balanced", ()), ("persistent", ())]);
        // Both annotations are a number of seconds. `Max-Age` overrides `Expires` (RFC 6265, 4.1.2.2).
        let expires = reader.number("session-cookie-expires", 0..=u32::MAX);
        let max_age = reader.number("session-cookie-max-age", 0..=u32::MAX).or(expires);
        let domain = reader.parse("session-cookie-domain", parse_attribute);
        let same_site = reader.choice(
            "session-cookie-samesite",
            &["None", "Lax", "Strict"].map(|one| (one, one)),
        );
        let attributes = [
            max_age.map(|seconds| format!("; Max-Age={seconds}")),
            domain.map(|domain| format!("; Domain={domain}")),
            Some("; HttpOnly".to_owned()),
            same_site.map(|same_site| format!("; SameSite={same_site}")),
        ];
        Some(Self {
            name: reader
                .token("session-cookie-name")
                .unwrap_or_else(|| DEFAULT_COOKIE.to_owned()),
            path: reader.parse("session-cookie-path", parse_attribute),
            is_secure: reader.flag("session-cookie-secure").unwrap_or(false),
            attributes: attributes.into_iter().flatten().collect(),
        })
    }
}

fn parse_attribute(text: &str) -> Result<String, String> {
    validate_visible(text, ";").map(|()| text.to_owned())
}
