//! Test fixtures: complete members, and fake agents that connect to them with mTLS over loopback.

use std::sync::Arc;
use std::time::Duration;

use api::audit::Audit;
use host::clock::unix_now;
use host::new_uuid;
use identity::authorities::Authorities;
use identity::ca::{Authority, Subject};
use identity::member_certificate::{ClientAuth, ReloadableCertificate};
use identity::revocations::RevocationList;
use identity::{MemberId, listen};
use model::object;
use nodes::rotation::CaRotator;
use nodes::{Components, relay};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{ClusterSettings, Command, DeleteOp, Key, NodeJoin, Operation, Put, Transaction};
use proto::v1::{
    Container, Node as NodeObject, NodeStatus, Object, ObjectMeta, Pod, PodSpec, PodStatus, Quantity,
};
use raft::log::WriteMode;
use raft::store::Disk;
use raft::store::os::OsDir;
use raft::{Member, Node, NodeConfig};
use rpc::v1::agent_message::Message as Up;
use rpc::v1::controller_message::Message as Down;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    AgentMessage, CarryDown, CarryUp, ControllerMessage, Desired, HeldPod, Hello, Open, PodReport,
    PodReports, Welcome, carry_up,
};
use seal::Keys;
use state::SCHEMA_LEVEL;
use state::record::timestamp;
use testkit::TIMEOUT;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Server};
use tonic::{Status, Streaming};

use super::clock::ignore_stalls;

pub(crate) struct Controller {
    pub(crate) node: Node,
    pub(crate) parts: Components,
    pub(crate) api: String,
    peers: String,
    _running: watch::Sender<bool>,
    _tmp: tempfile::TempDir,
    _loops: JoinSet<()>,
}

impl Controller {
    pub(crate) async fn start(ca: &Arc<Authority>, id: MemberId, write_by: WriteMode) -> Self {
        let tmp = tempfile::tempdir().unwrap();
        let issued = ca
            .issue(&Subject::Member { id, hosts: vec![] }, unix_now())
            .unwrap();
        let live = ReloadableCertificate::new(&issued).unwrap();
        let open = |name: &str| Disk::from(OsDir::open(&tmp.path().join(name)).unwrap());
        let config = NodeConfig {
            segment_bytes: 8 << 20,
            write_by,
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(300), Duration::from_millis(600)),
            ..NodeConfig::new(id, Keys::new(tmp.path(), vec![seal::Key::generate()]))
        };
        let authorities = Authorities::single(ca);
        let client = live.client_config(authorities.trust());
        host::simulation::make_strict();
        let node = Node::start(config, open("log"), open("snapshots"), client)
            .await
            .unwrap();
        let parts = Components::new(&node, &authorities);
        let mut loops = JoinSet::new();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peers = listener.local_addr().unwrap().to_string();
        let tls = live
            .server_tls(authorities.trust(), ClientAuth::Required)
            .unwrap();
        let (serving, more) = (node.clone(), relay::routes(&parts));
        loops.spawn(async move {
            serving
                .serve(listener, tls, more, std::future::pending())
                .await
                .unwrap()
        });

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = listener.local_addr().unwrap().to_string();
        let tls = live
            .server_tls(authorities.trust(), ClientAuth::Optional)
            .unwrap();
        let incoming = listen::accept(listener, tls, 64, RevocationList::new(node.revocations()));
        let (running, stopped) = watch::channel(false);
        let audit = Audit::open(&tmp.path().join("audit"), &format!("c{id}")).unwrap();
        let subject = Subject::Member { id, hosts: vec![] };
        let rotator = CaRotator::new(node.clone(), authorities.clone(), live.clone(), subject);
        let routes = crate::run::start(&parts, rotator, audit, &mut loops, stopped);
        loops.spawn(async move {
            Server::builder()
                .add_routes(routes)
                .serve_with_incoming(incoming)
                .await
                .unwrap()
        });
        Self {
            node,
            parts,
            api,
            peers,
            _running: running,
            _tmp: tmp,
            _loops: loops,
        }
    }

    pub(crate) fn member(&self) -> Member {
        Member {
            name: format!("c{}", self.node.id()),
            address: self.api.clone(),
            peer_address: self.peers.clone(),
        }
    }

    pub(crate) async fn write(&self, kind: Body) {
        let command = Command {
            request_id: new_uuid(),
            time: Some(timestamp(host::clock::now_ms())),
            level: SCHEMA_LEVEL,
            kind: Some(kind),
            ..Default::default()
        };
        let reply = self.node.propose(command).await.unwrap().reply.unwrap();
        assert!(matches!(reply, Reply::Applied(_)), "{reply:?}");
    }

    pub(crate) async fn apply_operation(&self, operation: Op) {
        let operation = Operation {
            operation: Some(operation),
        };
        self.write(Body::Transaction(Transaction {
            operations: vec![operation],
            ..Default::default()
        }))
        .await;
    }

    pub(crate) async fn put(&self, object: Object) {
        self.apply_operation(Op::Put(Box::new(Put { object: Some(object) })))
            .await;
    }

    pub(crate) async fn delete(&self, kind: &str, name: &str) {
        let namespace = if kind == "Node" { "" } else { "default" };
        self.apply_operation(Op::Delete(DeleteOp {
            key: Some(key(kind, namespace, name)),
            ..Default::default()
        }))
        .await;
    }

    pub(crate) async fn join(&self, name: &str) {
        let metadata = ObjectMeta {
            name: name.to_owned(),
            uid: new_uuid(),
            ..Default::default()
        };
        let node = NodeObject {
            metadata: Some(metadata),
            ..Default::default()
        };
        self.write(Body::NodeJoin(NodeJoin { node: Some(node) })).await;
    }

    /// Waits until the closure returns a value for this member's state.
    pub(crate) async fn wait_until<T>(&self, what: &str, look: impl Fn(&state::State) -> Option<T>) -> T {
        let mut applied = self.node.applied();
        let looking = async {
            loop {
                if let Some(found) = look(&applied.borrow_and_update().state) {
                    return found;
                }
                applied.changed().await.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, looking)
            .await
            .unwrap_or_else(|_| panic!("{what}"))
    }
}

