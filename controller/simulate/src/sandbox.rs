//! A copy of the cluster in simulated time: the state, the leader's loop, the leases, and agents whose pods always start.

mod csi;
mod provisioner;

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, Operation, PodStatusUpdate, Refused, StatusBatch, Transaction};
use proto::v1::{Condition, Node, PodStatus};
use reconcile::{Lease, NodeLiveness, ObjectAdmissionOutcome, PodAdmissionOutcome, Reconciler};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::nodes::is_lost;
use state::record::{PodRecord, millis, timestamp};
use state::{BeforeAfter, Change, State};

use crate::journal::{Cause, Journal};
use crate::{STEPS_MAX, SimulationError};

/// The time from a pod's binding until it is ready, in milliseconds.
const START_MS: i64 = 1_000;
/// The time that a pod needs to terminate. It is the shorter one, so that a gap between a pod and its replacement shows.
const STOP_MS: i64 = 500;

#[derive(Clone)]
pub(crate) struct Sandbox<'a> {
    pub(crate) state: State,
    /// Milliseconds since 1970.
    pub(crate) now: i64,
    /// The longest time to wait for the effects of an event.
    pub(crate) settle_ms: i64,
    pub(crate) journal: Journal,
    reconciler: Reconciler,
    /// The lost nodes, each with the time of its loss.
    lost: BTreeMap<String, i64>,
    /// The pods whose agents have a report to send, by the time of that report.
    reports: BTreeSet<(i64, ObjectKey)>,
    /// The nodes whose `volumesInUse` may be outdated.
    nodes_with_changed_claims: BTreeSet<String>,
    /// The pods that cannot start until a volume is attached.
    unattached_pods: BTreeSet<ObjectKey>,
    /// The claims that the simulated provisioner has yet to check.
    changed_claims: BTreeSet<ObjectKey>,
    steps: usize,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<'a> Sandbox<'a> {
    pub(crate) fn new(state: &State, now: i64, settle_ms: i64, is_cancelled: &'a dyn Fn() -> bool) -> Self {
        let lost = NodeLiveness::tracked_nodes(state).filter_map(|name| {
            let since = state.node(name).map_or(Some(now), lost_since)?;
            Some((name.to_owned(), since))
        });
        let lost = lost.collect();
        let terminating = state
            .terminating_keys()
            .iter()
            .filter(|key| key.kind == Kind::Pod);
        Self {
            state: state.clone(),
            now,
            settle_ms,
            journal: Journal::new(state),
            reconciler: Reconciler::from_settled_state(state, liveness(state, &lost, now), now),
            lost,
            reports: terminating.map(|key| (now + STOP_MS, key.clone())).collect(),
            nodes_with_changed_claims: BTreeSet::new(),
            unattached_pods: BTreeSet::new(),
            changed_claims: BTreeSet::new(),
            steps: 0,
            is_cancelled,
        }
    }

    /// Takes the current state as the one that later reports compare with.
    pub(crate) fn restart_journal(&mut self) {
        if self.state.revision() != self.journal.before.revision() {
            self.journal = Journal::new(&self.state);
        }
        self.steps = 0;
    }

    pub(crate) fn is_lost(&self, node: &str) -> bool {
        self.lost.contains_key(node)
    }

    /// Returns the names of the nodes that are not lost, in order.
    pub(crate) fn live_nodes(&self) -> impl Iterator<Item = &str> {
        let nodes = self.state.entries(Kind::Node, None, None);
        nodes
            .map(|(key, _)| key.name())
            .filter(|name| !self.is_lost(name))
    }

    /// Whether pods are still starting or terminating.
    pub(crate) fn is_changing(&self) -> bool {
        !self.reports.is_empty()
    }

    /// Lets the leases of these nodes expire together, and lets the cluster settle.
    pub(crate) fn lose<'n>(
        &mut self,
        nodes: impl IntoIterator<Item = &'n str>,
    ) -> Result<(), SimulationError> {
        for node in nodes {
            if self.is_lost(node) {
                continue;
            }
            self.lost.insert(node.to_owned(), self.now);
            self.journal.lost_nodes.insert(node.to_owned());
            for (key, _) in self.state.unfinished_pods_on(node) {
                self.journal.record_cause(key, Cause::NodeLost);
            }
        }
        self.update_leases();
        self.settle()
    }

    /// Runs the cluster until it is idle, or for `settle_ms`.
    pub(crate) fn settle(&mut self) -> Result<(), SimulationError> {
        self.run_until(self.now + self.settle_ms)
    }

    /// Does all work that is due by `end`. The clock jumps from one timer to the next, and stops at the last one.
    pub(crate) fn run_until(&mut self, end: i64) -> Result<(), SimulationError> {
        loop {
            self.count_steps(1)?;
            let next_report = self.reports.first().map(|(time, _)| *time);
            let due = self.reconciler.next_due().into_iter().chain(next_report).min();
            let Some(due) = due.filter(|due| *due <= end && self.now <= end) else {
                return Ok(());
            };
            // The fence of an at-most-once pod depends on the age of the lease.
            if self.reconciler.needs_lease_update() || (due > self.now && !self.lost.is_empty()) {
                self.now = self.now.max(due);
                self.update_leases();
            }
            self.now = self.now.max(due);
            self.send_reports()?;
            self.run_turn()?;
            self.provision_volumes()?;
            self.run_csi_drivers()?;
        }
    }

    /// Applies a command. The inner error is the state machine's rejection.
    pub(crate) fn apply(&mut self, body: Body) -> Result<Result<(), Refused>, SimulationError> {
        self.execute(&Command {
            time: Some(timestamp(self.now)),
            kind: Some(body),
            ..Command::default()
        })
    }

    /// Applies an operation that the simulation itself has built, and that the state machine should accept.
    pub(crate) fn apply_operation(&mut self, operation: Op) -> Result<(), SimulationError> {
        let operation = Some(operation);
        let transaction = Transaction {
            operations: vec![Operation { operation }],
            ..Transaction::default()
        };
        let reply = self.apply(Body::Transaction(transaction))?;
        reply.map_err(|refused| SimulationError::Invalid(refused.message))
    }

    /// Accounts for work, and stops the simulation at its limit or on cancellation.
    pub(crate) fn count_steps(&mut self, steps: usize) -> Result<(), SimulationError> {
        self.steps += steps;
        if self.steps > STEPS_MAX {
            return Err(SimulationError::TooLarge);
        }
        match (self.is_cancelled)() {
            true => Err(SimulationError::Cancelled),
            false => Ok(()),
        }
    }

    fn update_leases(&mut self) {
        let liveness = liveness(&self.state, &self.lost, self.now);
        self.reconciler.update_liveness(liveness);
    }

    /// One iteration of the leader's loop.
    fn run_turn(&mut self) -> Result<(), SimulationError> {
        let batches = self.reconciler.next_batches(&self.state, self.now);
        // Webhooks would see pods that never exist, so the pods are admitted unchanged.
        for request in self.reconciler.take_admission_work().0 {
            self.journal.skipped_pod_admission = true;
            let results = vec![Ok(None); request.pods.len()];
            let outcome = PodAdmissionOutcome { request, results };
            self.reconciler.record_admission(outcome, self.now);
        }
        for request in self.reconciler.take_object_admission_requests() {
            self.journal.skipped_pod_admission = true;
            let outcome = ObjectAdmissionOutcome {
                admitted: request.objects.clone(),
                request,
                denial: None,
                warnings: Vec::new(),
            };
            self.reconciler.record_object_admission(outcome, self.now);
        }
        for request in self.reconciler.take_deletion_requests() {
            self.journal.skipped_pod_admission = true;
            self.reconciler.record_deletion_review(request, Ok(()), self.now);
        }
        if batches.is_empty() && self.reconciler.next_due().is_some_and(|due| due <= self.now) {
            self.now += 1; // the leader's pause after an iteration without steps
        }
        for batch in batches {
            if let Err(refused) = self.execute(&batch.command)? {
                self.reconciler.record_rejection(&batch, refused.index, self.now);
            }
        }
        Ok(())
    }

    fn execute(&mut self, command: &Command) -> Result<Result<(), Refused>, SimulationError> {
        let outcome = self.state.apply_without_objects(command);
        self.count_steps(outcome.changes.len())?;
        if let Some(Reply::Refused(refused)) = outcome.reply.reply {
            return Ok(Err(refused));
        }
        self.journal.record(&self.state, command, &outcome.changes);
        for change in &outcome.changes {
            self.reconciler.observe(change);
            self.deliver(change);
            self.record_claim_change(change);
        }
        Ok(Ok(()))
    }

    /// Passes a pod that must start or stop to its agent. Pods that were bound before the simulation keep their readiness.
    fn deliver(&mut self, change: &Change) {
        if let BeforeAfter::Pod { before, after, .. } = change.before_after()
            && let Some(pod) = after
                .or(before)
                .filter(|pod| pod.template.has_claims && pod.is_bound())
        {
            self.nodes_with_changed_claims.insert(pod.node.to_string());
        }
        let BeforeAfter::Pod {
            key,
            before,
            after: Some(pod),
        } = change.before_after()
        else {
            return;
        };
        let delay = match before {
            _ if !pod.is_bound() => return,
            Some(before) if must_stop(pod) && !must_stop(before) => STOP_MS,
            Some(before) if before.is_bound() => return,
            Some(_) | None => START_MS,
        };
        self.reports.insert((self.now + delay, key.clone()));
    }

    /// Applies the agents' reports that are due.
    fn send_reports(&mut self) -> Result<(), SimulationError> {
        let mut pods = Vec::new();
        while self.reports.first().is_some_and(|(time, _)| *time <= self.now)
            && let Some((_, key)) = self.reports.pop_first()
        {
            let pod = self.state.records().get(&key).and_then(|record| record.pod());
            let pod = pod.filter(|pod| pod.is_bound() && !self.is_lost(&pod.node));
            if pod.is_some_and(|pod| !must_stop(pod) && self.awaits_attachment(&key, pod)) {
                self.unattached_pods.insert(key);
                continue;
            }
            pods.extend(pod.map(|pod| agent_report(pod)));
        }
        if pods.is_empty() {
            return Ok(());
        }
        let nodes = Vec::new();
        let reply = self.apply(Body::Status(StatusBatch { pods, nodes }))?;
        reply.map_err(|refused| SimulationError::Invalid(refused.message))
    }
}

