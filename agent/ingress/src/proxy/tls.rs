//! Terminates TLS for clients, and reads the server name of a connection that may be passed through.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rpc::tls::ServerConfigs;
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::PrivatePkcs8KeyDer;

use super::challenges;
use super::routing::Table;

/// The name in the default certificate. Browsers show it in their warning.
const DEFAULT_CERTIFICATE_NAME: &str = "no-certificate.invalid";

/// The TLS settings for clients.
pub(crate) struct Terminator {
    /// The clones of each configuration share its session cache.
    configs: ServerConfigs,
    table: Arc<ArcSwap<Table>>,
    default_certificate: Arc<CertifiedKey>,
}

/// Selects the certificate of one connection by SNI, from the current table.
struct SniResolver {
    table: Arc<ArcSwap<Table>>,
    local: SocketAddr,
    default_certificate: Arc<CertifiedKey>,
}

/// Finds the server name in a ClientHello that arrives in pieces, without responding to it.
#[derive(Default)]
pub(crate) struct HelloReader(Acceptor);

/// The result of [`HelloReader::read`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Hello {
    Incomplete,
    /// The server name in lower case. It is empty if the client sent none, or sent no valid ClientHello.
    ServerName(String),
}

impl Terminator {
    pub(crate) fn new(table: Arc<ArcSwap<Table>>) -> io::Result<Self> {
        let provider = rpc::tls::crypto_provider();
        let own = rcgen::generate_simple_self_signed([DEFAULT_CERTIFICATE_NAME.to_owned()]);
        let own = own.map_err(io::Error::other)?;
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let default_certificate = CertifiedKey::from_der(vec![own.cert.der().clone()], key.into(), &provider);
        let default_certificate = Arc::new(default_certificate.map_err(io::Error::other)?);
        let configs = ServerConfigs::new(|provider| {
            let mut config = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .map_err(io::Error::other)?
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(default_certificate.clone())));
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), challenges::ALPN.to_vec()];
            io::Result::Ok(config)
        })?;
        Ok(Self {
            configs,
            table,
            default_certificate,
        })
    }

    /// Returns the configuration for a connection to `local`. A Gateway with its own address has its own certificates.
    pub(crate) fn config(&self, local: SocketAddr, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let mut config = ServerConfig::clone(self.configs.select(hello));
        config.cert_resolver = Arc::new(SniResolver {
            table: self.table.clone(),
            local,
            default_certificate: self.default_certificate.clone(),
        });
        Arc::new(config)
    }
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (table, host) = (self.table.load(), server_name(&hello));
        if challenges::is_validation(&hello) {
            return table.challenges.certificate(&host);
        }
        let certificate = table.certificate(self.local, &host);
        Some(certificate.unwrap_or(&self.default_certificate).clone())
    }
}

impl fmt::Debug for SniResolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "SniResolver for {}", self.local) // the table contains private keys
    }
}

impl HelloReader {
    /// Adds the next bytes of the connection. rustls limits a ClientHello to 64 KiB.
    pub(crate) fn read(&mut self, mut bytes: &[u8]) -> Hello {
        while !bytes.is_empty() {
            let read = self.0.read_tls(&mut bytes).ok().filter(|count| *count > 0);
            match read.map(|_| self.0.accept()) {
                Some(Ok(None)) => {}
                Some(Ok(Some(accepted))) => return Hello::ServerName(server_name(&accepted.client_hello())),
                // The handshake that follows sends the alert.
                Some(Err(_)) | None => return Hello::ServerName(String::new()),
            }
        }
        Hello::Incomplete
    }
}

fn server_name(hello: &ClientHello<'_>) -> String {
    hello.server_name().unwrap_or_default().to_ascii_lowercase()
}
