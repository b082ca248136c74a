//! Members in one process, over loopback with mTLS, on real disks.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use host::clock::unix_now;
use identity::MemberId;
use identity::ca::{Authority, Subject};
use identity::member_certificate::{ClientAuth, ReloadableCertificate};
use identity::trust::TrustStore;
use openraft::async_runtime::watch::WatchReceiver;
use proto::state::v1::{
    Command, CommandReply, Operation, Put, Token, TokenChange, Transaction, command, command_reply,
    operation, token_change,
};
use proto::v1::{ConfigMap, Namespace, Object, ObjectMeta, object};
use seal::{Key, Keys};
use testkit::{TIMEOUT, assert_faster_than, eventually};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use crate::forward::COMMAND_BYTES_MAX;
use crate::log::WriteMode;
use crate::store::Dir;
use crate::store::os::OsDir;
use crate::store::sim::{Fault, SimDir};
use crate::tests::clock;
use crate::*;

/// A running member and the handles that stop it.
pub(crate) struct RunningMember<D: Dir = OsDir> {
    pub(crate) node: Node<D>,
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

pub(crate) struct Cluster {
    pub(crate) ca: Authority,
    /// The storage keys of each member, indexed by member id.
    keys: Vec<Keys>,
    pub(crate) tmp: tempfile::TempDir,
    addresses: Vec<(MemberId, String)>,
    snapshot_entries: u64,
    write_by: WriteMode,
    /// Members that simulate an older schema level.
    pub(crate) levels: BTreeMap<MemberId, u32>,
}

/// An upper bound on the number of members in any test.
const MEMBERS_MAX: usize = 10;

/// Waits for the directory lock. In a single test process, the stopped member's worker holds it until its snapshot is written.
async fn open_dir(path: &Path) -> OsDir {
    eventually("the directory lock", async || match OsDir::open(path) {
        Err(cause) if cause.kind() == std::io::ErrorKind::ResourceBusy => None,
        opened => Some(opened.unwrap()),
    })
    .await
}

pub(crate) async fn open_dirs(path: &Path) -> (OsDir, OsDir) {
    (
        open_dir(&path.join("log")).await,
        open_dir(&path.join("snapshots")).await,
    )
}

impl Cluster {
    pub(crate) fn new(snapshot_entries: u64) -> Self {
        let ca = Authority::generate("test", unix_now()).unwrap();
        Self {
            ca,
            keys: (0..MEMBERS_MAX)
                .map(|_| Keys::new(Path::new("storage.keys"), vec![Key::generate()]))
                .collect(),
            tmp: tempfile::tempdir().unwrap(),
            addresses: Vec::new(),
            snapshot_entries,
            write_by: WriteMode::Thread,
            levels: BTreeMap::new(),
        }
    }

    /// As [`Self::new`], but a slow CPU or disk expires no lease or deadline. The runtime must have one thread.
    pub(crate) fn ignoring_stalls(snapshot_entries: u64) -> Self {
        clock::ignore_stalls();
        Self {
            write_by: WriteMode::Caller,
            ..Self::new(snapshot_entries)
        }
    }

    pub(crate) fn config(&self, id: MemberId) -> NodeConfig {
        NodeConfig {
            snapshot_entries: self.snapshot_entries,
            keep_entries: self.snapshot_entries / 2,
            segment_bytes: 8 << 20,
            write_by: self.write_by,
            // Many tests need the first member to stay the leader, so the lease is twice the default and outlasts the stalls of a busy
            // machine. Two elections still fit in `LEADER_TIMEOUT`.
            heartbeat: Duration::from_millis(250),
            election: (Duration::from_millis(700), Duration::from_millis(1400)),
            schema_level: self.levels.get(&id).copied().unwrap_or(state::SCHEMA_LEVEL),
            hold_file: Some(self.tmp.path().join(format!("hold-{id}"))),
            ..NodeConfig::new(id, self.keys[id as usize].clone())
        }
    }

    pub(crate) fn member(&self, id: MemberId) -> Member {
        let (_, address) = self.addresses.iter().find(|(other, _)| *other == id).unwrap();
        Member {
            name: format!("c{id}"),
            address: String::new(),
            peer_address: address.clone(),
        }
    }

