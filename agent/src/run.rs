//! The agent's process, from start to stop.
//!
//! The agent loads the ledger before it connects, so a node starts its pods without a controller. On exit it leaves monitors and
//! containers running, and the next agent adopts them. Only when the machine shuts down does `shutdown` terminate them.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use daemon::runtime_thread::RuntimeThread;
use runtime::cgroup::Layout;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use crate::auth::token_client::{self, TokenClient, TokenRequest};
use crate::host::files::{FileError, create_missing_dirs};

use crate::auth::controller_link::ControllerLink;
use crate::auth::csi_link::CsiLink;
use crate::auth::identity::IdentityError;
use crate::auth::renew;
use crate::calls::CallHandler;
use crate::cluster::ClusterSettings;
use crate::events::Events;
use crate::health::{Health, log_notify_failure, notify};
use crate::host::durable;
use crate::host::{address, checks, idmap};
use crate::items::ItemTable;
use crate::kubelet::Collector;
use crate::kubelet::port::KubeletPort;
use crate::ledger::{Ledger, LedgerError};
use crate::metrics::MetricsSource;
use crate::network::policy::LocalPod;
use crate::network::{Network, dns};
use crate::network_reconciler::{NetworkReconciler, PolicyInputs};
use crate::node::Node;
use crate::node_status::{NodeStatusBuilder, system_info};
use crate::pod::state::recover;
use crate::pod::{Allocations, NodeContext, spare};
use crate::pod_manager::{Inventory, PodManager, addressed_pods_for_policies};
use crate::session::{Session, UpdateTargets};
use crate::settings::Settings;
use crate::volumes::VolumeStore;
use crate::watchdog::{Watchdog, WatchdogError};
use crate::{gc, ledger, network_reconciler, pressure, shutdown, subsystems};
use agent_image::{ImageError, Registries, Store};

/// How long startup waits for the network, which usually exists already, before it starts the pods' actors.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the agent checks whether the ledger has stopped accepting writes.
const LEDGER_INTERVAL: Duration = Duration::from_secs(10);
/// Free space that the disk must have before a stuck ledger is reopened; more than the ledger itself needs.
const LEDGER_FREE_BYTES: usize = 1 << 20;

