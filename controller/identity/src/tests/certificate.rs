//! Tests of TLS handshakes over loopback, and of the contents of issued certificates.

use std::sync::Arc;

use host::clock::unix_now;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_stream::StreamExt;
use tonic::transport::server::Connected;

use crate::ca::{Authority, IssuedCertificate, NODE_CERT_LIFETIME, Subject};
use crate::listen::{self, Caller};
use crate::member_certificate::{ClientAuth, ReloadableCertificate, Renewer};
use crate::principal::{ADMINS, Authenticated, Identity, member_server_name};
use crate::revocations::RevocationList;
use crate::trust::TrustStore;

pub(crate) fn authority() -> Authority {
    Authority::generate("test", unix_now()).unwrap()
}

pub(crate) fn member(id: u64) -> Subject {
    Subject::Member {
        id,
        hosts: vec!["10.1.2.3".into(), "c1.example".into()],
    }
}

pub(crate) fn node(name: &str) -> Subject {
    Subject::Node { name: name.into() }
}

pub(crate) fn identity(issued: &IssuedCertificate) -> (&str, &str) {
    (&issued.certificate, &issued.key)
}

/// A listener of member 1, which sends each client its authenticated identity.
pub(crate) struct Server {
    pub(crate) address: String,
    live: ReloadableCertificate,
}

async fn serve(ca: &Authority, shown: &IssuedCertificate, auth: ClientAuth) -> Server {
    serve_with_trust(&TrustStore::new(ca.certificate()).unwrap(), shown, auth).await
}

pub(crate) async fn serve_with_trust(
    trust: &TrustStore,
    shown: &IssuedCertificate,
    auth: ClientAuth,
) -> Server {
    let live = ReloadableCertificate::new(shown).unwrap();
    let tls = live.server_tls(trust, auth).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut connections = listen::accept(listener, tls, 16, RevocationList::empty());
    tokio::spawn(async move {
        while let Some(connection) = connections.next().await {
            let mut connection = connection.unwrap();
            let Caller { authenticated, .. } = connection.connect_info();
            connection
                .write_all(authenticated.identity.to_string().as_bytes())
                .await
                .unwrap();
            connection.shutdown().await.unwrap();
        }
    });
    Server { address, live }
}

/// Connects and returns the identity that the listener reports.
pub(crate) async fn connect(
    server: &Server,
    config: ClientConfig,
    name: &str,
) -> Result<String, std::io::Error> {
    let stream = TcpStream::connect(&server.address).await?;
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}

pub(crate) const NAME: &str = rpc::tls::CONTROLLER_NAME;

#[tokio::test]
async fn each_role_is_recognised_by_its_certificate() {
    let ca = authority();
    let server = serve(
        &ca,
        &ca.issue(&member(1), unix_now()).unwrap(),
        ClientAuth::Optional,
    )
    .await;
    for (subject, expected) in [
        (member(7), "system:member:7"),
        (node("n1"), "system:node:n1"),
        (Subject::Admin { name: "admin".into() }, "admin"),
    ] {
        let issued = ca.issue(&subject, unix_now()).unwrap();
        let config = rpc::tls::client_config(ca.certificate(), Some(identity(&issued))).unwrap();
        assert_eq!(connect(&server, config, NAME).await.unwrap(), expected);
    }
    let anonymous = rpc::tls::client_config(ca.certificate(), None).unwrap();
    assert_eq!(
        connect(&server, anonymous, NAME).await.unwrap(),
        "system:anonymous"
    );
}

