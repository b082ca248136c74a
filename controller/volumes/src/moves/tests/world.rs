//! A simulated cluster for one move: the real state machine, reconcilers and planner, with modelled nodes and disks.

use std::collections::{BTreeMap, BTreeSet};

use leader::Write;
use model::kinds::persistent_volume::node_name;
use model::kinds::volume_operations::Phase;
use model::{Kind, object};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, DeleteOp, PodStatusUpdate, RaiseLevel, SetStatus, StatusBatch};
use proto::v1::volume::Source;
use proto::v1::{
    Condition, Node, NodeStatus, NodeSystemInfo, NodeVolume, Object, Pod, PodStatus, Quantity, VolumeMove,
    VolumeOperationStatus,
};
use reconcile::Reconciler;
use state::kinds::storage::needs_data_deletion;
use state::{SCHEMA_LEVEL, State};

use crate::moves::plan::{self, Memory, Next, Pass};
use crate::operation::Failure;
use crate::replace;

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];
pub(super) const CLAIMS: [&str; 2] = ["data-db-0", "wal-db-0"];
/// The simulated duration of one round.
const ROUND_MS: i64 = 700;

/// A pod with two claims. It starts on n1, and may run elsewhere only if the old pod does not count against it.
const STATEFUL_SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{labelSelector: {matchLabels: {app: db}}, topologyKey: zone}]
      containers: [{name: main, image: 'db:1', resources: {requests: {memory: 1Gi}}}]
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
    - {metadata: {name: wal}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
";

/// The fate of the leader's next proposal or copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    Complete,
    /// It has no effect, or a copy stops in the middle.
    RequestLost,
    /// It has its effect, but the leader sees an error.
    ReplyLost,
}

/// A volume's directory. A row is a number, and `rows` stands for all rows up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Directory {
    rows: u64,
    is_sealed: bool,
}

#[derive(Clone, Debug, Default)]
struct Machine {
    /// The agent is not running or not connected. Its containers keep writing.
    is_down: bool,
    directories: BTreeMap<String, Directory>,
    /// The claims and volume uids of the running pods, by the pod's uid.
    containers: BTreeMap<String, Vec<(String, String)>>,
}

#[derive(Clone, Default)]
pub(super) struct World {
    pub(super) state: State,
    reconciler: Reconciler,
    pub(super) now: i64,
    machines: BTreeMap<&'static str, Machine>,
    memory: Memory,
    /// The number of acknowledged rows of each claim.
    acknowledged: BTreeMap<String, u64>,
    /// All passes that any leader has started.
    pub(super) passes: Vec<Pass>,
    /// The volumes that a stale call may have created after their deletion.
    resurrected: BTreeSet<String>,
}