/// Why the agent does not run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Creating namespaces, mounts and cgroups requires root.
    #[error("the agent creates namespaces, mounts and cgroups: run it as root")]
    NotRoot,
    /// The node has not joined, or its identity is damaged.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A directory cannot be created.
    #[error(transparent)]
    Directory(#[from] FileError),
    /// The ledger failed.
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    /// The image store cannot be opened.
    #[error("failed to open the image store")]
    Images(#[from] ImageError),
    /// Without its records, the node could report a mounted volume as unused.
    #[error("failed to recover the node's CSI volumes")]
    Csi(#[from] agent_csi::CsiError),
    /// Without its record, the node could stop a watchdog on which the controllers count.
    #[error("failed to take over the watchdog")]
    Watchdog(#[from] WatchdogError),
    /// The cgroup hierarchies cannot be found.
    #[error("failed to find the machine's cgroups")]
    Cgroup(#[from] runtime::cgroup::CgroupError),
    /// The metrics port cannot be bound.
    #[error("failed to listen on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// Cause.
        source: io::Error,
    },
    /// `bulkhead-runtime` is missing.
    #[error("{} is not a file; specify the path of bulkhead-runtime with --runtime", .path.display())]
    Runtime {
        /// The expected path.
        path: PathBuf,
    },
    /// The node's address is not known.
    #[error("failed to find this node's own address; specify it with --node-address")]
    Address,
    /// The node's address has changed. The next start uses the new one, and pods keep running meanwhile.
    #[error("this node's address is {now}, and was {before}: the agent has to start again")]
    AddressChanged {
        /// The address at the agent's start.
        before: Ipv4Addr,
        /// The new address.
        now: Ipv4Addr,
    },
    /// A write to the ledger failed, and the disk has free space again. The next start reopens it, and pods keep running meanwhile.
    #[error("the ledger rejects all writes since one failed: the agent has to start again")]
    LedgerUnwritable,
    /// The session's thread cannot be started.
    #[error("failed to start a thread")]
    Thread(#[source] io::Error),
    /// The session's thread has exited because of a bug. The agent must restart, or the node would send no heartbeats.
    #[error("the session thread has exited: the agent has to start again")]
    Session,
}

/// The settings, before the node's address is detected.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The settings. `node_address` is replaced if it was not given.
    pub settings: Settings,
    /// Whether `settings.node_address` was given.
    pub address_given: bool,
    /// The port of the kubelet's metrics. 0: none.
    pub kubelet_port: u16,
    /// The device that fences CSI volumes.
    pub watchdog: Option<PathBuf>,
}

/// Runs the agent until `stop` resolves.
pub async fn run(options: RunOptions, stop: impl Future<Output = ()> + 'static) -> Result<(), RunError> {
    run_boxed(options, Box::pin(stop)).await
}

type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// Boxes `run_until`. This function is not generic, so the agent's code is compiled once, with this crate, and not in each caller.
fn run_boxed(options: RunOptions, stop: Boxed<()>) -> Boxed<Result<(), RunError>> {
    Box::pin(run_until(options, stop))
}

async fn run_until(mut options: RunOptions, stop: Boxed<()>) -> Result<(), RunError> {
    prepare_process()?;
    let settings = &mut options.settings;
    let link = Arc::new(ControllerLink::load(settings.config_dir.clone())?);
    let identity = link.identity();
    if !options.address_given {
        settings.node_address =
            address::detect_source_address(&identity.endpoints).ok_or(RunError::Address)?;
    } else {
        settings.underlay.local_address =
            address::detect_translation(settings.node_address, settings.underlay.nat);
    }
    prepare_paths(settings)?;
    // The device may be running, and opening the stores can be slow.
    let watchdog = Watchdog::start(options.watchdog.as_deref(), &settings.run_dir)?;
    let stores = open_stores(settings, &identity.cluster_id)?;
    let address = settings.metrics_address;
    let metrics_listener = TcpListener::bind(address).await;
    let metrics_listener = metrics_listener.map_err(|source| RunError::Listen { address, source })?;
    let restored = restore_node(settings, link, stores, watchdog.clone()).await?;
    let pods = restored.targets.pods.clone();
    let result = serve(restored, &options, metrics_listener, stop).await;
    watchdog.finish(pods.is_shutting_down()).await;
    result
}

fn prepare_process() -> Result<(), RunError> {
    if !rustix::process::geteuid().is_root() {
        return Err(RunError::NotRoot);
    }
    dns::adopt_systemd_sockets();
    if let Err(cause) = daemon::open_files::raise_open_files() {
        tracing::warn!(%cause, "failed to raise the limit of open files");
    }
    Ok(())
}

/// Checks that the runtime exists, and creates the agent's directories.
fn prepare_paths(settings: &Settings) -> Result<(), RunError> {
    if !settings.runtime.is_file() {
        let path = settings.runtime.clone();
        return Err(RunError::Runtime { path });
    }
    let directories = [
        (&settings.data_dir, 0o700),
        (&settings.run_dir, 0o711),
        (&settings.monitors_dir(), 0o700),
        (&settings.logs_dir(), 0o755),
    ];
    for (path, mode) in directories {
        create_missing_dirs(path, mode)?;
    }
    Ok(())
}

/// The node's stored state, and the kernel features that were detected while it was opened.
struct Stores {
    layout: Layout,
    idmapped_mounts: bool,
    images: Arc<Store>,
    ledger: Ledger,
    /// The number of running pods that the ledger had lost.
    recovered: usize,
}

fn open_stores(settings: &Settings, cluster_id: &str) -> Result<Stores, RunError> {
    let layout = Layout::detect()?;
    // The ledger also locks the data directory against a second agent.
    let ledger = Ledger::open(&settings.ledger_file(), Path::new(ledger::CLAIMS_DIR))?;
    crate::backups::thaw_abandoned_pods(settings, &layout);
    let recovered = recover::rebuild_ledger(&ledger, settings)?;
    ledger.enter_cluster(cluster_id)?;
    Ok(Stores {
        layout,
        images: Arc::new(Store::open(&settings.images_dir())?),
        idmapped_mounts: idmap::probe(&settings.images_dir()),
        ledger,
        recovered,
    })
}

/// A node that runs the pods of its ledger, and the inputs of the tasks that have not started yet.
struct RestoredNode {
    shared: Arc<Node>,
    targets: UpdateTargets,
    statuses: NodeStatusBuilder,
    settled: watch::Sender<u64>,
    token_requests: mpsc::Receiver<TokenRequest>,
    reconcile_network: Boxed<()>,
}

/// Opens the network and adopts the pods as the ledger describes them.
async fn restore_node(
    settings: &Settings,
    link: Arc<ControllerLink>,
    stores: Stores,
    watchdog: Watchdog,
) -> Result<RestoredNode, RunError> {
    let (name, ledger) = (link.identity().name, stores.ledger);
    let (facts, cluster) = watch::channel(ledger.cluster_settings()?);
    let (peers, peers_receiver) = watch::channel(ledger.peers()?);
    let inventory = Inventory::scan(&ledger, settings, &stores.layout)?;
    let objects = Arc::new(ItemTable::load(&ledger)?);
    let guarding = PolicyInputs {
        node: name.clone(),
        items: objects.subscribe(),
    };
    // The network is opened before the pods' actors, which would otherwise wait for it. `network_reconciler` retries after a failure.
    let stored_settings = facts.borrow().clone();
    let stored_peers = peers.borrow().clone();
    let opened = match &stored_settings {
        Some(facts) => {
            let tenants = addressed_pods_for_policies(&ledger, inventory.pods().iter())?;
            let pods = (inventory.uids(), tenants);
            open_initial_network(settings, facts, pods, &stored_peers, &guarding).await
        }
        None => None,
    };
    let open = stored_settings.filter(|_| opened.is_some());
    let (lease_sender, lease) = watch::channel(0);
    watchdog.follow_lease(lease.clone());
    let (settled_sender, settled) = watch::channel(0);
    let (network_sender, network) = watch::channel(opened);
    let statuses = describe_node(&name, settings, &stores.layout, stores.idmapped_mounts);
    let (accounts, token_requests) = TokenClient::new(link.watch_identity());
    let (events, csi_link) = (Events::new(&name), CsiLink::new(link.clone()));
    let csi = crate::csi::recover_manager(&name, settings, csi_link.clone(), events.clone(), watchdog)?;
    let node = Arc::new(NodeContext {
        name: name.clone(),
        layout: stores.layout,
        idmapped_mounts: stores.idmapped_mounts,
        images: stores.images,
        volumes: Arc::new(VolumeStore::new(settings)),
        registries: Registries {
            dir: settings.registries_dir(),
        },
        ledger: Arc::new(ledger),
        events,
        cluster: cluster.clone(),
        lease,
        settled,
        items: objects.subscribe(),
        token_client: accounts,
        csi_link,
        csi,
        allocations: Allocations::default(),
        devices: crate::devices::open(settings),
        spares: Default::default(),
        quota_support: Default::default(),
        network,
        settings: settings.clone(),
    });
    let shared = Arc::new(Node::new(node.clone(), pressure::initial_pressure(settings)));
    let pods = adopt_pods(&node, inventory, stores.recovered)?;
    let reconciler = NetworkReconciler {
        settings: settings.clone(),
        pods: pods.clone(),
        cluster_settings: cluster,
        peers: peers_receiver,
        network: network_sender,
        policy_inputs: guarding,
        conditions: shared.conditions.clone(),
        transport: shared.pod_transport.subscribe(),
        link: link.clone(),
        lease: node.lease.clone(),
    };
    let targets = UpdateTargets {
        ledger: node.ledger.clone(),
        pods,
        link,
        cluster_settings: facts,
        peers,
        objects,
        lease: lease_sender,
    };
    Ok(RestoredNode {
        shared,
        targets,
        statuses,
        settled: settled_sender,
        token_requests,
        reconcile_network: Box::pin(async move {
            recover::wait_for_cluster_state(node.cluster.clone(), node.items.clone(), stores.recovered).await;
            reconciler.run(open).await;
        }),
    })
}

/// Reads and logs the parts of the node's status that never change.
fn describe_node(
    name: &str,
    settings: &Settings,
    layout: &Layout,
    idmapped_mounts: bool,
) -> NodeStatusBuilder {
    let info = system_info(layout, idmapped_mounts);
    tracing::info!(
        name,
        address = %settings.node_address,
        cgroups = info.cgroup_mode,
        idmapped_mounts,
        selinux = info.selinux,
        "starting"
    );
    NodeStatusBuilder::new(name, settings.clone(), info)
}

fn adopt_pods(
    node: &Arc<NodeContext>,
    inventory: Inventory,
    recovered: usize,
) -> Result<Arc<PodManager>, RunError> {
    recover::report(&node.ledger, &node.events, recovered);
    node.volumes.find_inherited(&node.ledger);
    crate::kubelet_logs::prepare(node);
    let pods = PodManager::adopt(node.clone(), inventory)?;
    let counts = pods.counts();
    tracing::info!(
        pods = counts.desired,
        left = counts.terminating,
        "adopted the pods in the ledger"
    );
    Ok(pods)
}

/// Starts the session and the node's tasks, and runs them until the agent stops or must restart. The tasks are dropped before the session.
async fn serve(
    restored: RestoredNode,
    options: &RunOptions,
    metrics_listener: TcpListener,
    stop: Boxed<()>,
) -> Result<(), RunError> {
    let (link, objects) = (restored.targets.link.clone(), restored.targets.objects.clone());
    let (shared, targets) = (restored.shared, restored.targets);
    let (node, pods) = (&shared.context, targets.pods.clone());
    let _host_checks = checks::monitor::start(
        node.settings.clone(),
        node.layout.clone(),
        link.clock_skew.clone(),
        shared.conditions.clone(),
    )
    .await;
    let (reached_sender, reached) = watch::channel(0);
    let peers = targets.peers.subscribe();
    let health = Arc::new(Health::default());
    let collector = Collector::new(shared.clone(), pods.clone(), health.clone());
    let kubelet_port = KubeletPort::new(shared.clone(), link.clone(), peers, collector.clone());
    let calls = CallHandler::new(node.clone(), pods.clone(), health.clone(), collector);
    let session = Session::new(
        shared.clone(),
        targets,
        calls,
        restored.statuses,
        health.clone(),
        (reached, restored.settled),
    );
    let mut session = RuntimeThread::start("session", move || session.run()).map_err(RunError::Thread)?;
    let metrics_source = MetricsSource {
        network: node.network_changes(),
        pods: pods.clone(),
        health: health.clone(),
        traffic: shared.traffic.clone(),
    };
    let before = node.settings.local_address();
    notify("READY=1");
    tokio::select! {
        biased;
        () = shutdown::wait_for_stop(stop, pods.clone()) => {}
        now = address::wait_for_change(&link, before), if !options.address_given => {
            return Err(RunError::AddressChanged { before, now });
        }
        now = address::wait_for_translation_change(node.settings.node_address, before, node.settings.underlay.nat), if options.address_given => {
            return Err(RunError::AddressChanged { before, now });
        }
        () = wait_until_ledger_needs_reopening(node.clone(), pods.clone()) => return Err(RunError::LedgerUnwritable),
        () = session.finished() => return Err(RunError::Session),
        // None of the following futures ever completes.
        () = health.run_ticker() => {}
        () = restored.reconcile_network => {}
        () = subsystems::run(shared.clone(), objects.subscribe(), reached_sender) => {}
        () = token_client::forward_requests(link.clone(), restored.token_requests) => {}
        () = node.csi_link.run() => {}
        () = node.csi.run(crate::devices::registry_handler(node.devices.clone())) => {}
        () = node.devices.clone().serve() => {}
        () = renew::run(link.clone()) => {}
        () = pressure::run(node.clone(), pods.clone(), &shared.pressure) => {}
        () = spare::maintain(&node.spares, &node.ledger, &node.settings, &node.layout) => {}
        () = crate::kubelet_logs::maintain(node.clone(), pods.clone()) => {}
        () = gc::run(node.images.clone(), node.settings.logs_dir(), pods) => {}
        () = shared.usage.run(node) => {}
        () = kubelet_port.run(options.kubelet_port) => {}
        () = daemon::metrics::serve(metrics_listener, metrics_source) => {}
        never = daemon::systemd::release_memory_periodically(sys::memory::release_unused, log_trim_failure) => match never {},
        never = daemon::systemd::watchdog(log_notify_failure) => match never {},
    }
    notify("STOPPING=1");
    tracing::info!("stopping");
    Ok(())
}

/// Resolves when the ledger refuses writes although the disk accepts them again; an earlier restart would fail. It does not resolve
/// during a machine shutdown, because pods must terminate first.
async fn wait_until_ledger_needs_reopening(node: Arc<NodeContext>, pods: Arc<PodManager>) {
    loop {
        tokio::time::sleep(LEDGER_INTERVAL).await;
        if pods.is_shutting_down() || !node.ledger.has_failed_write() {
            continue;
        }
        let probe = node.settings.data_dir.join("room");
        let has_room = move || {
            durable::replace(&probe, &vec![0u8; LEDGER_FREE_BYTES], 0o600).is_ok()
                && std::fs::remove_file(&probe).is_ok()
        };
        // If the task panicked, the next iteration repeats it.
        if matches!(tokio::task::spawn_blocking(has_room).await, Ok(true)) {
            return;
        }
    }
}

async fn open_initial_network(
    settings: &Settings,
    facts: &ClusterSettings,
    pods: (Vec<String>, Vec<(String, LocalPod)>),
    peers: &[rpc::v1::Peer],
    policy_inputs: &PolicyInputs,
) -> Option<Arc<Network>> {
    let peers = network_reconciler::routable_peers(peers);
    let opening = network_reconciler::open(settings, facts, pods, &peers, policy_inputs);
    match tokio::time::timeout(NETWORK_TIMEOUT, opening).await {
        Ok(Ok(network)) => return Some(Arc::new(network)),
        Ok(Err(error)) => {
            let cause = error_chain(&error);
            tracing::warn!(cause, "the node's network is not up yet");
        }
        Err(_) => tracing::warn!("the node's network is not up yet: its setup timed out"),
    }
    None
}

fn log_trim_failure(cause: io::Error) {
    tracing::warn!(error = %cause, "failed to return free memory to the kernel");
}
