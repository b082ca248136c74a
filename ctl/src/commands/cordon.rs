//! `ctl cordon NODE...` and `ctl uncordon NODE...`: marks nodes as unschedulable or schedulable. Running pods are not affected.

use rpc::v1::SetSchedulableRequest;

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
    let nodes: Vec<String> = nodes
        .iter()
        .map(|node| {
            node.trim_start_matches("node/")
                .trim_start_matches("nodes/")
                .to_owned()
        })
        .collect();
    let request = SetSchedulableRequest {
        nodes: nodes.clone(),
        unschedulable,
    };
    let response = cluster
        .call(request, async |mut api, request| {
            api.set_schedulable(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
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
