//! Selects the forward proxy for a URL, with the rules of Go (golang.org/x/net/http/httpproxy).
//!
//! Released agents also accept two conventions of curl, which therefore apply too: `ALL_PROXY` is the default for both schemes, and the
//! exception `.example.com` includes `example.com` itself.

use std::net::IpAddr;
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderValue, Uri};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use crate::url::{host, host_name, is_https, is_loopback, is_supported, port};

/// The proxy variables. The default uses no proxy. The type lacks `Debug`, because the URLs can contain passwords.
#[derive(Clone, Default)]
pub struct ProxySettings {
    /// The value of `HTTP_PROXY`.
    pub http: String,
    /// The value of `HTTPS_PROXY`.
    pub https: String,
    /// The value of `NO_PROXY`.
    pub exceptions: String,
}

/// How a client uses the proxy that the settings select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// A request fails if its proxy fails.
    RequireProxy,
    /// The client connects directly if the proxy fails, and then starts with the route that worked last. A machine may set its proxy for
    /// image pulls, and have a local server that the proxy cannot reach and `NO_PROXY` omits.
    ///
    /// TLS authenticates the server on both routes. Plain HTTP is always direct: the proxy could read the credentials, and its errors
    /// would look like responses of the server.
    PreferProxy,
}

#[derive(Clone)]
pub(crate) struct Proxy {
    /// Has no credentials, so errors may quote it.
    pub(crate) url: Uri,
    /// The user name and the password.
    pub(crate) login: Option<[Vec<u8>; 2]>,
}

impl ProxySettings {
    /// Returns the settings of this process, which are read once.
    pub fn from_environment() -> Self {
        static SETTINGS: LazyLock<ProxySettings> =
            LazyLock::new(|| ProxySettings::read(|name| std::env::var(name).ok()));
        SETTINGS.clone()
    }

    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let first = |names: &[&str]| {
            let mut values = names.iter().filter_map(|name| variable(name));
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self {
            http: first(&["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"]),
            https: first(&["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"]),
            exceptions: first(&["NO_PROXY", "no_proxy"]),
        }
    }

    pub(crate) fn select(&self, url: &Uri, routing: Routing) -> Option<Proxy> {
        let (host, exceptions) = (host_name(url).to_lowercase(), self.exceptions.to_lowercase());
        let applies = |entry: &str| exception_matches(entry.trim(), &host, port(url));
        if is_loopback(&host) || exceptions.split(',').any(applies) {
            return None;
        }
        match routing {
            _ if is_https(url) => Proxy::parse(&self.https),
            Routing::RequireProxy => Proxy::parse(&self.http),
            Routing::PreferProxy => None,
        }
    }
}

impl Proxy {
    /// Parses `[SCHEME://][USER[:PASSWORD]@]HOST[:PORT]`. As in Go, an invalid value means no proxy.
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        // A URL parser would mistake a part of a password with an unescaped `/` or `#` for the host, which errors quote.
        let (login, address) = rest.rsplit_once('@').unzip();
        let login = login.map(|login| {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            [user, password].map(|part| percent_decode_str(part).collect())
        });
        let url: Uri = format!("{scheme}://{}", address.unwrap_or(rest)).parse().ok()?;
        // SOCKS is not supported, but it must fail instead of being ignored.
        (is_supported(&url) || scheme.starts_with("socks")).then_some(Self { url, login })
    }

    /// Returns the words that follow a server's name in an error.
    pub(crate) fn route(&self) -> String {
        format!(" through the proxy {}", host(&self.url))
    }

    /// Returns the value of `Proxy-Authorization` (RFC 7617).
    pub(crate) fn authorization(&self) -> Option<HeaderValue> {
        let login = BASE64_STANDARD.encode(self.login.as_ref()?.join(&b':'));
        format!("Basic {login}").parse().ok()
    }
}

