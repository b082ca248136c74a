//! Starts and stops the controller process, with all its listeners and loops.

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use api::audit::Audit;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use host::clock::unix_now;
use host::wait_for_stop;
use identity::MemberId;
use identity::listen::{self, CONNECTION_AGE_MAX};
use identity::member_certificate::{ClientAuth, ServerTls};
use identity::revocations::RevocationList;
use nodes::rotation::CaRotator;
use nodes::{Components, relay};
use raft::{Member, Node, NodeConfig, StartError, log};
use rpc::tls::Corked;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::metrics::Sources;
use crate::rest::RestServer;
use crate::runtime_thread::RuntimeThread;
use crate::setup::{MemberConfig, MemberIdentity, MemberPaths, SetupError, member_subject};
use crate::storage_keys;

/// The limit on API connections, enough for thousands of agents and some users.
const API_CONNECTIONS_MAX: usize = 16_384;
/// Concurrent calls on one connection.
const API_STREAMS_MAX: u32 = 256;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long open calls may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long open calls on the peer port may take at shutdown. Its streams never end by themselves, and members retry their calls elsewhere.
const PEER_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// The retry interval for writing `member.json`, which fails while the disk is full.
const IDENTITY_WRITE_RETRY: Duration = Duration::from_secs(10);
/// The retry interval of a learner's promotion request.
const PROMOTE_INTERVAL: Duration = Duration::from_millis(500);
/// A learner requests promotion once it lags by at most this many entries.
const PROMOTE_LAG_MAX: u64 = 100;

/// Settings of the process.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Directories.
    pub paths: MemberPaths,
    /// The listen address of the API.
    pub api: SocketAddr,
    /// The listen address of the peer port.
    pub peers: SocketAddr,
    /// The listen address of the metrics and health endpoints.
    pub metrics: SocketAddr,
    /// Finished pods that the cluster keeps while this member leads; 0: no limit.
    pub terminated_pod_gc_threshold: usize,
    /// Whether to serve the Kubernetes REST API too.
    pub serve_kube_api: bool,
    /// Raft's heartbeat.
    pub heartbeat: Duration,
    /// Raft's election timeouts, shortest and longest.
    pub election: (Duration, Duration),
    /// The number of log entries between snapshots.
    pub snapshot_entries: u64,
    /// How long after its expiry a node's certificate can still be renewed.
    pub renewal_window: Duration,
}

