//! Validates a scenario, and executes its events in a sandbox.

use std::collections::BTreeSet;

use model::name::{validate_label_key, validate_label_value};
use model::{Kind, object, quantity};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Evict, NodeJoin, Put, Transaction};
use proto::v1::{CronJob, Node, NodeSpec, NodeStatus, Object, ObjectMeta, Quantity};
use rpc::v1::{SimulatedNodes, SimulationScenario};
use state::key::ObjectKey;
use state::{BlockedEviction, State};

use crate::SimulationError;
use crate::journal::Cause;
use crate::sandbox::Sandbox;

const ZONE: &str = "topology.kubernetes.io/zone";
/// It exceeds the customary toleration of a lost node (300 s), and ends before a Deployment's default progress deadline (600 s).
const SETTLE_SECONDS: u32 = 360;
/// Timers of more than a day are not the effect of one event.
const SETTLE_SECONDS_MAX: u32 = 24 * 60 * 60;
/// Most new nodes: the size of the largest supported cluster.
const NEW_NODES_MAX: u64 = 5_000;
/// Most labels and resources that a group of new nodes overrides. Every node of the group gets a copy.
const OVERRIDES_MAX: usize = 32;
/// The interval at which `ctl drain` retries a blocked eviction, in milliseconds.
const EVICTION_RETRY_MS: i64 = 1_000;

/// A valid scenario, with zones resolved to their nodes.
pub(crate) struct Events {
    pub(crate) settle_ms: i64,
    /// A template for new nodes, and their number.
    new_nodes: Vec<(Node, u32)>,
    drained: BTreeSet<String>,
    lost: BTreeSet<String>,
}

impl Events {
    pub(crate) fn resolve(state: &State, scenario: &SimulationScenario) -> Result<Self, SimulationError> {
        let seconds = match scenario.settle_seconds {
            0 => SETTLE_SECONDS,
            seconds @ ..=SETTLE_SECONDS_MAX => seconds,
            _ => return invalid(format!("the time to settle exceeds {SETTLE_SECONDS_MAX} s")),
        };
        let counts = scenario.add_nodes.iter().map(|nodes| u64::from(nodes.count));
        if counts.clone().any(|count| count == 0) || counts.sum::<u64>() > NEW_NODES_MAX {
            return invalid(format!(
                "the number of new nodes must be from 1 to {NEW_NODES_MAX}"
            ));
        }
        let new_nodes = scenario.add_nodes.iter();
        let new_nodes = new_nodes.map(|nodes| Ok((node_template(state, nodes)?, nodes.count)));
        Ok(Self {
            settle_ms: i64::from(seconds) * 1_000,
            new_nodes: new_nodes.collect::<Result<_, _>>()?,
            drained: select_nodes(state, &scenario.drain_nodes, &scenario.drain_zones)?,
            lost: select_nodes(state, &scenario.lose_nodes, &scenario.lose_zones)?,
        })
    }

    pub(crate) fn run(
        &self,
        sandbox: &mut Sandbox,
        manifests: Option<Transaction>,
    ) -> Result<(), SimulationError> {
        suspend_cron_jobs(sandbox)?;
        add_nodes(sandbox, &self.new_nodes)?;
        sandbox.settle()?;
        if let Some(mut transaction) = manifests {
            transaction.preconditions.clear(); // they refer to the state before the simulation
            let reply = sandbox.apply(Body::Transaction(transaction))?;
            reply.or_else(|refused| invalid(format!("cannot apply the manifests: {}", refused.message)))?;
            suspend_cron_jobs(sandbox)?;
            sandbox.settle()?;
        }
        if !self.drained.is_empty() {
            drain(sandbox, &self.drained)?;
            sandbox.settle()?;
        }
        if !self.lost.is_empty() {
            sandbox.lose(self.lost.iter().map(String::as_str))?;
        }
        Ok(())
    }
}

fn invalid<T>(message: String) -> Result<T, SimulationError> {
    Err(SimulationError::Invalid(message))
}

