//! The failover of a StatefulSet with a single-node CSI volume, for each proof of a fence. `csi` checks the single-writer rule.

use std::time::Duration;

use model::csi::{DETACH_REVOKES_ACCESS_ANNOTATION, OUT_OF_SERVICE_TAINT};
use model::pod_spec::taint::{NO_EXECUTE, system_taint};
use model::{Kind, object};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Operation, Precondition, Put, Transaction};
use proto::v1::{Object, VolumeAttachment};
use state::State;
use state::kinds::storage::attachments::is_detaching;
use tokio::time::{Instant, timeout};

use super::{HEALTHY_NETWORK, MEMBERSHIP_CLIENT, Scenario, write};
use crate::simulation::check_seeds;
use crate::simulation::client::Client;
use crate::simulation::csi::{DRIVER, Proof, SharedDisk};

/// Each proof runs once for this many seeds of the general scenario.
const GENERAL_SEEDS_PER_RUN: u64 = 25;
const STEP: Duration = Duration::from_millis(250);
const GOAL_TIMEOUT: Duration = Duration::from_secs(240);
/// The time from a fault to the scheduling of the replacement, with default settings.
const FAILOVER_MAX: Duration = Duration::from_secs(60);
/// The time from the death of a real agent to the reset.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(8);
/// The ranges of the pause between two faults: during a mount, around the lease, and around the proof.
const PAUSES_MS: [(u64, u64); 4] = [(0, 3000), (0, 3000), (3000, 15_000), (30_000, 55_000)];

const MANIFESTS: &str = "
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: DRIVER, annotations: {ANNOTATION}}, spec: {attachRequired: true}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk},
 spec: {storageClassName: csi, capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: DRIVER, volumeHandle: disk}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: disk, namespace: default},
 spec: {storageClassName: csi, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db, namespace: default},
 spec: {selector: {matchLabels: {app: db}}, template: {metadata: {labels: {app: db}},
  spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: disk}}],
   containers: [{name: main, image: 'db:1', volumeMounts: [{name: data, mountPath: /data}]}]}}}}
";

struct Failovers<'a> {
    scenario: &'a mut Scenario,
    disk: SharedDisk,
    /// The newest state that any leader has shown, as in the cache of a sidecar.
    state: State,
    /// The node that the operator has powered off and taints.
    out_of_service: Option<usize>,
}

impl<'a> Failovers<'a> {
    async fn start(scenario: &'a mut Scenario, proof: Proof) -> Result<Self, String> {
        let disk = SharedDisk::new(proof, scenario.world.history.clone());
        scenario.level = state::SCHEMA_LEVEL;
        scenario
            .nodes
            .iter_mut()
            .for_each(|node| node.disk = Some(disk.clone()));
        scenario.bootstrap(3).await?;
        let state = scenario.converge().await?;
        let annotation = format!(
            "{DETACH_REVOKES_ACCESS_ANNOTATION}: '{}'",
            proof == Proof::Revocation
        );
        let manifests = MANIFESTS
            .replace("DRIVER", DRIVER)
            .replace("ANNOTATION", &annotation);
        let mut client = Client::new(&scenario.world, MEMBERSHIP_CLIENT, &mut scenario.random);
        assert!(client.apply_manifest(&manifests, 0).await);
        Ok(Self {
            scenario,
            disk,
            state,
            out_of_service: None,
        })
    }

    /// Advances time, and acts as the watchdogs, the operator and the attacher.
    async fn step(&mut self) {
        self.scenario.pass_time(Instant::now() + STEP).await;
        let leader = self.scenario.leader().and_then(|id| self.scenario.node(id));
        if let Some(state) = leader
            .map(|it| it.local_state())
            .filter(|it| it.revision() > self.state.revision())
        {
            self.state = state;
        }
        for index in 0..self.scenario.nodes.len() {
            if self.disk.is_reset(self.name(index)) {
                self.power_off(index);
                self.start_agent(index, 30_000);
            }
            let needs_taint = self.out_of_service == Some(index);
            if self.is_tainted(index) != needs_taint {
                let mut node = self
                    .state
                    .node(self.name(index))
                    .cloned()
                    .expect("no node is deleted");
                node.spec.get_or_insert_default().taints =
                    Vec::from_iter(needs_taint.then(|| system_taint(OUT_OF_SERVICE_TAINT, NO_EXECUTE)));
                self.update(object::from(node), |put| Op::Put(Box::new(put)));
            }
        }
        let attachments = self.state.list(Kind::VolumeAttachment, None, None);
        for attachment in attachments.filter_map(object::into::<VolumeAttachment>) {
            self.run_attacher(attachment);
        }
    }

