//! The HTTP clients that reach a server: through a proxy, and directly.
//!
//! A machine may set `HTTPS_PROXY` for image pulls, and have a local S3 server that `NO_PROXY` omits. After a failed connection, the next
//! attempt therefore takes the other route.

use std::sync::atomic::{AtomicBool, Ordering};

use hyper_util::client::proxy::matcher::Matcher;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, TcpConnector};
use ureq::{Agent, Proxy, ProxyProtocol};

use crate::tls::TlsConnector;
use crate::{Config, Error, REQUEST_TIMEOUT};

/// The proxy for HTTPS. The default is none.
#[derive(Default)]
pub struct ProxySettings {
    /// The value of `HTTPS_PROXY`. Only an HTTP or HTTPS proxy is used.
    pub url: String,
    /// The value of `NO_PROXY`.
    pub exceptions: String,
}

pub(crate) struct Routes {
    direct: Agent,
    proxied: Option<Agent>,
    prefers_proxy: AtomicBool,
}

impl ProxySettings {
    /// Reads the variables in upper case, or else in lower case.
    pub fn from_environment() -> Self {
        let read = |name: &str| {
            std::env::var(name)
                .or_else(|_| std::env::var(name.to_lowercase()))
                .unwrap_or_default()
        };
        Self {
            url: read("HTTPS_PROXY"),
            exceptions: read("NO_PROXY"),
        }
    }

    fn select(&self, server: &str) -> Option<Proxy> {
        // ureq's own matching of NO_PROXY lacks subdomains and CIDRs.
        let matcher = Matcher::builder()
            .https(self.url.as_str())
            .no(self.exceptions.as_str());
        matcher.build().intercept(&server.parse().ok()?)?;
        Proxy::new(&self.url)
            .ok()
            .filter(|proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https))
    }
}

impl Routes {
    pub(crate) fn new(config: &Config<'_>, server: &str) -> Result<Self, Error> {
        let tls = server
            .starts_with("https:")
            .then(|| TlsConnector::new(config))
            .transpose()?;
        let build = |proxy| {
            let settings = Agent::config_builder()
                .proxy(proxy)
                .max_redirects(0)
                .http_status_as_error(false)
                .timeout_global(Some(REQUEST_TIMEOUT))
                .build();
            let Some(tls) = tls.clone() else {
                return settings.new_agent();
            };
            let tcp = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
            Agent::with_parts(settings, tcp.chain(tls), DefaultResolver::default())
        };
        Ok(Self {
            direct: build(None),
            proxied: config.proxy.select(server).map(|proxy| build(Some(proxy))),
            prefers_proxy: AtomicBool::new(true),
        })
    }

    /// Runs `send` on the route that worked last, and on the other one if that fails. After two failures, returns that of the proxy.
    pub(crate) fn send<T>(&self, send: impl Fn(&Agent) -> Result<T, ureq::Error>) -> Result<T, ureq::Error> {
        let Some(proxied) = &self.proxied else {
            return send(&self.direct);
        };
        let prefers_proxy = self.prefers_proxy.load(Ordering::Relaxed);
        let send_on = |is_proxied| send(if is_proxied { proxied } else { &self.direct });
        send_on(prefers_proxy).or_else(|first| {
            let response =
                send_on(!prefers_proxy).map_err(|second| if prefers_proxy { first } else { second })?;
            self.prefers_proxy.store(!prefers_proxy, Ordering::Relaxed);
            Ok(response)
        })
    }
}