fn find_node<'a>(state: &'a State, name: &str) -> Result<&'a Node, SimulationError> {
    let missing = || SimulationError::NotFound(format!("node {name:?} does not exist"));
    state.node(name).ok_or_else(missing)
}

/// Returns the named nodes and the nodes of the named zones.
fn select_nodes(
    state: &State,
    names: &[String],
    zones: &[String],
) -> Result<BTreeSet<String>, SimulationError> {
    let mut selected = BTreeSet::new();
    for name in names {
        find_node(state, name)?;
        selected.insert(name.clone());
    }
    let zones = BTreeSet::from_iter(zones);
    let mut unknown = zones.clone();
    for node in state.nodes().filter_map(|node| node.metadata.as_ref()) {
        if let Some(zone) = node.labels.get(ZONE).filter(|zone| zones.contains(zone)) {
            unknown.remove(zone);
            selected.insert(node.name.clone());
        }
    }
    match unknown.first() {
        Some(zone) => Err(SimulationError::NotFound(format!(
            "no node has the label {ZONE}={zone}"
        ))),
        None => Ok(selected),
    }
}

/// Returns an empty, healthy node with the labels, taints and resources of an existing one.
fn node_template(state: &State, request: &SimulatedNodes) -> Result<Node, SimulationError> {
    let like = find_node(state, &request.like)?.clone();
    if request.labels.len() + request.allocatable.len() > OVERRIDES_MAX {
        return invalid(format!(
            "new nodes can override at most {OVERRIDES_MAX} labels and resources"
        ));
    }
    let mut labels = like.metadata.unwrap_or_default().labels;
    for (key, value) in &request.labels {
        let validity = validate_label_key(key).and_then(|()| validate_label_value(value));
        validity.or_else(|cause| invalid(format!("label {key:?} of the new nodes: {cause}")))?;
        labels.insert(key.clone(), value.clone());
    }
    let NodeStatus {
        mut allocatable,
        node_info,
        ..
    } = like.status.unwrap_or_default();
    for (name, text) in &request.allocatable {
        let is_known = allocatable.contains_key(name) || name.contains('/');
        if !is_known || validate_label_key(name).is_err() {
            return invalid(format!(
                "{name:?} is neither a resource of node {} nor an extended resource",
                request.like
            ));
        }
        if !quantity::parse(text).is_ok_and(|amount| !amount.is_negative()) {
            return invalid(format!(
                "{name} of the new nodes: {text:?} is not an amount such as 8 or 32Gi"
            ));
        }
        allocatable.insert(name.clone(), Quantity { text: text.clone() });
    }
    Ok(Node {
        metadata: Some(ObjectMeta {
            name: request.like.clone(),
            labels,
            ..ObjectMeta::default()
        }),
        spec: Some(NodeSpec {
            taints: like.spec.unwrap_or_default().taints,
            ..NodeSpec::default()
        }),
        status: Some(NodeStatus {
            capacity: allocatable.clone(),
            allocatable,
            node_info,
            ..NodeStatus::default()
        }),
        ..Node::default()
    })
}

fn add_nodes(sandbox: &mut Sandbox, groups: &[(Node, u32)]) -> Result<(), SimulationError> {
    let existing = sandbox.state.clone();
    let names = (1..).map(|number: u32| format!("simulated-{number}"));
    let names = names.filter(|name| existing.node(name).is_none());
    let templates = groups
        .iter()
        .flat_map(|(node, count)| (0..*count).map(move |_| node));
    for (template, name) in templates.zip(names) {
        let mut node = template.clone();
        let meta = node.metadata.get_or_insert_default();
        let drivers = sandbox.copy_csi_drivers(meta, &name);
        (meta.name, meta.uid) = (name.clone(), format!("uid-of-{name}"));
        let reply = sandbox.apply(Body::NodeJoin(NodeJoin { node: Some(node) }))?;
        reply.or_else(|refused| invalid(format!("cannot add node {name}: {}", refused.message)))?;
        if let Some(report) = drivers {
            sandbox.apply_operation(Op::ReportCsi(report))?;
        }
        // A join ignores taints.
        let taints = template.spec.iter().flat_map(|spec| &spec.taints);
        update_node(sandbox, &name, |spec| spec.taints.extend(taints.cloned()))?;
    }
    Ok(())
}

