//! Predicts the effect of a change or a failure by running the reconcilers on a copy of the state.
//!
//! The crate is pure: it has no I/O, clock or randomness. The state machine, the reconcilers and the scheduler are the real ones. Only the
//! agents, the leases and the time are simulated. The caller authorizes the request and admits its manifests.
//!
//! Start at [`Simulation::run`]. `events` turns the scenario into commands, `sandbox` applies them and lets the cluster settle, `journal`
//! records the changes, and `report` describes them as far as `viewer` allows.

mod events;
mod journal;
mod report;
mod sandbox;
mod viewer;

use proto::Message;
use proto::state::v1::Transaction;
use rpc::v1::{NodeLossPrediction, SimulateResponse, SimulationScenario};
use state::State;
use state::rbac::RbacUser;

use crate::events::Events;
use crate::report::Detail;
use crate::sandbox::Sandbox;
use crate::viewer::Viewer;

/// Most steps in the simulation of a scenario or of one node's loss. A step is a changed object, an eviction attempt or a turn of the
/// reconcilers. It bounds the memory too.
pub const STEPS_MAX: usize = if cfg!(test) { 20_000 } else { 500_000 };
/// The size at which a response takes no further nodes.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The reason why a simulation has no result.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SimulationError {
    /// The scenario is malformed, or impossible in this cluster.
    #[error("{0}")]
    Invalid(String),
    /// The scenario names a node or a zone that does not exist.
    #[error("{0}; `ctl get nodes --show-labels` lists the nodes and their zones")]
    NotFound(String),
    /// The simulation has reached [`STEPS_MAX`].
    #[error("the simulation needs more than {STEPS_MAX} steps; simulate fewer changes at once")]
    TooLarge,
    /// The caller no longer wants the result.
    #[error("the simulation was cancelled")]
    Cancelled,
}

/// The request to simulate the loss of each node by itself.
pub struct EachNode<'a> {
    /// Skips the nodes up to this name.
    pub after: &'a str,
    /// Whether to leave the remaining nodes to a later call. At least one node is simulated.
    pub is_page_over: &'a dyn Fn() -> bool,
}

/// The inputs of a simulation.
pub struct Simulation<'a> {
    /// The cluster's current state.
    pub state: &'a State,
    /// The current time, in milliseconds since 1970.
    pub now: i64,
    /// The reader of the report.
    pub user: &'a RbacUser,
    /// The transaction that admission has built from the manifests.
    pub manifests: Option<Transaction>,
    /// The other events.
    pub scenario: &'a SimulationScenario,
    /// Set to find the single points of failure that remain after the scenario.
    pub each_node: Option<EachNode<'a>>,
    /// Polled between steps.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

impl Simulation<'_> {
    /// Runs the scenario and reports its effects.
    pub fn run(self) -> Result<SimulateResponse, SimulationError> {
        let events = Events::resolve(self.state, self.scenario)?;
        // Permissions come from the real state, because the manifests may contain roles.
        let viewer = Viewer::new(self.state, self.user);
        let mut sandbox = Sandbox::new(self.state, self.now, events.settle_ms, self.is_cancelled);
        events.run(&mut sandbox, self.manifests)?;
        let mut response = SimulateResponse {
            revision: self.state.revision(),
            report: Some(report::build(&sandbox, &viewer, Detail::Everything)),
            ..SimulateResponse::default()
        };
        if let Some(each_node) = self.each_node {
            sandbox.restart_journal();
            lose_each_node(&sandbox, &viewer, &each_node, &mut response)?;
        }
        Ok(response)
    }
}

/// Adds one page of node losses to the response. Each loss starts from a copy of `base`.
fn lose_each_node(
    base: &Sandbox,
    viewer: &Viewer,
    request: &EachNode,
    response: &mut SimulateResponse,
) -> Result<(), SimulationError> {
    let mut nodes = base.live_nodes().filter(|node| *node > request.after);
    let mut bytes = 0;
    for node in nodes.by_ref() {
        let mut sandbox = base.clone();
        sandbox.lose([node])?;
        let prediction = NodeLossPrediction {
            node: node.to_owned(),
            report: Some(report::build(&sandbox, viewer, Detail::Problems)),
        };
        bytes += prediction.encoded_len();
        response.nodes.push(prediction);
        if bytes >= PAGE_BYTES_MAX || (request.is_page_over)() {
            break;
        }
    }
    response.remaining_nodes = count(nodes.count());
    if let Some(last) = response.nodes.last().filter(|_| response.remaining_nodes > 0) {
        response.r#continue.clone_from(&last.node);
    }
    Ok(())
}

/// Converts a number of objects to its type on the wire.
fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