#[tokio::test]
async fn dismissed_client_is_disconnected_even_if_it_does_not_read() {
    let ca = authority();
    let live = ReloadableCertificate::new(&ca.issue(&member(1), unix_now()).unwrap()).unwrap();
    let tls = live.server_tls(&TrustStore::new(ca.certificate()).unwrap(), ClientAuth::Optional);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut connections = listen::accept(listener, tls.unwrap(), 1, RevocationList::empty());
    let connector = TlsConnector::from(Arc::new(rpc::tls::client_config(ca.certificate(), None).unwrap()));
    let _deaf = connector.connect(NAME.try_into().unwrap(), stream).await.unwrap();
    let mut connection = connections.next().await.unwrap().unwrap();
    connection.connect_info().dismissed.notify_one();
    let mut endless = tokio::io::repeat(0);
    let writing = tokio::time::timeout(testkit::TIMEOUT, tokio::io::copy(&mut endless, &mut connection));
    let cause = writing.await.expect("it ends").unwrap_err();
    assert_eq!(cause.kind(), std::io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn peer_port_requires_a_valid_cluster_certificate() {
    let (ca, other) = (authority(), authority());
    let server = serve(
        &ca,
        &ca.issue(&member(1), unix_now()).unwrap(),
        ClientAuth::Required,
    )
    .await;
    let anonymous = rpc::tls::client_config(ca.certificate(), None).unwrap();
    connect(&server, anonymous, NAME).await.unwrap_err();
    let foreign = other.issue(&member(1), unix_now()).unwrap();
    let config = rpc::tls::client_config(ca.certificate(), Some(identity(&foreign))).unwrap();
    connect(&server, config, NAME).await.unwrap_err();
    let long_ago = unix_now() - 2 * NODE_CERT_LIFETIME.as_secs();
    let expired = ca.issue(&member(1), long_ago).unwrap();
    let config = rpc::tls::client_config(ca.certificate(), Some(identity(&expired))).unwrap();
    let refused = connect(&server, config, NAME).await.unwrap_err().to_string();
    assert!(refused.contains("CertificateExpired"), "{refused}");
}

#[tokio::test]
async fn callers_trust_members_of_their_cluster_only() {
    let (ca, other) = (authority(), authority());
    let good = serve(
        &ca,
        &ca.issue(&member(1), unix_now()).unwrap(),
        ClientAuth::Optional,
    )
    .await;
    let trusting = |ca: &Authority| rpc::tls::client_config(ca.certificate(), None).unwrap();
    connect(&good, trusting(&ca), NAME).await.unwrap();
    connect(&good, trusting(&other), NAME).await.unwrap_err();
    // The server name must match the specific member.
    connect(&good, trusting(&ca), &member_server_name(1))
        .await
        .unwrap();
    connect(&good, trusting(&ca), &member_server_name(2))
        .await
        .unwrap_err();
    // A node certificate cannot act as a server.
    let posing = serve(
        &ca,
        &ca.issue(&node("n1"), unix_now()).unwrap(),
        ClientAuth::Optional,
    )
    .await;
    connect(&posing, trusting(&ca), NAME).await.unwrap_err();
}

#[tokio::test]
async fn replaced_certificate_is_served_without_restart() {
    let ca = authority();
    let server = serve(
        &ca,
        &ca.issue(&node("n1"), unix_now()).unwrap(),
        ClientAuth::Optional,
    )
    .await;
    let trusting = || rpc::tls::client_config(ca.certificate(), None).unwrap();
    connect(&server, trusting(), NAME).await.unwrap_err();
    server
        .live
        .replace(&ca.issue(&member(1), unix_now()).unwrap())
        .unwrap();
    connect(&server, trusting(), NAME).await.unwrap();
    let mismatched = IssuedCertificate {
        certificate: ca.issue(&member(1), unix_now()).unwrap().certificate,
        key: ca.issue(&member(1), unix_now()).unwrap().key,
    };
    server.live.replace(&mismatched).unwrap_err();
}

#[test]
fn a_certificate_is_replaced_in_time_whatever_the_clock_does() {
    const HOUR: u64 = 60 * 60;

    let ca = authority();
    let start = unix_now();
    let live = ReloadableCertificate::new(&ca.issue(&member(1), start).unwrap()).unwrap();
    let mut keeper = Renewer {
        live: live.clone(),
        issue: |now| ca.issue(&member(1), now),
        issued_at: start,
    };
    assert!(
        !keeper.renew_if_due(start + 11 * HOUR).unwrap(),
        "in the first half of its life"
    );
    let before = presented_certificate(&live);
    assert!(keeper.renew_if_due(start + 13 * HOUR).unwrap());
    assert_ne!(presented_certificate(&live), before, "the new one is shown");
    assert!(!keeper.renew_if_due(start + 24 * HOUR).unwrap());
    assert!(keeper.renew_if_due(start + 26 * HOUR).unwrap());
    // After the clock is set back, the current certificate is not valid yet.
    assert!(keeper.renew_if_due(start).unwrap());
    assert_eq!(keeper.issued_at, start);
}

/// Returns the certificate that a listener would present.
fn presented_certificate(live: &ReloadableCertificate) -> Vec<u8> {
    live.0.load().cert[0].to_vec()
}

#[tokio::test]
async fn join_token_ca_hash_pins_the_server() {
    let (ca, other) = (authority(), authority());
    let live = ReloadableCertificate::new(&ca.issue(&member(1), unix_now()).unwrap()).unwrap();
    let trust = TrustStore::new(ca.certificate()).unwrap();
    let tls = live.server_tls(&trust, ClientAuth::Optional).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let incoming = listen::accept(listener, tls, 16, RevocationList::empty());
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_routes(tonic::service::Routes::default())
            .serve_with_incoming(incoming),
    );
    let call = async |pin| {
        let channel = rpc::tls::channel_pinned(&address, pin).unwrap();
        let mut client = rpc::v1::join_client::JoinClient::new(channel);
        client
            .join_node(rpc::v1::JoinNodeRequest::default())
            .await
            .unwrap_err()
            .code()
    };
    assert_eq!(call(ca.sha256()).await, tonic::Code::Unimplemented); // the handshake succeeded
    assert_eq!(call(other.sha256()).await, tonic::Code::Unavailable);
}

#[test]
fn only_the_public_key_of_a_csr_is_used() {
    let ca = authority();
    let key = KeyPair::generate().unwrap();
    let mut asked = CertificateParams::new(vec![NAME.to_owned(), "evil.example".to_owned()]).unwrap();
    asked.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    asked.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::Any];
    asked
        .distinguished_name
        .push(rcgen::DnType::OrganizationName, ADMINS);
    let request = asked.serialize_request(&key).unwrap();
    let signed = ca.sign(request.der(), &node("n1"), unix_now()).unwrap();
    let der = rpc::tls::certificates(&signed, "").unwrap().remove(0);
    assert_eq!(
        Authenticated::from_certificate(&der).unwrap().identity,
        Identity::Node("n1".into())
    );
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
    assert!(!certificate.is_ca());
    assert!(certificate.subject_alternative_name().unwrap().is_none());
    let usage = certificate.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth && !usage.server_auth && !usage.any);
    let mut damaged = request.der().to_vec();
    let last = damaged.len() - 1;
    damaged[last] ^= 1;
    ca.sign(&damaged, &node("n1"), unix_now()).unwrap_err();
}

