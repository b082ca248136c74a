//! Compares the predictions of the `Simulate` call with the outcomes in a simulated cluster without faults.

#[path = "../../../simulate/tests/shared/oracle.rs"]
mod oracle;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use host::new_uuid;
use proto::state::v1::NodeJoin;
use proto::state::v1::command::Kind as Body;
use proto::v1::{Node, ObjectMeta};
use rpc::v1::{SetSchedulableRequest, SimulationReport};

use self::oracle::{Machines, Oracle};
use super::{FIRST, MEMBERSHIP_CLIENT, NODES, Scenario, write};
use crate::simulation::agent::SimulatedNode;
use crate::simulation::client::Client;
use crate::simulation::network::Link;
use crate::simulation::{SEEDS, authority, env_number, run_in_simulation};

/// The attempts to evict a pod, one per second.
const EVICTION_ATTEMPTS: usize = 30;
/// Each must occur in some prediction.
const COVERAGE_GOALS: [&str; 15] = [
    "Created Running",
    "Created Pending",
    "Deleted Running",
    "Drained Running",
    "Drained Pending",
    "Drained Blocked",
    "Drained Gone",
    "NodeLost Running",
    "NodeLost Pending",
    "NodeLost Unreachable",
    "Preempted Pending",
    "temporary outage",
    "lasting outage",
    "budget",
    "volume",
];

struct SimulatedMachines {
    scenario: Scenario,
    api: Oracle<Link>,
}

impl Machines for SimulatedMachines {
    async fn join(&mut self, name: &str, labels: &BTreeMap<String, String>) {
        let member = self.scenario.node(FIRST.1).expect("the first member runs");
        let Scenario { world, random, .. } = &mut self.scenario;
        let mut machine = SimulatedNode::new(NODES + 1, random);
        name.clone_into(&mut machine.name);
        let node = Some(Node {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                uid: new_uuid(),
                labels: labels.clone(),
                ..ObjectMeta::default()
            }),
            ..Node::default()
        });
        let join = async move { write(&member, Body::NodeJoin(NodeJoin { node })).await };
        world
            .network
            .spawn(FIRST.1, join)
            .await
            .expect("the task completes")
            .expect("the node joins");
        machine.start(world, random);
        self.scenario.nodes.push(machine);
    }

    async fn drain(&mut self, node: &str) {
        let cordon = SetSchedulableRequest {
            nodes: vec![node.to_owned()],
            unschedulable: true,
        };
        self.api.0.set_schedulable(cordon).await.expect("the node exists");
        // Like `ctl drain`, it begins with a dry run, and gives up if a budget can never allow an eviction.
        for attempt in 0..EVICTION_ATTEMPTS {
            let mut is_hopeless = false;
            for pod in self
                .api
                .pods()
                .await
                .iter()
                .filter(|pod| pod.node == node && pod.is_evictable)
            {
                is_hopeless |= self.api.evict(pod, attempt == 0).await.never;
            }
            if is_hopeless {
                return;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn power_off(&mut self, node: &str) {
        let mut machines = self.scenario.nodes.iter_mut();
        let machine = machines
            .find(|machine| machine.name == node)
            .expect("the node exists");
        machine.reboot(&self.scenario.world);
    }
}

async fn check_seed(seed: u64) -> Result<SimulationReport, String> {
    let mut scenario = Scenario::new(seed, authority());
    (scenario.level, scenario.world.busy) = (state::SCHEMA_LEVEL, Duration::ZERO);
    scenario
        .bootstrap(if seed.is_multiple_of(5) { 3 } else { 1 })
        .await?;
    let mut client = Client::new(&scenario.world, MEMBERSHIP_CLIENT + 1, &mut scenario.random);
    // With three members, a follower usually serves the call.
    let member = client.any_member();
    let api = Oracle(client.api(member));
    let mut machines = SimulatedMachines { scenario, api };
    Oracle(client.api(member)).check(seed, &mut machines).await
}

fn reached_goals(report: &SimulationReport) -> impl Iterator<Item = String> {
    let pods = report
        .pods
        .iter()
        .map(|pod| format!("{} {}", pod.cause, pod.outcome));
    let services = report
        .services
        .iter()
        .map(|service| match service.endpoints_after {
            0 => "lasting outage",
            _ => "temporary outage",
        });
    let others = services.chain(report.budgets.iter().map(|_| "budget"));
    pods.chain(
        others
            .chain(report.volumes.iter().map(|_| "volume"))
            .map(str::to_owned),
    )
}

#[test]
fn predictions_equal_the_outcomes() {
    let seeds = match env_number("BULKHEAD_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("BULKHEAD_SEEDS").unwrap_or(SEEDS),
    };
    let (mut failed, mut reached) = (Vec::new(), BTreeSet::new());
    for seed in seeds.clone() {
        match run_in_simulation(seed, check_seed(seed)) {
            Ok(report) => reached.extend(reached_goals(&report)),
            Err(differences) => {
                eprintln!("{differences}\n");
                failed.push(seed);
            }
        }
    }
    assert!(
        failed.is_empty(),
        "the predictions of the seeds {failed:?} are wrong"
    );
    let missed = Vec::from_iter(COVERAGE_GOALS.iter().filter(|goal| !reached.contains(**goal)));
    assert!(
        missed.is_empty() || seeds.end - seeds.start < SEEDS,
        "no prediction has {missed:?}"
    );
}
