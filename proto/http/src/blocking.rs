//! The blocking HTTP/1.1 client, which is ureq with this crate's proxies and TLS.

pub(crate) mod resolver;
mod tls;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::Uri;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rustls::ClientConfig;
use ureq::Agent;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, TcpConnector};

use crate::proxy::{Proxy, log_route_change};
use crate::url::{host, is_supported};
use crate::{CONNECT_TIMEOUT, ProxySettings, Routing};

/// The direct route is the last resort, so it gets more time than a proxy.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A client for one server, with [`Routing::PreferProxy`]. It follows no redirect, and returns a response with any status.
pub struct BlockingClient {
    direct: Agent,
    /// The agent, and the description of its route.
    proxied: Option<(Agent, String)>,
    prefers_proxy: AtomicBool,
}

impl BlockingClient {
    /// An HTTPS server needs `tls`. `timeout` limits each request, including its response.
    pub fn new(server: &Uri, tls: Option<ClientConfig>, proxies: &ProxySettings, timeout: Duration) -> Self {
        let tls = tls.map(|config| tls::TlsConnector(config.into()));
        let build = |proxy, connect_timeout| {
            let settings = Agent::config_builder()
                .proxy(proxy)
                .timeout_connect(Some(connect_timeout))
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
            .and_then(|proxy| Some((proxy.route(), convert_proxy(proxy)?)));
        Self {
            direct: build(None, DIRECT_CONNECT_TIMEOUT),
            proxied: proxy.map(|(route, proxy)| (build(Some(proxy), CONNECT_TIMEOUT), route)),
            prefers_proxy: AtomicBool::new(true),
        }
    }

    /// Runs `send` on the route that worked last, and on the other one if that fails. The request must be idempotent.
    pub fn send<T>(&self, send: impl Fn(&Agent) -> Result<T, ureq::Error>) -> Result<T, ureq::Error> {
        let Some((proxied, route)) = &self.proxied else {
            return send(&self.direct);
        };
        let prefers_proxy = self.prefers_proxy.load(Ordering::Relaxed);
        let send_on = |is_proxied| send(if is_proxied { proxied } else { &self.direct });
        send_on(prefers_proxy).or_else(|first| match send_on(!prefers_proxy) {
            Ok(response) => {
                log_route_change(!prefers_proxy, &first);
                self.prefers_proxy.store(!prefers_proxy, Ordering::Relaxed);
                Ok(response)
            }
            Err(second) if prefers_proxy => Err(combine_errors(first, second, route)),
            Err(second) => Err(combine_errors(second, first, route)),
        })
    }
}

/// A TLS error means that its route reached the server, so it is more useful than the other failure.
fn combine_errors(proxied: ureq::Error, direct: ureq::Error, route: &str) -> ureq::Error {
    let both = io::Error::other(format!("{proxied}{route}, and {direct} without it"));
    let is_tls = |error: &ureq::Error| match error {
        ureq::Error::Io(error) => error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()),
        error => matches!(error, ureq::Error::Rustls(_)),
    };
    [proxied, direct].into_iter().find(is_tls).unwrap_or(both.into())
}

fn convert_proxy(proxy: Proxy) -> Option<ureq::Proxy> {
    let scheme = proxy.url.scheme().filter(|_| is_supported(&proxy.url))?;
    let encode = |part: Vec<u8>| percent_encode(&part, NON_ALPHANUMERIC).to_string();
    let login = proxy.login.map(|login| login.map(encode).join(":") + "@");
    let url = format!("{scheme}://{}{}", login.unwrap_or_default(), host(&proxy.url));
    ureq::Proxy::new(&url).ok()
}
