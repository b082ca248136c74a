//! `ctl simulate`: predicts the effect of manifests, drains, lost nodes and new nodes. The controller computes it and writes nothing.

mod text;

use client::simulate;
use model::read::Manifest;
use model::write;
use rpc::v1::{ApplyRequest, ApplyResponse, SimulateRequest, SimulatedNodes, SimulationScenario};

use super::{apply, cordon};
use crate::cluster::Cluster;
use crate::custom_resources;
use crate::error::CtlError;
use crate::manifest_files::ManifestFiles;
use crate::output::Output;
use crate::progress::{Meter, Status};
use crate::prune::PruneArgs;

/// The exit code if the report has a problem. Codes 1 to 4 mean the same as for other commands.
const PROBLEMS_FOUND: i32 = 5;

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("events").required(true).multiple(true)
    .args(["filename", "add_nodes", "drain", "drain_zone", "lose", "lose_zone", "each_node"]))]
pub(crate) struct SimulateArgs {
    #[command(flatten)]
    files: ManifestFiles,
    #[command(flatten)]
    pruned: PruneArgs,
    /// Name of the field manager that would apply the manifests
    #[arg(long, value_name = "NAME", default_value = "ctl")]
    field_manager: String,
    /// Add copies of a node: like=NODE, then any of count=N, zone=ZONE, cpu=N, memory=SIZE and label:KEY=VALUE; may be repeated
    #[arg(long, value_name = "like=NODE,...", value_parser = parse_new_nodes)]
    add_nodes: Vec<SimulatedNodes>,
    /// Drain these nodes, as `ctl drain --ignore-daemonsets --delete-emptydir-data --force` does
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    drain: Vec<String>,
    /// Drain all nodes of these zones
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    drain_zone: Vec<String>,
    /// Lose these nodes at once, as in a power failure
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    lose: Vec<String>,
    /// Lose all nodes of these zones at once
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    lose_zone: Vec<String>,
    /// Afterwards lose each node by itself, and list the single points of failure
    #[arg(long)]
    each_node: bool,
    /// Simulated time that the cluster gets to settle after each event
    #[arg(long, value_name = "DURATION", default_value = "6m", value_parser = parse_settle_seconds)]
    settle: u32,
    /// Print the report in this format
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json", "yaml"])]
    output: Option<String>,
}

/// Prints the report. Fails with an exit code, but without a message, if the report has a problem.
pub(crate) async fn run(
    args: SimulateArgs,
    open: impl Fn() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let mut manifests = Vec::new();
    if !args.files.filename.is_empty() {
        let fetch_crds = async || custom_resources::fetch_crds(&open()?).await;
        manifests = args.files.read_with_crds(&[], fetch_crds).await?;
        apply::reject_cluster_managed_kinds(&manifests)?;
        apply::assign_namespaces(&mut manifests, namespace)?;
    }
    let (request, cluster) = (args.build_request(&mut manifests)?, open()?);
    let meter = Meter::start();
    let mut show_progress = |done: usize, total: usize| {
        meter.set(Some(Status {
            action: "simulating the loss of each node".to_owned(),
            amount: format!("{done} of {total} nodes"),
            ratio: Some((done as u64, total as u64)),
        }));
    };
    let response = simulate::run(&cluster, request, &mut show_progress).await;
    drop(meter);
    let response = response.map_err(|status| apply::error_with_positions(&cluster, &manifests, status))?;
    let dry_run = ApplyResponse {
        warnings: response.warnings.clone(),
        ..ApplyResponse::default()
    };
    apply::print_warnings(&manifests, &dry_run, out);
    match args.output.as_deref() {
        Some("json") => out.json(&(write::value_json(&simulate::to_json(&response)) + "\n"))?,
        Some(_) => out.data(&write::value_yaml(&simulate::to_json(&response)))?,
        None => text::print(&response, args.each_node, out)?,
    }
    match simulate::count_problems(&response) {
        0 => Ok(()),
        _ => Err(CtlError::Exited(PROBLEMS_FOUND)),
    }
}

impl SimulateArgs {
    fn build_request(&self, manifests: &mut [Manifest]) -> Result<SimulateRequest, CtlError> {
        let has_manifests = !self.files.filename.is_empty();
        let prune = self.pruned.build_request(manifests)?;
        if prune.is_some() && !has_manifests {
            return Err(CtlError::Usage(
                "--prune needs the manifests: add -f FILE".to_owned(),
            ));
        }
        let apply = has_manifests.then(|| ApplyRequest {
            items: apply::to_apply_items(manifests),
            manager: self.field_manager.clone(),
            prune,
            ..ApplyRequest::default()
        });
        let scenario = SimulationScenario {
            add_nodes: self.add_nodes.clone(),
            drain_nodes: cordon::node_names(&self.drain),
            drain_zones: self.drain_zone.clone(),
            lose_nodes: cordon::node_names(&self.lose),
            lose_zones: self.lose_zone.clone(),
            settle_seconds: self.settle,
        };
        Ok(SimulateRequest {
            apply,
            scenario: Some(scenario),
            each_node: self.each_node,
            r#continue: String::new(),
        })
    }
}

fn parse_settle_seconds(text: &str) -> Result<u32, String> {
    match crate::age::parse_duration(text)? {
        0 => Err("the cluster needs at least 1s to settle".to_owned()),
        seconds => Ok(u32::try_from(seconds).unwrap_or(u32::MAX)), // the controller rejects it, with its limit
    }
}

/// Parses the value of `--add-nodes`. The controller validates the labels and resources.
fn parse_new_nodes(text: &str) -> Result<SimulatedNodes, String> {
    let mut nodes = SimulatedNodes {
        count: 1,
        ..SimulatedNodes::default()
    };
    for setting in text.split(',') {
        let (key, value) = setting
            .split_once('=')
            .ok_or_else(|| format!("{setting:?} is not KEY=VALUE; an example is like=node-1,count=2"))?;
        let value = value.to_owned();
        match (key, key.strip_prefix("label:")) {
            ("like", _) => nodes.like = value,
            ("count", _) => {
                nodes.count = value
                    .parse()
                    .map_err(|_| format!("count={value} is not a number"))?
            }
            ("zone", _) => nodes
                .labels
                .extend([("topology.kubernetes.io/zone".to_owned(), value)]),
            (_, Some(label)) => nodes.labels.extend([(label.to_owned(), value)]),
            (resource, None) => nodes.allocatable.extend([(resource.to_owned(), value)]),
        }
    }
    match nodes.like.is_empty() {
        true => Err("name the node to copy with like=NODE".to_owned()),
        false => Ok(nodes),
    }
}
