//! Tests heartbeats against a mock controller while the agent is busy.

use std::net::SocketAddr;
use std::sync::mpsc as std_mpsc;

use proto::state::v1::CsiReport;
use proto::v1::{NodeSystemInfo, ObjectMeta, Pod};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rpc::v1::node_server::{Node as Api, NodeServer};
use rpc::v1::{
    CarryDown, CarryUp, CsiReportResponse, CsiVolumeView, Desired, ExpansionReport, ExpansionReportResponse,
    HeartbeatReply, NodeNames, Open, PodTokenRequest, PodTokenResponse, PodVolume, RenewRequest,
    RenewResponse, ReviewScrapeRequest, ReviewScrapeResponse, ServingCertificateRequest,
    ServingCertificateResponse,
};
use testkit::TIMEOUT;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Certificate, Identity as Pem, Server, ServerTlsConfig};
use tonic::{Request, Response};

use crate::auth::identity::Identity;
use crate::items::ItemTable;
use crate::kubelet::Collector;
use crate::pod_manager::Inventory;
use crate::session::*;
use crate::tests::stub_node::StubNode;
use daemon::runtime_thread::RuntimeThread;

type ResponseStream = ReceiverStream<Result<ControllerMessage, Status>>;

/// A controller that grants and reports every heartbeat, assigns one pod, and opens one call.
struct MockController {
    beats: std_mpsc::Sender<u64>,
    /// The source addresses of the session and of the call.
    callers: std_mpsc::Sender<SocketAddr>,
}

fn controller_frame(message: controller_message::Message) -> Result<ControllerMessage, Status> {
    Ok(ControllerMessage {
        message: Some(message),
    })
}

