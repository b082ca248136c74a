//! A cluster with one shared disk, an attacher, and agents that follow the protocol of `volumesInUse`. Each call advances a party by one step.

use std::collections::BTreeMap;

use model::Kind;
use model::csi::OUT_OF_SERVICE_TAINT;
use model::object::{self, from};
use model::pod_spec::taint::{NO_EXECUTE, system_taint};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, DeleteOp};
use proto::v1::{NodeStatus, Pod, Quantity};
use reconcile::{Lease, NodeLiveness, Reconciler};
use state::kinds::storage::attachments::is_detaching;
use state::{Outcome, SCHEMA_LEVEL, State, invariant};
use testkit_state::{TestState, csi, parse};

use crate::simulation::LEASE_MS;
use crate::support::*;

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Mount {
    #[default]
    Absent,
    /// The agent has reported the volume in `volumesInUse`.
    Reported,
    /// It has then seen the attachment, and may mount at any later time.
    Permitted,
    /// The file system has cached this version of the disk.
    Mounted(u64),
}

#[derive(Clone, Copy, Default)]
struct Machine {
    mount: Mount,
    /// The driver has attached the disk.
    has_access: bool,
    silent_since: Option<i64>,
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) state: State,
    pub(super) now: i64,
    /// A detach stops the writes of an existing mount.
    pub(super) revokes: bool,
    /// A node has written with an outdated cache.
    pub(super) is_corrupt: bool,
    disk_version: u64,
    reconciler: Reconciler,
    machines: BTreeMap<&'static str, Machine>,
}

impl World {
    /// Creates three nodes with the driver, and applies each manifest after the cluster has settled.
    pub(super) fn new(manifests: &[&str]) -> World {
        let mut state = TestState::at_level(0, SCHEMA_LEVEL);
        for name in NODES {
            state.execute(testkit_state::join(testkit_state::node(name, &uid(name))));
            let mut status = NodeStatus::default();
            status.node_info.get_or_insert_default().schema_level = SCHEMA_LEVEL;
            status.allocatable.insert(
                "pods".to_owned(),
                Quantity {
                    text: "110".to_owned(),
                },
            );
            state.execute(testkit_state::node_report(name, status));
            let report = csi::report(&state, name, &[]);
            state.write(Op::ReportCsi(report));
        }
        let mut world = World {
            reconciler: Reconciler::from_state(&state),
            state: state.into_state(),
            now: 1_000_000,
            revokes: manifests.contains(&csi::REVOKING_DRIVER),
            is_corrupt: false,
            disk_version: 0,
            machines: NODES.map(|name| (name, Machine::default())).into(),
        };
        world.run_for(5);
        manifests.iter().for_each(|manifest| world.create(manifest));
        world
    }

    pub(super) fn create(&mut self, manifest: &str) {
        self.write(put(parse(manifest)));
        self.settle();
    }

    pub(super) fn apply(&mut self, command: &Command) -> Outcome {
        let outcome = self.state.apply(command);
        outcome
            .changes
            .iter()
            .for_each(|change| self.reconciler.observe(change));
        outcome
    }

    pub(super) fn try_write(&mut self, operation: Op) -> Outcome {
        self.apply(&transaction(self.now, vec![operation]))
    }

    #[track_caller]
    pub(super) fn write(&mut self, operation: Op) {
        assert_applied(&self.try_write(operation));
    }

    pub(super) fn force_delete(&mut self, pod: &str) {
        self.write(Op::Delete(DeleteOp {
            key: Some(key("Pod", pod)),
            grace_period_seconds: Some(0),
            ..DeleteOp::default()
        }));
    }

