//! DNS for the pods of this node.
//!
//! A separate process (`daemon`) serves the queries, so that DNS keeps working while the agent is down. The agent opens the sockets
//! (`listen`), starts the process (`process`), and sends it the Services (`control`).
//!
//! In the process, `server` reads queries, `message` parses and builds them, and `resolve` looks them up in `zone`. `forward` and
//! `resolvers` send all other queries upstream. No name below the cluster's domain leaves the node, and no controller is needed.

mod control;
mod daemon;
mod datagrams;
mod forward;
mod listen;
mod message;
mod port_owner;
mod process;
mod resolve;
mod resolvers;
mod response_cache;
mod server;
mod sockets;
mod zone;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io};

use agent_process::RestartTimer;
use ipnet::Ipv4Net;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::{gateway, name_server};
use crate::cluster::ClusterSettings;
use crate::items::ClusterItems;
use control::Client;
use listen::Listeners;
use sockets::SocketStore;
use zone::ZoneConfig;

pub use daemon::serve;
pub(crate) use listen::Transport;
pub(crate) use port_owner::find_holders;

/// The port of DNS.
const PORT: u16 = 53;
/// Pause before binding a port that another program holds.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

static SOCKETS: LazyLock<Arc<SocketStore>> = LazyLock::new(|| Arc::new(SocketStore::from_systemd()));

/// Takes the sockets that systemd has stored. Call it before starting any child process, which would inherit them.
pub(crate) fn adopt_systemd_sockets() {
    LazyLock::force(&SOCKETS);
}

/// Returns the processes that listen on a TCP port at all addresses of the node.
pub(crate) fn tcp_port_owners(port: u16) -> Vec<String> {
    let address = (std::net::Ipv4Addr::UNSPECIFIED, port).into();
    port_owner::owner_processes(address, Transport::Tcp)
        .into_iter()
        .collect()
}

/// Keeps a DNS process running and up to date. `reached` receives the revision that its responses reflect.
pub(crate) async fn run(
    run_dir: PathBuf,
    mut facts: watch::Receiver<Option<ClusterSettings>>,
    services: watch::Receiver<Arc<ClusterItems>>,
    reached: watch::Sender<u64>,
) {
    let directory = run_dir.join("dns");
    let mut supervisor = Supervisor {
        services,
        applied: reached,
        sockets: Arc::clone(&SOCKETS),
    };
    loop {
        let config = facts
            .borrow_and_update()
            .as_ref()
            .and_then(DnsConfig::from_cluster);
        let work = async {
            match &config {
                Some(config) => supervisor.supervise(&directory, config).await,
                None => supervisor.acknowledge_revisions().await,
            }
        };
        let moved = async {
            let differs =
                |now: &Option<ClusterSettings>| now.as_ref().and_then(DnsConfig::from_cluster) != config;
            facts.wait_for(differs).await.is_ok()
        };
        tokio::select! {
            has_moved = moved => if !has_moved { return },
            () = work => return,
        }
    }
}

/// Runs the DNS server as tasks of the calling test's runtime, without a separate process.
#[cfg(test)]
pub(crate) fn serve_in_process(
    facts: &ClusterSettings,
    services: watch::Receiver<Arc<ClusterItems>>,
    resolv_conf: &Path,
) {
    let config = DnsConfig::from_cluster(facts).unwrap();
    let mut supervisor = Supervisor {
        services,
        applied: watch::channel(0).0,
        sockets: Arc::default(),
    };
    let (near, far) = tokio::net::UnixStream::pair().unwrap();
    let mut daemon = daemon::Daemon::new(resolv_conf.to_owned());
    tokio::spawn(async move { daemon.serve_agent(far).await });
    tokio::spawn(async move {
        supervisor
            .sync_process(Client::new(near), &config, || Ok(()))
            .await
    });
}

/// The cluster's domain and address ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DnsConfig {
    /// In lower case, without a trailing dot.
    domain: String,
    /// The pods of this node.
    pods: Ipv4Net,
    cluster: Ipv4Net,
    services: Ipv4Net,
}

impl DnsConfig {
    /// Returns `None` in a cluster that has no Service range yet.
    fn from_cluster(facts: &ClusterSettings) -> Option<Self> {
        Some(Self {
            domain: facts.domain.trim_end_matches('.').to_ascii_lowercase(),
            pods: facts.pod_range,
            cluster: facts.cluster_range,
            services: facts.service_range?,
        })
    }

