//! A simulated disk that all nodes can reach, and the agents' side of the CSI calls. A mount outlives its agent and its pod.
//!
//! The invariant: a node can write only through the newest mount of the disk. So the disk never has two writers, and never a writer with
//! an outdated cache. A watchdog resets its machine at the last moment that its promise allows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use identity::principal::Identity;
use proto::state::v1::{CsiReport, RegisteredDriver};
use rpc::v1::PodVolume;
use rpc::v1::node_client::NodeClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::fence::Clock;
use super::history::History;
use super::member::{World, caller};
use super::network::{Host, Link, Port};
use crate::simulated_host::Random;

pub(super) const DRIVER: &str = "disk.example.com";
/// The promise of a real agent with the default timeout.
const RESET_MS: u32 = 29_000;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The proof of a fence that a scenario provides.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Proof {
    Taint,
    Revocation,
    Watchdog,
}

#[derive(Default)]
struct Machine {
    is_attached: bool,
    /// The pod for which the volume is in use. It survives a reboot.
    pod: Option<String>,
    is_mounted: bool,
    /// Another node has mounted the disk since this node did.
    is_outdated: bool,
    is_armed: bool,
    lease_expiry: Option<Instant>,
    reset_deadline: Option<Instant>,
}

impl Machine {
    /// Once true, it stays true until the scenario reboots the node.
    fn is_reset(&self) -> bool {
        self.is_armed && self.reset_deadline <= Some(Instant::now())
    }

    fn can_write(&self, proof: Proof) -> bool {
        self.is_mounted && !self.is_reset() && (self.is_attached || proof != Proof::Revocation)
    }
}

/// Clones share state.
#[derive(Clone)]
pub(super) struct SharedDisk {
    pub(super) proof: Proof,
    history: History,
    machines: Arc<Mutex<BTreeMap<String, Machine>>>,
}

impl SharedDisk {
    pub(super) fn new(proof: Proof, history: History) -> Self {
        Self {
            proof,
            history,
            machines: Arc::default(),
        }
    }

    pub(super) fn is_writer(&self, node: &str) -> bool {
        self.with_machine(node, |it| it.can_write(self.proof))
    }

    pub(super) fn is_reset(&self, node: &str) -> bool {
        self.with_machine(node, |it| it.is_reset())
    }

    pub(super) fn set_attached(&self, node: &str, is_attached: bool) {
        if self.with_machine(node, |it| std::mem::replace(&mut it.is_attached, is_attached)) != is_attached {
            self.check_writers();
        }
    }

    /// Records a granted lease for the heartbeat that was sent at `sent`.
    pub(super) fn renew(&self, node: &str, clock: Clock, sent: Instant, lease: Duration) {
        let expiry = sent + clock.to_real_time(lease);
        let deadline = expiry + clock.to_real_time(Duration::from_millis(RESET_MS.into()));
        self.with_machine(node, |it| {
            if !it.is_reset() && it.lease_expiry < Some(expiry) {
                (it.lease_expiry, it.reset_deadline) = (Some(expiry), Some(deadline));
            }
        });
    }

    pub(super) fn reboot(&self, node: &str) {
        self.with_machine(node, |it| {
            *it = Machine {
                is_attached: it.is_attached,
                pod: it.pod.take(),
                ..Machine::default()
            }
        });
    }

    fn mount(&self, node: &str) {
        let has_mounted = self.with_machine(node, |it| {
            it.is_mounted = true;
            it.is_mounted = it.can_write(self.proof);
            it.is_mounted
        });
        if has_mounted {
            for (name, machine) in self.machines.lock().expect("no holder panics").iter_mut() {
                machine.is_outdated = name != node;
            }
            self.check_writers();
        }
    }

    fn check_writers(&self) {
        for (name, machine) in self.machines.lock().expect("no holder panics").iter() {
            if machine.is_outdated && machine.can_write(self.proof) {
                let violation = format!("{name} can write to the disk, which another node has mounted since");
                self.history.record_violation(violation);
            }
        }
    }

    fn with_machine<T>(&self, node: &str, work: impl FnOnce(&mut Machine) -> T) -> T {
        work(
            self.machines
                .lock()
                .expect("no holder panics")
                .entry(node.to_owned())
                .or_default(),
        )
    }
}

