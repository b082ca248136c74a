//! A simulated controller machine, which runs the real controller on a simulated disk and network.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::audit::Audit;
use base::error_chain;
use host::clock::unix_now;
use identity::MemberId;
use identity::authorities::Authorities;
use identity::ca::{Authority, Subject};
use identity::listen::Caller;
use identity::member_certificate::ReloadableCertificate;
use identity::principal::{Authenticated, Identity};
use nodes::rotation::CaRotator;
use nodes::{Components, relay};
use raft::log::WriteMode;
use raft::peers::{Channel, Lane, Peers, Transport};
use raft::store::Disk;
use raft::store::sim::{Fault, SimDir};
use raft::{Member, Node, NodeConfig};
use rpc::tls::TlsError;
use seal::{Key, Keys};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};

use super::fence::Monitors;
use super::history::History;
use super::network::{Host, Network, Port};
use crate::run::request_promotion;
use crate::simulated_host::Random;

/// The member, incarnation and reason of a process exit.
pub(super) type ProcessExit = (MemberId, u64, String);

/// The state that all simulated machines share.
#[derive(Clone)]
pub(super) struct World {
    pub(super) network: Network,
    pub(super) history: History,
    pub(super) monitors: Monitors,
    pub(super) authority: Arc<Authority>,
    pub(super) ended: mpsc::Sender<ProcessExit>,
    /// Entries between snapshots, and entries retained before a snapshot.
    pub(super) snapshots: (u64, u64),
    pub(super) endpoints: Endpoints,
    /// The maximum duration of blocking work on members.
    pub(super) busy: Duration,
}

/// The members that agents and clients connect to. Clones share state.
#[derive(Clone, Default)]
pub(super) struct Endpoints(Arc<Mutex<Vec<MemberId>>>);

impl Endpoints {
    fn lock(&self) -> MutexGuard<'_, Vec<MemberId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, id: MemberId) {
        self.lock().push(id);
    }

    pub(super) fn forget(&self, id: MemberId) {
        self.lock().retain(|other| *other != id);
    }

    /// Returns a random member. The list is never empty.
    pub(super) fn any(&self, random: &mut Random) -> MemberId {
        let ids = self.lock();
        ids[random.below(ids.len() as u64) as usize]
    }
}

/// Builds the caller that TLS would authenticate.
pub(super) fn caller(identity: Identity) -> Caller {
    Caller {
        authenticated: Arc::new(Authenticated {
            identity,
            ..Authenticated::anonymous()
        }),
        address: ([127, 0, 0, 1], 1).into(),
        anonymous: None,
        dismissed: Arc::default(),
    }
}

struct SimulatedTransport {
    network: Network,
    from: (Host, u64),
}

impl Transport for SimulatedTransport {
    fn channel(&self, id: MemberId, _: &Member, _: Lane) -> Result<Channel, TlsError> {
        let me = caller(Identity::Member(self.from.0));
        Ok(Channel::new(self.network.link(self.from, id, Port::Members, me)))
    }
}

/// A member's machine. Its disks survive process restarts.
pub(super) struct Machine {
    pub(super) id: MemberId,
    keys: Keys,
    /// Stands for the CA files, which a member writes before it changes its CAs in memory.
    pub(super) authorities: Authorities,
    log: SimDir,
    snapshots: SimDir,
    process: Option<Process>,
    /// The newest schema level that the installed version knows.
    pub(super) level: u32,
    /// The real file that holds the schema level while it exists.
    pub(super) hold_file: Option<PathBuf>,
}

struct Process {
    life: u64,
    /// `None` until Raft has started.
    node: Arc<Mutex<Option<Node>>>,
    runs: JoinHandle<()>,
    _stop: watch::Sender<bool>,
}

impl Machine {
    pub(super) fn new(id: MemberId, level: u32, authority: &Authority, random: &mut Random) -> Self {
        Self {
            id,
            level,
            hold_file: None,
            authorities: Authorities::single(authority),
            keys: Keys::new(Path::new("storage.keys"), vec![Key::generate()]),
            log: SimDir::new(Fault::None, random.next()),
            snapshots: SimDir::new(Fault::None, random.next()),
            process: None,
        }
    }