    /// Runs all parties.
    pub(super) fn run_for(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.run_leader();
            for node in NODES {
                self.run_attacher(node);
                self.run_agent(node);
            }
        }
    }

    /// Runs for longer than any fence, and checks that the incremental reconciler has missed no change.
    #[track_caller]
    pub(super) fn settle(&mut self) {
        self.run_for(120);
        invariant::check(&self.state).unwrap();
        assert_eq!(full_reconcile(&self.state, self.now, &self.liveness()), []);
        assert_eq!(full_schedule(&self.state, self.now).0, []);
    }

    /// Returns the commands of the leader's next turn, without applying them.
    pub(super) fn planned_commands(&self) -> Vec<Command> {
        let batches = self.reconciler.clone().next_batches(&self.state, self.now);
        batches.into_iter().map(|batch| batch.command).collect()
    }

    /// As [`World::planned_commands`], a second later.
    pub(super) fn plan_next_turn(&mut self) -> Vec<Command> {
        self.now += 1000;
        self.reconciler.update_liveness(self.liveness());
        self.planned_commands()
    }

    pub(super) fn change_leader(&mut self) {
        self.reconciler = Reconciler::from_state(&self.state);
    }

    /// Runs one turn, a second later.
    pub(super) fn run_leader(&mut self) {
        self.now += 1000;
        self.reconciler.update_liveness(self.liveness());
        for batch in self.reconciler.next_batches(&self.state, self.now) {
            if !self.apply(&batch.command).is_applied() {
                self.reconciler.record_failure(&batch, self.now);
            }
        }
    }

    /// The order is that of kubernetes-csi/external-attacher (pkg/controller/csi_handler.go): the finalizer encloses the driver's calls.
    pub(super) fn run_attacher(&mut self, node: &str) {
        let Some(mut attachment) = csi::attachment(&self.state, node) else {
            return;
        };
        let (is_detaching, has_access) = (is_detaching(&attachment), self.machines[node].has_access);
        let finalizers = &mut attachment.metadata.as_mut().unwrap().finalizers;
        match (is_detaching, has_access) {
            (false, _) if finalizers.is_empty() => finalizers.push("external-attacher/disk".to_owned()),
            (false, false) | (true, true) => self.machine(node).has_access = !has_access,
            (false, true) => attachment.status.get_or_insert_default().attached = true,
            (true, false) => finalizers.clear(),
        }
        self.write(csi::write_status(from(attachment)));
        self.flush_mounts();
    }

    pub(super) fn run_agent(&mut self, node: &str) {
        let machine = self.machines[node];
        if machine.mount == Mount::Permitted {
            let can_mount = machine.has_access || !self.revokes;
            self.machine(node).mount = if can_mount {
                Mount::Mounted(self.disk_version)
            } else {
                Mount::Reported
            };
            return self.flush_mounts();
        }
        if machine.silent_since.is_some() {
            return;
        }
        let is_needed = self.report_pods(node, matches!(machine.mount, Mount::Mounted(_)));
        let is_attached = csi::attachment(&self.state, node)
            .is_some_and(|it| !is_detaching(&it) && it.status.is_some_and(|it| it.attached));
        self.machine(node).mount = match (machine.mount, is_needed) {
            (Mount::Absent, true) => {
                self.write(Op::ReportCsi(csi::report(&self.state, node, &["handle"])));
                Mount::Reported
            }
            (Mount::Reported, true) if is_attached => Mount::Permitted,
            (Mount::Mounted(_), false) => Mount::Reported,
            (Mount::Reported, false) => {
                self.write(Op::ReportCsi(csi::report(&self.state, node, &[])));
                Mount::Absent
            }
            (unchanged, _) => unchanged,
        };
    }

    /// Cuts a node off from the controllers, but not from the disk.
    pub(super) fn partition(&mut self, node: &str) {
        let now = self.now;
        self.machine(node).silent_since.get_or_insert(now);
    }

    /// Powers a node off, and then declares that.
    pub(super) fn take_out_of_service(&mut self, node: &str) {
        self.partition(node);
        if self.machines[node].mount != Mount::Absent {
            self.machine(node).mount = Mount::Reported;
        }
        self.set_out_of_service(node, true);
    }

    pub(super) fn restore(&mut self, node: &str) {
        self.set_out_of_service(node, false);
        self.machine(node).silent_since = None;
    }

    pub(super) fn set_out_of_service(&mut self, node: &str, is_tainted: bool) {
        let mut node = self.state.node(node).unwrap().clone();
        node.spec.get_or_insert_default().taints =
            Vec::from_iter(is_tainted.then(|| system_taint(OUT_OF_SERVICE_TAINT, NO_EXECUTE)));
        self.write(put(from(node)));
    }

    /// Returns the nodes whose writes reach the disk.
    pub(super) fn writers(&self) -> Vec<&'static str> {
        let writes = |it: &Machine| matches!(it.mount, Mount::Mounted(_)) && (it.has_access || !self.revokes);
        NODES
            .into_iter()
            .filter(|node| writes(&self.machines[node]))
            .collect()
    }

    pub(super) fn attached_nodes(&self) -> Vec<&'static str> {
        NODES
            .into_iter()
            .filter(|node| csi::attachment(&self.state, node).is_some())
            .collect()
    }

    /// Returns the node of each pod; an empty name for a pending pod.
    pub(super) fn pod_nodes(&self) -> Vec<&str> {
        self.state
            .entries(Kind::Pod, None, None)
            .map(|(_, pod)| pod.pod().unwrap().node.as_str())
            .collect()
    }

    pub(super) fn pod_names(&self) -> Vec<String> {
        self.state
            .list(Kind::Pod, None, None)
            .map(|pod| object::meta(&pod).name.clone())
            .collect()
    }

    /// Returns whether the node has a pod that needs the disk.
    fn report_pods(&mut self, node: &str, is_mounted: bool) -> bool {
        let pods: Vec<Pod> = self.state.pods_on(node).collect();
        for meta in pods.into_iter().filter_map(|pod| pod.metadata) {
            let status = is_mounted.then(|| running(true));
            self.apply(&report_by_uid(
                self.now,
                &meta.uid,
                node,
                status,
                meta.deletion_timestamp.is_some(),
            ));
        }
        self.state.volume("disk").is_some() && self.state.unfinished_pods_on(node).next().is_some()
    }

    fn flush_mounts(&mut self) {
        for node in self.writers() {
            self.is_corrupt |= self.machines[node].mount != Mount::Mounted(self.disk_version);
            self.disk_version += 1;
            self.machine(node).mount = Mount::Mounted(self.disk_version);
        }
    }

    fn machine(&mut self, node: &str) -> &mut Machine {
        self.machines.get_mut(node).unwrap()
    }

    fn liveness(&self) -> NodeLiveness {
        let lease = |name: &str| match self.machines[name].silent_since.map(|last| last + LEASE_MS) {
            Some(since) if since <= self.now => Lease::Lost {
                since,
                past_ms: self.now - since,
                drift_ms: LEASE_MS / 4,
            },
            Some(_) | None => Lease::Live,
        };
        let leases = NodeLiveness::tracked_nodes(&self.state).map(|name| (name.to_owned(), lease(name)));
        NodeLiveness {
            leases: leases.collect(),
            settled: u64::MAX,
        }
    }
}
