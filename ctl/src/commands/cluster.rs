//! `ctl cluster members`: lists the controllers with their roles and progress. `ctl cluster remove`: removes one. The backup
//! subcommands are in `backup.rs`.

mod apply;
mod check_upgrade;
mod lease;

use std::path::Path;

use clap::Subcommand;
use rpc::v1::{MembersRequest, MembersResponse, RemoveMemberRequest};

use super::backup;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};

#[derive(clap::Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    verb: ClusterCommand,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Create or change a cluster over SSH, from a file that lists its hosts
    Apply(apply::ApplyArgs),
    /// List the controllers with their Raft role, lag and health
    Members,
    /// Remove a running or failed controller from the cluster; its name can then be reused
    Remove(RemoveArgs),
    /// Show or change the node lease: how long a node counts as alive after its last heartbeat
    Lease(lease::LeaseArgs),
    /// Write the cluster's replicated state to an encrypted file, and with --volumes back up all claims
    Backup(backup::BackupArgs),
    /// Check the integrity of a backup and summarize it; only --volumes contacts a cluster
    Verify(backup::VerifyArgs),
    /// Restore a backup into a new cluster to which nothing has been applied yet
    Restore(backup::RestoreArgs),
    /// List the objects whose meaning changes with an upgrade to this version; exits with 1 if there are any
    CheckUpgrade,
}

#[derive(clap::Args)]
struct RemoveArgs {
    /// Name of the controller, as `ctl cluster members` lists it
    name: String,
    /// Remove it even if no quorum of the remaining controllers responds
    #[arg(long)]
    force: bool,
}

/// Runs `ctl cluster`.
pub(crate) async fn run(
    args: ClusterArgs,
    config: &Path,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    out: &mut Output,
) -> Result<(), CtlError> {
    match args.verb {
        ClusterCommand::Apply(args) => apply::run(args, config, out).await,
        ClusterCommand::Members => list_members(&open()?, out).await,
        ClusterCommand::Remove(args) => remove(args, &open()?, out).await,
        ClusterCommand::Lease(args) => lease::run(args, &open()?, out).await,
        ClusterCommand::Backup(args) => backup::backup(args, &open()?, out).await,
        ClusterCommand::Verify(args) => backup::verify(args, open, out).await,
        ClusterCommand::Restore(args) => backup::restore(args, &open()?, out).await,
        ClusterCommand::CheckUpgrade => check_upgrade::run(&open()?, out).await,
    }
}

async fn remove(args: RemoveArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let request = RemoveMemberRequest {
        name: args.name.clone(),
        force: args.force,
    };
    // A forced removal must work through any controller, because a quorum may be missing.
    if !args.force {
        cluster
            .select_healthy_controller()
            .await
            .map_err(|status| cluster.convert_status(status))?;
    }
    cluster
        .api()
        .remove_member(request)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    out.line(format_args!("controller {} removed from the cluster", args.name))
}

async fn list_members(cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let response = cluster
        .call(MembersRequest {}, async |mut api, request| {
            api.members(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let note = describe_schema_level(&response);
    let members = response.members;
    let newest = members
        .iter()
        .map(|member| member.last_log_index)
        .max()
        .unwrap_or_default();
    let mut table = Table::new([
        "ID",
        "NAME",
        "ROLE",
        "ADDRESS",
        "PEER-ADDRESS",
        "APPLIED",
        "LAG",
        "LEVEL",
        "HEALTH",
    ]);
    for member in members {
        let is_reachable = member.role != "unreachable";
        let number = |number: u64| {
            if is_reachable {
                number.to_string()
            } else {
                String::new()
            }
        };
        table.row(vec![
            member.id.to_string(),
            member.name,
            member.role.clone(),
            member.address,
            member.peer_address,
            number(member.applied_index),
            number(newest.saturating_sub(member.applied_index)),
            number(member.schema_level.into()),
            match (is_reachable, member.nearly_full) {
                (false, _) => "unreachable",
                (true, true) => "disk nearly full",
                (true, false) => "ok",
            }
            .to_owned(),
        ]);
    }
    out.table(&table)?;
    if let Some(note) = note {
        out.note(note);
    }
    Ok(())
}

/// Describes a hold on the schema level, or an unfinished upgrade.
fn describe_schema_level(response: &MembersResponse) -> Option<String> {
    let (level, members) = (response.schema_level, &response.members);
    let holders = members.iter().filter(|member| member.holds_schema_level);
    let holders = Vec::from_iter(holders.map(|member| member.name.as_str())).join(", ");
    if !holders.is_empty() {
        return Some(format!(
            "schema level {level} is held by {holders}; to finalize an upgrade, remove hold-schema-level from each data directory"
        ));
    }
    // A controller below level 21 reports no holds, not even those of other members.
    members.iter().any(|member| member.schema_level > level).then(|| {
        format!("the cluster is at schema level {level} until all controllers report a higher level and none holds it")
    })
}
