//! Basic authentication and external authentication (ingress-nginx, annotations `auth` and `authreq`).

use std::net::IpAddr;

use super::PREFIX;
use super::htpasswd::SecretFormat;
use super::reader::{Reader, validate_length};
use super::template::Template;
use crate::name;
use crate::text::excerpt;

pub(super) const BASIC_NAMES: [&str; 4] = ["auth-type", "auth-secret", "auth-secret-type", "auth-realm"];
pub(super) const EXTERNAL_NAMES: [&str; 7] = [
    "auth-url",
    "auth-method",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-response-headers",
    "auth-request-redirect",
    "auth-always-set-cookie",
];
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// Headers that frame or route a request. An authentication service must not replace them.
const RESERVED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Basic authentication (RFC 7617).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicAuth {
    /// The name of the Secret with the password hashes, in the Ingress's namespace.
    pub secret: String,
    /// The layout of that Secret.
    pub format: SecretFormat,
    /// The value of `WWW-Authenticate`.
    pub challenge: String,
}

/// Authentication by a subrequest, whose status decides (nginx, `auth_request`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalAuth {
    /// The authentication service.
    pub url: AuthUrl,
    /// The method of the subrequest.
    pub method: &'static str,
    /// The URL to which a client is redirected after a 401.
    pub sign_in: Option<Template>,
    /// The headers that are copied from the service's response to the backend's request.
    pub response_headers: Vec<String>,
    /// The value of `X-Auth-Request-Redirect`, instead of the request's target.
    pub request_redirect: Option<Template>,
    /// Whether the service's cookies are also added to an error response of the backend.
    pub always_sets_cookie: bool,
}

/// The URL of an authentication service. A client cannot influence the address that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthUrl {
    /// Whether the scheme is `https`.
    pub is_secure: bool,
    /// A DNS name or an IP address. `None` stands for `$host`, which the proxy resolves with its own routes.
    pub host: Option<String>,
    /// The port.
    pub port: u16,
    /// The path and the query.
    pub target: Template,
}

impl BasicAuth {
    pub(super) fn parse(reader: &mut Reader<'_>, namespace: &str) -> Option<Self> {
        reader.require_first(&BASIC_NAMES);
        reader.choice("auth-type", &[("basic", ())])?;
        if reader.text("auth-secret").is_none() {
            reader.reject(
                "auth-type",
                format!("needs {PREFIX}auth-secret, the name of a Secret with an htpasswd file"),
            );
        }
        let formats = [("auth-file", SecretFormat::File), ("auth-map", SecretFormat::Map)];
        let format = reader.choice("auth-secret-type", &formats);
        let realm = reader.parse("auth-realm", quote_realm);
        Some(Self {
            secret: reader.parse("auth-secret", |text| parse_secret_name(text, namespace))?,
            format: format.unwrap_or(SecretFormat::File),
            challenge: format!("Basic realm=\"{}\"", realm.unwrap_or_default()),
        })
    }
}

impl ExternalAuth {
    pub(super) fn parse(reader: &mut Reader<'_>) -> Option<Self> {
        reader.require_first(&EXTERNAL_NAMES);
        let url = reader.parse("auth-url", AuthUrl::parse)?;
        let parameter = reader.token("auth-signin-redirect-param");
        let parameter = parameter.as_deref().unwrap_or("rd");
        let response_headers = reader.tokens("auth-response-headers").unwrap_or_default();
        let is_reserved = |name: &&String| RESERVED_HEADERS.iter().any(|one| one.eq_ignore_ascii_case(name));
        if let Some(name) = response_headers.iter().find(is_reserved) {
            reader.reject(
                "auth-response-headers",
                format!("{name} is set by the proxy: remove it from the list"),
            );
        }
        Some(Self {
            url,
            method: reader
                .choice("auth-method", &METHODS.map(|method| (method, method)))
                .unwrap_or("GET"),
            sign_in: reader.parse("auth-signin", |text| parse_sign_in(text, parameter)),
            response_headers,
            request_redirect: reader.parse("auth-request-redirect", Template::parse),
            always_sets_cookie: reader.flag("auth-always-set-cookie").unwrap_or(false),
        })
    }
}