/// Why the process exited without a stop request.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The member's configuration cannot be loaded.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The member's log was lost.
    #[error(
        "the log of this controller is empty but had entries before: it could vote a second time. Remove it from the \
         cluster (`ctl cluster remove {name}`), empty its directories and join it again; if it is the only one, \
         restore a backup"
    )]
    LogLost {
        /// The member's name.
        name: String,
    },
    /// Consensus did not start.
    #[error("failed to start consensus")]
    Start(#[from] StartError),
    /// A listener cannot be bound, for example because its port is in use.
    #[error("failed to listen on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// Cause.
        source: io::Error,
    },
    /// TLS cannot be configured.
    #[error("failed to set up TLS")]
    Tls(#[from] rpc::tls::TlsError),
    /// A server failed.
    #[error("a listener failed")]
    Serve(#[from] tonic::transport::Error),
    /// Raft stopped; a restart recovers this member.
    #[error("consensus has ended: {0}")]
    Ended(String),
    /// A background task exited; a restart recovers it.
    #[error("a background task of this controller exited: {0}")]
    TaskFailed(String),
}

/// Runs a member until `stop` resolves or something essential fails.
pub async fn run(
    options: RunOptions,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), RunError> {
    run_boxed(options, Box::pin(stop)).await
}

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Returns a boxed future, so that the process is compiled once in this crate and not again in the binary.
fn run_boxed(options: RunOptions, stop: Boxed<()>) -> Boxed<Result<(), RunError>> {
    Box::pin(run_until(options, stop))
}

async fn run_until(options: RunOptions, stop: Boxed<()>) -> Result<(), RunError> {
    let paths = &options.paths;
    let config = paths.load()?;
    let (identity, authorities, live) = (&config.identity, &config.authorities, &config.live);
    identity.standing.check(&identity.name)?;
    authorities.set_renewal_window(options.renewal_window);
    let trust = authorities.trust();
    let api_listener = bind(options.api).await?;
    let peer_listener = bind(options.peers).await?;
    let metrics_listener = bind(options.metrics).await?;
    let audit = paths.open_audit(&identity.name)?;
    let (consensus, node) = start_consensus(&options, &config).await?;

    let components = Components {
        terminated_pod_gc_threshold: options.terminated_pod_gc_threshold,
        ..Components::new(&node, authorities)
    };
    let (stopping, stopped) = watch::channel(false);
    let (leaving, left) = watch::channel(false);
    let peer_tls = live.server_tls(trust, ClientAuth::Required)?;
    let peers = {
        let (node, left) = (node.clone(), wait_for_stop(left));
        let more = relay::routes(&components);
        consensus.spawn(async move { node.serve(peer_listener, peer_tls, more, left).await })
    };
    node.wait_for_recovery().await;
    if !identity.began {
        tokio::spawn(record_log_started(node.clone(), paths.clone(), identity.clone()));
    }
    let subject = member_subject(identity);
    let rotator = CaRotator::new(node.clone(), authorities.clone(), live.clone(), subject.clone());
    let maintenance = spawn_maintenance(&node, paths, &config);
    let mut loops = JoinSet::new();
    let routes = start(&components, rotator, audit.clone(), &mut loops, stopped.clone());
    let sources = Sources {
        node: node.clone(),
        sessions: components.sessions.clone(),
        process_metrics: components.metrics.clone(),
        audit,
    };
    loops.spawn(daemon::metrics::serve(metrics_listener, sources.clone()));
    let rest = RestServer {
        metrics: sources,
        node: node.clone(),
        authorities: authorities.clone(),
        subject,
        api: kube_api::Channel::new(routes.clone()),
    };
    let rest_port = nodes::kubernetes_port::port(options.api.port()).filter(|_| options.serve_kube_api);
    let rest = rest_port.map(|port| {
        let address = SocketAddr::new(options.api.ip(), port);
        let thread =
            RuntimeThread::start("kubernetes").map_err(|cause| RunError::TaskFailed(cause.to_string()))?;
        Ok::<_, RunError>((thread.spawn(rest.serve(address, stopped.clone())), thread))
    });
    let rest = rest.transpose()?;
    let api_tls = live.server_tls(trust, ClientAuth::Optional)?;
    let api = serve_api(&node, api_listener, api_tls, routes, stopped);

    notify("READY=1");
    tracing::info!(name = identity.name, id = identity.id, api = %options.api, peers = %options.peers, "ready");
    let ended = wait_for_exit(&node, paths, &mut loops, stop).await;
    notify("STOPPING=1");
    drop(maintenance);
    if ended.is_none() {
        hand_over_leadership(&node).await;
    }
    // Close the sessions, so that agents move to another controller and the servers need not wait for them.
    components
        .sessions
        .close_all(Status::unavailable("this controller is stopping"));
    loops.abort_all();
    // Stop the API before the peer port: an open call may be waiting for entries from the new leader.
    stopping.send_replace(true);
    drain("API", api, DRAIN_TIMEOUT).await?;
    if let Some((rest, _thread)) = rest {
        drain("Kubernetes' API", rest, DRAIN_TIMEOUT).await?;
    }
    leaving.send_replace(true);
    drain("members' port", peers, PEER_DRAIN_TIMEOUT).await?;
    node.shutdown().await;
    ended.map_or(Ok(()), Err)
}

/// Opens the log and starts Raft on its own thread. Fails if the log was lost.
async fn start_consensus(
    options: &RunOptions,
    member: &MemberConfig,
) -> Result<(RuntimeThread, Node), RunError> {
    let (identity, name) = (&member.identity, member.identity.name.clone());
    let (log, snapshots) = options.paths.open_store()?;
    // Check before Raft starts, because Raft would treat a leftover snapshot as the complete state.
    let segments = log::segments(&log).map_err(StartError::from)?;
    if identity.began && segments.is_empty() {
        return Err(RunError::LogLost { name });
    }
    let config = NodeConfig {
        heartbeat: options.heartbeat,
        election: options.election,
        snapshot_entries: options.snapshot_entries,
        hold_file: Some(options.paths.hold_file()),
        ..NodeConfig::new(identity.id, member.keys.clone())
    };
    let failed = |cause: &dyn std::error::Error| StartError::Consensus(cause.to_string());
    let consensus = RuntimeThread::start("consensus").map_err(|cause| failed(&cause))?;
    let tls = member.live.client_config(member.authorities.trust());
    let starting = consensus.spawn(Node::start(config, log, snapshots, tls));
    let node = starting.await.map_err(|cause| failed(&cause))??;
    if identity.began && node.is_new().await? {
        return Err(RunError::LogLost { name });
    }
    Ok((consensus, node))
}

/// Spawns the tasks that maintain this member's certificate, vote, address and keys. Unlike the loops, they may finish.
fn spawn_maintenance(node: &Node, paths: &MemberPaths, config: &MemberConfig) -> JoinSet<()> {
    let (authorities, subject) = (config.authorities.clone(), member_subject(&config.identity));
    let issue = move |now| authorities.newest().issue(&subject, now);
    let mut tasks = JoinSet::new();
    tasks.spawn(config.live.clone().keep_renewed(issue, unix_now));
    tasks.spawn(request_promotion(node.clone()));
    tasks.spawn(advertise_address(node.clone(), config.identity.member()));
    tasks.spawn(storage_keys::drop_unused(paths.clone(), config.keys.clone()));
    tasks
}

fn serve_api(
    node: &Node,
    listener: TcpListener,
    tls: ServerTls,
    routes: Routes,
    stopped: watch::Receiver<bool>,
) -> JoinHandle<Result<(), tonic::transport::Error>> {
    let revoked = RevocationList::new(node.revocations());
    let incoming = listen::accept(listener, tls, API_CONNECTIONS_MAX, revoked);
    tokio::spawn(
        Server::builder()
            .max_connection_age(CONNECTION_AGE_MAX)
            .max_concurrent_streams(API_STREAMS_MAX)
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming.map_ok(Corked::new), wait_for_stop(stopped)),
    )
}

