//! Finds the live endpoints of the control plane's pool address. The controllers cannot report them, because the address must work while
//! they elect a leader.
//!
//! Only the announcing node connects to the controllers. The other nodes do not translate the address, so their packets reach that node like
//! those of any client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use rpc::v1::{Endpoint, ServiceView};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::is_announced_by;
use super::subset::{ViewSubset, Views};

/// The pause between two probes of an endpoint.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time limit of a probe. It allows for one retransmitted SYN.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// Probes the endpoints of the Services with `probesEndpoints`. Dropping it stops the probes.
#[derive(Debug, Default)]
pub(in crate::network) struct EndpointProber {
    services: ViewSubset,
    probes: BTreeMap<SocketAddrV4, AbortOnDropHandle<()>>,
    live: watch::Sender<BTreeSet<SocketAddrV4>>,
    /// The live endpoints as of the last call of `filter`.
    applied: BTreeSet<SocketAddrV4>,
}

impl EndpointProber {
    /// Returns the Services as this node must implement them.
    pub(in crate::network) fn filter(&mut self, views: &Views, node: &str) -> Views {
        if self.services.update(views, &|view| view.probes_endpoints) {
            self.update_probes(node);
        }
        self.applied = self.live.borrow().clone();
        let mut filtered = views.clone();
        for (key, view) in &self.services.selected {
            let mut view = ServiceView::clone(view);
            let is_live =
                |endpoint: &Endpoint| target(endpoint).is_some_and(|target| self.applied.contains(&target));
            if !is_announced_by(&view, node) {
                view.assignment = None;
            } else if view.endpoints.iter().any(is_live) {
                view.endpoints.retain(is_live);
            }
            filtered.insert(key.clone(), Arc::new(view));
        }
        filtered
    }

    /// Resolves when `filter` would return other endpoints.
    pub(in crate::network) async fn changed(&self) {
        // Waiting fails only without a sender, and `self` has one.
        if self
            .live
            .subscribe()
            .wait_for(|live| *live != self.applied)
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }

    fn update_probes(&mut self, node: &str) {
        let announced = self
            .services
            .selected
            .values()
            .filter(|view| is_announced_by(view, node));
        let targets: BTreeSet<SocketAddrV4> = announced
            .flat_map(|view| &view.endpoints)
            .filter_map(target)
            .collect();
        self.probes.retain(|target, _| targets.contains(target));
        self.live
            .send_modify(|live| live.retain(|target| targets.contains(target)));
        for target in targets {
            let start = || AbortOnDropHandle::new(tokio::spawn(probe(target, self.live.clone())));
            self.probes.entry(target).or_insert_with(start);
        }
    }
}

fn target(endpoint: &Endpoint) -> Option<SocketAddrV4> {
    let port = u16::try_from(*endpoint.ports.first()?).ok()?;
    Some(SocketAddrV4::new(endpoint.address.parse().ok()?, port))
}

/// Waits until a controller reacts to the end of a connection. The kernel also accepts connections for a frozen process, but only a running
/// one closes them or sends a TLS alert.
async fn connect_and_close(target: SocketAddrV4) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(target).await?;
    stream.shutdown().await?;
    stream.take(1).read_to_end(&mut Vec::new()).await.map(drop)
}

async fn probe(target: SocketAddrV4, live: watch::Sender<BTreeSet<SocketAddrV4>>) {
    loop {
        let is_live = matches!(
            tokio::time::timeout(TIMEOUT, connect_and_close(target)).await,
            Ok(Ok(()))
        );
        let has_changed = live.send_if_modified(|live| match is_live {
            true => live.insert(target),
            false => live.remove(&target),
        });
        if has_changed {
            tracing::info!(%target, is_live, "a controller behind the control plane's address changed its state");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