pub(crate) fn key(kind: &str, namespace: &str, name: &str) -> Key {
    Key {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

pub(crate) fn meta(name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        uid: new_uuid(),
        ..Default::default()
    })
}

pub(crate) fn spec() -> Option<PodSpec> {
    Some(PodSpec {
        containers: vec![Container {
            name: "main".to_owned(),
            image: "web:1".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    })
}

pub(crate) fn pod(name: &str) -> Object {
    object::from(Pod {
        metadata: meta(name),
        spec: spec(),
        ..Default::default()
    })
}

pub(crate) fn find_pod(state: &state::State, name: &str) -> Option<Pod> {
    object::into(state.get(&key("Pod", "default", name))?)
}

/// Starts a cluster with this many voters, and the nodes n1 and n2.
pub(crate) async fn cluster(members: MemberId) -> (Arc<Authority>, Vec<Controller>) {
    start_cluster(members, WriteMode::Thread).await
}

/// As [`cluster`], but a slow CPU or disk expires no lease or deadline. The runtime must have one thread.
pub(crate) async fn cluster_ignoring_stalls(members: MemberId) -> (Arc<Authority>, Vec<Controller>) {
    ignore_stalls();
    start_cluster(members, WriteMode::Caller).await
}

async fn start_cluster(members: MemberId, write_by: WriteMode) -> (Arc<Authority>, Vec<Controller>) {
    let ca = Arc::new(Authority::generate("test", unix_now()).unwrap());
    let first = Controller::start(&ca, 1, write_by).await;
    first.node.initialize(first.member()).await.unwrap();
    first
        .write(Body::Settings(ClusterSettings {
            cluster_id: "test".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            node_prefix: 24,
            ..ClusterSettings::default()
        }))
        .await;
    for name in ["n1", "n2"] {
        first.join(name).await;
    }
    let mut controllers = vec![first];
    for id in 2..=members {
        let next = Controller::start(&ca, id, write_by).await;
        controllers[0].node.add_learner(id, next.member()).await.unwrap();
        controllers[0].node.promote(id).await.unwrap();
        next.wait_until("the new member catches up", |state| state.settings().map(|_| ()))
            .await;
        controllers.push(next);
    }
    (ca, controllers)
}

pub(crate) fn client(ca: &Authority, controller: &Controller, node: &str) -> NodeClient<Channel> {
    let subject = Subject::Node {
        name: node.to_owned(),
    };
    let issued = ca.issue(&subject, unix_now()).unwrap();
    let identity = (issued.certificate.as_str(), issued.key.as_str());
    NodeClient::new(
        rpc::tls::channel(
            std::slice::from_ref(&controller.api),
            ca.certificate(),
            Some(identity),
        )
        .unwrap(),
    )
}

pub(crate) struct Agent {
    pub(crate) client: NodeClient<Channel>,
    up: mpsc::Sender<AgentMessage>,
    down: Streaming<ControllerMessage>,
}

impl Agent {
    /// Opens a session and sends its Hello.
    pub(crate) async fn hello(client: NodeClient<Channel>, held: Vec<HeldPod>, revision: u64) -> Self {
        let allocatable = [("cpu", "4"), ("memory", "8Gi"), ("pods", "110")].map(|(name, text)| {
            let quantity = Quantity {
                text: text.to_owned(),
            };
            (name.to_owned(), quantity)
        });
        let hello = Hello {
            version: "test".to_owned(),
            schema_level: SCHEMA_LEVEL,
            revision,
            pods: held,
            node: Some(NodeStatus {
                allocatable: allocatable.into(),
                ..Default::default()
            }),
            address: "127.0.0.1".to_owned(),
            items_revision: 0,
        };
        let (up, messages) = mpsc::channel(16);
        let mut agent = Self {
            down: client
                .clone()
                .session(ReceiverStream::new(messages))
                .await
                .unwrap()
                .into_inner(),
            client,
            up,
        };
        agent.send(Up::Hello(hello)).await;
        agent
    }

    pub(crate) async fn connect(
        ca: &Authority,
        controller: &Controller,
        node: &str,
    ) -> (Self, Welcome, Desired) {
        let mut agent = Self::hello(client(ca, controller, node), Vec::new(), 0).await;
        let Down::Welcome(welcome) = agent.next().await else {
            panic!()
        };
        let desired = agent.desired().await;
        assert!(desired.complete && desired.peers_changed);
        (agent, welcome, desired)
    }

    pub(crate) async fn send(&mut self, message: Up) {
        self.up
            .send(AgentMessage {
                message: Some(message),
            })
            .await
            .unwrap();
    }

    pub(crate) async fn try_next(&mut self) -> Result<Option<Down>, Status> {
        let message = tokio::time::timeout(TIMEOUT, self.down.message())
            .await
            .expect("a message");
        message.map(|message| message.map(|message| message.message.unwrap()))
    }

    pub(crate) async fn next(&mut self) -> Down {
        self.try_next().await.unwrap().expect("the session is open")
    }

    /// Returns the next update of the desired state, skipping the initial list of items.
    pub(crate) async fn desired(&mut self) -> Desired {
        loop {
            if let Down::Desired(desired) = self.next().await
                && !desired.items_complete
            {
                return desired;
            }
        }
    }

    /// Returns the next pod that the agent receives.
    pub(crate) async fn pod(&mut self) -> Pod {
        loop {
            if let Some(pod) = self.desired().await.pods.pop() {
                return pod;
            }
        }
    }

    pub(crate) async fn open(&mut self) -> Open {
        loop {
            if let Down::Open(open) = self.next().await {
                return open;
            }
        }
    }

    /// Opens a call as this agent.
    pub(crate) async fn accept_call(&self, call_id: &str) -> (mpsc::Sender<CarryUp>, Streaming<CarryDown>) {
        let (up, frames) = mpsc::channel(16);
        up.send(frame(carry_up::Frame::CallId(call_id.to_owned())))
            .await
            .unwrap();
        let down = self
            .client
            .clone()
            .carry(ReceiverStream::new(frames))
            .await
            .unwrap()
            .into_inner();
        (up, down)
    }

    pub(crate) async fn report(&mut self, uid: &str, status: Option<PodStatus>, gone: bool) {
        let report = PodReport {
            uid: uid.to_owned(),
            status,
            gone,
        };
        self.send(Up::Pods(PodReports { pods: vec![report] })).await;
    }
}

pub(crate) fn frame(frame: carry_up::Frame) -> CarryUp {
    CarryUp { frame: Some(frame) }
}
