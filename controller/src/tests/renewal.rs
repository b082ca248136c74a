//! Renewal with an expired node certificate, over real TLS.

use host::clock::unix_now;
use identity::ca::{Authority, IssuedCertificate, Subject};
use identity::principal::Authenticated;
use rpc::v1::api_client::ApiClient;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    AgentMessage, CarryUp, GetRequest, PodTokenRequest, RenewRequest, RevokeCertificatesRequest,
    RotateCaRequest, WhoAmIRequest,
};
use state::rotation::ISSUING;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::tests::cluster::{Controller, cluster, key};

const DAY: u64 = 24 * 60 * 60;

fn channel(ca: &Authority, controller: &Controller, own: &IssuedCertificate) -> Channel {
    let identity = (own.certificate.as_str(), own.key.as_str());
    rpc::tls::channel(
        std::slice::from_ref(&controller.api),
        ca.certificate(),
        Some(identity),
    )
    .unwrap()
}

fn key_and_csr() -> (String, Vec<u8>) {
    let key = rcgen::KeyPair::generate().unwrap();
    let request = rcgen::CertificateParams::default().serialize_request(&key);
    (key.serialize_pem(), request.unwrap().der().to_vec())
}

/// A certificate without a uid, as earlier versions issued it.
fn issued_days_ago(ca: &Authority, node: &str, days: u64) -> IssuedCertificate {
    let subject = Subject::Node {
        name: node.to_owned(),
    };
    ca.issue(&subject, unix_now() - days * DAY).unwrap()
}

fn admin(ca: &Authority, controller: &Controller) -> ApiClient<Channel> {
    let subject = Subject::Admin {
        name: "root".to_owned(),
    };
    ApiClient::new(channel(ca, controller, &ca.issue(&subject, unix_now()).unwrap()))
}

async fn renew(
    ca: &Authority,
    controller: &Controller,
    own: &IssuedCertificate,
) -> Result<IssuedCertificate, Status> {
    let (key, csr) = key_and_csr();
    let mut client = NodeClient::new(channel(ca, controller, own));
    let certificate = client.renew(RenewRequest { csr }).await?.into_inner().certificate;
    Ok(IssuedCertificate { certificate, key })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_node_certificate_permits_only_renewal() {
    let (ca, controllers) = cluster(1).await;
    let expired = issued_days_ago(&ca, "n1", 90);
    let connect = || channel(&ca, &controllers[0], &expired);
    let refusals = [
        NodeClient::new(connect())
            .session(tokio_stream::pending::<AgentMessage>())
            .await
            .err(),
        NodeClient::new(connect())
            .carry(tokio_stream::pending::<CarryUp>())
            .await
            .err(),
        NodeClient::new(connect())
            .pod_token(PodTokenRequest::default())
            .await
            .err(),
        ApiClient::new(connect()).who_am_i(WhoAmIRequest {}).await.err(),
    ];
    for refusal in refusals {
        let refusal = refusal.expect("a refusal");
        assert_eq!(refusal.code(), Code::Unauthenticated, "{refusal}");
    }
    let renewed = renew(&ca, &controllers[0], &expired).await.unwrap();
    let leaf = rpc::tls::certificates(&renewed.certificate, "certificate")
        .unwrap()
        .remove(0);
    let renewed = Authenticated::from_certificate(&leaf).unwrap();
    assert!(renewed.valid_identity(unix_now()).is_ok() && !renewed.node_uid.is_empty());

    let subject = Subject::Admin {
        name: "ann".to_owned(),
    };
    let user = ca.issue(&subject, unix_now() - 366 * DAY).unwrap();
    let mut user = ApiClient::new(channel(&ca, &controllers[0], &user));
    let handshake = user.who_am_i(WhoAmIRequest {}).await.unwrap_err();
    assert_ne!(
        handshake.code(),
        Code::Unauthenticated,
        "TLS must refuse a user: {handshake}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_is_refused_after_the_window_and_for_deleted_replaced_and_revoked_nodes() {
    let (ca, controllers) = cluster(1).await;
    let (controller, mut root) = (&controllers[0], admin(&ca, &controllers[0]));
    let refusal = async |own: IssuedCertificate| {
        let refusal = renew(&ca, controller, &own).await.err().expect("a refusal");
        refusal.message().to_owned()
    };
    assert!(
        refusal(issued_days_ago(&ca, "n1", 92))
            .await
            .contains("for 90 days")
    );
    let why = GetRequest {
        stale: false,
        key: Some(key("Node", "", "n1")),
    };
    let reasons = root.why(why).await.unwrap().into_inner().reasons;
    assert_eq!(reasons[0].reason, "CertificateExpired");
    assert!(reasons[0].message.contains("for 90 days"), "{reasons:?}");

    assert!(
        refusal(issued_days_ago(&ca, "n3", 3))
            .await
            .contains("there is no node n3")
    );
    let (key, csr) = key_and_csr();
    let certificate = ca
        .sign_node(&csr, "n1", "an-earlier-uid", unix_now() - 3 * DAY)
        .unwrap();
    assert!(
        refusal(IssuedCertificate { certificate, key })
            .await
            .contains("an earlier node")
    );
    let identity = "system:node:n2".to_owned();
    root.revoke_certificates(RevokeCertificatesRequest { identity })
        .await
        .unwrap();
    assert!(
        refusal(issued_days_ago(&ca, "n2", 3))
            .await
            .contains("were revoked")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_of_the_old_ca_is_renewed_only_until_that_ca_is_retired() {
    let (ca, controllers) = cluster(1).await;
    let controller = &controllers[0];
    let level = proto::state::v1::RaiseLevel {
        level: state::SCHEMA_LEVEL,
    };
    controller
        .write(proto::state::v1::command::Kind::RaiseLevel(level))
        .await;
    let begin = RotateCaRequest {
        step: "BEGIN".to_owned(),
        force: false,
    };
    admin(&ca, controller).rotate_ca(begin).await.unwrap();
    let issuing = |state: &state::State| {
        let rotation = state.ca_rotation()?;
        (rotation.phase == ISSUING).then(|| rotation.ca.clone())
    };
    let new_ca = controller.wait_until("the new CA signs", issuing).await;
    let expired = issued_days_ago(&ca, "n1", 3);
    renew(&ca, controller, &expired).await.unwrap();

    let finish = proto::state::v1::ca_step::Step::Finish(new_ca);
    let finished = nodes::rotation::propose(&controller.node, finish).await;
    finished.unwrap();
    assert!(renew(&ca, controller, &expired).await.is_err());
}