/// Logs that a client with [`Routing::PreferProxy`] has switched to its other route.
pub(crate) fn log_route_change(uses_proxy: bool, error: &(dyn std::error::Error + 'static)) {
    if uses_proxy {
        tracing::info!(error, "the direct connection failed; using the proxy again");
    } else {
        tracing::warn!(
            error,
            "the proxy failed; connecting directly. List a local server in NO_PROXY"
        );
    }
}

/// Whether an entry of `NO_PROXY` covers a server. Names are not resolved.
fn exception_matches(entry: &str, host: &str, port: u16) -> bool {
    // An entry with another port keeps that suffix, and then matches no host.
    let name = match entry.strip_suffix(&format!(":{port}")) {
        Some(name) if entry.parse::<IpAddr>().is_err() => name,
        _ => entry,
    };
    match (name, host.parse::<IpAddr>()) {
        ("", _) => false,
        ("*", _) => true,
        (_, Ok(address)) => {
            name.trim_matches(['[', ']']).parse() == Ok(address)
                || name
                    .parse()
                    .is_ok_and(|network: IpNet| network.contains(&address))
        }
        (_, Err(_)) => {
            let domain = name.trim_start_matches('.');
            host == domain || host.ends_with(&format!(".{}", domain.trim_start_matches("*.")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(variables: &[(&str, &str)], url: &str, routing: Routing) -> Option<String> {
        let settings =
            ProxySettings::read(|name| Some(variables.iter().find(|(key, _)| *key == name)?.1.to_owned()));
        Some(settings.select(&url.parse().unwrap(), routing)?.url.to_string())
    }

    #[test]
    fn exceptions_match_domains_addresses_networks_and_ports() {
        for (exceptions, direct, proxied) in [
            ("", "localhost:1 127.1.2.3 [::1]", "a.test a.test. 192.0.2.1"),
            ("b.test,*", "a.test 192.0.2.1", ""),
            ("b.test, A.test ,", "a.test x.A.TEST:1", "xa.test a.test.x"),
            (".a.test", "a.test x.a.test", "xa.test"),
            ("*.a.test", "x.a.test", "a.test"),
            (
                "a.test:443,b.test:9000",
                "a.test x.b.test:9000",
                "a.test:1 b.test",
            ),
            (
                "192.0.2.0/25,192.0.2.200:1,2.201",
                "192.0.2.1 192.0.2.200:1",
                "192.0.2.200 192.0.2.201",
            ),
            (
                "fd00::1:443,[fd00::2]:1,fd01::/16",
                "[fd00::1:443] [fd00::2]:1 [fd01::1]",
                "[fd00::1] [fd00::2]",
            ),
        ] {
            let variables = [("HTTPS_PROXY", "proxy:3128"), ("no_proxy", exceptions)];
            for (hosts, expected) in [(direct, None), (proxied, Some("http://proxy:3128/"))] {
                for host in hosts.split_whitespace() {
                    let proxy = select(&variables, &format!("https://{host}"), Routing::RequireProxy);
                    assert_eq!(proxy.as_deref(), expected, "{host} with {exceptions}");
                }
            }
        }
    }

    #[test]
    fn scheme_selects_the_first_variable_with_a_value() {
        let variables = [
            ("HTTPS_PROXY", ""),
            ("https_proxy", "https://one"),
            ("ALL_PROXY", "two"),
        ];
        for (url, routing, expected) in [
            ("https://a.test", Routing::PreferProxy, Some("https://one/")),
            ("http://a.test", Routing::RequireProxy, Some("http://two/")),
            ("http://a.test", Routing::PreferProxy, None),
        ] {
            assert_eq!(select(&variables, url, routing).as_deref(), expected);
            assert_eq!(select(&[], url, routing), None);
        }
    }

    #[test]
    fn password_is_decoded_and_never_part_of_the_url() {
        for text in ["me:1/@#:@proxy:1", "http://me:1%2F%40%23%3a@proxy:1/"] {
            let proxy = Proxy::parse(text).unwrap();
            assert_eq!(proxy.url, "http://proxy:1/");
            assert_eq!(proxy.login.unwrap()[1], b"1/@#:");
        }
    }
}