    pub(crate) async fn start(&mut self, id: MemberId) -> RunningMember {
        let (log, snapshots) = open_dirs(&self.tmp.path().join(id.to_string())).await;
        self.start_on(id, log, snapshots).await.unwrap()
    }

    pub(crate) async fn start_on<D: Dir>(
        &mut self,
        id: MemberId,
        log: D,
        snapshots: D,
    ) -> Result<RunningMember<D>, StartError> {
        let known = self
            .addresses
            .iter()
            .find(|(other, _)| *other == id)
            .map(|(_, address)| address.clone());
        let listener = TcpListener::bind(known.as_deref().unwrap_or("127.0.0.1:0"))
            .await
            .unwrap();
        if known.is_none() {
            self.addresses
                .push((id, listener.local_addr().unwrap().to_string()));
        }
        let issued = self
            .ca
            .issue(&Subject::Member { id, hosts: vec![] }, unix_now())
            .unwrap();
        let live = ReloadableCertificate::new(&issued).unwrap();
        let trust = TrustStore::new(self.ca.certificate()).unwrap();
        let client = live.client_config(&trust);
        let node = Node::start(self.config(id), log, snapshots, client).await?;
        let tls = live.server_tls(&trust, ClientAuth::Required).unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = node.clone();
        let server = tokio::spawn(async move {
            let stopped = async { stopped.await.unwrap_or(()) };
            serving
                .serve(listener, tls, Routes::default(), stopped)
                .await
                .unwrap();
        });
        Ok(RunningMember { node, stop, server })
    }

    /// Creates a cluster and starts three voters.
    pub(crate) async fn with_three_voters(snapshot_entries: u64) -> (Self, Vec<RunningMember>) {
        let mut cluster = Self::new(snapshot_entries);
        let running = cluster.start_three().await;
        (cluster, running)
    }

