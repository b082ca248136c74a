//! The CAs that are trusted for client certificates and for other members. They can change while connections are open.

use std::sync::Arc;

use rpc::tls::TlsError;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use tokio::sync::watch;

use crate::renewal;

/// The trusted CAs. Clones share them.
#[derive(Clone, Debug)]
pub struct TrustStore(watch::Sender<Arc<Verifiers>>);

/// The verifiers for one set of CAs.
#[derive(Debug)]
struct Verifiers {
    callers: Arc<dyn ClientCertVerifier>,
    members: Arc<WebPkiServerVerifier>,
}

impl Verifiers {
    fn new(ca: &str) -> Result<Arc<Self>, TlsError> {
        let unusable = |cause: String| TlsError::Unusable {
            what: "CA certificate",
            source: Error::General(cause),
        };
        let provider = Arc::new(rpc::tls::crypto_provider());
        let roots = Arc::new(rpc::tls::roots(ca)?);
        let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let members = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
        Ok(Arc::new(Self {
            callers: callers.map_err(|cause| unusable(cause.to_string()))?,
            members: members.map_err(|cause| unusable(cause.to_string()))?,
        }))
    }
}

impl TrustStore {
    /// Trusts the CAs in a PEM string.
    pub fn new(ca: &str) -> Result<Self, TlsError> {
        Ok(Self(watch::Sender::new(Verifiers::new(ca)?)))
    }

    /// Replaces the trusted CAs. Connections whose client certificates no longer verify are closed.
    pub(crate) fn replace(&self, ca: &str) -> Result<(), TlsError> {
        self.0.send_replace(Verifiers::new(ca)?);
        Ok(())
    }

    /// Subscribes to later changes.
    pub fn changes(&self) -> TrustChanges {
        TrustChanges(self.0.subscribe())
    }

    fn current(&self) -> Arc<Verifiers> {
        self.0.borrow().clone()
    }
}

/// A subscription to changes of the trusted CAs.
pub struct TrustChanges(watch::Receiver<Arc<Verifiers>>);

impl TrustChanges {
    /// Resolves when the trusted CAs have changed since the last call.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await // this member is stopping
        }
    }

    /// Resolves when the client's `chain` no longer verifies.
    pub(crate) async fn wait_until_untrusted(mut self, chain: Vec<CertificateDer<'static>>) {
        let taken = UnixTime::since_unix_epoch(host::clock::now()); // a fixed time, because each call checks the expiry itself
        while self.0.changed().await.is_ok() {
            let callers = self.0.borrow_and_update().callers.clone();
            let trusted = chain
                .split_first()
                .map(|(leaf, others)| callers.verify_client_cert(leaf, others, taken));
            if !matches!(trusted, Some(Ok(_))) {
                return;
            }
        }
        std::future::pending().await // this member is stopping
    }
}

/// The client certificate verifier of a listener.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) trust: TrustStore,
    /// Whether clients must present a certificate.
    pub(crate) required: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.required
    }

    /// No hints are needed, because a client has only one certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // Only the verification time differs. Signature and chain are always verified against the current CAs, so a retired CA is refused.
        let time = match self.required {
            true => now,
            false => renewal::verification_time(leaf, now),
        };
        self.trust
            .current()
            .callers
            .verify_client_cert(leaf, others, time)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let now = self.trust.current();
        now.callers.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let now = self.trust.current();
        now.callers.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.current().callers.supported_verify_schemes()
    }
}

/// Verifies other members.
impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let members = &self.current().members;
        members.verify_server_cert(leaf, others, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()
            .members
            .verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()
            .members
            .verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current().members.supported_verify_schemes()
    }
}
