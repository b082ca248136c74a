//! `ctl cordon NODE...` and `ctl uncordon NODE...`: marks nodes as unschedulable or schedulable. Running pods are not affected.

use client::drain;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct CordonArgs {
    /// Nodes to mark as unschedulable; their running pods are not affected
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct UncordonArgs {
    /// Nodes to mark as schedulable
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Runs `ctl cordon`.
pub(crate) async fn cordon(args: CordonArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    set_unschedulable(cluster, &args.nodes, true, out).await
}

/// Runs `ctl uncordon`.
pub(crate) async fn uncordon(
    args: UncordonArgs,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    set_unschedulable(cluster, &args.nodes, false, out).await
}

/// Sets `unschedulable` on all nodes in one transaction.
pub(crate) async fn set_unschedulable(
    cluster: &Cluster,
    nodes: &[String],
    unschedulable: bool,
    out: &mut Output,
) -> Result<(), CtlError> {
    let nodes = node_names(nodes);
    let response = drain::set_unschedulable(cluster, &nodes, unschedulable).await?;
    let word = if unschedulable { "cordoned" } else { "uncordoned" };
    for (node, result) in nodes.iter().zip(&response.results) {
        let already = if result.outcome == "unchanged" {
            "already "
        } else {
            ""
        };
        out.line(format_args!("node/{node} {already}{word}"))?;
    }
    Ok(())
}

/// Removes the optional `node/` prefix of each argument.
pub(crate) fn node_names(arguments: &[String]) -> Vec<String> {
    let name = |node: &String| {
        node.trim_start_matches("node/")
            .trim_start_matches("nodes/")
            .to_owned()
    };
    arguments.iter().map(name).collect()
}
