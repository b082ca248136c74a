//! Tests of `init`, `join`, `run` and `issue-admin`, in one process over loopback.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use daemon::join_attempt::JoinAttempt;
use futures_util::TryFutureExt;
use host::clock::unix_now;
use host::new_uuid;
use identity::ca::{Authority, Subject};
use identity::config_file::ConfigError;
use identity::principal::{Authenticated, Identity};
use identity::token::{Role, create};
use proto::Message;
use proto::state::v1::{Command, Token, TokenChange, UseToken, command, token_change};
use rcgen::{CertificateParams, KeyPair};
use rpc::token::JoinToken;
use rpc::v1::change_members_request::Change;
use rpc::v1::join_client::JoinClient;
use rpc::v1::node_client::NodeClient;
use rpc::v1::raft_client::RaftClient;
use rpc::v1::{
    ChangeMembersRequest, JoinMemberRequest, JoinNodeRequest, JoinNodeResponse, ProposeRequest, RenewRequest,
    change_members_reply, propose_reply,
};
use state::{LEASE_MS, SCHEMA_LEVEL};
use testkit::{TIMEOUT, eventually};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::run::{RunError, RunOptions, run};
use crate::setup::{MemberPaths, NewCluster, SetupError, init, issue_admin, join};

/// Returns a unique loopback address, so that controllers do not compete for ports.
fn address() -> IpAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 0x40, low, NEXT.fetch_add(1, Ordering::Relaxed)).into()
}

struct Controller {
    places: MemberPaths,
    ip: IpAddr,
    _tmp: tempfile::TempDir,
}

struct Running {
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), RunError>>,
}

impl Controller {
    fn new() -> Self {
        let tmp = tempfile::tempdir().unwrap();
        let paths = MemberPaths {
            data: tmp.path().join("data"),
            config: tmp.path().join("config"),
        };
        Self {
            places: paths,
            ip: address(),
            _tmp: tmp,
        }
    }

    fn api(&self) -> String {
        SocketAddr::new(self.ip, 7443).to_string()
    }

    fn peers(&self) -> String {
        SocketAddr::new(self.ip, 7444).to_string()
    }

    async fn initialized() -> Self {
        let controller = Self::new();
        let new = NewCluster {
            name: "c1".into(),
            address: controller.api(),
            peer_address: controller.peers(),
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            cluster_domain: "cluster.local".into(),
            lease_ms: LEASE_MS,
        };
        init(&controller.places, &new).await.unwrap();
        controller
    }

