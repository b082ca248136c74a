//! The tasks that only the leader runs, and their registry. The controller and the simulation both start them with [`spawn_all`].
//!
//! A task restarts in every term with no memory of the previous one, and is cancelled at any await point when its term is over. It writes
//! only through its [`Term`]. It returns only when Raft has stopped, because its return terminates the process.
//!
//! To add a task, declare its module here, add it to `TASKS`, and give it work in `controller/src/simulation/leader_tasks.rs`.

mod api_access;
mod automatic_https;
mod autoscale;
mod leader_loop;
mod rollouts;

pub use leader_loop::{NewObserver, Observer};

use extensions::aggregator::Aggregator;
use extensions::webhooks::Dispatcher;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodes::{Components, rotation, volume_operations};
use raft::Term;
use tokio::task::JoinSet;

use crate::leader_loop::LeaderLoop;
use crate::rollouts::EvidenceCollector;

/// Passes a task the components that it needs, and returns its work for one term.
type Start = fn(Term, Components) -> BoxFuture<'static, ()>;

const TASKS: &[(&str, Start)] = &[
    ("reconcilers", |term, parts| {
        let leader_loop = LeaderLoop {
            term,
            leases: parts.leases,
            settled: parts.barrier.settled(),
            dispatcher: Dispatcher::new(parts.calls.tunnel()),
            events: parts.events,
            metrics: parts.metrics,
            terminated_pod_gc_threshold: parts.terminated_pod_gc_threshold,
        };
        leader_loop.start().boxed()
    }),
    ("autoscaling", |term, parts| {
        let aggregator = Aggregator::new(parts.node, parts.calls.tunnel(), parts.authorities);
        autoscale::run(term, parts.calls, aggregator, parts.events).boxed()
    }),
    ("rollout evidence", |term, parts| {
        let collector = EvidenceCollector {
            term,
            calls: parts.calls,
            authorities: parts.authorities,
            events: parts.events,
        };
        collector.run().boxed()
    }),
    ("CA rotation", |term, parts| {
        rotation::activate_new_cas(term, parts.authorities).boxed()
    }),
    ("API access", |term, parts| {
        api_access::run(term, parts.authorities).boxed()
    }),
    ("ACME", |term, parts| {
        automatic_https::run(term, parts.barrier.settled()).boxed()
    }),
    ("volume operations", |term, parts| {
        volume_operations::run(term, parts.calls, parts.events).boxed()
    }),
    ("aggregation", |term, parts| {
        let aggregator = Aggregator::new(parts.node, parts.calls.tunnel(), parts.authorities);
        aggregator.run(term).boxed()
    }),
];

/// Runs every task in every term that this member leads. Each has a tokio task of its own, so that none delays the reconcilers.
pub fn spawn_all(components: &Components, loops: &mut JoinSet<()>) {
    for &(name, start) in TASKS {
        let (node, components) = (components.node.clone(), components.clone());
        loops.spawn(node.lead(name, move |term| start(term, components.clone())));
    }
}
