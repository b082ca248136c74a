//! The ingress-nginx annotations that filter, redirect or split requests (`kubernetes/ingress-nginx`, internal/ingress/annotations).
//!
//! Admission and the proxy use the same parser. It never replaces an invalid value with a default: a mistyped `cors-allow-origin` must
//! not allow every origin. The controller first removes the invalid values that are harmless (`normalize.rs`).

mod affinity;
mod authentication;
mod canary;
mod cors;
pub mod htpasswd;
mod limits;
mod normalize;
mod reader;
mod redirect;
mod template;

use proto::v1::{Ingress, ObjectMeta};

use super::address_ranges::AddressRanges;
use crate::validate::FieldError;
use reader::Reader;

pub use affinity::CookieAffinity;
pub use authentication::{AuthUrl, BasicAuth, ExternalAuth};
pub use canary::{Canary, CanaryHeader};
pub use cors::{Cors, Origins};
pub use limits::{Limits, Rate};
pub(super) use normalize::normalize;
pub use redirect::{FixedRedirect, www_alias};
pub use template::{Template, Variable};

/// The prefix of all annotations of ingress-nginx.
pub const PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// Allow lists that exclude no client.
pub(super) const ALL_CLIENTS: [&str; 3] = ["0.0.0.0/0", "0.0.0.0/0,::/0", "::/0,0.0.0.0/0"];
/// The current and the older name of each list.
const ALLOW_LIST: [&str; 2] = ["allowlist-source-range", "whitelist-source-range"];
const DENY_LIST: [&str; 2] = ["denylist-source-range", "blacklist-source-range"];
/// The annotations that [`NginxOptions`] covers, without [`PREFIX`].
const NAMES: [&[&str]; 11] = [
    &ALLOW_LIST,
    &DENY_LIST,
    &["satisfy"],
    &authentication::BASIC_NAMES,
    &authentication::EXTERNAL_NAMES,
    &cors::NAMES,
    &affinity::NAMES,
    &redirect::NAMES,
    &["app-root", "from-to-www-redirect"],
    &limits::NAMES,
    &canary::NAMES,
];
/// The annotations with which ingress-nginx rejects requests or verifies a peer, and that [`NginxOptions`] does not cover. The source is
/// the complete list in its user guide, "Annotations Scope and Risk".
const UNENFORCED_GUARDS: [&str; 15] = [
    "auth-proxy-set-headers",
    "auth-snippet",
    "auth-tls-match-cn",
    "auth-tls-secret",
    "auth-tls-verify-client",
    "configuration-snippet",
    "enable-global-auth",
    "enable-modsecurity",
    "enable-owasp-core-rules",
    "modsecurity-snippet",
    "proxy-ssl-secret",
    "proxy-ssl-verify",
    "server-snippet",
    "ssl-passthrough",
    "stream-snippet",
];
/// Annotations that only tune a feature, although their names may suggest a restriction. Ignoring them admits no additional request.
const TUNING_NAMES: [&str; 14] = [
    "auth-cache-duration",
    "auth-cache-key",
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
    "auth-tls-error-page",
    "auth-tls-verify-depth",
    "fastcgi-params-configmap",
    "modsecurity-transaction-id",
    "proxy-ssl-verify-depth",
    "session-cookie-change-on-failure",
    "session-cookie-conditional-samesite-none",
    "session-cookie-hash",
];

/// The request filters of an Ingress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NginxOptions {
    /// If set, all other clients get 403.
    pub allowed: Option<AddressRanges>,
    /// These clients get 403, even if they are in `allowed`.
    pub denied: Option<AddressRanges>,
    /// Basic authentication.
    pub basic_auth: Option<BasicAuth>,
    /// Authentication by a subrequest.
    pub external_auth: Option<ExternalAuth>,
    /// How the allow list and the two kinds of authentication combine.
    pub satisfy: Satisfy,
    /// Cross-origin resource sharing.
    pub cors: Option<Cors>,
    /// Session affinity by a cookie.
    pub affinity: Option<CookieAffinity>,
    /// The response to every request.
    pub redirect: Option<FixedRedirect>,
    /// The path to which requests for `/` are redirected.
    pub app_root: Option<String>,
    /// Whether requests for the [`www_alias`] of a rule's host are redirected to that host.
    pub redirects_www: bool,
    /// Limits per client address.
    pub limits: Option<Limits>,
    /// If set, the Ingress receives some requests of another Ingress's rules.
    pub canary: Option<Canary>,
}

