//! Names of Services, on each node for its own pods.
//!
//! `zone` has the cluster's names, `message` the form in which they travel, `answer` brings both together. `server` reads questions and
//! passes on (`forward`, `resolvers`) what is not the cluster's. No name below the cluster's domain ever leaves the node, and none is
//! needed from elsewhere: pods find each other while no controller answers.

mod answer;
mod datagrams;
mod forward;
mod holder;
mod listen;
mod message;
#[cfg(test)]
mod names_test;
mod resolvers;
#[cfg(test)]
mod run_test;
mod said;
mod server;
mod sockets;
mod zone;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::sync::watch;

use super::{gateway, name_server};
use crate::apart::Apart;
use crate::node::{ClusterFacts, Node};
use crate::objects::Services;
use forward::Forwarder;
use listen::Listeners;
use resolvers::Resolvers;
use server::Server;
use sockets::Sockets;
use zone::{Zone, ZoneFacts};

/// Whom the node itself asks for names.
const RESOLVERS: &str = "/etc/resolv.conf";
/// The port of DNS.
const PORT: u16 = 53;
/// Pause before a port that somebody else has is tried again.
const RETRY: Duration = Duration::from_secs(5);

static SOCKETS: LazyLock<Arc<Sockets>> = LazyLock::new(|| Arc::new(Sockets::handed_over()));

/// Takes over what an earlier agent has left with the service manager. Before any child is started, which would inherit it.
pub(crate) fn take_over() {
    LazyLock::force(&SOCKETS);
}

/// Processes that have a TCP port at all addresses of the node.
pub(crate) fn holders(port: u16) -> Vec<String> {
    let address = (std::net::Ipv4Addr::UNSPECIFIED, port).into();
    holder::names(address, listen::Way::Tcp).into_iter().collect()
}

/// Answers the node's pods, and says up to which revision that is right. On a thread of its own: a question would wait for whatever
/// the pods keep the other one busy with.
pub(crate) async fn run(
    node: Arc<Node>,
    services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    let names = Names {
        facts: node.cluster.clone(),
        services,
        reached,
        resolvers: RESOLVERS.into(),
        sockets: Arc::clone(&SOCKETS),
    };
    match Apart::start("dns", move || names.run()) {
        Ok(mut thread) => thread.ended().await,
        Err(error) => tracing::error!(%error, "failed to start the thread that answers pods"),
    }
}

/// What names are made from, and where it is told.
#[derive(Debug)]
pub(crate) struct Names {
    pub(crate) facts: watch::Receiver<Option<ClusterFacts>>,
    pub(crate) services: watch::Receiver<Arc<Services>>,
    pub(crate) reached: watch::Sender<u64>,
    /// The node's resolv.conf(5): who is asked for all other names.
    pub(crate) resolvers: PathBuf,
    pub(crate) sockets: Arc<Sockets>,
}

/// Where names are served, and of what cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Place {
    zone: ZoneFacts,
    own: Vec<IpAddr>,
    pods: ipnet::Ipv4Net,
}

impl Place {
    /// None in a cluster that has no Services yet.
    fn of(facts: &ClusterFacts) -> Option<Self> {
        let services = facts.service_range?;
        let servers = [gateway(facts.pod_range), name_server(services)];
        Some(Self {
            zone: ZoneFacts {
                domain: facts.domain.trim_end_matches('.').to_ascii_lowercase(),
                server: name_server(services),
                ranges: vec![facts.cluster_range, services],
            },
            own: servers.map(IpAddr::from).into(),
            pods: facts.pod_range,
        })
    }
}

impl Names {
    /// Until the agent ends.
    pub(crate) async fn run(mut self) {
        while self.facts.has_changed().is_ok() {
            let facts = self.facts.borrow_and_update().clone();
            match facts.as_ref().and_then(Place::of) {
                Some(place) => self.serve(&place, &facts).await,
                None => self.follow(&facts, |_| {}).await,
            }
        }
    }

    /// Until the cluster's facts are others.
    async fn serve(&mut self, place: &Place, facts: &Option<ClusterFacts>) {
        // Nobody has told the node of Services yet: to say that there are none would be wrong.
        if self
            .services
            .wait_for(|services| services.revision > 0)
            .await
            .is_err()
        {
            return;
        }
        let resolvers = Resolvers::new(self.resolvers.clone(), place.own.clone());
        let server = Arc::new(Server::new(
            Zone::new(place.zone.clone(), Arc::default()),
            Forwarder::new(resolvers),
            place.pods,
            place.own.clone(),
        ));
        let mut listeners = Listeners::new(&place.own, Arc::clone(&server), Arc::clone(&self.sockets));
        let news = |services| {
            server
                .zone
                .store(Arc::new(Zone::new(place.zone.clone(), services)))
        };
        tokio::select! {
            biased; // the Services are there before the first question is read
            () = self.follow(facts, news) => {}
            () = listeners.keep_open() => {}
        }
    }

    /// Tells of the Services, and again whenever they are others, until the cluster's facts are no longer these.
    async fn follow(&mut self, facts: &Option<ClusterFacts>, mut news: impl FnMut(Arc<Services>)) {
        loop {
            let known = self.services.borrow_and_update().clone();
            let revision = known.revision;
            news(known);
            self.reached.send_replace(revision);
            tokio::select! {
                // An error: the agent ends.
                _ = self.facts.wait_for(|now| now != facts) => return,
                Ok(()) = self.services.changed() => {}
            }
        }
    }
}