    /// Starts three voters, with the first as the leader.
    pub(crate) async fn start_three(&mut self) -> Vec<RunningMember> {
        let first = self.start(1).await;
        first.node.initialize(self.member(1)).await.unwrap();
        let mut running = vec![first];
        for id in [2, 3] {
            running.push(self.start(id).await);
            running[0].node.add_learner(id, self.member(id)).await.unwrap();
            running[0].node.promote(id).await.unwrap();
        }
        running
    }
}

impl<D: Dir> RunningMember<D> {
    /// Stops abruptly, without notifying the other members.
    pub(crate) async fn kill(self) {
        self.server.abort();
        drop(self.stop);
        self.node.shutdown().await;
        assert!(self.server.await.unwrap_err().is_cancelled());
    }
}

pub(crate) fn token_command(id: &str) -> Command {
    let token = Token {
        id: id.to_owned(),
        secret_hash: vec![7; 32],
        role: "node".to_owned(),
        uses_left: 1,
        expires: Some(proto::Timestamp {
            seconds: 1_700_003_600,
            nanos: 0,
        }),
        ..Token::default()
    };
    Command {
        request_id: format!("request-{id}"),
        time: Some(proto::Timestamp {
            seconds: 1_700_000_000,
            nanos: 0,
        }),
        level: 1,
        kind: Some(command::Kind::Token(TokenChange {
            change: Some(token_change::Change::Create(token)),
        })),
        ..Default::default()
    }
}

/// A command that puts a namespace and a ConfigMap with this many bytes.
pub(crate) fn config_map_command(id: &str, bytes: usize) -> Command {
    let put = |object| Operation {
        operation: Some(operation::Operation::Put(Box::new(Put {
            object: Some(Object { object: Some(object) }),
        }))),
    };
    let meta = |name: &str, namespace: &str| ObjectMeta {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        uid: format!("uid-{name}"),
        ..ObjectMeta::default()
    };
    let namespace = Namespace {
        metadata: Some(meta("test", "")),
        ..Namespace::default()
    };
    let data = [("key".to_owned(), "x".repeat(bytes))].into();
    let map = ConfigMap {
        metadata: Some(meta(id, "test")),
        data,
        ..ConfigMap::default()
    };
    let operations = vec![
        put(object::Object::Namespace(Box::new(namespace))),
        put(object::Object::ConfigMap(Box::new(map))),
    ];
    let transaction = Transaction {
        operations,
        ..Transaction::default()
    };
    Command {
        kind: Some(command::Kind::Transaction(transaction)),
        ..token_command(id)
    }
}

pub(crate) fn assert_applied(reply: CommandReply) {
    assert!(
        matches!(reply.reply, Some(command_reply::Reply::Applied(_))),
        "{reply:?}"
    );
}

pub(crate) fn contains_write(state: &state::State, id: &str) -> bool {
    let key = proto::state::v1::Key {
        kind: "ConfigMap".into(),
        namespace: "test".into(),
        name: id.into(),
    };
    state.token(id).is_some() || state.get(&key).is_some()
}

async fn leader(nodes: &[RunningMember]) -> usize {
    let mut leadership = nodes[0].node.leadership();
    let found = leadership.wait_for(|now| {
        now.leader
            .is_some_and(|id| nodes.iter().any(|node| node.node.id() == id))
    });
    let id = tokio::time::timeout(TIMEOUT, found)
        .await
        .expect("someone leads")
        .unwrap()
        .leader;
    nodes.iter().position(|node| Some(node.node.id()) == id).unwrap()
}

/// Waits until this member has applied the write `id`.
pub(crate) async fn wait_until_applied(node: &RunningMember, id: &str) {
    let mut applied = node.node.applied();
    let arrived = applied.wait_for(|applied| contains_write(&applied.state, id));
    tokio::time::timeout(TIMEOUT, arrived)
        .await
        .expect("the write is applied")
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_at_any_member_are_read_at_any_other() {
    let (_cluster, nodes) = Cluster::with_three_voters(1000).await;
    for (i, node) in nodes.iter().enumerate() {
        assert_applied(node.node.propose(token_command(&format!("t{i}"))).await.unwrap());
        for other in &nodes {
            assert!(contains_write(
                &other.node.read().await.unwrap(),
                &format!("t{i}")
            ));
        }
    }
    let members = nodes[2].node.members();
    assert_eq!(
        members
            .iter()
            .map(|member| (member.id, member.voter))
            .collect::<Vec<_>>(),
        [(1, true), (2, true), (3, true)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_request_is_idempotent() {
    let (_cluster, nodes) = Cluster::with_three_voters(1000).await;
    let first = nodes[0].node.propose(token_command("a")).await.unwrap();
    let again = nodes[1].node.propose(token_command("a")).await.unwrap();
    assert_eq!(first, again);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_survives_leader_loss_and_old_leader_rejoins() {
    let (mut cluster, mut nodes) = Cluster::with_three_voters(1000).await;
    assert_applied(nodes[1].node.propose(token_command("before")).await.unwrap());
    let killed = nodes.swap_remove(leader(&nodes).await);
    let id = killed.node.id();
    killed.kill().await;
    let begun = Instant::now();
    assert_applied(nodes[0].node.propose(token_command("after")).await.unwrap());
    assert_faster_than("the failover", begun.elapsed(), Duration::from_secs(8));
    assert!(contains_write(&nodes[1].node.read().await.unwrap(), "before"));
    let back = cluster.start(id).await;
    wait_until_applied(&back, "after").await;
    assert!(contains_write(&back.node.read().await.unwrap(), "before"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_all_members_keeps_everything() {
    let (mut cluster, nodes) = Cluster::with_three_voters(20).await;
    for i in 0..100 {
        assert_applied(
            nodes[i % 3]
                .node
                .propose(token_command(&format!("t{i}")))
                .await
                .unwrap(),
        );
    }
    let before = nodes[0].node.read().await.unwrap();
    for node in nodes {
        node.kill().await;
    }
    let mut nodes = Vec::new();
    for id in [1, 2, 3] {
        nodes.push(cluster.start(id).await);
    }
    for node in &nodes {
        node.node.wait_for_recovery().await;
        let after = node.node.read().await.unwrap();
        assert_eq!(after.revision(), before.revision());
        assert!((0..100).all(|i| contains_write(&after, &format!("t{i}"))));
    }
}

/// A leader replicates entries before it syncs them. If it is killed in between, it loses entries that the followers have committed.
/// Resuming the same term would write different entries at the same indexes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_lost_unsynced_entries_does_not_resume_its_term() {
    let mut cluster = Cluster::new(1000);
    let log = SimDir::new(Fault::None, 1);
    let snapshots = SimDir::new(Fault::None, 2);
    let first = cluster.start_on(1, log.clone(), snapshots.clone()).await.unwrap();
    first.node.initialize(cluster.member(1)).await.unwrap();
    let mut others = Vec::new();
    for id in [2, 3] {
        others.push(cluster.start(id).await);
        first.node.add_learner(id, cluster.member(id)).await.unwrap();
        first.node.promote(id).await.unwrap();
    }
    assert_applied(first.node.propose(token_command("before")).await.unwrap());
    log.stall();
    let leader = first.node.clone();
    let sent = tokio::spawn(async move { leader.propose(token_command("sent")).await });
    // The entry is on two of three disks, so it is committed regardless of the leader's disk.
    for other in &others {
        let mut metrics = other.node.raft().metrics();
        let before = first.node.progress().applied_index;
        let reached = async {
            while metrics.borrow_watched().last_log_index <= Some(before) {
                metrics.changed().await.unwrap();
            }
        };
        let reached = tokio::time::timeout(TIMEOUT, reached).await;
        reached.expect("the entry goes to the others before it is on the leader's disk");
    }
    let (log, snapshots) = (log.after_crash(Fault::None), snapshots.after_crash(Fault::None));
    first.kill().await;
    drop(sent.await.unwrap()); // the outcome may be success or unknown
    let first = cluster.start_on(1, log, snapshots).await.unwrap();
    assert_applied(first.node.propose(token_command("after")).await.unwrap());
    let state = first.node.read().await.unwrap();
    assert!(
        contains_write(&state, "sent"),
        "two of three had it on their disks"
    );
    for other in &others {
        let theirs = other.node.read().await.unwrap();
        assert!(
            ["before", "sent", "after"]
                .iter()
                .all(|id| contains_write(&theirs, id))
        );
        assert_eq!(theirs.revision(), state.revision());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_is_reelected_after_restart() {
    let mut cluster = Cluster::new(1000);
    let first = cluster.start(1).await;
    first.node.initialize(cluster.member(1)).await.unwrap();
    assert_applied(first.node.propose(token_command("before")).await.unwrap());
    first.kill().await;
    let first = cluster.start(1).await;
    first.node.wait_for_recovery().await;
    assert!(contains_write(&first.node.read().await.unwrap(), "before"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_learner_gets_a_snapshot() {
    let mut cluster = Cluster::new(20);
    let first = cluster.start(1).await;
    first.node.initialize(cluster.member(1)).await.unwrap();
    for i in 0..200 {
        assert_applied(
            first
                .node
                .propose(config_map_command(&format!("t{i}"), 20_000))
                .await
                .unwrap(),
        );
    }
    // Wait until the log is purged, so that the learner needs a snapshot.
    let mut metrics = first.node.raft().metrics();
    let purged = async {
        while metrics.borrow_watched().purged.is_none() {
            metrics.changed().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, purged)
        .await
        .expect("the log is purged");
    let late = cluster.start(7).await;
    let mut changes = late.node.changes();
    first.node.add_learner(7, cluster.member(7)).await.unwrap();
    wait_until_applied(&late, "t199").await;
    assert!(contains_write(&late.node.local_state(), "t0"));
    assert!(matches!(changes.recv().await.unwrap(), StateChange::Replaced));
    let mut metrics = late.node.raft().server_metrics();
    let listed = async {
        while late.node.members().len() < 2 {
            metrics.changed().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, listed)
        .await
        .expect("the learner receives the membership");
    assert!(!late.node.members()[1].voter);
    // After promotion it can lead, and keeps working without the first member.
    first.node.promote(7).await.unwrap();
    late.node.transfer_leadership(7).await.unwrap();
    let mut leadership = late.node.leadership();
    let leads = leadership.wait_for(|now| now.is_me);
    tokio::time::timeout(TIMEOUT, leads)
        .await
        .expect("it leads")
        .unwrap();
    late.node.remove(1).await.unwrap();
    first.kill().await;
    assert_applied(late.node.propose(token_command("alone")).await.unwrap());
}

#[tokio::test]
async fn member_without_its_snapshot_refuses_to_start() {
    let mut cluster = Cluster::new(10);
    let only = cluster.start(1).await;
    only.node.initialize(cluster.member(1)).await.unwrap();
    let mut count = 0;
    while only.node.raft().metrics().borrow_watched().purged.is_none() {
        count += 1;
        assert!(count < 5000, "the log was never purged");
        only.node
            .propose(config_map_command(&format!("t{count}"), 1))
            .await
            .unwrap();
    }
    only.kill().await;
    let directory = cluster.tmp.path().join("1");
    let (log, snapshots) = open_dirs(&directory).await;
    std::fs::remove_file(directory.join("snapshots/snapshot")).unwrap();
    let error = cluster.start_on(1, log, snapshots).await.err().unwrap();
    assert!(matches!(error, StartError::SnapshotLost { .. }), "{error}");
}

#[tokio::test]
async fn stopped_member_fails_reads_and_writes_immediately() {
    let mut cluster = Cluster::new(1000);
    let only = cluster.start(1).await;
    only.node.initialize(cluster.member(1)).await.unwrap();
    only.node.propose(token_command("a")).await.unwrap();
    let node = only.node.clone();
    only.kill().await;
    let mut leadership = node.leadership();
    while leadership.changed().await.is_ok() {} // wait until Raft has stopped
    let read = node.read().await.err().unwrap();
    assert!(matches!(read, ReadError::Stopped { .. }), "{read}");
    let written = node.propose(token_command("b")).await.unwrap_err();
    assert!(matches!(written, ProposeError::Stopped { .. }), "{written}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_acknowledged_without_quorum() {
    let (_cluster, mut nodes) = Cluster::with_three_voters(1000).await;
    nodes.pop().unwrap().kill().await;
    nodes.pop().unwrap().kill().await;
    let fourth = Member {
        name: "c4".to_owned(),
        ..Member::default()
    };
    let (written, added, read) = tokio::join!(
        nodes[0].node.propose(token_command("lost")),
        nodes[0].node.add_learner(4, fourth),
        nodes[0].node.read()
    );
    // This includes a retried change that is already in the leader's own log.
    assert!(matches!(added, Err(ChangeError::Unknown(_))), "{added:?}");
    assert!(
        matches!(
            written,
            Err(ProposeError::NoLeader | ProposeError::Unknown { .. })
        ),
        "{written:?}"
    );
    assert!(matches!(read, Err(ReadError::NoLeader)), "{:?}", read.map(|_| ()));
    assert!(!contains_write(&nodes[0].node.local_state(), "lost"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_size_limit_is_exact() {
    let (_cluster, nodes) = Cluster::with_three_voters(1000).await;
    let overhead = proto::Message::encoded_len(&config_map_command("a", 1 << 22)) - (1 << 22);
    // The command is replicated; the state machine then rejects the oversized object.
    let reply = nodes[0]
        .node
        .propose(config_map_command("a", COMMAND_BYTES_MAX - overhead))
        .await
        .unwrap();
    assert!(
        matches!(reply.reply, Some(command_reply::Reply::Refused(_))),
        "{reply:?}"
    );
    assert_applied(nodes[2].node.propose(token_command("b")).await.unwrap());
    let refused = nodes[0]
        .node
        .propose(config_map_command("b", COMMAND_BYTES_MAX - overhead + 1))
        .await;
    assert!(matches!(refused, Err(ProposeError::TooLarge { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_port_rejects_non_members() {
    let mut cluster = Cluster::new(1000);
    let first = cluster.start(1).await;
    first.node.initialize(cluster.member(1)).await.unwrap();
    first.node.read().await.unwrap();
    let call = async |subject: Subject| {
        let issued = cluster.ca.issue(&subject, unix_now()).unwrap();
        let identity = (issued.certificate.as_str(), issued.key.as_str());
        let endpoints = [cluster.member(1).peer_address];
        let channel = rpc::tls::channel(&endpoints, cluster.ca.certificate(), Some(identity)).unwrap();
        let mut client = rpc::v1::raft_client::RaftClient::new(channel);
        client
            .read_index(rpc::v1::ReadIndexRequest {})
            .await
            .map_err(|status| status.code())
    };
    assert!(call(Subject::Member { id: 1, hosts: vec![] }).await.is_ok());
    for other in [
        Subject::Node { name: "n1".into() },
        Subject::Admin { name: "admin".into() },
        Subject::Member { id: 9, hosts: vec![] }, // removed, or never added
    ] {
        assert_eq!(call(other).await.unwrap_err(), tonic::Code::PermissionDenied);
    }
}