    /// As in kubernetes-csi/external-attacher, the finalizer encloses the driver's calls.
    fn run_attacher(&self, stored: VolumeAttachment) {
        let (mut new, node) = (
            stored.clone(),
            &stored.spec.as_ref().expect("a valid object").node_name,
        );
        let finalizers = &mut new.metadata.get_or_insert_default().finalizers;
        if is_detaching(&stored) {
            self.disk.set_attached(node, false);
            finalizers.clear();
        } else if finalizers.is_empty() {
            finalizers.push("external-attacher/disk".to_owned());
        } else {
            self.disk.set_attached(node, true);
            new.status.get_or_insert_default().attached = true;
        }
        if new != stored {
            self.update(object::from(new), Op::WriteStatus);
        }
    }

    fn update(&self, changed: Object, operation: fn(Put) -> Op) {
        let unchanged = Precondition {
            key: Some(object::key(&changed)),
            expect: Some(Expect::ResourceVersion(
                object::meta(&changed).resource_version.clone(),
            )),
        };
        self.propose(
            vec![unchanged],
            operation(Put {
                object: Some(changed),
            }),
        );
    }

    /// Sends a write without waiting for it. It may be lost, rejected or applied late.
    fn propose(&self, preconditions: Vec<Precondition>, operation: Op) {
        let Some(leader) = self.scenario.leader().and_then(|id| self.scenario.node(id)) else {
            return;
        };
        let operations = vec![Operation {
            operation: Some(operation),
        }];
        let body = Body::Transaction(Transaction {
            preconditions,
            operations,
            ..Transaction::default()
        });
        let host = leader.id();
        drop(
            self.scenario
                .world
                .network
                .spawn(host, async move { timeout(STEP, write(&leader, body)).await }),
        );
    }

    async fn wait_for<T>(&mut self, goal: &str, find: impl Fn(&Self) -> Option<T>) -> Result<T, String> {
        let end = Instant::now() + GOAL_TIMEOUT;
        while Instant::now() < end {
            self.step().await;
            if let Some(found) = find(self) {
                return Ok(found);
            }
        }
        Err(format!("timed out waiting for {goal}"))
    }

