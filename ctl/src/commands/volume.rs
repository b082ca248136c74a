//! `ctl volume`: backs up, restores, moves and imports the data of PersistentVolumeClaims.

mod backup;
pub(crate) mod follow;
mod import;
mod list;
mod move_claim;
mod repository;
mod restore;

use clap::Subcommand;
use model::Kind;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    verb: VolumeCommand,
}

#[derive(Subcommand)]
enum VolumeCommand {
    /// Create a BackupRepository and its Secret: the location, schedule and retention of backups
    Repository(repository::RepositoryArgs),
    /// Write an incremental, encrypted snapshot of claims to a BackupRepository
    Backup(backup::BackupArgs),
    /// List the snapshots in a BackupRepository
    #[command(alias = "ls")]
    List(list::ListArgs),
    /// Restore a snapshot into a claim
    Restore(restore::RestoreArgs),
    /// Read all data of a snapshot back and check it, without writing anything
    Verify(restore::VerifyArgs),
    /// Move a local claim's data and its pods to another node
    Move(move_claim::MoveArgs),
    /// Fill a local claim from a directory or a tar archive
    Import(import::ImportArgs),
}

/// Runs `ctl volume`.
pub(crate) async fn run(args: VolumeArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        VolumeCommand::Repository(args) => repository::run(args, cluster, out).await,
        VolumeCommand::Backup(args) => backup::run(args, cluster, out).await,
        VolumeCommand::List(args) => list::run(args, cluster, out).await,
        VolumeCommand::Restore(args) => restore::restore(args, cluster, out).await,
        VolumeCommand::Verify(args) => restore::verify(args, cluster, out).await,
        VolumeCommand::Move(args) => move_claim::run(args, cluster, out).await,
        VolumeCommand::Import(args) => import::run(args, cluster, out).await,
    }
}

/// Parses `NAME` or `pvc/NAME`, for clap.
fn parse_claim(text: &str) -> Result<String, String> {
    let name = match text.split_once('/') {
        Some((kind, name)) if Kind::parse(kind) == Ok(Kind::PersistentVolumeClaim) => name,
        Some(_) => return Err("expected a PersistentVolumeClaim, as NAME or pvc/NAME".to_owned()),
        None => text,
    };
    model::name::validate_dns1123_subdomain(name)?;
    Ok(name.to_owned())
}