    fn options(&self) -> RunOptions {
        RunOptions {
            paths: self.places.clone(),
            api: SocketAddr::new(self.ip, 7443),
            peers: SocketAddr::new(self.ip, 7444),
            metrics: SocketAddr::new(self.ip, 7480),
            terminated_pod_gc_threshold: 0,
            serve_kube_api: true,
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(300), Duration::from_millis(600)),
            snapshot_entries: raft::SNAPSHOT_ENTRIES,
            renewal_window: Duration::ZERO,
        }
    }

    fn run(&self) -> Running {
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = async { stopped.await.unwrap_or(()) };
        // Print the cause, because the test would otherwise report only a timeout.
        let running = run(self.options(), stopped).inspect_err(|cause| eprintln!("it has ended: {cause:?}"));
        Running {
            stop,
            ended: tokio::spawn(running),
        }
    }

    /// Returns a peer client with the certificate of member `id`.
    fn member(&self, id: u64) -> RaftClient<Channel> {
        let ca = self.places.authorities().unwrap().newest();
        let issued = ca
            .issue(&Subject::Member { id, hosts: vec![] }, unix_now())
            .unwrap();
        let identity = (issued.certificate.as_str(), issued.key.as_str());
        RaftClient::new(rpc::tls::channel(&[self.peers()], ca.certificate(), Some(identity)).unwrap())
    }

    /// Writes a token change, retrying until the controller accepts writes.
    async fn write(&self, change: token_change::Change) {
        let command = Command {
            request_id: new_uuid(),
            time: Some(proto::Timestamp {
                seconds: unix_now() as i64,
                nanos: 0,
            }),
            level: 1,
            kind: Some(command::Kind::Token(TokenChange { change: Some(change) })),
            ..Default::default()
        };
        let request = ProposeRequest {
            commands: vec![command.encode_to_vec()],
        };
        eventually("a committed proposal", async || {
            let reply = self.member(1).propose(request.clone()).await.ok()?.into_inner();
            matches!(reply.reply, Some(propose_reply::Reply::Done(_))).then_some(())
        })
        .await;
    }

    async fn token(&self, role: Role, name: &str) -> JoinToken {
        let (token, stored) = self.generate_token(role, name);
        self.write(token_change::Change::Create(stored)).await;
        token
    }

    fn generate_token(&self, role: Role, name: &str) -> (JoinToken, Token) {
        create(
            role,
            name,
            3600,
            1,
            self.places.authorities().unwrap().newest().sha256(),
            unix_now(),
        )
    }

    async fn join_node(&self, token: &JoinToken, name: &str) -> Result<JoinNodeResponse, Status> {
        self.join_node_as("", token, name).await
    }

    /// Joins with this machine secret.
    async fn join_node_as(
        &self,
        machine: &str,
        token: &JoinToken,
        name: &str,
    ) -> Result<JoinNodeResponse, Status> {
        let key = KeyPair::generate().unwrap();
        let csr = CertificateParams::default()
            .serialize_request(&key)
            .unwrap()
            .der()
            .to_vec();
        let channel = rpc::tls::channel_pinned(&self.api(), token.ca_sha256).unwrap();
        let request = JoinNodeRequest {
            token: token.to_string(),
            name: name.into(),
            csr,
            machine: machine.into(),
            ..JoinNodeRequest::default()
        };
        JoinClient::new(channel)
            .join_node(request)
            .await
            .map(tonic::Response::into_inner)
    }
}

