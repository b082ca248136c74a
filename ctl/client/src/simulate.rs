//! Requests a simulation, and converts its result to JSON.

use rpc::v1::{SimulateRequest, SimulateResponse, SimulationReport};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::cluster::Cluster;
use crate::key::display_key;

/// Runs a simulation. The loss of each node may take several calls; `progress` receives the simulated and the total number of nodes.
pub async fn run(
    cluster: &Cluster,
    mut request: SimulateRequest,
    progress: &mut dyn FnMut(usize, usize),
) -> Result<SimulateResponse, Status> {
    let mut whole = request_page(cluster, request.clone()).await?;
    while !whole.r#continue.is_empty() {
        progress(
            whole.nodes.len(),
            whole.nodes.len() + whole.remaining_nodes as usize,
        );
        request.r#continue = whole.r#continue;
        let page = request_page(cluster, request.clone()).await?;
        whole.nodes.extend(page.nodes);
        (whole.r#continue, whole.remaining_nodes) = (page.r#continue, page.remaining_nodes);
    }
    Ok(whole)
}

/// Returns the number of problems in all reports of a response.
pub fn count_problems(response: &SimulateResponse) -> u64 {
    let of_nodes = response.nodes.iter().flat_map(|node| &node.report);
    let reports = response.report.iter().chain(of_nodes);
    reports.map(|report| u64::from(report.problems)).sum()
}

/// Converts a response to the JSON of `ctl simulate -o json`. Every field is always present.
pub fn to_json(response: &SimulateResponse) -> Value {
    let nodes = response.nodes.iter();
    let nodes = nodes.map(|it| json!({"node": it.node, "report": it.report.as_ref().map(report_json)}));
    json!({
        "revision": response.revision,
        "problems": count_problems(response),
        "report": response.report.as_ref().map(report_json),
        "nodes": Value::from_iter(nodes),
    })
}

/// A hedged call would repeat a long simulation on every controller, so the call is sent only once.
async fn request_page(cluster: &Cluster, request: SimulateRequest) -> Result<SimulateResponse, Status> {
    let response = cluster.call_once(request, async |mut api, request| api.simulate(request).await);
    response.await.map_err(|status| match status.code() {
        Code::Unimplemented => {
            Status::unimplemented("this controller is too old to simulate; upgrade the controllers")
        }
        _ => status,
    })
}

fn report_json(report: &SimulationReport) -> Value {
    let pods = report.pods.iter().map(|it| {
        json!({
            "namespace": it.namespace, "name": it.name, "workload": it.workload.as_ref().map(display_key).unwrap_or_default(),
            "cause": it.cause, "outcome": it.outcome, "fromNode": it.from_node, "toNode": it.to_node, "reason": it.reason,
            "problem": it.problem,
        })
    });
    let workloads = report.workloads.iter().map(|it| {
        let key = it.workload.clone().unwrap_or_default();
        json!({
            "namespace": key.namespace, "workload": display_key(&key), "readyBefore": it.ready_before, "readyLowest": it.ready_lowest,
            "readyAfter": it.ready_after, "reason": it.reason, "problem": it.problem,
        })
    });
    let services = report.services.iter().map(|it| {
        json!({"namespace": it.namespace, "name": it.name, "endpointsBefore": it.endpoints_before, "endpointsAfter": it.endpoints_after})
    });
    let budgets = report.budgets.iter();
    let budgets = budgets.map(|it| json!({"namespace": it.namespace, "name": it.name, "reason": it.reason}));
    let volumes = report.volumes.iter();
    let volumes = volumes.map(|it| json!({"namespace": it.namespace, "claim": it.claim, "node": it.node}));
    json!({
        "pods": Value::from_iter(pods),
        "workloads": Value::from_iter(workloads),
        "services": Value::from_iter(services),
        "budgets": Value::from_iter(budgets),
        "volumes": Value::from_iter(volumes),
        "notes": report.notes,
        "problems": report.problems,
        "omitted": report.omitted,
    })
}