#[tonic::async_trait]
impl Api for MockController {
    type SessionStream = ResponseStream;
    type CarryStream = ReceiverStream<Result<CarryDown, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<ResponseStream>, Status> {
        let (answers, stream) = mpsc::channel(16);
        let beats = self.beats.clone();
        self.callers.send(request.remote_addr().unwrap()).unwrap();
        let mut inbound = request.into_inner();
        tokio::spawn(async move {
            let welcome = Welcome {
                heartbeat_ms: 1000, // the agent reconnects if a reply takes longer, as it may on a busy machine
                lease_ms: 60_000,
                pod_cidr: "10.244.9.0/24".to_owned(),
                cluster_pod_cidr: "10.244.0.0/16".to_owned(),
                cluster_domain: "cluster.local".to_owned(),
                ..Welcome::default()
            };
            let desired = Desired {
                revision: 7,
                complete: true,
                uids: vec!["u1".to_owned()],
                pods: vec![pod("u1")],
                ..Desired::default()
            };
            for message in [
                controller_message::Message::Welcome(welcome),
                controller_message::Message::Desired(desired),
                controller_message::Message::Open(Open::default()),
            ] {
                answers.send(controller_frame(message)).await.unwrap();
            }
            while let Ok(Some(said)) = inbound.message().await {
                if let Some(agent_message::Message::Heartbeat(beat)) = said.message {
                    let reply = HeartbeatReply {
                        sequence: beat.sequence,
                        granted: true,
                        ..HeartbeatReply::default()
                    };
                    let answered = answers
                        .send(controller_frame(controller_message::Message::Heartbeat(reply)))
                        .await;
                    if answered.is_err() || beats.send(beat.sequence).is_err() {
                        return; // the test is over
                    }
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn carry(
        &self,
        request: Request<Streaming<CarryUp>>,
    ) -> Result<Response<Self::CarryStream>, Status> {
        if self.callers.send(request.remote_addr().unwrap()).is_err() {
            return Err(Status::cancelled("the test is over"));
        }
        Err(Status::unimplemented("no calls"))
    }

    async fn renew(&self, _: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        Err(Status::unimplemented("no renewal"))
    }

    async fn pod_token(&self, _: Request<PodTokenRequest>) -> Result<Response<PodTokenResponse>, Status> {
        Err(Status::unimplemented("no tokens"))
    }

    async fn serving_certificate(
        &self,
        _: Request<ServingCertificateRequest>,
    ) -> Result<Response<ServingCertificateResponse>, Status> {
        Err(Status::unimplemented("no metrics port"))
    }

    async fn review_scrape(
        &self,
        _: Request<ReviewScrapeRequest>,
    ) -> Result<Response<ReviewScrapeResponse>, Status> {
        Err(Status::unimplemented("no metrics port"))
    }

    async fn report_csi(&self, _: Request<CsiReport>) -> Result<Response<CsiReportResponse>, Status> {
        Err(Status::unimplemented("no CSI"))
    }

    async fn get_csi_volume(&self, _: Request<PodVolume>) -> Result<Response<CsiVolumeView>, Status> {
        Err(Status::unimplemented("no CSI"))
    }

    async fn report_expansion(
        &self,
        _: Request<ExpansionReport>,
    ) -> Result<Response<ExpansionReportResponse>, Status> {
        Err(Status::unimplemented("no CSI"))
    }

    async fn ready_peers(&self, _: Request<NodeNames>) -> Result<Response<NodeNames>, Status> {
        Err(Status::unimplemented("no peers"))
    }
}

fn pod(uid: &str) -> Pod {
    Pod {
        metadata: Some(ObjectMeta {
            uid: uid.to_owned(),
            ..ObjectMeta::default()
        }),
        ..Pod::default()
    }
}

/// Returns a node's identity and its controller's TLS configuration.
fn certificates() -> (Identity, ServerTlsConfig) {
    let mut of_ca = CertificateParams::default();
    of_ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(of_ca, KeyPair::generate().unwrap()).unwrap();
    let signed = |name: &str| {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        (params.signed_by(&key, &ca).unwrap().pem(), key.serialize_pem())
    };
    let (certificate, key) = signed("n1");
    let identity = Identity {
        name: "n1".to_owned(),
        ca: ca.pem(),
        certificate,
        key,
        ..Identity::default()
    };
    let (certificate, key) = signed(rpc::tls::CONTROLLER_NAME);
    let tls = ServerTlsConfig::new()
        .identity(Pem::from_pem(certificate, key))
        .client_ca_root(Certificate::from_pem(ca.pem()));
    (identity, tls)
}

/// An agent's session with the mock controller, and the receiver of its heartbeats.
struct Fixture {
    stub: StubNode,
    pods: Arc<PodManager>,
    session: Session,
    beats: std_mpsc::Receiver<u64>,
    callers: std_mpsc::Receiver<SocketAddr>,
    _controller: RuntimeThread,
}

impl Fixture {
    async fn new(health: Arc<Health>) -> Self {
        let light = StubNode::new();
        let (mut identity, tls) = certificates();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        identity.endpoints = vec![listener.local_addr().unwrap().to_string()];
        identity.save(&light.node.settings.config_dir).unwrap();
        let (sender, beats) = std_mpsc::channel();
        let (told, callers) = std_mpsc::channel();
        let controller = RuntimeThread::start("controller", move || async move {
            let listener = TcpListener::from_std(listener).unwrap();
            let served = Server::builder()
                .tls_config(tls)
                .unwrap()
                .add_service(NodeServer::new(MockController {
                    beats: sender,
                    callers: told,
                }))
                .serve_with_incoming(TcpListenerStream::new(listener));
            served.await.unwrap();
        });
        let node = light.node.clone();
        let found = Inventory::scan(&node.ledger, &node.settings, &node.layout).unwrap();
        let pods = PodManager::adopt(node.clone(), found).unwrap();
        let reach = UpdateTargets {
            ledger: node.ledger.clone(),
            pods: pods.clone(),
            link: Arc::new(ControllerLink::load(node.settings.config_dir.clone()).unwrap()),
            cluster_settings: light.cluster_settings.clone(),
            peers: watch::Sender::new(Vec::new()),
            objects: Arc::new(ItemTable::load(&node.ledger).unwrap()),
            lease: light.lease.clone(),
        };
        let collector = Collector::new(light.full_node(), pods.clone(), health.clone());
        let calls = CallHandler::new(node.clone(), pods.clone(), health.clone(), collector);
        let statuses = NodeStatusBuilder::new("n1", node.settings.clone(), NodeSystemInfo::default());
        Self {
            session: Session::new(
                light.full_node(),
                reach,
                calls,
                statuses,
                health,
                (watch::channel(0).1, watch::Sender::new(0)),
            ),
            stub: light,
            pods,
            beats,
            callers,
            _controller: controller.unwrap(),
        }
    }
}

#[tokio::test]
async fn heartbeats_wait_neither_for_pods_nor_for_the_ledger() {
    let Fixture {
        stub: light,
        pods,
        session,
        beats,
        callers: _callers,
        _controller,
    } = Fixture::new(Arc::default()).await;
    // The next write to the ledger blocks on this transaction.
    let writing = light.node.ledger.block_writes();
    let _session = RuntimeThread::start("session", move || session.run()).unwrap();
    // This blocks the thread on which pods run.
    for sequence in 1..=3 {
        assert_eq!(beats.recv_timeout(TIMEOUT), Ok(sequence));
    }
    assert_eq!(pods.counts().desired, 0);
    assert_eq!(
        *light.node.lease.borrow(),
        0,
        "the lease waits for the earlier updates"
    );
    drop(writing);
    let mut lease = light.node.lease.clone();
    let leased = tokio::time::timeout(TIMEOUT, lease.wait_for(|lease| *lease > 0));
    assert!(leased.await.is_ok(), "the ledger is free again");
    assert_eq!(
        (pods.counts().desired, light.node.ledger.revision().unwrap()),
        (1, 7)
    );
}

/// On a shared connection, a paused reader of a log would block the session.
#[tokio::test]
async fn a_call_has_a_connection_of_its_own() {
    let Fixture {
        stub: _light,
        session,
        beats: _beats,
        callers,
        _controller,
        ..
    } = Fixture::new(Arc::default()).await;
    let _session = RuntimeThread::start("session", move || session.run()).unwrap();
    // Calls run on this thread, so it must not block.
    let both = tokio::task::spawn_blocking(move || [(); 2].map(|()| callers.recv_timeout(TIMEOUT).unwrap()));
    let [session, call] = both.await.unwrap();
    assert_eq!(session.ip(), call.ip());
    assert_ne!(session.port(), call.port());
}

#[tokio::test]
async fn stalled_agent_opens_no_session() {
    let health = Arc::new(Health::stalled());
    let mut fixture = Fixture::new(health.clone()).await;
    let refused = fixture.session.open(0).await;
    assert!(matches!(refused, Err(SessionError::Stalled)));
    tokio::select! {
        biased;
        () = health.run_ticker() => {}
        () = std::future::ready(()) => {}
    }
    assert!(fixture.session.open(0).await.is_ok());
}