/// How several access checks combine (nginx, `satisfy`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Satisfy {
    /// A request must pass every check.
    #[default]
    All,
    /// A request must pass one check.
    Any,
}

impl NginxOptions {
    /// Parses the annotations of an Ingress. Returns `None` if they enable nothing.
    pub fn parse(meta: &ObjectMeta) -> Result<Option<Self>, Vec<FieldError>> {
        if !meta.annotations.keys().any(|key| is_parsed(key)) {
            return Ok(None);
        }
        let mut reader = Reader::new(&meta.annotations);
        let options = Self {
            allowed: parse_allow_list(&mut reader),
            denied: reader.either(DENY_LIST).and_then(|name| reader.ranges(name)),
            basic_auth: BasicAuth::parse(&mut reader, &meta.namespace),
            external_auth: ExternalAuth::parse(&mut reader),
            satisfy: reader
                .choice("satisfy", &[("all", Satisfy::All), ("any", Satisfy::Any)])
                .unwrap_or_default(),
            cors: Cors::parse(&mut reader),
            affinity: CookieAffinity::parse(&mut reader),
            redirect: FixedRedirect::parse(&mut reader),
            app_root: reader.parse("app-root", redirect::parse_app_root),
            redirects_www: reader.flag("from-to-www-redirect").unwrap_or(false),
            limits: Limits::parse(&mut reader),
            canary: Canary::parse(&mut reader),
        };
        reader.finish()?;
        Ok((options != Self::default()).then_some(options))
    }

    /// Returns the options of an Ingress, or `None` if it has none or they are invalid.
    pub fn from_ingress(ingress: &Ingress) -> Option<Self> {
        Self::parse(normalize(ingress).0.metadata.as_ref()?).ok()?
    }

    /// Whether some clients are denied access.
    pub fn restricts_access(&self) -> bool {
        self.allowed.is_some()
            || self.denied.is_some()
            || self.basic_auth.is_some()
            || self.external_auth.is_some()
    }
}

/// Whether [`NginxOptions::parse`] reads an annotation.
pub fn is_parsed(key: &str) -> bool {
    let name = key.strip_prefix(PREFIX);
    name.is_some_and(|name| NAMES.iter().any(|names| names.contains(&name)))
}

/// Whether ingress-nginx restricts access with an annotation of this name.
pub(super) fn is_guard_name(name: &str) -> bool {
    let lists: [&[&str]; 4] = [
        &UNENFORCED_GUARDS,
        &ALLOW_LIST,
        &DENY_LIST,
        &["auth-secret", "auth-url"],
    ];
    lists.iter().any(|names| names.contains(&name))
}

/// Whether an annotation only tunes a supported feature, and is ignored.
pub(super) fn is_tuning(key: &str, value: &str) -> bool {
    let name = key.strip_prefix(PREFIX).unwrap_or_default();
    TUNING_NAMES.contains(&name) || (name, value) == ("affinity-mode", "balanced")
}

/// Returns the name of the Secret with the passwords of an Ingress. It is in the Ingress's namespace.
pub fn password_secret(ingress: &Ingress) -> Option<&str> {
    let annotations = &ingress.metadata.as_ref()?.annotations;
    Reader::new(annotations).text("auth-secret")?.rsplit('/').next()
}

/// Returns the DNS name or address of an Ingress's authentication service, unless that is the requested host itself.
pub fn auth_host(ingress: &Ingress) -> Option<String> {
    let annotations = &ingress.metadata.as_ref()?.annotations;
    Reader::new(annotations).parse("auth-url", AuthUrl::parse)?.host
}

fn parse_allow_list(reader: &mut Reader<'_>) -> Option<AddressRanges> {
    let name = reader.either(ALLOW_LIST)?;
    match ALL_CLIENTS.contains(&reader.text(name)?) {
        true => None,
        false => reader.ranges(name),
    }
}

#[cfg(test)]
mod tests;