#[test]
fn invalid_subject_names_are_rejected() {
    let ca = authority();
    for name in [
        "",
        "n1,O=bulkhead:admins",
        "N1",
        "n1\0",
        "-n",
        "n.",
        &"n".repeat(254),
    ] {
        assert!(ca.issue(&node(name), unix_now()).is_err(), "{name}");
    }
}

#[test]
fn unexpected_subject_has_no_identity() {
    let key = KeyPair::generate().unwrap();
    let read = |organizations: &[&str], name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for organization in organizations {
            params
                .distinguished_name
                .push(rcgen::DnType::OrganizationName, *organization);
        }
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        Authenticated::from_certificate(params.self_signed(&key).unwrap().der())
    };
    read(&["bulkhead:nodes"], "n1").unwrap_err();
    read(&["bulkhead:nodes"], "system:node:").unwrap_err();
    read(&["bulkhead:members"], "system:member:x").unwrap_err();
    read(&[ADMINS], "system:node:n1").unwrap_err();
    let admin = read(&[ADMINS], "admin").unwrap();
    assert!(admin.identity.is_admin());
    assert!(admin.valid_identity(admin.not_after).is_ok());
    assert!(
        admin.valid_identity(admin.not_after + 1).is_err(),
        "a connection outlives its certificate: each request is checked"
    );
}

