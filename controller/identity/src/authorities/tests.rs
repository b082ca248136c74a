//! Tests of two CAs during a rotation: trust, the files after a crash, and retirement of the old CA.

use std::sync::Arc;

use base::error_chain;
use host::clock::unix_now;
use proto::state::v1::CaRotation;
use rpc::tls::client_config;
use rustls::pki_types::ServerName;
use state::rotation::{FINISHED, ISSUING, SPREADING};
use testkit::TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_stream::StreamExt;

use super::{Authorities, id};
use crate::ca::{Authority, Subject};
use crate::listen;
use crate::member_certificate::{ClientAuth, ReloadableCertificate};
use crate::revocations::RevocationList;
use crate::tests::certificate::{NAME, authority, connect, identity, member, node, serve_with_trust};
use crate::trust::TrustStore;

fn next_ca() -> Authority {
    Authority::generate_next("test", unix_now()).unwrap()
}

fn rotation(to: &Authority, phase: &str) -> Arc<CaRotation> {
    Arc::new(CaRotation {
        ca: id(to),
        phase: phase.to_owned(),
        ..Default::default()
    })
}

#[tokio::test]
async fn cross_signed_certificates_verify_against_either_ca() {
    let (old, new) = (authority(), next_ca());
    assert_ne!(old.name(), new.name());
    let new_alone = new.certificate().to_owned();
    let new = new.cross_signed_by(&old, unix_now()).unwrap();
    let shown = new.issue(&member(1), unix_now()).unwrap();
    let caller = new.issue(&node("n1"), unix_now()).unwrap();
    let both = format!("{}{}", old.certificate(), new.certificate());
    for trusted in [old.certificate(), &new_alone, &both] {
        let trust = TrustStore::new(trusted).unwrap();
        let server = serve_with_trust(&trust, &shown, ClientAuth::Required).await;
        let config = client_config(trusted, Some(identity(&caller))).unwrap();
        assert_eq!(connect(&server, config, NAME).await.unwrap(), "system:node:n1");
    }
    // A join token may pin either CA.
    for (pin, code) in [
        (old.sha256(), tonic::Code::Unimplemented),
        (new.sha256(), tonic::Code::Unimplemented),
        (authority().sha256(), tonic::Code::Unavailable),
    ] {
        let live = ReloadableCertificate::new(&shown).unwrap();
        let tls = live
            .server_tls(&TrustStore::new(&both).unwrap(), ClientAuth::Optional)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = listen::accept(listener, tls, 16, RevocationList::empty());
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_routes(tonic::service::Routes::default())
                .serve_with_incoming(incoming),
        );
        let channel = rpc::tls::channel_pinned(&address, pin).unwrap();
        let mut client = rpc::v1::join_client::JoinClient::new(channel);
        let answer = client.join_node(rpc::v1::JoinNodeRequest::default()).await;
        assert_eq!(answer.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn retiring_a_ca_rejects_and_closes_its_connections() {
    let authorities = Authorities::single(&authority());
    let old = authorities.newest();
    authorities.lock().await.add(&old, next_ca()).unwrap();
    let new = authorities.newest();
    let live = ReloadableCertificate::new(&new.issue(&member(1), unix_now()).unwrap()).unwrap();
    let tls = live
        .server_tls(authorities.trust(), ClientAuth::Required)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut connections = listen::accept(listener, tls, 16, RevocationList::empty());
    tokio::spawn(async move {
        // Each connection echoes until it is closed.
        while let Some(Ok(connection)) = connections.next().await {
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(connection);
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    let open = async |ca: &Authority| {
        let issued = ca
            .issue(&Subject::Admin { name: "root".into() }, unix_now())
            .unwrap();
        let config = client_config(new.certificate(), Some(identity(&issued))).unwrap();
        let stream = TcpStream::connect(&address).await.unwrap();
        let name = ServerName::try_from(NAME).unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(name, stream).await.unwrap()
    };
    let mut echo = [0; 4];
    let (mut by_old, mut by_new) = (open(&old).await, open(&new).await);
    for stream in [&mut by_old, &mut by_new] {
        stream.write_all(b"ping").await.unwrap();
        stream.read_exact(&mut echo).await.unwrap();
    }

    authorities.lock().await.keep_only(&new).unwrap();
    let cut = tokio::time::timeout(TIMEOUT, by_old.read_exact(&mut echo)).await;
    cut.expect("the connection is closed").unwrap_err();
    by_new.write_all(b"ping").await.unwrap();
    by_new.read_exact(&mut echo).await.unwrap();
    // In TLS 1.3 the client completes its handshake before it learns of the rejection.
    let mut stolen = open(&old).await;
    // It keeps writing after the alert has arrived. Had the server closed the socket, the second write would fail.
    stolen.get_ref().0.peek(&mut echo).await.unwrap();
    for _ in 0..2 {
        stolen.write_all(b"ping").await.unwrap();
    }
    let refused = tokio::time::timeout(TIMEOUT, stolen.read_exact(&mut echo)).await;
    let refused = refused.expect("it is refused").unwrap_err().to_string();
    assert!(refused.contains("UnknownCA"), "{refused}");
    // A CA that is cross-signed by the retired CA is rejected too.
    let forged = Authority::generate("test", unix_now()).unwrap();
    let mut forged = open(&forged.cross_signed_by(&old, unix_now()).unwrap()).await;
    let refused = tokio::time::timeout(TIMEOUT, forged.read_exact(&mut echo)).await;
    refused.expect("it is refused").unwrap_err();
}

#[tokio::test]
async fn crash_between_ca_file_writes_leaves_a_usable_ca() {
    let directory = tempfile::tempdir().unwrap();
    let (old, new, other) = (authority(), next_ca(), next_ca());
    let text = |part: fn(&Authority) -> &str, which: &[&Authority]| -> String {
        which.iter().map(|one| part(one)).collect()
    };
    for (keys, certificates, newest) in [
        (&[&old][..], &[&old][..], &old),
        (&[&old, &new], &[&old], &old),
        (&[&old, &new], &[&old, &new], &new),
        (&[&old, &other], &[&old, &new], &old),
        (&[&old, &new], &[&new], &new),
        (&[&new], &[&new], &new),
    ] {
        std::fs::write(directory.path().join("ca.key"), text(Authority::key, keys)).unwrap();
        let certificates = text(Authority::certificate, certificates);
        std::fs::write(directory.path().join("ca.pem"), certificates).unwrap();
        let opened = Authorities::open(directory.path()).unwrap();
        assert_eq!(id(&opened.newest()), id(newest));
    }
    std::fs::write(directory.path().join("ca.key"), old.key()).unwrap();
    let Err(refused) = Authorities::open(directory.path()) else {
        panic!("a certificate without its key is taken");
    };
    assert!(error_chain(&refused).contains("does not belong"), "{refused:?}");
}

#[tokio::test]
async fn ca_files_match_the_signing_ca_in_each_phase() {
    let directory = tempfile::tempdir().unwrap();
    let (old, first, second) = (authority(), next_ca(), next_ca());
    let authorities = Authorities::from_pem(old.certificate(), old.key(), directory.path()).unwrap();
    authorities.write().unwrap();
    let again = || Authorities::open(directory.path()).unwrap();
    let change = authorities.lock().await;
    change.add(&old, first).unwrap();
    // Replace the first new CA, as when a rotation is abandoned and restarted.
    let next = Authority::load(second.certificate(), second.key());
    change.add(&old, next.unwrap()).unwrap();
    assert_eq!(
        again().certificates(),
        format!("{}{}", old.certificate(), second.certificate())
    );
    for (phase, issuing) in [(SPREADING, &old), (ISSUING, &second)] {
        let so_far = rotation(&second, phase);
        assert_eq!(id(&authorities.issuing(Some(&so_far))), id(issuing), "{phase}");
        assert_eq!(id(&authorities.newest()), id(&second), "{phase}");
    }
    // The old CA signs if the state has no rotation to the new CA.
    for unknown in [None, Some(&rotation(&old, FINISHED))] {
        assert_eq!(id(&authorities.issuing(unknown)), id(&old));
    }
    assert!(change.keep_only(&second).unwrap());
    assert!(!change.keep_only(&second).unwrap());
    let again = again();
    assert_eq!(again.certificates(), second.certificate());
    assert_eq!(again.keys(), second.key());
    assert!(authorities.get(&id(&old)).is_none());
}
