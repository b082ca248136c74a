//! Tests of CA rotation over real TLS: service during the rotation, its preconditions, and rejection of the old CA afterwards.

use std::time::Duration;

use host::clock::unix_now;
use identity::ca::{Authority, Subject};
use raft::log::WriteMode;
use rcgen::{CertificateParams, KeyPair};
use rpc::v1::agent_message::Message as Up;
use rpc::v1::api_client::ApiClient;
use rpc::v1::controller_message::Message as Down;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    CreateServiceAccountTokenRequest, Heartbeat, HeartbeatReply, IssueCertificateResponse, ListRequest,
    RenewCertificateRequest, RenewRequest, RotateCaRequest, RotateCaResponse, WatchRequest, WhoAmIRequest,
};
use state::SCHEMA_LEVEL;
use state::rotation::{FINISHED, ISSUING};
use testkit::TIMEOUT;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::cluster::{Agent, Controller, cluster, key, pod};

/// A client's certificate, key and trusted CA.
struct Credentials {
    certificate: String,
    key: String,
    ca: String,
}

impl Credentials {
    fn issue(ca: &Authority, subject: &Subject) -> Self {
        let issued = ca.issue(subject, unix_now()).unwrap();
        Self {
            certificate: issued.certificate,
            key: issued.key,
            ca: ca.certificate().to_owned(),
        }
    }

    fn root(ca: &Authority) -> Self {
        Self::issue(ca, &Subject::Admin { name: "root".into() })
    }

    fn channel(&self, controller: &Controller) -> Channel {
        let identity = (self.certificate.as_str(), self.key.as_str());
        let endpoints = std::slice::from_ref(&controller.api);
        rpc::tls::channel(endpoints, &self.ca, Some(identity)).unwrap()
    }

    fn client(&self, controller: &Controller) -> ApiClient<Channel> {
        ApiClient::new(self.channel(controller))
    }

    async fn renewed(&self, controller: &Controller) -> Self {
        let (key, csr) = key_and_csr();
        let request = RenewCertificateRequest { csr };
        let answer = self.client(controller).renew_certificate(request).await;
        let IssueCertificateResponse { certificate, ca, .. } = answer.unwrap().into_inner();
        Self { certificate, key, ca }
    }
}

/// Returns a new key and its certificate signing request.
fn key_and_csr() -> (String, Vec<u8>) {
    let key = KeyPair::generate().unwrap();
    let csr = CertificateParams::default().serialize_request(&key).unwrap();
    (key.serialize_pem(), csr.der().to_vec())
}

async fn rotate(api: &mut ApiClient<Channel>, step: &str, force: bool) -> Result<RotateCaResponse, Status> {
    let step = step.to_owned();
    let answer = api.rotate_ca(RotateCaRequest { step, force }).await;
    answer.map(tonic::Response::into_inner)
}

fn pods() -> ListRequest {
    ListRequest {
        kind: "Pod".to_owned(),
        ..Default::default()
    }
}

fn whoami(token: &str) -> Request<WhoAmIRequest> {
    let mut request = Request::new(WhoAmIRequest {});
    let value: AsciiMetadataValue = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", value);
    request
}

/// Starts a rotation and waits until the new CA signs.
async fn rotate_until_issuing(controllers: &[Controller], root: &mut ApiClient<Channel>) {
    for controller in controllers {
        controller
            .wait_until("all know it", |state| {
                (state.level() == SCHEMA_LEVEL).then_some(())
            })
            .await;
    }
    rotate(root, "BEGIN", false).await.unwrap();
    // Repeating the step is idempotent.
    rotate(root, "BEGIN", false).await.unwrap();
    for controller in controllers {
        let signs = |state: &state::State| (state.ca_rotation()?.phase == ISSUING).then_some(());
        controller.wait_until("the new CA signs", signs).await;
    }
}

