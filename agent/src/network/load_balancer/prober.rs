//! Finds the live controllers behind the control plane's pool address and the `kubernetes` Service. The controllers cannot report them,
//! because both addresses must work while they elect a leader.
//!
//! Only the announcing node probes for the pool address. The other nodes do not translate that address, so their packets reach that node
//! like those of any client. Every node probes for the `kubernetes` Service, at a lower rate.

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

/// The pause between two probes for the pool address.
const POOL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between two probes for the `kubernetes` Service. With 5,000 nodes, a controller accepts 500 probes per second.
const SERVICE_INTERVAL: Duration = Duration::from_secs(10);
/// The longest pause after a failed probe. In a rolling restart, a controller should be in use again before the next one stops.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The time limit of a probe. It allows for one retransmitted SYN.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// Probes the endpoints of the Services that route to the controllers. Dropping it stops the probes.
#[derive(Debug, Default)]
pub(in crate::network) struct EndpointProber {
    services: ViewSubset,
    /// The running probes, by target and interval.
    probes: BTreeMap<(SocketAddrV4, Duration), AbortOnDropHandle<()>>,
    live: watch::Sender<BTreeSet<SocketAddrV4>>,
    /// The live endpoints as of the last call of `filter`.
    applied: BTreeSet<SocketAddrV4>,
}

impl EndpointProber {
    /// Returns the Services as this node must implement them.
    pub(in crate::network) fn filter(&mut self, views: &Views, node: &str) -> Views {
        let is_probed = |view: &ServiceView| view.probes_endpoints || is_replicated_api(view);
        if self.services.update(views, &is_probed) {
            self.update_probes(node);
        }
        self.applied = self.live.borrow().clone();
        let mut filtered = views.clone();
        for (key, view) in &self.services.selected {
            let mut view = ServiceView::clone(view);
            let is_live =
                |endpoint: &Endpoint| target(endpoint).is_some_and(|target| self.applied.contains(&target));
            if probe_interval(&view, node).is_none() {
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
        let mut intervals = BTreeMap::new();
        for view in self.services.selected.values() {
            let Some(interval) = probe_interval(view, node) else {
                continue;
            };
            for target in view.endpoints.iter().filter_map(target) {
                let shortest = intervals.entry(target).or_insert(interval);
                *shortest = interval.min(*shortest);
            }
        }
        self.probes
            .retain(|(target, interval), _| intervals.get(target) == Some(interval));
        self.live
            .send_modify(|live| live.retain(|target| intervals.contains_key(target)));
        for (target, interval) in intervals {
            let start = || AbortOnDropHandle::new(tokio::spawn(probe(target, interval, self.live.clone())));
            self.probes.entry((target, interval)).or_insert_with(start);
        }
    }
}

/// Returns whether this is the `kubernetes` Service, and it has a choice of controllers.
fn is_replicated_api(view: &ServiceView) -> bool {
    view.namespace == "default" && view.name == "kubernetes" && view.endpoints.len() > 1
}

/// Returns the pause between this node's probes for a Service, or `None` if the probes are another node's job.
fn probe_interval(view: &ServiceView, node: &str) -> Option<Duration> {
    match view.probes_endpoints {
        true => is_announced_by(view, node).then_some(POOL_INTERVAL),
        false => Some(SERVICE_INTERVAL),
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

async fn probe(target: SocketAddrV4, interval: Duration, live: watch::Sender<BTreeSet<SocketAddrV4>>) {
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
        let pause = match is_live {
            true => interval,
            false => interval.min(RETRY_INTERVAL_MAX),
        };
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use testkit::eventually_true;
    use tokio::net::TcpSocket;

    use super::*;

    /// Returns a socket that refuses connections until [`serve`] is called, and its endpoint.
    fn stopped_controller() -> (TcpSocket, Endpoint) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let endpoint = Endpoint {
            address: "127.0.0.1".to_owned(),
            ports: vec![socket.local_addr().unwrap().port().into()],
            ..Endpoint::default()
        };
        (socket, endpoint)
    }

    fn serve(socket: TcpSocket) {
        let listener = socket.listen(8).unwrap();
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    }

    fn kubernetes_service(namespace: &str, endpoints: &[Endpoint]) -> Views {
        let view = ServiceView {
            namespace: namespace.to_owned(),
            name: "kubernetes".to_owned(),
            endpoints: endpoints.to_vec(),
            ..ServiceView::default()
        };
        Views::unit("key".to_owned(), Arc::new(view))
    }

    #[tokio::test]
    async fn kubernetes_service_omits_a_controller_while_it_is_down() {
        let ((first, running), (second, stopped)) = (stopped_controller(), stopped_controller());
        let all = [running, stopped];
        let (mut prober, views) = (EndpointProber::default(), kubernetes_service("default", &all));
        let mut routed = || prober.filter(&views, "node-1")["key"].endpoints.clone();
        assert_eq!(routed(), all, "no controller has responded yet");
        serve(first);
        eventually_true("only the running controller", || routed() == all[..1]).await;
        serve(second);
        eventually_true("both controllers", || routed() == all).await;
    }

    #[tokio::test]
    async fn single_controller_and_other_namespaces_are_not_probed() {
        let ((_first, one), (_second, other)) = (stopped_controller(), stopped_controller());
        let all = [one, other];
        for views in [
            kubernetes_service("default", &all[..1]),
            kubernetes_service("shop", &all),
        ] {
            let mut prober = EndpointProber::default();
            assert_eq!(prober.filter(&views, "node-1"), views);
            assert!(prober.probes.is_empty());
        }
    }
}