    /// Returns the membership entry for this name.
    pub(super) fn member(name: &str) -> Member {
        Member {
            name: name.to_owned(),
            address: format!("{name}:7443"),
            peer_address: format!("{name}:7444"),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn is_incarnation(&self, life: u64) -> bool {
        self.process.as_ref().is_some_and(|process| process.life == life)
    }

    /// Returns the Raft handle once Raft has started.
    pub(super) fn node(&self) -> Option<Node> {
        let process = self.process.as_ref()?;
        let node = process.node.lock().unwrap_or_else(PoisonError::into_inner);
        node.clone()
    }

    /// Returns both disks, for fault injection.
    pub(super) fn disks(&self) -> [&SimDir; 2] {
        [&self.log, &self.snapshots]
    }

    /// Starts the controller process on the existing disks.
    pub(super) fn start(&mut self, world: &World) {
        assert!(self.process.is_none(), "one process a machine");
        let life = world.network.start_host(self.id);
        let node = Arc::new(Mutex::new(None));
        let (stop, stopped) = watch::channel(false);
        let (snapshot_entries, keep_entries) = world.snapshots;
        let config = NodeConfig {
            snapshot_entries,
            keep_entries,
            segment_bytes: 64 << 10,
            write_by: WriteMode::Task,
            schema_level: self.level,
            hold_file: self.hold_file.clone(),
            ..NodeConfig::new(self.id, self.keys.clone())
        };
        let disks = (Disk::from(self.log.clone()), Disk::from(self.snapshots.clone()));
        let work = run(
            world.clone(),
            life,
            config,
            disks,
            self.authorities.clone(),
            node.clone(),
            stopped,
        );
        self.process = Some(Process {
            life,
            node,
            runs: world.network.spawn(self.id, work),
            _stop: stop,
        });
    }

    /// Simulates a power failure, which may lose unsynced data.
    pub(super) fn crash(&mut self, world: &World, silent: bool) {
        let Some(process) = self.process.take() else {
            return;
        };
        world.network.stop_host(self.id, silent);
        self.log = self.log.after_crash(Fault::None);
        self.snapshots = self.snapshots.after_crash(Fault::None);
        process.runs.abort();
        let node = process.node.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(node) = node {
            // The old process can no longer reach a disk or another host.
            drop(world.network.spawn(self.id, node.shutdown()));
        }
    }

    pub(super) fn set_latency(&self, max: Duration) {
        self.disks().into_iter().for_each(|disk| disk.set_latency(max));
    }
}

/// The equivalent of `run::run`, without listeners, certificate renewal and systemd.
async fn run(
    world: World,
    life: u64,
    config: NodeConfig,
    (log, snapshots): (Disk, Disk),
    authorities: Authorities,
    there: Arc<Mutex<Option<Node>>>,
    stopped: watch::Receiver<bool>,
) {
    let id = config.id;
    let links = SimulatedTransport {
        network: world.network.clone(),
        from: (id, life),
    };
    let why = match Node::start(config, log, snapshots, Peers::new(links)).await {
        Err(cause) => format!("it can't start: {}", error_chain(&cause)),
        Ok(node) => {
            *there.lock().unwrap_or_else(PoisonError::into_inner) = Some(node.clone());
            world.history.observe_member(&world.network, id, life, &node);
            let parts = Components::new(&node, &authorities);
            let members = node.routes(relay::routes(&parts));
            world.network.serve(id, Port::Members, members);
            node.wait_for_recovery().await;
            let mut asks = JoinSet::new(); // ends with this process
            asks.spawn(request_promotion(node.clone()));
            let mut loops = JoinSet::new();
            let subject = Subject::Member {
                id,
                hosts: Vec::new(),
            };
            let issued = authorities
                .newest()
                .issue(&subject, unix_now())
                .expect("a certificate");
            let certificate = ReloadableCertificate::new(&issued).expect("a valid certificate");
            let rotator = CaRotator::new(node.clone(), authorities, certificate, subject);
            let api = crate::run::start(&parts, rotator, Audit::discarding(), &mut loops, stopped);
            world.network.serve(id, Port::Api, api);
            tokio::select! {
                biased;
                cause = node.wait_until_stopped() => format!("consensus has ended: {cause}"),
                part = loops.join_next() => format!("a part has ended: {part:?}"),
            }
        }
    };
    if world.ended.send((id, life, why)).await.is_err() {
        tracing::trace!("the world has ended");
    }
}
