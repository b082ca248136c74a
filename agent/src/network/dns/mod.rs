//! DNS for the pods of this node.
//!
//! A separate process (`daemon`) serves the queries, so that DNS keeps working while the agent is down. The agent opens the sockets
//! (`listen`), starts the process (`process`), and sends it the Services (`control`).
//!
//! In the process, `server` reads queries, `message` parses and builds them, and `resolve` looks them up in `zone`. `forward` and
//! `resolvers` send all other queries upstream. No name below the cluster's domain leaves the node, and no controller is needed.

mod answer;
mod control;
mod daemon;
mod datagrams;
mod forward;
mod holder;
mod listen;
mod message;
#[cfg(test)]
mod names_test;
mod process;
mod resolvers;
#[cfg(test)]
mod run_test;
mod said;
mod server;
mod sockets;
mod zone;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io};

use ipnet::Ipv4Net;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::{gateway, name_server};
use crate::cluster::ClusterFacts;
use crate::objects::Services;
use control::Client;
use listen::Listeners;
use sockets::Sockets;
use zone::ZoneFacts;

pub use daemon::{ServeError, serve};

/// The port of DNS.
const PORT: u16 = 53;
/// Pause before binding a port that another program holds.
const RETRY: Duration = Duration::from_secs(5);
/// Least time between two starts of the DNS process.
const RESTART: Duration = Duration::from_secs(1);

static SOCKETS: LazyLock<Arc<Sockets>> = LazyLock::new(|| Arc::new(Sockets::handed_over()));

/// Takes the sockets that systemd has stored. Call it before starting any child process, which would inherit them.
pub(crate) fn take_over() {
    LazyLock::force(&SOCKETS);
}

/// Returns the processes that listen on a TCP port at all addresses of the node.
pub(crate) fn holders(port: u16) -> Vec<String> {
    let address = (std::net::Ipv4Addr::UNSPECIFIED, port).into();
    holder::names(address, listen::Way::Tcp).into_iter().collect()
}

/// Keeps a DNS process running and up to date. `reached` receives the revision that its responses reflect.
pub(crate) async fn run(
    run_dir: PathBuf,
    mut facts: watch::Receiver<Option<ClusterFacts>>,
    services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    let directory = run_dir.join("dns");
    let mut supervisor = Supervisor {
        services,
        reached,
        sockets: Arc::clone(&SOCKETS),
    };
    loop {
        let place = facts.borrow_and_update().as_ref().and_then(Place::of);
        let work = async {
            match &place {
                Some(place) => supervisor.supervise(&directory, place).await,
                None => supervisor.acknowledge().await,
            }
        };
        let moved = async {
            let differs = |now: &Option<ClusterFacts>| now.as_ref().and_then(Place::of) != place;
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
    facts: &ClusterFacts,
    services: watch::Receiver<Arc<Services>>,
    resolv_conf: &Path,
) {
    let place = Place::of(facts).unwrap();
    let mut supervisor = Supervisor {
        services,
        reached: watch::channel(0).0,
        sockets: Arc::default(),
    };
    let (near, far) = tokio::net::UnixStream::pair().unwrap();
    let mut daemon = daemon::Daemon::new(resolv_conf.to_owned());
    tokio::spawn(async move { daemon.follow(far).await });
    tokio::spawn(async move { supervisor.feed(Client::new(near), &place, || Ok(())).await });
}

/// The cluster's domain and address ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Place {
    /// In lower case, without a trailing dot.
    domain: String,
    /// The pods of this node.
    pods: Ipv4Net,
    cluster: Ipv4Net,
    services: Ipv4Net,
}

impl Place {
    /// Returns `None` in a cluster that has no Service range yet.
    fn of(facts: &ClusterFacts) -> Option<Self> {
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
    fn servers(&self) -> Vec<IpAddr> {
        vec![gateway(self.pods).into(), name_server(self.services).into()]
    }

    fn zone(&self) -> ZoneFacts {
        ZoneFacts {
            domain: self.domain.clone(),
            server: name_server(self.services),
            ranges: vec![self.cluster, self.services],
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(
            f,
            "{} {} {} {}",
            self.pods, self.cluster, self.services, self.domain
        )
    }
}

/// The agent's side. Its methods return when the agent stops.
struct Supervisor {
    services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
    sockets: Arc<Sockets>,
}

impl Supervisor {
    /// Replaces the current process, and restarts the new one whenever it fails.
    async fn supervise(&mut self, directory: &Path, place: &Place) {
        // Until the Services are known, the current process has better data than this agent.
        if self
            .services
            .wait_for(|services| services.revision > 0)
            .await
            .is_err()
        {
            return;
        }
        let mut logged = None;
        loop {
            let started = Instant::now();
            let Err(error) = self.replace_process(directory, place).await else {
                return;
            };
            let cause = Some(error.to_string());
            if logged != cause || started.elapsed() > RETRY {
                tracing::error!(%error, "restarting the DNS process");
                logged = cause;
            }
            tokio::select! {
                () = sleep_until(started + RESTART) => {}
                () = self.acknowledge() => return,
            }
        }
    }

    async fn replace_process(&mut self, directory: &Path, place: &Place) -> io::Result<()> {
        let current = process::current(directory).await.unwrap_or_else(|error| {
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
        let fed = self.feed(client, place, promote).await;
        if fed.is_err() && child.try_wait()?.is_none() {
            child.kill().await?;
        }
        fed
    }

    /// Sets a new process up, calls `ready` once it serves, and then sends it every change.
    async fn feed(
        &mut self,
        mut client: Client,
        place: &Place,
        ready: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let mut listeners = Listeners::new(&place.servers(), &self.sockets);
        // Queries wait in the open sockets until the process has the Services.
        let mut opened = listeners.open(&self.sockets);
        let mut retry_at = Instant::now() + RETRY;
        let mut ready = Some(ready);
        client.configure(place).await?;
        loop {
            let services = self.services.borrow_and_update().clone();
            client.update(&services.by_key).await?;
            if !opened.is_empty() {
                client.listen(&std::mem::take(&mut opened)).await?;
            }
            ready.take().map_or(Ok(()), |ready| ready())?;
            self.reached.send_replace(services.revision);
            drop(services);
            tokio::select! {
                changed = self.services.changed() => if changed.is_err() { return Ok(()) },
                error = client.closed() => return Err(error),
                () = sleep_until(retry_at), if !listeners.is_complete() => {
                    opened = listeners.open(&self.sockets);
                    retry_at = Instant::now() + RETRY;
                }
            }
        }
    }

    /// Reports every revision as reached, so that pods do not wait for a DNS process that does not exist.
    async fn acknowledge(&mut self) {
        loop {
            let revision = self.services.borrow_and_update().revision;
            self.reached.send_replace(revision);
            if self.services.changed().await.is_err() {
                return;
            }
        }
    }
}
