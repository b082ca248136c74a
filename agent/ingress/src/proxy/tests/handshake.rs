//! TLS handshakes with the proxy.

use std::sync::Arc;

use rustls::NamedGroup::{X25519, secp256r1, secp384r1};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::harness::{TestProxy, connect_tls};
use crate::proxy::routing::tests::{certificate, ingress, ingress_item, with_tls};

#[tokio::test]
async fn p384_is_negotiated_only_if_the_client_offers_nothing_else() {
    let secret = certificate("tls", &["a.example.com"]);
    let site = ingress_item(&with_tls(ingress("web", "a.example.com", "/", "web")));
    let proxy = TestProxy::start(vec![site], vec![secret.clone()]);
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(&secret.data["tls.crt"]).unwrap())
        .unwrap();
    for version in [&TLS12, &TLS13] {
        for offered in [
            &[X25519, secp256r1, secp384r1][..],
            &[secp256r1, secp384r1],
            &[secp384r1],
        ] {
            let mut provider = rpc::tls::crypto_provider();
            provider.kx_groups.retain(|group| offered.contains(&group.name()));
            let config = ClientConfig::builder_with_provider(Arc::new(provider))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            let stream = TcpStream::connect(proxy.https_address).await.unwrap();
            let name = ServerName::try_from("a.example.com").unwrap();
            let stream = TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await
                .unwrap();
            let (_, tls) = stream.get_ref();
            assert_eq!(tls.negotiated_key_exchange_group().unwrap().name(), offered[0]);
            assert_eq!(
                tls.handshake_kind(),
                Some(HandshakeKind::Full),
                "it needed a second ClientHello"
            );
        }
    }
}

#[tokio::test]
async fn certificate_and_key_with_byte_order_marks_are_served() {
    let plain = certificate("tls", &["a.example.com"]);
    let mut marked = plain.clone();
    for pem in marked.data.values_mut() {
        pem.splice(..0, "\u{feff}".bytes());
    }
    let site = ingress_item(&with_tls(ingress("web", "a.example.com", "/", "web")));
    let proxy = TestProxy::start(vec![site], vec![marked]);
    connect_tls(&proxy, "a.example.com", &plain).await.unwrap();
}
