//! Selects the certificate for a TLS handshake.

use std::sync::{Arc, LazyLock, OnceLock};

use arc_swap::ArcSwap;
use imbl::OrdMap;
use model::kinds::ingress::certificates;
use proto::v1::{Ingress, Secret};
use rustls::ServerConfig;
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivatePkcs8KeyDer;

use super::ranked::{IngressEdit, RankedMap};
use super::table::Table;
use crate::references::secret_key;

/// Log filters depend on this name, so it does not follow the module path.
const LOG_TARGET: &str = "agent::ingress::proxy::certificates";

/// The name in the default certificate. Browsers show it in their warning.
const DEFAULT_CERTIFICATE_NAME: &str = "no-certificate.invalid";

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring::default_provider()));

/// The certificates of all Ingresses. A clone shares its memory with the original.
#[derive(Clone, Debug, Default)]
pub(super) struct Certificates {
    /// NAMESPACE/NAME of the Secrets for each host or wildcard. The empty host stands for all other hosts.
    hosts: RankedMap<Arc<str>>,
    /// The certificates and keys, by NAMESPACE/NAME of their Secret.
    secrets: OrdMap<String, Arc<KeyPair>>,
}

/// A Secret that is parsed at its first use, so that starting with many RSA keys does not delay all hosts.
#[derive(Debug)]
struct KeyPair {
    secret: Secret,
    loaded: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Certificates {
    /// Adds or removes the hosts of an Ingress.
    pub(super) fn edit(&mut self, edit: &mut IngressEdit, ingress: &Ingress) {
        let namespace = ingress.metadata.as_ref().map_or("", |meta| &meta.namespace);
        for (name, hosts) in ingress.spec.iter().flat_map(certificates) {
            let secret: Arc<str> = format!("{namespace}/{name}").into();
            let any = hosts.is_empty().then_some("");
            for host in hosts.into_iter().chain(any) {
                self.hosts.edit(edit, host.into(), secret.clone());
            }
        }
    }

    /// Forgets all hosts and keeps the Secrets.
    pub(super) fn clear_hosts(&mut self) {
        self.hosts = RankedMap::default();
    }

    pub(super) fn insert_secret(&mut self, secret: Secret) {
        let key = secret_key(secret.metadata.as_ref());
        let loaded = OnceLock::new();
        self.secrets.insert(key, Arc::new(KeyPair { secret, loaded }));
    }

    pub(super) fn remove_secret(&mut self, key: &str) {
        self.secrets.remove(key);
    }

    /// Returns the usable certificate of the oldest Ingress for a lower-case host.
    pub(super) fn find(&self, host: &str) -> Option<&Arc<CertifiedKey>> {
        let usable = |host: &str| {
            let mut secrets = self.hosts.all(host.as_bytes());
            secrets.find_map(|secret| self.secrets.get(&**secret)?.load())
        };
        let wildcard = || usable(&format!("*.{}", host.split_once('.')?.1));
        usable(host).or_else(wildcard).or_else(|| usable(""))
    }
}

impl KeyPair {
    fn load(&self) -> Option<&Arc<CertifiedKey>> {
        let loaded = self
            .loaded
            .get_or_init(|| match rpc::key_pair::load(&self.secret) {
                Ok(pair) => Some(Arc::new(pair)),
                Err(cause) => {
                    let secret = secret_key(self.secret.metadata.as_ref());
                    tracing::warn!(target: LOG_TARGET, secret, %cause, "cannot serve a certificate");
                    None
                }
            });
        loaded.as_ref()
    }
}

/// Selects the certificate by SNI.
#[derive(Debug)]
struct SniResolver {
    table: Arc<ArcSwap<Table>>,
    default_certificate: Arc<CertifiedKey>,
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        let table = self.table.load();
        Some(
            table
                .certificates
                .find(&host)
                .unwrap_or(&self.default_certificate)
                .clone(),
        )
    }
}

/// Returns the TLS configuration for clients. Each handshake reads the current table.
pub(super) fn server_config(table: Arc<ArcSwap<Table>>) -> Result<ServerConfig, String> {
    let own = rcgen::generate_simple_self_signed([DEFAULT_CERTIFICATE_NAME.to_owned()])
        .map_err(|error| error.to_string())?;
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let default_certificate = CertifiedKey::from_der(vec![own.cert.der().clone()], key.into(), &PROVIDER);
    let resolver = SniResolver {
        table,
        default_certificate: Arc::new(default_certificate.map_err(|error| error.to_string())?),
    };
    let config = ServerConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions();
    let config = config.map_err(|error| error.to_string())?;
    let mut config = config
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(resolver));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}