/// Waits for the stop request, or returns the failure that terminates the process.
async fn wait_for_exit(
    node: &Node,
    paths: &MemberPaths,
    loops: &mut JoinSet<()>,
    stop: Boxed<()>,
) -> Option<RunError> {
    tokio::select! {
        biased;
        () = stop => None,
        never = daemon::systemd::release_memory_periodically(sys::memory::release_unused, log_memory_release_error) => match never {},
        never = daemon::systemd::watchdog(log_notify_error) => match never {},
        cause = node.wait_until_stopped() => Some(RunError::Ended(cause)),
        () = node.superseded() => Some(paths.record_superseded().into()),
        part = loops.join_next() => Some(RunError::TaskFailed(match part {
            Some(Err(cause)) => cause.to_string(),
            Some(Ok(())) | None => "it returned unexpectedly".to_owned(),
        })),
    }
}

/// Waits for a server's open calls after it was signalled to stop.
async fn drain<E>(name: &str, server: JoinHandle<Result<(), E>>, wait: Duration) -> Result<(), RunError>
where
    RunError: From<E>,
{
    match tokio::time::timeout(wait, server).await {
        Ok(Ok(served)) => served?,
        Ok(Err(cause)) => tracing::error!(error = %cause, "the {name} failed"),
        Err(_) => tracing::info!("calls to the {name} were cut off"),
    }
    Ok(())
}

/// Spawns the background loops and returns the routes of the API port.
pub(crate) fn start(
    components: &Components,
    rotator: CaRotator,
    audit: Audit,
    loops: &mut JoinSet<()>,
    stopped: watch::Receiver<bool>,
) -> Routes {
    let sessions = components.spawn_loops(loops);
    leader_tasks::spawn_all(components, loops);
    loops.spawn(rotator.run());
    api::routes(components, sessions, audit, stopped)
}

/// Binds a listener. `[::]` is dual-stack, with a fallback to IPv4 on a machine without IPv6.
pub(crate) async fn bind(address: SocketAddr) -> Result<TcpListener, RunError> {
    let bound = match TcpListener::bind(address).await {
        Err(cause) if is_ipv6_unavailable(&cause) && address.ip() == Ipv6Addr::UNSPECIFIED => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };
    bound.map_err(|source| RunError::Listen { address, source })
}

fn is_ipv6_unavailable(cause: &io::Error) -> bool {
    const EAFNOSUPPORT: i32 = 97; // Linux, include/uapi/asm-generic/errno.h
    cause.kind() == io::ErrorKind::AddrNotAvailable || cause.raw_os_error() == Some(EAFNOSUPPORT)
}

/// Transfers leadership before a graceful stop, so that the cluster does not wait for an election.
async fn hand_over_leadership(node: &Node) {
    if !node.leadership().borrow().is_me {
        return;
    }
    let mut leadership = node.leadership();
    let handed = async {
        let Some(other) = successor(node).await else {
            return;
        };
        if let Err(cause) = node.transfer_leadership(other).await {
            tracing::info!(%cause, "leadership was not handed over");
            return;
        }
        if leadership.wait_for(|now| !now.is_me).await.is_err() {
            tracing::debug!("consensus ended meanwhile");
        }
    };
    if tokio::time::timeout(Duration::from_secs(1), handed)
        .await
        .is_err()
    {
        tracing::info!("the leadership transfer timed out");
    }
}

