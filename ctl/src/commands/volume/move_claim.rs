//! `ctl volume move PVC`: creates a VolumeMove and follows it.

use client::volume_operations;
use model::object;
use proto::v1::{VolumeMove, VolumeMoveSpec};

use super::follow::{self, WaitArgs};
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct MoveArgs {
    /// PersistentVolumeClaim to move; the other claims of its pods move with it
    #[arg(value_name = "PVC", value_parser = super::parse_claim)]
    claim: String,
    /// Target node [default: the node with the most free storage on which the pods fit]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Also stop pods that have no controller to recreate them
    #[arg(long)]
    force: bool,
    /// Delete pods instead of evicting them, which bypasses PodDisruptionBudgets
    #[arg(long)]
    disable_eviction: bool,
    /// Give up and restart the pods on their old node if they are stopped for longer [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = crate::age::parse_duration)]
    max_downtime: Option<u64>,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(args: MoveArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let node = args
        .to
        .as_deref()
        .map_or("", |to| to.strip_prefix("node/").unwrap_or(to));
    let request = VolumeMove {
        metadata: Some(volume_operations::metadata(&cluster.namespace, &args.claim)),
        spec: Some(VolumeMoveSpec {
            claim_name: args.claim.clone(),
            to_node: node.to_owned(),
            from_node: String::new(),
            force: args.force,
            disable_eviction: args.disable_eviction,
            max_downtime_seconds: args
                .max_downtime
                .map(|seconds| i32::try_from(seconds).unwrap_or(i32::MAX)),
        }),
        ..VolumeMove::default()
    };
    follow::submit(cluster, vec![object::from(request)], &args.wait, out).await
}