impl Running {
    async fn stop(self) {
        self.stop.send(()).unwrap();
        tokio::time::timeout(TIMEOUT, self.ended)
            .await
            .expect("it stops")
            .unwrap()
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_token_admits_one_node_once() {
    let controller = Controller::initialized().await;
    let running = controller.run();
    let token = controller.token(Role::Node, "").await;
    let joined = controller.join_node(&token, "n1").await.unwrap();
    let certificate = rpc::tls::certificates(&joined.certificate, "").unwrap().remove(0);
    let identity = Authenticated::from_certificate(&certificate).unwrap().identity;
    assert_eq!(identity, Identity::Node("n1".into()));
    assert_eq!(joined.endpoints, [controller.api()]);

    let refusal = async |token: &JoinToken, name: &str| {
        let status = controller.join_node(token, name).await.unwrap_err();
        (status.code(), status.message().to_owned())
    };
    let (code, message) = refusal(&token, "n2").await;
    assert_eq!(code, Code::Unauthenticated);
    assert!(
        message.contains("already used") || message.contains("not known"),
        "{message}"
    );

    // Only a token that is bound to the name can take over an existing node.
    let unbound = controller.token(Role::Node, "").await;
    assert_eq!(refusal(&unbound, "n1").await.0, Code::AlreadyExists);
    let bound = controller.token(Role::Node, "n1").await;
    assert_eq!(refusal(&bound, "n3").await.0, Code::PermissionDenied);
    controller.join_node(&bound, "n1").await.unwrap();

    let member = controller.token(Role::Member, "").await;
    assert_eq!(refusal(&member, "n4").await.0, Code::PermissionDenied);
    assert_eq!(refusal(&unbound, "Not A Name").await.0, Code::InvalidArgument);
    // Unauthenticated clients can send requests, so their size is limited.
    let large = "x".repeat(160 << 10);
    assert_eq!(refusal(&unbound, large.as_str()).await.0, Code::OutOfRange);
    let (never_stored, _) = controller.generate_token(Role::Node, "");
    assert_eq!(refusal(&never_stored, "n4").await.0, Code::Unauthenticated);
    let (expired, mut stored) = controller.generate_token(Role::Node, "");
    stored.expires = Some(proto::Timestamp {
        seconds: unix_now() as i64 - 1,
        nanos: 0,
    });
    controller.write(token_change::Change::Create(stored)).await;
    let (code, message) = refusal(&expired, "n4").await;
    assert!(
        code == Code::Unauthenticated && message.contains("expired"),
        "{message}"
    );
    let other = Authority::generate("other", unix_now()).unwrap();
    let misled = JoinToken {
        ca_sha256: other.sha256(),
        ..unbound.clone()
    };
    assert_eq!(refusal(&misled, "n4").await.0, Code::Unavailable);
    // None of these failures used up the token. Only the same machine can repeat a successful join.
    for _ in 0..2 {
        controller.join_node_as("this", &unbound, "n4").await.unwrap();
    }
    for machine in ["", "that"] {
        let refused = controller
            .join_node_as(machine, &unbound, "n4")
            .await
            .unwrap_err();
        assert!(refused.message().contains("already used"), "{refused}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_name_belongs_to_one_machine() {
    let controller = Controller::initialized().await;
    let running = controller.run();
    let first = controller.token(Role::Node, "").await;
    let second = controller.token(Role::Node, "").await;
    let (first, second) = tokio::join!(
        controller.join_node(&first, "n1"),
        controller.join_node(&second, "n1")
    );
    assert!(first.is_ok() != second.is_ok(), "{first:?} {second:?}");

    // After the machine is replaced, its old certificate is revoked and cannot be renewed.
    let ca = controller.places.authorities().unwrap().newest();
    let subject = Subject::Node { name: "n1".into() };
    let old = ca.issue(&subject, unix_now()).unwrap();
    let bound = controller.token(Role::Node, "n1").await;
    controller.join_node(&bound, "n1").await.unwrap();
    let identity = (old.certificate.as_str(), old.key.as_str());
    let channel = rpc::tls::channel(&[controller.api()], ca.certificate(), Some(identity)).unwrap();
    eventually("the rejection of the revoked certificate", async || {
        let request = RenewRequest { csr: Vec::new() };
        let refused = NodeClient::new(channel.clone()).renew(request).await.unwrap_err();
        refused.message().contains("were revoked").then_some(())
    })
    .await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_controller_joins_gets_a_vote_and_leads() {
    let first = Controller::initialized().await;
    let running = first.run();
    let token = first.token(Role::Member, "").await.to_string();
    let second = Controller::new();
    // Simulate a lost response to the first join.
    std::fs::create_dir_all(&second.places.config).unwrap();
    let parsed: JoinToken = token.parse().unwrap();
    let attempt = JoinAttempt::begin(&second.places.config, &parsed.id).unwrap();
    let request = JoinMemberRequest {
        token: token.clone(),
        name: "c2".into(),
        address: second.api(),
        peer_address: second.peers(),
        schema_level: SCHEMA_LEVEL,
        machine: attempt.secret().to_owned(),
    };
    let lost = eventually("the join of a member", async || {
        let channel = rpc::tls::channel_pinned(&first.api(), parsed.ca_sha256).unwrap();
        JoinClient::new(channel).join_member(request.clone()).await.ok()
    })
    .await;
    let identity = join(
        &second.places,
        &first.api(),
        &token,
        "c2",
        &second.api(),
        &second.peers(),
    )
    .await
    .unwrap();
    assert_ne!(
        identity.id,
        lost.into_inner().member_id,
        "a repeated join gets a new member id"
    );
    let third = Controller::new();
    let again = join(
        &third.places,
        &first.api(),
        &token,
        "c3",
        &third.api(),
        &third.peers(),
    )
    .await;
    assert!(matches!(again, Err(SetupError::Refused { .. })), "{again:?}");

    let running_second = second.run();
    // Only a voter can be handed leadership.
    eventually("the leadership transfer", async || {
        let request = ChangeMembersRequest {
            change: Some(Change::TransferTo(identity.id)),
        };
        let reply = first.member(1).change_members(request).await.ok()?.into_inner();
        matches!(reply.reply, Some(change_members_reply::Reply::Done(_))).then_some(())
    })
    .await;
    let use_token = UseToken {
        id: "none".into(),
        role: "node".into(),
        ..UseToken::default()
    };
    second.write(token_change::Change::Use(use_token)).await;
    running_second.stop().await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_is_set_up_once_and_notices_that_its_log_is_gone() {
    let controller = Controller::initialized().await;
    let new = NewCluster {
        name: "c1".into(),
        address: controller.api(),
        peer_address: controller.peers(),
        pod_cidr: String::new(),
        service_cidr: String::new(),
        cluster_domain: String::new(),
        lease_ms: LEASE_MS,
    };
    assert!(matches!(
        init(&controller.places, &new).await,
        Err(SetupError::Exists { .. })
    ));
    let nowhere = Controller::new();
    let missing = run(nowhere.options(), std::future::pending()).await;
    assert!(
        matches!(
            missing,
            Err(RunError::Setup(SetupError::Config(ConfigError::Missing { .. })))
        ),
        "{missing:?}"
    );
    let running = controller.run();
    controller.token(Role::Node, "").await;
    let second = run(controller.options(), std::future::pending()).await;
    assert!(matches!(second, Err(RunError::Listen { .. })), "{second:?}");
    running.stop().await;
    std::fs::remove_dir_all(controller.places.data.join("log")).unwrap();
    let lost = run(controller.options(), std::future::pending()).await;
    assert!(matches!(lost, Err(RunError::LogLost { .. })), "{lost:?}");
}

#[tokio::test]
async fn init_releases_its_directory_locks() {
    Controller::initialized().await.places.open_store().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_networks_are_refused_and_leave_no_controller() {
    let controller = Controller::new();
    let new = NewCluster {
        name: "c1".into(),
        address: controller.api(),
        peer_address: controller.peers(),
        pod_cidr: "not a network".into(),
        service_cidr: "10.96.0.0/16".into(),
        cluster_domain: "cluster.local".into(),
        lease_ms: LEASE_MS,
    };
    let refused = init(&controller.places, &new).await;
    assert!(matches!(refused, Err(SetupError::Settings(_))), "{refused:?}");
    let overlapping = NewCluster {
        pod_cidr: "10.96.0.0/12".into(),
        ..new.clone()
    };
    let refused = init(&controller.places, &overlapping).await.unwrap_err();
    assert!(refused.to_string().contains("overlaps"), "{refused}");
    assert!(matches!(
        controller.places.identity(),
        Err(SetupError::Config(ConfigError::Missing { .. }))
    ));
    init(
        &controller.places,
        &NewCluster {
            pod_cidr: "10.244.0.0/16".into(),
            // This setting needs a higher schema level than the initial one.
            lease_ms: 60_000,
            ..new
        },
    )
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issue_admin_writes_a_config_and_never_overwrites() {
    let controller = Controller::initialized().await;
    let file = controller.places.config.join("rescue.yaml");
    issue_admin(&controller.places, "rescue", &file).unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.contains(&controller.api()), "{text}");
    let (_, rest) = text.split_once("cert: |\n").unwrap();
    let (certificate, _) = rest.split_once("key: |").unwrap();
    let certificate: String = certificate
        .lines()
        .map(|line| format!("{}\n", line.trim()))
        .collect();
    let der = rpc::tls::certificates(&certificate, "").unwrap().remove(0);
    let made = Authenticated::from_certificate(&der).unwrap();
    assert!(made.identity.is_admin() && made.identity.to_string() == "rescue");
    let before = std::fs::read(&file).unwrap();
    let again = issue_admin(&controller.places, "rescue", &file).unwrap_err();
    assert!(matches!(again, SetupError::OutputExists { .. }), "{again}");
    assert_eq!(std::fs::read(&file).unwrap(), before);
}