/// Returns the first other voter that responds.
async fn successor(node: &Node) -> Option<MemberId> {
    let members = node.members().into_iter();
    let others = members.filter(|member| member.voter && member.id != node.id());
    let mut queries: FuturesUnordered<_> = others
        .map(|other| async move { (other.id, node.progress_of(other.id).await) })
        .collect();
    while let Some((id, progress)) = queries.next().await {
        if progress.is_some() {
            return Some(id);
        }
    }
    None
}

/// Records in `member.json` that the log has entries, so that a later loss of the log is detected.
async fn record_log_started(node: Node, paths: MemberPaths, identity: MemberIdentity) {
    let mut applied = node.applied();
    if applied
        .wait_for(|applied| applied.log_id.is_some())
        .await
        .is_err()
    {
        return; // Raft stopped before the first entry
    }
    drop((applied, node));
    let identity = MemberIdentity {
        began: true,
        ..identity
    };
    while let Err(cause) = paths.write_identity(&identity) {
        tracing::error!(error = %cause, "failed to record in member.json that the log has entries; retrying");
        tokio::time::sleep(IDENTITY_WRITE_RETRY).await;
    }
}

/// A new member starts as a learner, and requests promotion to voter once it has caught up.
pub(crate) async fn request_promotion(node: Node) {
    let me = |node: &Node| node.members().into_iter().find(|member| member.id == node.id());
    loop {
        match me(&node) {
            // In joint consensus, keep requesting: the leader may have failed before the second step.
            Some(member) if member.voter && node.is_membership_settled() => return,
            Some(_) if has_caught_up(&node) => match node.promote(node.id()).await {
                Ok(()) => tracing::info!("this controller has a vote now"),
                Err(cause) => tracing::info!(%cause, "this controller has no vote yet"),
            },
            _ => {}
        }
        tokio::time::sleep(PROMOTE_INTERVAL).await;
    }
}

/// Publishes this member's current addresses in the membership. It queries the leader even if the local log agrees, because that log may
/// lack the latest change. Unchanged addresses cause no write.
async fn advertise_address(node: Node, me: Member) {
    let mut last_error = String::new();
    loop {
        match node.members().into_iter().find(|member| member.id == node.id()) {
            // A joining member is not in its own log yet.
            None => {}
            Some(known) => match node.move_member(node.id(), me.clone()).await {
                Ok(()) => {
                    if known.member != me {
                        tracing::info!(address = me.address, "this controller has moved");
                    }
                    return;
                }
                Err(cause) => {
                    let cause = cause.to_string();
                    if known.member != me && last_error != cause {
                        tracing::warn!(
                            cause,
                            address = me.address,
                            "failed to publish this controller's new address"
                        );
                        last_error = cause;
                    }
                }
            },
        }
        tokio::time::sleep(PROMOTE_INTERVAL).await;
    }
}

fn has_caught_up(node: &Node) -> bool {
    let progress = node.progress();
    let leader: Option<MemberId> = node.leadership().borrow().leader;
    leader.is_some() && progress.applied_index + PROMOTE_LAG_MAX >= progress.last_log_index
}

/// Notifies systemd, if it manages this process.
fn notify(state: &str) {
    daemon::systemd::notify(state).unwrap_or_else(log_notify_error);
}

fn log_memory_release_error(cause: io::Error) {
    tracing::warn!(error = %cause, "failed to release memory to the kernel");
}

fn log_notify_error(cause: io::Error) {
    tracing::warn!(error = %cause, "failed to notify the service manager");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::{NewCluster, init};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lost_log_is_detected_even_if_a_snapshot_remains() {
        let tmp = tempfile::tempdir().unwrap();
        let places = MemberPaths {
            data: tmp.path().join("data"),
            config: tmp.path().join("config"),
        };
        let new = NewCluster {
            name: "c1".into(),
            address: "127.0.0.1:7443".into(),
            peer_address: "127.0.0.1:7444".into(),
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            cluster_domain: "cluster.local".into(),
            lease_ms: state::LEASE_MS,
        };
        init(&places, &new).await.unwrap();
        std::fs::remove_dir_all(places.data.join("log")).unwrap();
        std::fs::write(places.data.join("snapshots/snapshot"), "not even looked at").unwrap();
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let options = RunOptions {
            paths: places,
            api: any,
            peers: any,
            metrics: any,
            terminated_pod_gc_threshold: 0,
            serve_kube_api: false,
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(300), Duration::from_millis(600)),
            snapshot_entries: raft::SNAPSHOT_ENTRIES,
            renewal_window: Duration::ZERO,
        };
        let lost = run(options, std::future::pending()).await;
        assert!(matches!(lost, Err(RunError::LogLost { .. })), "{lost:?}");
    }
}
