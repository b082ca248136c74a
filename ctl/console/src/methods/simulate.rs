//! Runs a simulation, and locates the errors and warnings of its manifests.

use client::cluster::Cluster;
use client::{custom, simulate, write};
use rpc::v1::{ApplyRequest, SimulateRequest, SimulatedNodes, SimulationScenario};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::edit::{self, Draft};
use crate::error::ApiError;
use crate::socket::Output;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Scenario {
    lose_nodes: Vec<String>,
    lose_zones: Vec<String>,
    drain_nodes: Vec<String>,
    drain_zones: Vec<String>,
    add_nodes: Option<NewNodes>,
    manifests: Option<Draft>,
    each_node: bool,
}

#[derive(Deserialize)]
struct NewNodes {
    like: String,
    count: u32,
}

/// Sends the progress of `each_node`, and then the prediction.
pub(super) async fn run(cluster: &Cluster, mut scenario: Scenario, output: &Output) -> Result<(), ApiError> {
    let manifests = match scenario.manifests.take() {
        Some(draft) => edit::parse_documents(&draft, custom::list_definitions(cluster).await?)?,
        None => Vec::new(),
    };
    let apply = (!manifests.is_empty()).then(|| ApplyRequest {
        items: write::to_apply_items(&manifests),
        ..ApplyRequest::default()
    });
    let request = to_request(scenario, apply);
    // A slow browser skips intermediate counts.
    let (progress, mut latest) = watch::channel(Value::Null);
    let predict = async move {
        let mut report = |done: usize, total: usize| {
            progress.send_replace(json!({ "done": done, "total": total }));
        };
        simulate::run(cluster, request, &mut report).await
    };
    let forward = async {
        while latest.changed().await.is_ok() {
            let value = latest.borrow_and_update().clone();
            output.send(value).await;
        }
    };
    let (response, ()) = tokio::join!(predict, forward);
    let response = response.map_err(|status| edit::locate_refusals(&manifests, status))?;
    let mut prediction = simulate::to_json(&response);
    prediction["warnings"] = json!(edit::locate_warnings(&manifests, &response.warnings));
    output.send(prediction).await;
    Ok(())
}

fn to_request(scenario: Scenario, apply: Option<ApplyRequest>) -> SimulateRequest {
    let add_nodes = scenario.add_nodes.map(|NewNodes { like, count }| SimulatedNodes {
        like,
        count,
        ..SimulatedNodes::default()
    });
    SimulateRequest {
        apply,
        scenario: Some(SimulationScenario {
            add_nodes: Vec::from_iter(add_nodes),
            drain_nodes: scenario.drain_nodes,
            drain_zones: scenario.drain_zones,
            lose_nodes: scenario.lose_nodes,
            lose_zones: scenario.lose_zones,
            ..SimulationScenario::default()
        }),
        each_node: scenario.each_node,
        ..SimulateRequest::default()
    }
}