    async fn pause(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            self.step().await;
        }
    }

    fn name(&self, index: usize) -> &str {
        &self.scenario.nodes[index].name
    }

    fn is_tainted(&self, index: usize) -> bool {
        let spec = self
            .state
            .node(self.name(index))
            .and_then(|node| node.spec.as_ref());
        spec.is_some_and(|spec| spec.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE_TAINT))
    }

    fn pod_node(&self) -> Option<usize> {
        (0..self.scenario.nodes.len())
            .find(|index| self.state.unfinished_pods_on(self.name(*index)).next().is_some())
    }

    async fn wait_for_writer(&mut self) -> Result<usize, String> {
        let find = |it: &Self| it.pod_node().filter(|index| it.disk.is_writer(it.name(*index)));
        self.wait_for("the pod's mount", find).await
    }

    fn partition(&mut self, index: usize) {
        self.scenario
            .log(format_args!("{} is partitioned", self.name(index)));
        let host = self.scenario.nodes[index].host;
        let links = self
            .scenario
            .machines
            .keys()
            .flat_map(|id| [(host, *id), (*id, host)]);
        self.scenario.world.network.cut(links);
    }

    fn power_off(&mut self, index: usize) {
        self.scenario
            .log(format_args!("{} loses power", self.name(index)));
        self.scenario.nodes[index].reboot(&self.scenario.world);
        self.scenario.starts.remove(&self.scenario.nodes[index].host);
    }

    fn start_agent(&mut self, index: usize, delay_ms_max: u64) {
        let time = Instant::now() + self.scenario.random.millis(0, delay_ms_max);
        self.scenario.starts.insert(self.scenario.nodes[index].host, time);
    }

    /// Powers the node off and taints it, if the scenario has no other proof.
    async fn intervene(&mut self, index: usize) -> Result<(), String> {
        if self.disk.proof != Proof::Taint || self.out_of_service.is_some() {
            return Ok(());
        }
        self.power_off(index);
        self.out_of_service = Some(index);
        self.wait_for("the taint", |it| it.is_tainted(index).then_some(()))
            .await
    }

    /// Removes the taint, and only then starts and reconnects all nodes.
    async fn repair(&mut self) -> Result<(), String> {
        self.scenario.world.network.heal();
        if let Some(index) = self.out_of_service.take() {
            self.wait_for("the taint's removal", |it| (!it.is_tainted(index)).then_some(()))
                .await?;
        }
        (0..self.scenario.nodes.len()).for_each(|index| self.start_agent(index, 0));
        Ok(())
    }

    /// Partitions the pod's node. Sometimes the leader shares its machine, and fails when a watchdog resets that.
    async fn fail_over_in_time(&mut self) -> Result<(), String> {
        let lost = self.wait_for_writer().await?;
        self.partition(lost);
        if self.disk.proof == Proof::Taint {
            self.pause(FAILOVER_MAX).await;
        }
        let began = Instant::now();
        self.intervene(lost).await?;
        if self.disk.proof == Proof::Watchdog && self.scenario.random.below(2) == 0 {
            self.pause(WATCHDOG_TIMEOUT).await;
            let leader = self.scenario.leader().ok_or("there is no leader")?;
            self.scenario.crash(leader, true);
        }
        self.wait_for("a replacement", |it| it.pod_node().filter(|index| *index != lost))
            .await?;
        assert!(
            began.elapsed() < FAILOVER_MAX,
            "the failover took {:?}",
            began.elapsed()
        );
        self.wait_for_writer().await?;
        self.repair().await
    }

    async fn inject_fault(&mut self) -> Result<(), String> {
        let index = self.pod_node().unwrap_or(0);
        match (self.scenario.random.below(12), self.scenario.leader()) {
            (0..3, _) => self.partition(index),
            (3, _) => self.scenario.nodes[index].kill(&self.scenario.world, true),
            (4, _) => self.power_off(index),
            (5, _) => self.intervene(index).await?,
            (6, _) => {
                let lease_ms = self.scenario.choose(&[3000, 36_000]);
                let result = self.scenario.try_set_lease(lease_ms).await;
                self.scenario
                    .log(format_args!("the change is confirmed: {}", result.is_ok()));
            }
            (7, Some(leader)) => self.scenario.crash(leader, true),
            (8, Some(leader)) => {
                let members = self.scenario.machines.keys().copied().collect();
                self.scenario.cut(leader, members);
                self.pause(Duration::from_secs(10)).await;
                let links = self
                    .scenario
                    .machines
                    .keys()
                    .flat_map(|id| [(leader, *id), (*id, leader)]);
                self.scenario.world.network.open(&Vec::from_iter(links));
            }
            (9, _) => self.propose(
                Vec::new(),
                Op::Delete(DeleteOp {
                    key: Some(object::make_key(Kind::Pod, "default", "db-0")),
                    grace_period_seconds: Some(0),
                    ..DeleteOp::default()
                }),
            ),
            _ => self.repair().await?,
        }
        Ok(())
    }
}

fn check_failovers(proof: Proof) {
    check_seeds(GENERAL_SEEDS_PER_RUN, async |scenario| {
        let mut run = Failovers::start(scenario, proof).await?;
        run.fail_over_in_time().await?;
        run.scenario.degrade_network();
        for _ in 0..12 {
            run.inject_fault().await?;
            let (from, to) = run.scenario.choose(&PAUSES_MS);
            let duration = run.scenario.random.millis(from, to);
            run.pause(duration).await;
        }
        run.scenario.world.network.set_conditions(HEALTHY_NETWORK);
        run.repair().await?;
        run.wait_for_writer().await?;
        run.scenario.converge().await.map(drop)
    });
}

#[test]
fn disk_has_one_writer_with_the_out_of_service_taint() {
    check_failovers(Proof::Taint);
}

#[test]
fn disk_has_one_writer_with_a_revoking_driver() {
    check_failovers(Proof::Revocation);
}

#[test]
fn disk_has_one_writer_with_a_watchdog() {
    check_failovers(Proof::Watchdog);
}
