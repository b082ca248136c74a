//! Compares the simulation of one node's loss with a list of all pods.

use std::hint::black_box;

use model::Kind;
use proto::Message;
use rpc::v1::{ListResponse, SimulationScenario};
use simulate::Simulation;
use state::State;
use state::rbac::{ADMINS, RbacUser};

use super::{DEPLOYMENT, Leader, NODES, parse_manifest, thread_cpu_ms};

const ROUNDS: usize = 5;
/// The page size of `ctl` and kubectl.
const PAGE_SIZE: usize = 500;
/// The number of Deployments in each measured cluster, and the pods of each.
const SHAPES: [(usize, usize); 2] = [(15, 10_000), (15_000, 10)];

/// Returns whether all shapes meet the budget.
pub(super) fn measure() -> bool {
    SHAPES.map(|(deployments, pods)| compare(&cluster(deployments, pods))) == [true; 2]
}

/// Builds a cluster of running Deployments, each with a Service.
fn cluster(deployments: usize, pods: usize) -> Leader {
    let mut leader = Leader::new();
    for number in 0..deployments {
        leader.put(DEPLOYMENT.object(&format!("app-{number}"), pods, &[]));
    }
    leader.reconcile_until_idle();
    leader.run_pods();
    for number in 0..deployments {
        leader.put(parse_manifest(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: service-{number}, namespace: default}}, \
             spec: {{clusterIP: None, selector: {{app: app-{number}}}, ports: [{{port: 80}}]}}}}"
        )));
    }
    leader.reconcile_until_idle();
    leader
}

fn compare(leader: &Leader) -> bool {
    let mut rounds: [_; ROUNDS] = std::array::from_fn(|round| {
        let node = format!("node-{}", round * NODES / ROUNDS);
        let simulation = time(|| lose_node(leader, node));
        let list = time(|| list_pods(&leader.state));
        (simulation / list, simulation, list)
    });
    rounds.sort_by(|one, other| one.0.total_cmp(&other.0));
    let (ratio, simulation, list) = rounds[ROUNDS / 2];
    println!(
        "place                  simulating a node's loss among {} Deployments: {simulation:.0} ms; listing all pods: {list:.0} ms; \
         ratio {ratio:.2} ({:.2} to {:.2}; budget 1{})",
        leader.state.count(Kind::Deployment),
        rounds[0].0,
        rounds[ROUNDS - 1].0,
        if ratio <= 1.0 { "" } else { ", MISSED" }
    );
    ratio <= 1.0
}

fn time(work: impl FnOnce()) -> f64 {
    let began = thread_cpu_ms();
    work();
    thread_cpu_ms() - began
}

/// Does the controller's work for a `Simulate` call, starting without a cache.
fn lose_node(leader: &Leader, node: String) {
    let pods = leader.state.pod_records_on(&node).count();
    let simulation = Simulation {
        state: &leader.state,
        now: leader.now,
        user: &RbacUser::authenticated("admin", &[ADMINS.to_owned()]),
        manifests: None,
        scenario: &SimulationScenario {
            lose_nodes: vec![node],
            ..SimulationScenario::default()
        },
        each_node: None,
        is_cancelled: &|| false,
    };
    let response = simulation.run().expect("a prediction");
    black_box(response.encode_to_vec());
    let moved = response.report.iter().flat_map(|report| &report.pods);
    assert_eq!(moved.filter(|pod| pod.outcome == "Running").count(), pods);
}

/// Does the controller's work for the pages of a `List` call, without TLS, HTTP/2 and the client's decoding.
fn list_pods(state: &State) {
    let mut pods = state.list(Kind::Pod, None, None).peekable();
    while pods.peek().is_some() {
        let page = ListResponse {
            items: pods.by_ref().take(PAGE_SIZE).collect(),
            ..ListResponse::default()
        };
        black_box(page.encode_to_vec());
    }
}