/// Returns the time at which a node was marked lost; `None` if it is not lost.
fn lost_since(node: &Node) -> Option<i64> {
    let status = node.status.as_ref().filter(|_| is_lost(node))?;
    let ready = conditions::get(&status.conditions, "Ready")?;
    Some(millis(ready.last_transition_time.as_ref()))
}

fn liveness(state: &State, lost: &BTreeMap<String, i64>, now: i64) -> NodeLiveness {
    let lease = |name: &str| match lost.get(name) {
        None => Lease::Live,
        Some(&since) => Lease::Lost {
            since,
            past_ms: now.saturating_sub(since).max(0),
            drift_ms: (state.longest_lease_ms() / reconcile::CLOCK_DRIFT_DIVISOR).into(),
        },
    };
    let leases = NodeLiveness::tracked_nodes(state).map(|name| (name.to_owned(), lease(name)));
    NodeLiveness {
        leases: leases.collect(),
        settled: u64::MAX, // nodes program their Services at once
    }
}

fn must_stop(pod: &PodRecord) -> bool {
    pod.deleted.is_some() || pod.status.terminate_and_keep
}

/// Returns the report that a pod has started or stopped. It has no `ContainersReady` condition, so readiness gates count as open.
fn agent_report(pod: &PodRecord) -> PodStatusUpdate {
    let (phase, ready) = match must_stop(pod) {
        true => ("Failed", "False"),
        false => ("Running", "True"),
    };
    let ready = Condition {
        r#type: "Ready".to_owned(),
        status: ready.to_owned(),
        ..Condition::default()
    };
    PodStatusUpdate {
        uid: pod.uid.as_ref().to_owned(),
        node: pod.node.as_str().to_owned(),
        status: Some(PodStatus {
            phase: phase.to_owned(),
            conditions: vec![ready],
            ..PodStatus::default()
        }),
        gone: pod.deleted.is_some(),
    }
}
