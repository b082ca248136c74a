//! The blocking HTTP/1.1 client, which is ureq with this crate's proxies and TLS.

pub(crate) mod resolver;
mod tls;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::Uri;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rustls::ClientConfig;
use ureq::Agent;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, TcpConnector};

use crate::proxy::Proxy;
use crate::url::{host, is_supported};
use crate::{ProxySettings, Routing};

/// A client for one server, with [`Routing::PreferProxy`]. It follows no redirect, and returns a response with any status.
pub struct BlockingClient {
    direct: Agent,
    proxied: Option<Agent>,
    prefers_proxy: AtomicBool,
}

impl BlockingClient {
    /// An HTTPS server needs `tls`. `timeout` limits each request, including its response.
    pub fn new(server: &Uri, tls: Option<ClientConfig>, proxies: &ProxySettings, timeout: Duration) -> Self {
        let tls = tls.map(|config| tls::TlsConnector(config.into()));
        let build = |proxy| {
            let settings = Agent::config_builder()
                .proxy(proxy)
                .max_redirects(0)
                .http_status_as_error(false)
                .timeout_global(Some(timeout))
                .build();
            let tcp = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
            match tls.clone() {
                Some(tls) => Agent::with_parts(settings, tcp.chain(tls), resolver::Resolver),
                None => Agent::with_parts(settings, tcp, resolver::Resolver),
            }
        };
        let proxy = proxies
            .select(server, Routing::PreferProxy)
            .and_then(convert_proxy);
        Self {
            direct: build(None),
            proxied: proxy.map(|proxy| build(Some(proxy))),
            prefers_proxy: AtomicBool::new(true),
        }
    }

    /// Runs `send` on the route that worked last, and on the other one if that fails. After two failures, returns that of the proxy.
    /// The request must be idempotent.
    pub fn send<T>(&self, send: impl Fn(&Agent) -> Result<T, ureq::Error>) -> Result<T, ureq::Error> {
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

fn convert_proxy(proxy: Proxy) -> Option<ureq::Proxy> {
    let scheme = proxy.url.scheme().filter(|_| is_supported(&proxy.url))?;
    let encode = |part: Vec<u8>| percent_encode(&part, NON_ALPHANUMERIC).to_string();
    let login = proxy.login.map(|login| login.map(encode).join(":") + "@");
    let url = format!("{scheme}://{}{}", login.unwrap_or_default(), host(&proxy.url));
    ureq::Proxy::new(&url).ok()
}
