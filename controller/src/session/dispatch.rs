//! Tells sessions what changed: each looks only when something of its own may have.

use std::net::{SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use model::{Kind, object};
use proto::v1::Node as NodeObject;
use state::view::{Items, View};
use state::{Change, Happened, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::desired::{Peers, peer};
use super::registry::Sessions;
use crate::raft::{Changed, Node};
use crate::rest;

/// How often at most this member looks whether it still is one, and where the others are.
const MEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Changes of items are gathered for this time: a Deployment of a thousand pods must not cost each node a thousand transactions of
/// its kernel, and as many answers.
const GATHER: Duration = Duration::from_millis(20);

/// Follows the state until it is dropped.
pub(crate) async fn dispatch(
    node: Node,
    sessions: Sessions,
    peers: watch::Sender<Arc<Peers>>,
    items: watch::Sender<Items>,
) {
    let mut changes = node.changes();
    let state = node.stale();
    let mut known = all_peers(&state);
    peers.send_replace(Arc::new(known.clone()));
    let mut gathered = Gathered::new(&state, controllers(&node), sessions.clone(), items);
    drop(state);
    let mut moved = pin!(node.moves(MEMBER_INTERVAL));
    let mut member = false;
    loop {
        tokio::select! {
            biased;
            changed = changes.recv() => match changed {
                Ok(Changed::By(changes)) => {
                    gathered.follow(&changes);
                    if tell(&changes, &sessions, &mut known) {
                        peers.send_replace(Arc::new(known.clone()));
                    }
                }
                Ok(Changed::All) | Err(RecvError::Lagged(_)) => {
                    let state = node.stale();
                    known = all_peers(&state);
                    peers.send_replace(Arc::new(known.clone()));
                    gathered.begin_anew(&state);
                    sessions.mark_all();
                }
                Err(RecvError::Closed) => return,
            },
            () = gathered.due() => gathered.look(node.stale()),
            Some(()) = moved.next() => {
                let now = node.members().iter().any(|info| info.id == node.id());
                if member && !now {
                    tracing::info!("this controller was removed from the cluster; agents have to go to another one");
                    sessions.close_all(Status::unavailable("this controller was removed from the cluster"));
                }
                member |= now;
                gathered.lead_to(controllers(&node));
            }
        }
    }
}

/// Where programs in pods find the controllers. Those that are known by a name are left out: endpoints are addresses.
pub(crate) fn controllers(node: &Node) -> Vec<SocketAddrV4> {
    let (members, level) = (node.members().into_iter(), node.stale().level());
    let addresses = members.filter_map(|info| info.member.address.parse().ok());
    let beside = addresses.map(|address| rest::beside(address, level));
    let of_v4 = beside.filter_map(|address| match address {
        SocketAddr::V4(address) => Some(address),
        SocketAddr::V6(_) => None,
    });
    of_v4.collect()
}

/// The items of this member's sessions, and changes that are not in them yet.
struct Gathered {
    view: View,
    controllers: Vec<SocketAddrV4>,
    sessions: Sessions,
    items: watch::Sender<Items>,
    /// When what has changed is looked at.
    due: Option<Instant>,
    /// The state in which that is done, once all changes up to it have been followed.
    state: Option<State>,
}

impl Gathered {
    fn new(
        state: &State,
        controllers: Vec<SocketAddrV4>,
        sessions: Sessions,
        items: watch::Sender<Items>,
    ) -> Self {
        let mut gathered = Self {
            view: View::of(state),
            controllers,
            sessions,
            items,
            due: None,
            state: None,
        };
        gathered.begin_anew(state);
        gathered
    }

    /// Others are told with the next change of the state: items that differ have different revisions.
    fn lead_to(&mut self, controllers: Vec<SocketAddrV4>) {
        if self.controllers != controllers {
            self.controllers.clone_from(&controllers);
            self.view.lead_to(controllers);
        }
    }

    /// The whole state is another one.
    fn begin_anew(&mut self, state: &State) {
        self.view = View::of(state);
        self.view.lead_to(self.controllers.clone());
        self.view.renew(state);
        (self.due, self.state) = (None, None);
        self.tell(true);
    }

    fn follow(&mut self, transactions: &[Vec<Change>]) {
        for change in transactions.iter().flatten() {
            if self.view.follow(change) && self.due.is_none() && self.state.is_none() {
                self.due = Some(Instant::now() + GATHER);
            }
        }
        self.renew();
    }

    /// Resolves when it is time to `look`.
    async fn due(&self) {
        match self.due {
            Some(due) => tokio::time::sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    fn look(&mut self, state: State) {
        self.due = None;
        self.state = Some(state);
        self.renew();
    }

    /// Changes come right behind the state that has them: those up to it are waited for.
    fn renew(&mut self) {
        let Some(state) = self
            .state
            .take_if(|state| state.revision() <= self.view.revision())
        else {
            return;
        };
        let news = self.view.renew(&state);
        self.tell(news);
    }

    /// Sessions look only when an item is another one; that they are as of another revision is for the barrier alone.
    fn tell(&mut self, news: bool) {
        let items = self.view.items().clone();
        self.items.send_if_modified(|told| {
            *told = items;
            news
        });
        self.sessions.move_on();
    }
}

fn all_peers(state: &State) -> Peers {
    let peers = state.nodes().filter_map(peer);
    peers.map(|peer| (peer.name.clone(), peer)).collect()
}

/// Marks the sessions that these concern; whether the peers have changed.
fn tell(transactions: &[Vec<Change>], sessions: &Sessions, peers: &mut Peers) -> bool {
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
                if change.happened == Happened::Deleted {
                    let name = name_of(node);
                    peers_changed |= peers.remove(name).is_some();
                    sessions.close(name, deleted(name));
                } else {
                    peers_changed |= update(peers, node);
                }
            }
            _ => {}
        }
    }
    if used_changed {
        sessions.mark_used();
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

/// What the agent of a node that is gone hears.
pub(super) fn deleted(name: &str) -> Status {
    Status::failed_precondition(format!("there is no node {name} in this cluster; join it again"))
}
