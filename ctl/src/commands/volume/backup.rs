//! `ctl volume backup`: creates a VolumeBackup for each claim.

use client::volume_operations::backup;
use proto::v1::VolumeBackupSpec;

use super::follow::{self, WaitArgs};
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(super) struct BackupArgs {
    /// PersistentVolumeClaims to back up
    #[arg(value_name = "PVC", required = true, value_parser = super::parse_claim)]
    claims: Vec<String>,
    /// BackupRepository to use [default: the only one in the namespace, or else in kube-system]
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
    /// Frozen briefly freezes the claim's pods, for the files of one instant; Live does not [default: that of the repository]
    #[arg(long, value_name = "MODE", value_parser = ["Frozen", "Live"])]
    consistency: Option<String>,
    /// Tag of the snapshot; retention counts each tag separately [default: manual]
    #[arg(long, value_name = "TAG")]
    tag: Option<String>,
    /// Read the snapshot back from the repository afterwards
    #[arg(long)]
    verify: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(args: BackupArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let backups = args.claims.iter().map(|claim| {
        let spec = VolumeBackupSpec {
            claim_name: claim.clone(),
            repository: args.repository.clone().unwrap_or_default(),
            consistency: args.consistency.clone().unwrap_or_default(),
            tag: args.tag.clone().unwrap_or_default(),
            verify: args.verify,
        };
        backup(&cluster.namespace, spec)
    });
    follow::submit(cluster, backups.collect(), &args.wait, out).await
}
