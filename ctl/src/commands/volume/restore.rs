//! `ctl volume restore` and `ctl volume verify`: both create a VolumeRestore.

use client::volume_operations;
use model::kinds::volume_operations::RestoreMode;
use proto::v1::VolumeRestoreSpec;

use super::follow::{self, WaitArgs};
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(super) struct VerifyArgs {
    /// PersistentVolumeClaim
    #[arg(value_name = "PVC", value_parser = super::parse_claim)]
    claim: String,
    /// ID of the snapshot, from `ctl volume list` [default: the newest, unless the claim was recreated]
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// BackupRepository to use [default: the only one in the namespace, or else in kube-system]
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(clap::Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    source: VerifyArgs,
    /// Restore a snapshot of this other claim, which need not exist
    #[arg(long, value_name = "PVC", value_parser = super::parse_claim)]
    from: Option<String>,
    /// Replace the data that the claim has now, and restart its pods
    #[arg(long)]
    overwrite: bool,
    /// Node for the data, if the claim is not bound or its node was deleted; for a CSI volume, the node that fills it
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Directory of the snapshot that becomes the volume's root; / for a snapshot of `restic backup .` [default: the one that was backed up]
    #[arg(long, value_name = "PATH")]
    path: Option<String>,
}

impl VerifyArgs {
    fn spec(&self, mode: RestoreMode) -> VolumeRestoreSpec {
        VolumeRestoreSpec {
            claim_name: self.claim.clone(),
            repository: self.repository.clone().unwrap_or_default(),
            snapshot: self.snapshot.clone().unwrap_or_default(),
            mode: mode.as_str().to_owned(),
            ..VolumeRestoreSpec::default()
        }
    }
}

pub(super) async fn restore(args: RestoreArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let mode = match args.overwrite {
        true => RestoreMode::Overwrite,
        false => RestoreMode::IfEmpty,
    };
    let spec = VolumeRestoreSpec {
        source_claim_name: args.from.unwrap_or_default(),
        node_name: args.node.unwrap_or_default(),
        path: args.path.unwrap_or_default(),
        ..args.source.spec(mode)
    };
    let operation = volume_operations::restore(&cluster.namespace, spec);
    follow::submit(cluster, vec![operation], &args.source.wait, out).await
}

pub(super) async fn verify(args: VerifyArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let operation = volume_operations::restore(&cluster.namespace, args.spec(RestoreMode::Verify));
    follow::submit(cluster, vec![operation], &args.wait, out).await
}