    /// Parses the output of `Display`.
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.splitn(4, ' ');
        Some(Self {
            pods: words.next()?.parse().ok()?,
            cluster: words.next()?.parse().ok()?,
            services: words.next()?.parse().ok()?,
            domain: words.next()?.to_owned(),
        })
    }

    /// The addresses on which this node serves DNS.
    fn listen_addresses(&self) -> Vec<IpAddr> {
        vec![gateway(self.pods).into(), name_server(self.services).into()]
    }

    fn zone_config(&self) -> ZoneConfig {
        ZoneConfig {
            domain: self.domain.clone(),
            server: name_server(self.services),
            ranges: vec![self.cluster, self.services],
        }
    }
}

impl fmt::Display for DnsConfig {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(
            f,
            "{} {} {} {}",
            self.pods, self.cluster, self.services, self.domain
        )
    }
}

/// The part of the agent that starts the DNS process and keeps it up to date. Its methods return when the agent stops.
struct Supervisor {
    services: watch::Receiver<Arc<ClusterItems>>,
    applied: watch::Sender<u64>,
    sockets: Arc<SocketStore>,
}

impl Supervisor {
    /// Replaces the current process, and restarts the new one whenever it fails.
    async fn supervise(&mut self, directory: &Path, config: &DnsConfig) {
        // Keep the current process until this agent knows the Services, because that process has better data until then.
        if self
            .services
            .wait_for(|services| services.revision > 0)
            .await
            .is_err()
        {
            return;
        }
        let mut logged = None;
        let mut restarts = RestartTimer::default();
        loop {
            tokio::select! {
                biased; // without a delay, pods wait for the new process
                () = restarts.wait_for_start() => {}
                () = self.acknowledge_revisions() => return,
            }
            let started = Instant::now();
            let Err(error) = self.replace_process(directory, config).await else {
                return;
            };
            let cause = Some(error.to_string());
            if logged != cause || started.elapsed() > BIND_RETRY_DELAY {
                tracing::error!(%error, "restarting the DNS process");
                logged = cause;
            }
        }
    }

    async fn replace_process(&mut self, directory: &Path, config: &DnsConfig) -> io::Result<()> {
        let current = process::connect_to_current(directory)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to take over the sockets of the previous DNS process");
                None
            });
        let (previous, sockets) = current.unzip();
        for socket in sockets.into_iter().flatten() {
            listen::adopt(&self.sockets, socket)?;
        }
        let (mut child, client) = process::start(directory).await?;
        let promote = move || {
            process::promote(directory)?;
            drop(previous);
            Ok(())
        };
        let fed = tokio::select! {
            fed = self.sync_process(client, config, promote) => fed,
            never = process::follow_resolv_conf(directory) => match never {},
        };
        if fed.is_err() && child.try_wait()?.is_none() {
            child.kill().await?;
        }
        fed
    }

    /// Sets a new process up, calls `ready` once it serves, and then sends it every change.
    async fn sync_process(
        &mut self,
        mut client: Client,
        config: &DnsConfig,
        ready: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut listeners = Listeners::new(&config.listen_addresses(), &self.sockets);
        // Queries wait in the open sockets until the process has the Services.
        let mut opened = listeners.open(&self.sockets);
        let mut retry_at = Instant::now() + BIND_RETRY_DELAY;
        let mut ready = Some(ready);
        client.configure(config).await?;
        loop {
            let services = self.services.borrow_and_update().clone();
            client.update(&services.services).await?;
            if !opened.is_empty() {
                client.listen(&std::mem::take(&mut opened)).await?;
            }
            ready.take().map_or(Ok(()), |ready| ready())?;
            self.applied.send_replace(services.revision);
            drop(services);
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return Ok(()) },
                error = client.closed() => return Err(error),
                () = sleep_until(retry_at), if !listeners.is_complete() => {
                    opened = listeners.open(&self.sockets);
                    retry_at = Instant::now() + BIND_RETRY_DELAY;
                }
            }
        }
    }

    /// Reports every revision as reached, so that pods do not wait for a DNS process that does not exist.
    async fn acknowledge_revisions(&mut self) {
        loop {
            let revision = self.services.borrow_and_update().revision;
            self.applied.send_replace(revision);
            if self.services.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
