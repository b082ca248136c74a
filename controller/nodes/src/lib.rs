//! A member's communication with nodes and other members, outside Raft: agents' sessions, leases, status reports, events, calls to nodes,
//! the tunnel to pods, and the distribution of a new CA.
//!
//! The API and the leader tasks build on this crate. Start at [`Components`] or at [`session`].

mod barrier;
mod clock_guard;
pub mod events;
pub mod kubernetes_port;
pub mod leases;
pub mod node_calls;
pub mod process_metrics;
pub mod relay;
pub mod rotation;
pub mod session;
mod status_queue;
pub mod tunnel;
pub mod volume_operations;
pub mod watch;

use identity::authorities::Authorities;
use raft::Node;
use tokio::task::JoinSet;

use crate::barrier::Barrier;
use crate::events::Events;
use crate::leases::{Leases, Renewals};
use crate::node_calls::NodeCalls;
use crate::process_metrics::ProcessMetrics;
use crate::session::{SessionContext, Sessions};
use crate::status_queue::StatusQueue;

/// The components that a member's listeners and loops share.
#[derive(Clone)]
pub struct Components {
    /// Raft.
    pub node: Node,
    /// The cluster's CAs.
    pub authorities: Authorities,
    /// Finished pods that the cluster keeps while this member leads; 0: no limit.
    pub terminated_pod_gc_threshold: usize,
    /// The nodes' leases, while this member leads.
    pub leases: Leases,
    /// The revision that all nodes have applied.
    pub barrier: Barrier,
    /// The recent events.
    pub events: Events,
    /// The sessions of the agents that are connected to this member.
    pub sessions: Sessions,
    /// Calls to any node.
    pub calls: NodeCalls,
    /// Counters and histograms.
    pub metrics: ProcessMetrics,
}

impl Components {
    /// Creates the components, without starting their loops.
    pub fn new(node: &Node, authorities: &Authorities) -> Self {
        let sessions = Sessions::new(StatusQueue::default());
        Self {
            node: node.clone(),
            authorities: authorities.clone(),
            terminated_pod_gc_threshold: reconcile::TERMINATED_POD_GC_THRESHOLD,
            leases: Leases::default(),
            barrier: Barrier::default(),
            events: Events::new(),
            calls: NodeCalls::new(node.clone(), sessions.clone()),
            sessions,
            metrics: ProcessMetrics::default(),
        }
    }

    /// Spawns the loops that every member runs, and returns the context for agents' sessions.
    pub fn spawn_loops(&self, loops: &mut JoinSet<()>) -> SessionContext {
        let Self { node, sessions, .. } = self;
        let (renewals, renewed) = Renewals::new();
        let (events, settled) = (self.events.clone(), self.barrier.settled());
        let (context, dispatch) =
            SessionContext::new(node.clone(), sessions.clone(), renewals, events, settled);
        loops.spawn(dispatch);
        let (barrier, leases) = (self.barrier.clone(), self.leases.clone());
        loops.spawn(barrier.run(node.clone(), leases, sessions.clone(), context.items()));
        loops.spawn(clock_guard::guard(node.clone(), sessions.clone()));
        loops.spawn(self.metrics.clone().observe_pod_starts(node.clone()));
        loops.spawn(leases::forward(renewed, node.clone(), self.leases.clone()));
        loops.spawn(sessions.reports().clone().propose(node.clone()));
        loops.spawn(self.events.clone().forward(node.clone()));
        context
    }
}
