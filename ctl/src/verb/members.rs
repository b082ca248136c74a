//! `ctl cluster members`: lists the controllers with their roles and progress. `ctl cluster remove`: removes one. The backup
//! subcommands are in `backup.rs`.

use clap::Subcommand;
use rpc::v1::{MembersRequest, RemoveMemberRequest};

use super::backup;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};

#[derive(clap::Args)]
pub(crate) struct ClusterVerb {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// List the controllers with their Raft role, lag and health
    Members,
    /// Remove a running or failed controller from the cluster; its name can then be reused
    Remove(Remove),
    /// Write the cluster's replicated state to an encrypted file. Volume data is not included
    Backup(backup::Backup),
    /// Check the integrity of a backup and summarize it, without contacting a cluster
    Verify(backup::Verify),
    /// Restore a backup into a new cluster to which nothing has been applied yet
    Restore(backup::Restore),
}

#[derive(clap::Args)]
struct Remove {
    /// Name of the controller, as `ctl cluster members` lists it
    name: String,
    /// Remove it even if no quorum of the remaining controllers responds
    #[arg(long)]
    force: bool,
}

/// Runs `ctl cluster`.
pub(crate) async fn run(
    args: ClusterVerb,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    out: &mut Output,
) -> Result<(), CtlError> {
    match args.verb {
        Verb::Members => members(&open()?, out).await,
        Verb::Remove(args) => remove(args, &open()?, out).await,
        Verb::Backup(args) => backup::backup(args, &open()?, out).await,
        Verb::Verify(args) => backup::verify(&args, out),
        Verb::Restore(args) => backup::restore(args, &open()?, out).await,
    }
}

async fn remove(args: Remove, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let request = RemoveMemberRequest {
        name: args.name.clone(),
        force: args.force,
    };
    // A forced removal must work through any controller, because a quorum may be missing.
    if !args.force {
        cluster.settle().await.map_err(|status| cluster.error(status))?;
    }
    cluster
        .api()
        .remove_member(request)
        .await
        .map_err(|status| cluster.error(status))?;
    out.line(format_args!("controller {} removed from the cluster", args.name))
}

async fn members(cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let answer = cluster
        .call(MembersRequest {}, async |mut api, request| {
            api.members(request).await
        })
        .await
        .map_err(|status| cluster.error(status))?;
    let members = answer.members;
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
        let known = member.role != "unreachable";
        let number = |number: u64| if known { number.to_string() } else { String::new() };
        table.row(vec![
            member.id.to_string(),
            member.name,
            member.role.clone(),
            member.address,
            member.peer_address,
            number(member.applied_index),
            number(newest.saturating_sub(member.applied_index)),
            number(member.schema_level.into()),
            match (known, member.nearly_full) {
                (false, _) => "unreachable",
                (true, true) => "disk nearly full",
                (true, false) => "ok",
            }
            .to_owned(),
        ]);
    }
    out.table(&table)
}