/// Whether a heartbeat reply requests certificate renewal.
async fn is_renewal_requested(agent: &mut Agent) -> bool {
    let heartbeat = Heartbeat {
        sequence: 1,
        ..Heartbeat::default()
    };
    agent.send(Up::Heartbeat(heartbeat)).await;
    loop {
        if let Down::Heartbeat(HeartbeatReply { renew, .. }) = agent.next().await {
            return renew;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_ca_works_during_rotation_and_is_rejected_afterwards() {
    let (ca, controllers) = cluster(3).await;
    let old = Credentials::root(&ca);
    let mut root = old.client(&controllers[1]);
    let watch = WatchRequest {
        kind: "Pod".to_owned(),
        ..Default::default()
    };
    let mut watching = root.watch(watch.clone()).await.unwrap().into_inner();
    let (mut agent, ..) = Agent::connect(&ca, &controllers[2], "n1").await;
    assert!(!is_renewal_requested(&mut agent).await);
    let account = key("ServiceAccount", "default", "default");
    controllers[1]
        .wait_until("an account", |state| state.contains(&account).then_some(()))
        .await;
    let wanted = CreateServiceAccountTokenRequest {
        namespace: "default".to_owned(),
        name: "default".to_owned(),
        ..Default::default()
    };
    let token = root.create_service_account_token(wanted.clone()).await.unwrap();
    let token = token.into_inner().token;
    let stranger = |ca: &str, controller: &Controller| {
        let endpoints = std::slice::from_ref(&controller.api);
        ApiClient::new(rpc::tls::channel(endpoints, ca, None).unwrap())
    };

    rotate_until_issuing(&controllers, &mut root).await;
    for controller in &controllers {
        old.client(controller).list(pods()).await.unwrap();
        let answer = stranger(&old.ca, controller).who_am_i(whoami(&token)).await;
        answer.unwrap();
    }
    controllers[0].put(pod("later")).await;
    let seen = async { while watching.message().await.unwrap().unwrap().r#type != "ADDED" {} };
    tokio::time::timeout(TIMEOUT, seen)
        .await
        .expect("an open watch continues");

    // Finishing is rejected while it would lock out the caller, and then while it would lock out a node.
    let refused = rotate(&mut root, "FINISH", true).await.unwrap_err();
    assert!(refused.message().contains("ctl auth renew"), "{refused}");
    let new = old.renewed(&controllers[0]).await;
    assert_ne!(new.ca, old.ca);
    let mut renewed = new.client(&controllers[0]);
    let who = renewed.who_am_i(WhoAmIRequest {}).await.unwrap().into_inner();
    assert_eq!(who.name, "root");
    assert!(who.groups.contains(&"bulkhead:admins".to_owned()), "{who:?}");
    let refused = rotate(&mut renewed, "FINISH", false).await.unwrap_err();
    assert!(refused.message().contains("n1"), "{refused}");

    // The agent renews on request and reconnects to another controller.
    assert!(is_renewal_requested(&mut agent).await);
    let (key, csr) = key_and_csr();
    let answer = agent
        .client
        .renew(RenewRequest { csr })
        .await
        .unwrap()
        .into_inner();
    let node = Credentials {
        certificate: answer.certificate,
        key,
        ca: answer.ca,
    };
    assert_eq!(node.ca, new.ca);
    let client = NodeClient::new(node.channel(&controllers[1]));
    let mut agent = Agent::hello(client, Vec::new(), 0).await;
    assert!(!is_renewal_requested(&mut agent).await);
    let renews = async { while !rotate(&mut renewed, "", false).await.unwrap().nodes.is_empty() {} };
    tokio::time::timeout(TIMEOUT, renews).await.expect("n1 is noted");
    let later = renewed.create_service_account_token(wanted).await.unwrap();
    let later = later.into_inner().token;

    let done = rotate(&mut renewed, "FINISH", false).await.unwrap();
    assert_eq!(done.phase, FINISHED);
    assert_eq!(done.lost_nodes, ["n2"], "it has never joined");
    let cut = async { while let Ok(Some(_)) = watching.message().await {} };
    tokio::time::timeout(TIMEOUT, cut)
        .await
        .expect("the old certificate's watch is closed");
    for controller in &controllers {
        let gone = async {
            // Each controller retires the CA independently.
            while Credentials::root(&ca)
                .client(controller)
                .list(pods())
                .await
                .is_ok()
            {}
        };
        tokio::time::timeout(TIMEOUT, gone)
            .await
            .expect("certificates of the old CA are rejected");
        assert!(old.client(controller).list(pods()).await.is_err());
        new.client(controller).list(pods()).await.unwrap();
        let as_account = async |token: &str| {
            let answer = stranger(&new.ca, controller).who_am_i(whoami(token)).await;
            answer.map(|_| Code::Ok).unwrap_or_else(|status| status.code())
        };
        assert_eq!(as_account(&token).await, Code::Unauthenticated);
        assert_eq!(as_account(&later).await, Code::Ok);
    }
    controllers[2].put(pod("last")).await; // the members reach each other
    assert!(!is_renewal_requested(&mut agent).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joining_during_rotation_fetches_the_new_key() {
    let (ca, mut controllers) = cluster(1).await;
    let mut root = Credentials::root(&ca).client(&controllers[0]);
    let refused = rotate(&mut root, "FINISH", false).await.unwrap_err();
    assert!(refused.message().contains("no CA rotation"), "{refused}");
    rotate_until_issuing(&controllers, &mut root).await;
    let new = Credentials::root(&ca).renewed(&controllers[0]).await;
    let mut root = new.client(&controllers[0]);

    // This member starts with only the old CA.
    let late = Controller::start(&ca, 2, WriteMode::Thread).await;
    controllers[0].node.add_learner(2, late.member()).await.unwrap();
    let holds = |state: &state::State| {
        let rotation = state.ca_rotation()?;
        rotation.members.contains(&2).then_some(())
    };
    controllers[0].wait_until("it has the key", holds).await;
    controllers.push(late);
    rotate(&mut root, "FINISH", true).await.unwrap();
    for controller in &controllers {
        let reached = async { while new.client(controller).list(pods()).await.is_err() {} };
        tokio::time::timeout(TIMEOUT, reached)
            .await
            .expect("it shows a certificate of the new CA");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_extends_expiry_only_if_a_role_allows_it() {
    let (ca, controllers) = cluster(1).await;
    let life = Duration::from_secs(3600);
    let ann = Subject::User {
        name: "ann".to_owned(),
        groups: vec!["devs".to_owned(), "ops".to_owned()],
        life,
    };
    let begun = unix_now() - 1800;
    let end = async |subject: &Subject| {
        let issued = ca.issue(subject, begun).unwrap();
        let person = Credentials {
            certificate: issued.certificate,
            key: issued.key,
            ca: ca.certificate().to_owned(),
        };
        let renewed = person.renewed(&controllers[0]).await;
        let who = renewed.client(&controllers[0]).who_am_i(WhoAmIRequest {}).await;
        let who = who.unwrap().into_inner();
        (who.groups, u64::try_from(who.expires.unwrap().seconds).unwrap())
    };
    let (groups, hers) = end(&ann).await;
    assert_eq!(groups, ["devs", "ops", "system:authenticated"]);
    assert_eq!(hers, begun + life.as_secs());
    let (_, roots) = end(&Subject::Admin { name: "root".into() }).await;
    assert!(roots > unix_now() + 364 * 24 * 3600, "{roots}");
}