fn update_node(
    sandbox: &mut Sandbox,
    name: &str,
    update: impl FnOnce(&mut NodeSpec),
) -> Result<(), SimulationError> {
    let mut node = find_node(&sandbox.state, name)?.clone();
    update(node.spec.get_or_insert_default());
    put(sandbox, object::from(node))
}

fn put(sandbox: &mut Sandbox, object: Object) -> Result<(), SimulationError> {
    sandbox.apply_operation(Op::Put(Box::new(Put { object: Some(object) })))
}

/// Jobs never finish in a simulation, so the Jobs of a CronJob would accumulate as simulated time passes.
fn suspend_cron_jobs(sandbox: &mut Sandbox) -> Result<(), SimulationError> {
    let state = sandbox.state.clone();
    let cron_jobs = state
        .list(Kind::CronJob, None, None)
        .filter_map(object::into::<CronJob>);
    for mut cron_job in cron_jobs {
        if let Some(spec) = cron_job.spec.as_mut().filter(|spec| !spec.suspend) {
            spec.suspend = true;
            put(sandbox, object::from(cron_job))?;
        }
    }
    Ok(())
}

/// Does what `ctl drain` does: cordons the nodes, and retries the evictions until all succeed, a PodDisruptionBudget can never allow
/// one, or the time is over.
fn drain(sandbox: &mut Sandbox, nodes: &BTreeSet<String>) -> Result<(), SimulationError> {
    let mut left = Vec::new();
    for node in nodes {
        update_node(sandbox, node, |spec| spec.unschedulable = true)?;
        let pods = sandbox.state.unfinished_pods_on(node);
        let pods = pods.filter(|(_, pod)| pod.is_active() && pod.pinned_node.is_none());
        left.extend(pods.map(|(key, pod)| (key.clone(), pod.uid.as_ref().to_owned())));
    }
    let blockers = left.iter().filter_map(|(key, _)| {
        let blocker = sandbox.state.eviction_blocker(&key.to_proto());
        Some((key.clone(), blocker.filter(|blocker| blocker.is_permanent)?))
    });
    sandbox.journal.blocked = blockers.collect();
    sandbox.journal.is_drain_refused = !sandbox.journal.blocked.is_empty();
    let end = sandbox.now + sandbox.settle_ms;
    let is_permanent = |blocker: &BlockedEviction| blocker.is_permanent;
    let mut attempted_revision = None;
    while !left.is_empty() && sandbox.now <= end && !sandbox.journal.blocked.values().any(is_permanent) {
        // Without a change, the budgets would give the same answers.
        if attempted_revision.replace(sandbox.state.revision()) != Some(sandbox.state.revision()) {
            left = evict(sandbox, left)?;
        }
        let retry_at = sandbox.now + EVICTION_RETRY_MS;
        sandbox.run_until(retry_at)?;
        sandbox.now = sandbox.now.max(retry_at);
    }
    Ok(())
}

/// A pod's key and uid.
type PodId = (ObjectKey, String);

/// Tries to evict each pod, and returns the pods that are blocked.
fn evict(sandbox: &mut Sandbox, pods: Vec<PodId>) -> Result<Vec<PodId>, SimulationError> {
    sandbox.journal.blocked.clear();
    let mut blocked = Vec::new();
    for (key, uid) in pods {
        sandbox.count_steps(1)?;
        if !sandbox.state.has_uid(&uid) {
            continue;
        }
        let pod = key.to_proto();
        if let Some(blocker) = sandbox.state.eviction_blocker(&pod) {
            sandbox.journal.blocked.insert(key.clone(), blocker);
            blocked.push((key, uid));
            continue;
        }
        sandbox.journal.record_cause(&key, Cause::Drained);
        sandbox.apply_operation(Op::Evict(Evict {
            pod: Some(pod),
            uid,
            grace_period_seconds: None,
        }))?;
    }
    Ok(blocked)
}