impl World {
    /// Creates a cluster in which the pod db-0 runs on n1.
    pub(super) fn new() -> Self {
        let mut world = Self {
            now: 1_000_000,
            machines: NODES.map(|name| (name, Machine::default())).into(),
            ..Self::default()
        };
        world.apply(Body::Settings(testkit_state::settings()));
        world.apply(Body::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL }));
        world.join("n1", "a");
        world.reconcile();
        world.put(STATEFUL_SET);
        world.run(4);
        world.join("n2", "a");
        world.join("n3", "b");
        world
    }

    fn join(&mut self, name: &'static str, zone: &str) {
        let mut node = testkit_state::node(name, name);
        node.metadata.get_or_insert_default().labels = [("zone".to_owned(), zone.to_owned())].into();
        assert!(self.apply(testkit_state::join(node)));
        self.report_node(name, SCHEMA_LEVEL, Vec::new());
        self.set_down(name, false);
    }

    fn apply_command(&mut self, command: &Command) -> bool {
        let outcome = self.state.apply(command);
        outcome
            .changes
            .iter()
            .for_each(|change| self.reconciler.observe(change));
        outcome.is_applied()
    }

    fn apply(&mut self, body: Body) -> bool {
        self.apply_command(&testkit_state::command(self.now, body))
    }

    pub(super) fn commit(&mut self, operations: impl IntoIterator<Item = Op>) -> bool {
        self.apply(Body::Transaction(Write::unconditional(operations)))
    }

    /// Creates the objects of a manifest.
    pub(super) fn put(&mut self, yaml: &str) {
        for mut new in testkit_state::parse_all(yaml) {
            object::meta_mut(&mut new).uid = format!("uid-{}", self.state.revision());
            self.put_object(new);
        }
    }

    pub(super) fn put_object(&mut self, object: Object) {
        let shown = object::display(&object);
        assert!(self.commit([testkit_state::put(object)]), "{shown}");
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<Object> {
        self.state.get(&object::make_key(kind, "default", name))
    }

    /// Deletes an object, if it exists, without a grace period.
    pub(super) fn delete(&mut self, kind: Kind, name: &str) {
        self.commit([Op::Delete(DeleteOp {
            key: Some(object::make_key(kind, "default", name)),
            grace_period_seconds: Some(0),
            ..DeleteOp::default()
        })]);
    }

    /// Creates the VolumeMove `move` for the first claim, with these further fields of its spec.
    pub(super) fn start_move(&mut self, fields: &str) {
        self.delete(Kind::VolumeMove, "move");
        self.memory = Memory::default();
        self.put(&format!(
            "{{apiVersion: storage.bulkhead.io/v1, kind: VolumeMove, metadata: {{name: move}}, spec: {{claimName: data-db-0, {fields}}}}}"
        ));
    }

    pub(super) fn status(&self) -> VolumeOperationStatus {
        let stored = self
            .get(Kind::VolumeMove, "move")
            .and_then(object::into::<VolumeMove>);
        stored.and_then(|it| it.status).unwrap_or_default()
    }

    pub(super) fn change_leader(&mut self) {
        self.memory = Memory::default();
    }

    pub(super) fn set_down(&mut self, name: &str, is_down: bool) {
        self.machines.get_mut(name).unwrap().is_down = is_down;
        let mut node: Node = object::into(object::with_key(Kind::Node, "", name)).unwrap();
        node.status.get_or_insert_default().conditions = vec![ready_condition(!is_down)];
        self.commit([Op::SetStatus(Box::new(SetStatus {
            object: Some(object::from(node)),
            ..SetStatus::default()
        }))]);
    }

    /// Disconnects an agent before the leader notices.
    pub(super) fn partition(&mut self, name: &str) {
        self.machines.get_mut(name).unwrap().is_down = true;
    }

    pub(super) fn report_node(&mut self, name: &str, schema_level: u32, volumes: Vec<NodeVolume>) {
        let amount = |name: &str, text: &str| {
            (
                name.to_owned(),
                Quantity {
                    text: text.to_owned(),
                },
            )
        };
        let status = NodeStatus {
            allocatable: [
                amount("cpu", "4"),
                amount("memory", "4Gi"),
                amount("ephemeral-storage", "9Gi"),
            ]
            .into(),
            node_info: Some(NodeSystemInfo {
                schema_level,
                ..NodeSystemInfo::default()
            }),
            volumes,
            ..NodeStatus::default()
        };
        self.apply(testkit_state::node_report(name, status));
    }

    /// Runs rounds without faults.
    pub(super) fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.step_move(Delivery::Complete);
            self.step_cluster();
        }
    }

    /// Runs the leader's other loops and the agents once.
    pub(super) fn step_cluster(&mut self) {
        self.now += ROUND_MS;
        for abort in replace::aborts(&self.state, self.now) {
            assert!(self.commit([abort]));
        }
        self.reconcile();
        for name in NODES {
            if !self.machines[name].is_down && self.state.node(name).is_some() {
                self.sync_pods(name);
                self.sync_volumes(name);
            }
        }
        self.write_and_check();
    }

    fn reconcile(&mut self) {
        for _ in 0..20 {
            let batches = self.reconciler.next_batches(&self.state, self.now);
            if batches.is_empty() {
                return;
            }
            for batch in batches {
                if !self.apply_command(&batch.command) {
                    self.reconciler.record_failure(&batch, self.now);
                }
            }
        }
    }

    /// Stops the containers of deleted pods, provisions volumes, and starts the pods whose volumes the state has recorded.
    fn sync_pods(&mut self, name: &str) {
        let pods: Vec<Pod> = self
            .state
            .pods_on(name)
            .map(|pod| self.state.resolve_volumes(pod))
            .collect();
        let machine = self.machines.get_mut(name).unwrap();
        machine.containers.clear();
        let mut updates = Vec::new();
        for pod in pods {
            let meta = pod.metadata.unwrap();
            let gone = meta.deletion_timestamp.is_some();
            let sources = pod
                .spec
                .unwrap()
                .volumes
                .into_iter()
                .filter_map(|volume| match volume.source {
                    Some(Source::PersistentVolumeClaim(it)) if !gone => Some((it.claim_name, it.volume?)),
                    _ => None,
                });
            let volumes: Vec<_> = sources.collect();
            for (_, volume) in volumes.iter().filter(|(_, volume)| !volume.made) {
                machine
                    .directories
                    .entry(volume.uid.clone())
                    .or_default()
                    .is_sealed = true;
            }
            let is_running = !gone && volumes.iter().all(|(_, volume)| volume.made);
            if is_running {
                let mounts = volumes.into_iter().map(|(claim, volume)| (claim, volume.uid));
                machine.containers.insert(meta.uid.clone(), mounts.collect());
            }
            let status = is_running.then(|| PodStatus {
                phase: "Running".to_owned(),
                conditions: vec![ready_condition(true)],
                ..PodStatus::default()
            });
            let (uid, node) = (meta.uid, name.to_owned());
            updates.push(PodStatusUpdate {
                uid,
                node,
                status,
                gone,
            });
        }
        self.apply(Body::Status(StatusBatch {
            pods: updates,
            ..StatusBatch::default()
        }));
    }

    /// Executes removal orders, and reports the volumes.
    fn sync_volumes(&mut self, name: &str) {
        let report = |uid: &str, removed| NodeVolume {
            uid: uid.to_owned(),
            removed,
            ..NodeVolume::default()
        };
        let directories = &mut self.machines.get_mut(name).unwrap().directories;
        let mut volumes = Vec::new();
        for (_, record) in self.state.entries(Kind::PersistentVolume, None, None) {
            let volume = record.typed().unwrap();
            if needs_data_deletion(volume) && node_name(volume) == Some(name) {
                directories.remove(record.uid());
                volumes.push(report(record.uid(), true));
            }
        }
        volumes.extend(
            directories
                .iter()
                .filter(|(_, it)| it.is_sealed)
                .map(|(uid, _)| report(uid, false)),
        );
        self.report_node(name, SCHEMA_LEVEL, volumes);
    }

    /// Returns the node and the uid of a claim's authoritative copy.
    pub(super) fn location(&self, claim: &str) -> Option<(String, String)> {
        let volume = self.state.bound_volume(self.state.claim("default", claim)?)?;
        Some((
            node_name(volume)?.to_owned(),
            volume.metadata.as_ref()?.uid.clone(),
        ))
    }

    /// Lets every container write a row, and checks that the authoritative copies have all acknowledged rows.
    fn write_and_check(&mut self) {
        for machine in self.machines.values_mut() {
            for (claim, uid) in machine.containers.values().flatten() {
                let directory = machine
                    .directories
                    .get_mut(uid)
                    .expect("a mounted volume was deleted");
                directory.rows += 1;
                *self.acknowledged.entry(claim.clone()).or_default() += 1;
            }
        }
        let mut nodes = BTreeSet::new();
        for (claim, &rows) in &self.acknowledged {
            let Some((node, uid)) = self.location(claim) else {
                continue;
            };
            let found = self.machines[node.as_str()].directories.get(&uid);
            assert_eq!(
                found,
                Some(&Directory {
                    rows,
                    is_sealed: true
                }),
                "{claim} on {node}"
            );
            nodes.insert(node);
        }
        assert!(nodes.len() <= 1, "the claims of one pod are on {nodes:?}");
    }

    /// Deletes a claim, and the StatefulSet that would recreate it.
    pub(super) fn delete_claim(&mut self, claim: &str) {
        self.delete(Kind::StatefulSet, "db");
        self.delete(Kind::PersistentVolumeClaim, claim);
    }

    /// Executes one step of the move, as `moves::run` and the driver do.
    pub(super) fn step_move(&mut self, delivery: Delivery) {
        let stored = self
            .get(Kind::VolumeMove, "move")
            .and_then(object::into::<VolumeMove>);
        let Some(stored) = stored.filter(|it| !Phase::from_status(it.status.as_ref()).is_finished()) else {
            return;
        };
        let mut status = self.status();
        let mut operations = Vec::new();
        match plan::next(&self.state, &stored, &self.memory, self.now) {
            Next::AcquireSlot(_) => self.memory.has_slot = true,
            Next::Sleep(_) | Next::Wait(None) => {}
            Next::Finish(Err(Failure::Wait(reason))) => {
                (self.memory, status.message) = (Memory::default(), reason)
            }
            Next::Wait(Some(reason)) => {
                self.memory.record_stall(&reason, self.now);
                status.message = reason;
            }
            Next::Copy(passes) => self.copy(&passes, delivery),
            Next::Commit(transition) => (operations, status) = (transition.operations, transition.status),
            Next::Finish(Ok(summary)) => (status.phase, status.message) = ("Succeeded".to_owned(), summary),
            Next::Finish(Err(Failure::Permanent(cause) | Failure::Transient(cause))) => {
                (status.phase, status.message) = ("Failed".to_owned(), cause);
            }
        }
        let mut transaction = Write::unconditional(operations);
        let status = Some(status);
        Write::status(object::from(VolumeMove { status, ..stored })).add_to(&mut transaction);
        if delivery != Delivery::RequestLost {
            assert!(
                self.apply(Body::Transaction(transaction)),
                "the state rejected a planned step"
            );
        }
        self.write_and_check();
    }

    fn copy(&mut self, passes: &[Pass], delivery: Delivery) {
        self.passes.extend_from_slice(passes);
        let results: Vec<bool> = passes.iter().map(|pass| self.run_pass(pass, delivery)).collect();
        match delivery == Delivery::Complete && !results.contains(&false) {
            true => self.memory.record_passes(passes, 1, self.now, self.now),
            false => self.memory.record_stall("the copy failed", self.now),
        }
    }

    /// Delivers the calls of an earlier pass again, as a deposed leader might.
    pub(super) fn replay(&mut self, index: usize) {
        if let Some(pass) = self.passes.get(index % self.passes.len().max(1)).cloned() {
            let uid = &pass.receive.volume.as_ref().unwrap().uid;
            if !self.state.has_uid(uid) {
                self.resurrected.insert(uid.clone());
            }
            self.run_pass(&pass, Delivery::Complete);
        }
    }

    /// Runs a pass as the agents do. Returns whether the target confirms it.
    fn run_pass(&mut self, pass: &Pass, delivery: Delivery) -> bool {
        let source = &self.machines[pass.source.as_str()];
        let uid = &pass.send.volume.as_ref().unwrap().uid;
        let is_used = source.containers.values().flatten().any(|(_, used)| used == uid);
        let readable = source.directories.get(uid).copied();
        let readable = readable.filter(|_| !(source.is_down || pass.send.final_pass && is_used));
        let target = self.machines.get_mut(pass.target.as_str()).unwrap();
        let Some(original) = readable.filter(|_| !target.is_down) else {
            return false;
        };
        let copy = target
            .directories
            .entry(pass.receive.volume.clone().unwrap().uid)
            .or_default();
        if !copy.is_sealed {
            let is_complete = delivery != Delivery::RequestLost;
            copy.rows = if is_complete { original.rows } else { 0 };
            copy.is_sealed = is_complete && pass.receive.final_pass;
        }
        true
    }

    /// Returns the node on which db-0 is writing.
    pub(super) fn writer(&self) -> Option<&'static str> {
        NODES
            .into_iter()
            .find(|name| !self.machines[name].containers.is_empty())
    }

    /// Checks that only the bound volumes exist, in the state and on the disks.
    pub(super) fn assert_clean(&self) {
        state::invariant::check(&self.state).unwrap();
        let bound: BTreeSet<_> = CLAIMS
            .into_iter()
            .filter_map(|claim| self.location(claim))
            .collect();
        assert_eq!(self.state.count(Kind::PersistentVolume), bound.len());
        let on_disks = self.machines.iter().flat_map(|(name, machine)| {
            let uids = machine
                .directories
                .keys()
                .filter(|uid| !self.resurrected.contains(*uid));
            uids.map(|uid| ((*name).to_owned(), uid.clone()))
        });
        assert_eq!(on_disks.collect::<BTreeSet<_>>(), bound);
    }
}

fn ready_condition(is_ready: bool) -> Condition {
    Condition {
        r#type: "Ready".to_owned(),
        status: if is_ready { "True" } else { "False" }.to_owned(),
        ..Condition::default()
    }
}