#[test]
fn mismatched_ca_key_is_rejected() {
    let (ca, other) = (authority(), authority());
    assert!(Authority::load(ca.certificate(), other.key()).is_err());
    assert_eq!(
        Authority::load(ca.certificate(), ca.key()).unwrap().sha256(),
        ca.sha256()
    );
}

#[tokio::test]
async fn join_token_is_not_sent_to_a_server_of_another_ca() {
    let (ca, evil) = (authority(), authority());
    let own = evil.issue(&member(1), unix_now()).unwrap();
    let leaf = own
        .certificate
        .split_inclusive("-----END CERTIFICATE-----\n")
        .next()
        .unwrap();
    // The CA's certificate is public, so a server can append it to a leaf that it did not sign.
    let dressed_up = IssuedCertificate {
        certificate: format!("{leaf}{}", ca.certificate()),
        key: own.key.clone(),
    };
    for shown in [own, dressed_up] {
        let live = ReloadableCertificate::new(&shown).unwrap();
        let trust = TrustStore::new(evil.certificate()).unwrap();
        let tls = live.server_tls(&trust, ClientAuth::Optional).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let heard = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut heard = Vec::new();
            let start = tokio_rustls::LazyConfigAcceptor::new(Default::default(), stream);
            let start = start.await.unwrap();
            let config = tls.configs.select(&start.client_hello()).clone();
            let ended = match start.into_stream(config).await {
                Ok(mut stream) => stream.read_to_end(&mut heard).await.map(|_| ()),
                Err(refused) => Err(refused),
            };
            (ended, heard)
        });
        let channel = rpc::tls::channel_pinned(&address, ca.sha256()).unwrap();
        let request = rpc::v1::JoinNodeRequest {
            token: "the-token".to_owned(),
            ..Default::default()
        };
        let mut client = rpc::v1::join_client::JoinClient::new(channel);
        let refused = client.join_node(request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused:?}");
        let (ended, heard) = heard.await.unwrap();
        assert!(heard.is_empty(), "{ended:?}: {heard:?}");
    }
}

#[tokio::test]
async fn only_the_kubernetes_port_accepts_tls_1_2_and_it_resumes_no_session() {
    let ca = authority();
    let issued = ca.issue(&node("n1"), unix_now()).unwrap();
    let chain = rpc::tls::certificates(&issued.certificate, "certificate").unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(rpc::tls::crypto_provider()))
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(rpc::tls::roots(ca.certificate()).unwrap())
        .with_client_auth_cert(chain, rpc::tls::private_key(&issued.key).unwrap())
        .unwrap();
    let native = serve(
        &ca,
        &ca.issue(&member(1), unix_now()).unwrap(),
        ClientAuth::Optional,
    )
    .await;
    connect(&native, config.clone(), NAME).await.unwrap_err();

    let tls = native
        .live
        .kubernetes_tls(&TrustStore::new(ca.certificate()).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut connections = listen::accept(listener, tls.unwrap(), 16, RevocationList::empty());
    let connector = TlsConnector::from(Arc::new(config));
    for _ in 0..2 {
        let stream = TcpStream::connect(address).await.unwrap();
        let client = connector.connect(NAME.try_into().unwrap(), stream).await.unwrap();
        assert_eq!(
            client.get_ref().1.handshake_kind(),
            Some(rustls::HandshakeKind::Full)
        );
        let caller = connections.next().await.unwrap().unwrap().connect_info();
        assert_eq!(caller.authenticated.identity, Identity::Node("n1".to_owned()));
    }
}