/// The CSI task of one agent process. Its order of calls is that of agent/src/csi.rs.
pub(super) struct CsiAgent {
    world: World,
    disk: SharedDisk,
    node: String,
    process: (Host, u64),
    random: Random,
    sequence: u64,
    /// Whether the committed report lists the volume as in use, and as covered by the watchdog. `None` if that is unknown.
    reported: Option<(bool, bool)>,
}

impl CsiAgent {
    pub(super) fn new(
        world: &World,
        disk: SharedDisk,
        node: &str,
        process: (Host, u64),
        random: &mut Random,
    ) -> Self {
        Self {
            world: world.clone(),
            disk,
            node: node.to_owned(),
            process,
            random: Random::new(random.next()),
            sequence: 0,
            reported: None,
        }
    }

    /// `find_pod` returns the uid of the pod that needs the volume.
    pub(super) async fn run(mut self, find_pod: impl Fn() -> Option<String>) {
        loop {
            sleep(self.random.millis(100, 1000)).await;
            if let Ok(Err(status)) = timeout(ATTEMPT_TIMEOUT, self.reconcile(find_pod())).await {
                self.world.network.log(format_args!(
                    "the volume waits on {}: {}",
                    self.node,
                    status.message()
                ));
            }
        }
    }

    async fn reconcile(&mut self, wanted: Option<String>) -> Result<(), Status> {
        let unmounted = self.disk.with_machine(&self.node, |it| {
            if it.pod.is_none() {
                it.pod = wanted;
            } else if it.pod != wanted && !it.is_reset() {
                (it.pod, it.is_mounted, it.is_armed) = (None, false, false);
            }
            it.pod.clone().filter(|_| !it.is_mounted)
        });
        let Some(pod) = unmounted else {
            return self.report().await;
        };
        self.acquire(&pod).await?;
        if self.disk.proof == Proof::Watchdog {
            if self
                .disk
                .with_machine(&self.node, |it| it.lease_expiry <= Some(Instant::now()))
            {
                return Err(Status::unavailable("the node has no lease"));
            }
            self.disk.with_machine(&self.node, |it| it.is_armed = true);
            self.acquire(&pod).await?;
        }
        sleep(self.random.millis(0, 2000)).await; // the driver stages the volume
        self.world
            .network
            .log(format_args!("{} mounts the disk", self.node));
        self.disk.mount(&self.node);
        Ok(())
    }

    async fn acquire(&mut self, pod: &str) -> Result<(), Status> {
        self.report().await?;
        let request = PodVolume {
            pod_uid: pod.to_owned(),
            name: "data".to_owned(),
        };
        let view = self.client().get_csi_volume(request).await?.into_inner();
        if view.is_unlisted {
            self.reported = None;
        }
        match view.obstacle.is_empty() {
            true => Ok(()),
            false => Err(Status::failed_precondition(view.obstacle)),
        }
    }

    async fn report(&mut self) -> Result<(), Status> {
        let (is_in_use, is_armed) = self
            .disk
            .with_machine(&self.node, |it| (it.pod.is_some(), it.is_armed));
        let list = |is_listed: bool| {
            Vec::from_iter(is_listed.then(|| model::csi::unique_volume_name(DRIVER, "disk")))
        };
        while self.reported != Some((is_in_use, is_armed)) {
            self.reported = None;
            let report = CsiReport {
                sequence: self.sequence,
                volumes_in_use: list(is_in_use),
                watchdog_volumes: list(is_armed),
                watchdog_reset_ms: RESET_MS,
                drivers_known: true,
                drivers: vec![RegisteredDriver {
                    name: DRIVER.to_owned(),
                    node_id: self.node.clone(),
                    ..RegisteredDriver::default()
                }],
                ..CsiReport::default()
            };
            let response = self.client().report_csi(report).await?.into_inner();
            self.sequence = response.sequence;
            self.reported = response.committed.then_some((is_in_use, is_armed));
        }
        Ok(())
    }

    fn client(&mut self) -> NodeClient<Link> {
        let (member, identity) = (
            self.world.endpoints.any(&mut self.random),
            Identity::Node(self.node.clone()),
        );
        NodeClient::new(
            self.world
                .network
                .link(self.process, member, Port::Api, caller(identity)),
        )
    }
}
