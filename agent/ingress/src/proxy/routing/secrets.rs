//! The Secrets that Ingresses and Gateways reference: certificates and password files.

use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use model::kinds::ingress::TLS_SECRET;
use proto::v1::Secret;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::ServerName;

use crate::references::secret_key;

/// The Secrets by NAMESPACE/NAME. A clone shares its memory with the original.
#[derive(Clone, Default)]
pub(super) struct Secrets(OrdMap<Arc<str>, Arc<Entry>>);

/// A Secret. Its key is parsed at the first use, so that starting with many RSA keys does not delay all hosts.
struct Entry {
    secret: Arc<Secret>,
    certificate: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Secrets {
    pub(super) fn insert(&mut self, key: &str, secret: Secret) {
        let entry = Entry {
            secret: Arc::new(secret),
            certificate: OnceLock::new(),
        };
        self.0.insert(key.into(), Arc::new(entry));
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

    pub(super) fn get(&self, key: &str) -> Option<&Arc<Secret>> {
        self.0.get(key).map(|entry| &entry.secret)
    }

    /// Returns `None` if the Secret does not exist or has no usable certificate.
    pub(super) fn certificate(&self, key: &str) -> Option<&Arc<CertifiedKey>> {
        let entry = self
            .0
            .get(key)
            .filter(|entry| entry.secret.r#type == TLS_SECRET)?;
        entry.certificate.get_or_init(|| load(&entry.secret)).as_ref()
    }

    /// Returns the first certificate that is valid for a host, or else the first usable one.
    pub(super) fn certificate_for(&self, keys: &[String], host: &str) -> Option<&Arc<CertifiedKey>> {
        let usable = || keys.iter().filter_map(|key| self.certificate(key));
        let valid = usable().find(|certificate| keys.len() == 1 || is_valid_for(certificate, host));
        valid.or_else(|| usable().next())
    }
}

fn load(secret: &Secret) -> Option<Arc<CertifiedKey>> {
    let loaded = rpc::key_pair::load(secret).inspect_err(|cause| {
        let secret = secret_key(secret.metadata.as_ref());
        tracing::warn!(secret, %cause, "cannot serve a certificate");
    });
    loaded.ok().map(Arc::new)
}

fn is_valid_for(certificate: &CertifiedKey, host: &str) -> bool {
    let leaf = certificate
        .end_entity_cert()
        .and_then(ParsedCertificate::try_from);
    match (leaf, ServerName::try_from(host)) {
        (Ok(leaf), Ok(name)) => verify_server_name(&leaf, &name).is_ok(),
        _ => false,
    }
}