impl AuthUrl {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (is_secure, rest) = match text.split_once("://") {
            Some(("https", rest)) => (true, rest),
            Some(("http", rest)) => (false, rest),
            _ => {
                return Err(format!(
                    "must begin with http:// or https://, is `{}`",
                    excerpt(text)
                ));
            }
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = match authority
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
        {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
            None => (authority, Some(if is_secure { 443 } else { 80 })),
        };
        let slash = if target.starts_with('/') { "" } else { "/" };
        Ok(Self {
            is_secure,
            host: parse_host(host)?,
            port: port.ok_or("has an invalid port: write a number from 1 to 65535")?,
            target: Template::parse(&format!("{slash}{target}"))?,
        })
    }

    /// Returns the value of the subrequest's `Host` header, unless that is the requested host. ingress-nginx omits the port too.
    pub fn host_header(&self) -> Option<String> {
        let host = self.host.as_ref()?;
        Some(if host.contains(':') {
            format!("[{host}]")
        } else {
            host.clone()
        })
    }
}

/// Parses the host of an `auth-url`. This rejects only the obvious cases early: agents check every address that the host resolves to.
fn parse_host(host: &str) -> Result<Option<String>, String> {
    if matches!(host, "$host" | "$http_host" | "$best_http_host") {
        return Ok(None);
    }
    let host = host
        .trim_matches(['[', ']'])
        .trim_end_matches('.')
        .to_ascii_lowercase();
    let is_local = match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => {
            address.is_loopback() || address.is_link_local() || address.is_unspecified()
        }
        Ok(IpAddr::V6(address)) => {
            address.is_loopback() || address.is_unicast_link_local() || address.is_unspecified()
        }
        Err(_) if name::validate_dns1123_subdomain(&host).is_ok() => host == "localhost",
        Err(_) => {
            return Err(format!(
                "its host must be a DNS name, an IP address or $host, is `{}`",
                excerpt(&host)
            ));
        }
    };
    match is_local {
        true => Err(format!(
            "{host} is a loopback or link-local address of the nodes: write SERVICE.NAMESPACE.svc.cluster.local"
        )),
        false => Ok(Some(host)),
    }
}

/// Adds the requested URL as a query parameter, unless the sign-in URL has it (ingress-nginx, buildAuthSignURL).
fn parse_sign_in(text: &str, parameter: &str) -> Result<Template, String> {
    let query = text.split_once('?').map(|(_, query)| query);
    let mut pairs = query.into_iter().flat_map(|query| query.split('&'));
    if pairs.any(|pair| pair.split_once('=').is_some_and(|(name, _)| name == parameter)) {
        return Template::parse_location(text);
    }
    let separator = if query.is_some() { '&' } else { '?' };
    Template::parse_location(&format!(
        "{text}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"
    ))
}

fn parse_secret_name(text: &str, own_namespace: &str) -> Result<String, String> {
    let (namespace, secret) = text.split_once('/').unwrap_or((own_namespace, text));
    if namespace != own_namespace {
        return Err(format!(
            "names a Secret of the namespace `{}`: copy the Secret into the namespace of the Ingress",
            excerpt(namespace)
        ));
    }
    name::validate_dns1123_subdomain(secret)?;
    Ok(secret.to_owned())
}

/// Escapes a realm for a quoted string (RFC 9110, 5.6.4).
fn quote_realm(text: &str) -> Result<String, String> {
    validate_length(text)?;
    match text.contains(char::is_control) {
        true => Err("must be one line without control characters".to_owned()),
        false => Ok(text.replace('\\', "\\\\").replace('"', "\\\"")),
    }
}
