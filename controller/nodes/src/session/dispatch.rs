//! Notifies sessions of state changes, waking only those that a change may affect.

use std::net::{SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use model::{Kind, object};
use proto::v1::Node as NodeObject;
use raft::{Node, StateChange};
use state::node_view::{Items, NodeView};
use state::{Change, ChangeType, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::desired::{Peers, peer};
use super::registry::Sessions;
use crate::kubernetes_port;

/// The minimum interval between checks of this member's membership and the other members' addresses.
const MEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Item changes are batched for this long. Otherwise a Deployment with a thousand pods would cost every node a thousand kernel transactions
/// and acknowledgements.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// Dispatches state changes until the future is dropped.
pub(crate) async fn dispatch(
    node: Node,
    sessions: Sessions,
    peers: watch::Sender<Arc<Peers>>,
    items: watch::Sender<Items>,
) {
    let mut changes = node.changes();
    let state = node.local_state();
    let mut current_peers = all_peers(&state);
    peers.send_replace(Arc::new(current_peers.clone()));
    let mut publisher = ItemPublisher::new(&state, controllers(&node), sessions.clone(), items);
    drop(state);
    let mut moved = pin!(node.watch_members_and_state(MEMBER_INTERVAL));
    let mut member = false;
    loop {
        tokio::select! {
            biased;
            changed = changes.recv() => match changed {
                Ok(StateChange::Transactions(changes)) => {
                    publisher.apply_changes(&changes);
                    if notify_sessions(&changes, &sessions, &mut current_peers) {
                        peers.send_replace(Arc::new(current_peers.clone()));
                    }
                }
                Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => {
                    let state = node.local_state();
                    current_peers = all_peers(&state);
                    peers.send_replace(Arc::new(current_peers.clone()));
                    publisher.rebuild(&state);
                    sessions.mark_all();
                }
                Err(RecvError::Closed) => return,
            },
            () = publisher.due() => publisher.start_refresh(node.local_state()),
            Some(()) = moved.next() => {
                let now = node.members().iter().any(|info| info.id == node.id());
                if member && !now {
                    tracing::info!("this controller was removed from the cluster; agents have to go to another one");
                    sessions.close_all(Status::unavailable("this controller was removed from the cluster"));
                }
                member |= now;
                publisher.set_controllers(controllers(&node));
            }
        }
    }
}

/// Returns the addresses at which pods reach the controllers. Members known by host name are omitted, because endpoints must be IP
/// addresses.
pub fn controllers(node: &Node) -> Vec<SocketAddrV4> {
    let (members, level) = (node.members().into_iter(), node.local_state().level());
    let addresses = members.filter_map(|info| info.member.address.parse().ok());
    let beside = addresses.map(|address| kubernetes_port::address_for_pods(address, level));
    let of_v4 = beside.filter_map(|address| match address {
        SocketAddr::V4(address) => Some(address),
        SocketAddr::V6(_) => None,
    });
    of_v4.collect()
}

/// The items published to this member's sessions, and the changes that are still pending.
struct ItemPublisher {
    view: NodeView,
    controllers: Vec<SocketAddrV4>,
    sessions: Sessions,
    items: watch::Sender<Items>,
    /// When the pending changes are due to be processed.
    due: Option<Instant>,
    /// The state to compute the items from, once all changes up to its revision have arrived.
    state: Option<State>,
}

impl ItemPublisher {
    fn new(
        state: &State,
        controllers: Vec<SocketAddrV4>,
        sessions: Sessions,
        items: watch::Sender<Items>,
    ) -> Self {
        let mut publisher = Self {
            view: NodeView::from_state(state),
            controllers,
            sessions,
            items,
            due: None,
            state: None,
        };
        publisher.rebuild(state);
        publisher
    }

    /// New addresses are published with the next state change, because different items must have different revisions.
    fn set_controllers(&mut self, controllers: Vec<SocketAddrV4>) {
        if self.controllers != controllers {
            self.controllers.clone_from(&controllers);
            self.view.set_api_endpoints(controllers);
        }
    }

    /// Rebuilds the view after the whole state was replaced.
    fn rebuild(&mut self, state: &State) {
        self.view = NodeView::from_state(state);
        self.view.set_api_endpoints(self.controllers.clone());
        self.view.refresh(state);
        (self.due, self.state) = (None, None);
        self.publish(true);
    }

    fn apply_changes(&mut self, transactions: &[Vec<Change>]) {
        for change in transactions.iter().flatten() {
            if self.view.observe(change) && self.due.is_none() && self.state.is_none() {
                self.due = Some(Instant::now() + BATCH_INTERVAL);
            }
        }
        self.refresh_if_caught_up();
    }

    /// Resolves when it is time to `start_refresh`.
    async fn due(&self) {
        match self.due {
            Some(due) => tokio::time::sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    fn start_refresh(&mut self, state: State) {
        self.due = None;
        self.state = Some(state);
        self.refresh_if_caught_up();
    }

    /// Changes arrive slightly after the state that contains them, so this waits until the view has caught up.
    fn refresh_if_caught_up(&mut self) {
        let Some(state) = self
            .state
            .take_if(|state| state.revision() <= self.view.revision())
        else {
            return;
        };
        let has_changed = self.view.refresh(&state);
        self.publish(has_changed);
    }

    /// Wakes sessions only if an item changed. A new revision alone matters only to the barrier.
    fn publish(&mut self, has_changed: bool) {
        let items = self.view.items().clone();
        self.items.send_if_modified(|published| {
            *published = items;
            has_changed
        });
        self.sessions.notify_changed();
    }
}

fn all_peers(state: &State) -> Peers {
    let peers = state.nodes().filter_map(peer);
    peers.map(|peer| (peer.name.clone(), peer)).collect()
}

/// Marks the sessions affected by these changes. Returns whether the peers changed.
fn notify_sessions(transactions: &[Vec<Change>], sessions: &Sessions, peers: &mut Peers) -> bool {
    let (mut peers_changed, mut used_changed) = (false, false);
    for change in transactions.iter().flatten() {
        match change.kind() {
            Some(Kind::Pod) => {
                let node = change.node_of_pod();
                if !node.is_empty() {
                    sessions.mark_pods(node);
                }
            }
            Some(Kind::ConfigMap | Kind::Secret | Kind::ServiceAccount) => used_changed = true,
            Some(Kind::Node) => {
                let Some(node) = object::of::<NodeObject>(change.object()) else {
                    continue;
                };
                if change.change_type == ChangeType::Deleted {
                    let name = name_of(node);
                    peers_changed |= peers.remove(name).is_some();
                    sessions.close(name, node_deleted_error(name));
                } else {
                    peers_changed |= update(peers, node);
                }
            }
            _ => {}
        }
    }
    if used_changed {
        sessions.mark_referenced_objects();
    }
    peers_changed
}

fn update(peers: &mut Peers, node: &NodeObject) -> bool {
    let name = name_of(node);
    match peer(node) {
        Some(peer) if peers.get(name) == Some(&peer) => false,
        Some(peer) => {
            peers.insert(name.to_owned(), peer);
            true
        }
        None => peers.remove(name).is_some(),
    }
}

fn name_of(node: &NodeObject) -> &str {
    node.metadata.as_ref().map_or("", |meta| meta.name.as_str())
}

/// The error returned to the agent of a deleted node.
pub(super) fn node_deleted_error(name: &str) -> Status {
    Status::failed_precondition(format!("there is no node {name} in this cluster; join it again"))
}
