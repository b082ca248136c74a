//! `ctl cluster backup FILE`, `verify FILE` and `restore FILE`: the replicated state in one encrypted file.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use backup::atomic_file::AtomicFile;
use backup::format::{Chunk, Writer};
use backup::key::GeneratedKey;
use model::kinds::volume_operations::RestoreMode;
use model::{Kind, csi};
use proto::Feature;
use proto::v1::Object;
use rpc::v1::backup_part::Part;
use rpc::v1::{
    BackupEnd, BackupPart, BackupRequest, BackupStart, KindCount, RestoreResponse, VersionRequest,
};
use seal::Key;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::volume::follow::{self, WaitArgs};
use crate::age;
use crate::backup::check::{self, VerifiedBackup};
use crate::backup::s3::{LocalCopy, S3Object};
use crate::backup::volumes::{self, RecordedVolumes, SnapshotChoice};
use crate::backup::{key_error, read_key};
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::progress::{self, Meter, format_transfer};

/// Chunks that are buffered during a restore.
const PARTS_MAX: usize = 4;

#[derive(clap::Args)]
pub(crate) struct BackupArgs {
    /// Backup file to write, or s3:https://HOST/BUCKET/KEY
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Encrypt the backup with the key in this file: 32 random bytes in hex or base64
    #[arg(long, value_name = "KEY")]
    key_file: Option<PathBuf>,
    /// Generate a key, write it to this new file, and encrypt the backup with it
    #[arg(long, value_name = "KEY", conflicts_with = "key_file")]
    new_key_file: Option<PathBuf>,
    /// Overwrite the backup file if it exists
    #[arg(long)]
    force: bool,
    /// First back up and verify the data of all claims, and record their snapshots in the file
    #[arg(long)]
    volumes: bool,
    /// BackupRepository for --volumes [default: the only one in each claim's namespace, or else in kube-system]
    #[arg(long, value_name = "NAME", requires = "volumes")]
    repository: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct VerifyArgs {
    /// Backup file to verify, or s3:https://HOST/BUCKET/KEY
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// File with the backup's encryption key; without it, only the checksums are verified
    #[arg(long, value_name = "KEY")]
    key_file: Option<PathBuf>,
    /// Also read back all data of the recorded snapshots, through the nodes of the current cluster
    #[arg(long, requires = "key_file")]
    volumes: bool,
}

#[derive(clap::Args)]
pub(crate) struct RestoreArgs {
    /// Backup file to restore, or s3:https://HOST/BUCKET/KEY
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// File with the backup's encryption key (required)
    #[arg(long, value_name = "KEY")]
    key_file: Option<PathBuf>,
    /// Also restore the data of the claims whose volumes are missing or empty
    #[arg(long, value_name = "SNAPSHOTS", num_args = 0..=1, require_equals = true, default_missing_value = "recorded")]
    volumes: Option<SnapshotChoice>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// The source of a new backup's key.
enum KeySource<'a> {
    File(Key),
    Fresh(GeneratedKey, &'a Path),
}

impl<'a> KeySource<'a> {
    fn from_args(args: &'a BackupArgs, out: &mut Output) -> Result<Self, CtlError> {
        match (&args.key_file, &args.new_key_file) {
            (Some(path), _) => Ok(Self::File(read_key(path, out)?)),
            (None, Some(path)) if path.exists() => Err(CtlError::rejected(format!(
                "{} exists: use it with --key-file, or pass another path to --new-key-file",
                path.display()
            ))),
            (None, Some(path)) => Ok(Self::Fresh(GeneratedKey::generate(), path)),
            (None, None) => Err(CtlError::Usage(
                "a backup contains every Secret of the cluster, so it is always encrypted: pass a key with --key-file \
                 KEY, or generate one with --new-key-file KEY. Store the key separately from the backup: \
                 the backup cannot be restored without it"
                    .to_owned(),
            )),
        }
    }

    fn key(&self) -> Key {
        match self {
            Self::File(key) => key.clone(),
            Self::Fresh(fresh, _) => fresh.key(),
        }
    }
}

/// Runs `ctl cluster backup`.
pub(crate) async fn backup(args: BackupArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let remote = S3Object::parse(&args.file)?;
    let exists = || remote.as_ref().map_or(Ok(args.file.exists()), S3Object::exists);
    if exists()? && !args.force {
        return Err(CtlError::rejected(format!(
            "{} exists; use --force to overwrite it",
            args.file.display()
        )));
    }
    let source = KeySource::from_args(&args, out)?;
    if args.volumes {
        // The volumes' retention expires snapshots that older files record, so an unwritable path must fail first.
        let file = remote
            .as_ref()
            .map_or_else(|| args.file.clone(), S3Object::local_path);
        for path in std::iter::once(&file).chain(&args.new_key_file) {
            AtomicFile::create(path)
                .map(drop)
                .map_err(CtlError::io(format!("failed to write {}", path.display())))?;
        }
    }
    // One failed volume must not leave the cluster without a backup of its state.
    let volumes = match args.volumes {
        true => back_up_volumes(&args, cluster, out).await,
        false => Ok(()),
    };
    let checked = write_state(&args, remote.as_ref(), &source, cluster, out).await?;
    let start = &checked.start;
    out.line(format_args!(
        "cluster {} at revision {} is in {}: {} objects, {} bytes, sealed with key {}",
        start.cluster_id,
        start.revision,
        args.file.display(),
        total_objects(&start.counts),
        checked.bytes,
        checked.key
    ))?;
    if let Some(warning) = checked.warning() {
        out.note(warning);
    }
    let mut claims = start.counts.iter();
    if !args.volumes && claims.any(|of| of.kind == Kind::PersistentVolumeClaim.as_str() && of.count > 0) {
        out.note("the backup contains PersistentVolumeClaims but not their data, which is on the disks of the nodes; --volumes includes it");
    }
    volumes
}

async fn back_up_volumes(args: &BackupArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let backups = volumes::backups(cluster, args.repository.as_deref().unwrap_or_default(), out).await?;
    follow::submit_each(cluster, backups, &WaitArgs::default(), out)
        .await
        .map(drop)
}

/// Writes the replicated state to a temporary file, verifies that file, and then renames or uploads it.
async fn write_state(
    args: &BackupArgs,
    remote: Option<&S3Object>,
    source: &KeySource<'_>,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<VerifiedBackup, CtlError> {
    let (path, key) = (&args.file, source.key());
    let response = cluster
        .call(BackupRequest {}, async |mut api, request| {
            api.backup(request).await
        })
        .await;
    let mut parts = response.map_err(|status| cluster.convert_status(status))?;
    let Some(Part::Start(start)) = next_part(&mut parts, cluster).await? else {
        return Err(CtlError::rejected("the cluster sent a backup without a header"));
    };
    if let KeySource::Fresh(fresh, path) = source {
        fresh.write(path).map_err(key_error)?;
        out.note(format_args!(
            "the key is in {}: store it separately from the backup, which cannot be restored without it",
            path.display()
        ));
    }
    let failed = || format!("failed to write {}", path.display());
    let local = remote.map_or_else(|| path.clone(), S3Object::local_path);
    let (target, file) = AtomicFile::create(&local).map_err(CtlError::io(failed()))?;
    let writer = Writer::begin(BufWriter::new(file), &key, &start).map_err(CtlError::io(failed()))?;
    let meter = Meter::start();
    let show = |action: &str, bytes| {
        meter.set(Some(progress::Status {
            action: format!("{action} {}", path.display()),
            amount: format_transfer(bytes, None),
            ratio: None,
        }));
    };
    let (written, bytes) = receive(&mut parts, writer, cluster, &failed, &|bytes| {
        show("writing", bytes)
    })
    .await?;
    show("verifying", bytes);
    written
        .into_inner()
        .map_err(|cause| cause.into_error())
        .and_then(|file| file.sync_all()) // otherwise the rename could reach the disk before the data
        .map_err(CtlError::io(failed()))?;
    // The file is read back, as a restore would read it, before it can replace an older backup.
    let checked = check::verify_file(target.temporary(), Some(&key))?;
    match remote {
        Some(remote) => {
            show("uploading", bytes);
            remote.upload(target.temporary())?;
        }
        None if args.force => target.replace().map_err(CtlError::io(failed()))?,
        None => target.persist_noclobber().map_err(CtlError::io(failed()))?,
    }
    Ok(checked)
}

/// Writes the chunks that follow the start message to the file, and passes their total size to `report`. Returns the file
/// and that size.
async fn receive<W: Write>(
    parts: &mut Streaming<BackupPart>,
    mut writer: Writer<W>,
    cluster: &Cluster,
    failed: &impl Fn() -> String,
    report: &dyn Fn(u64),
) -> Result<(W, u64), CtlError> {
    let (mut count, mut bytes) = (0, 0);
    loop {
        match next_part(parts, cluster).await? {
            Some(Part::Records(records)) => {
                bytes += records.len() as u64;
                writer.chunk(records).map_err(CtlError::io(failed()))?;
                report(bytes);
            }
            Some(Part::End(BackupEnd { parts, .. })) if parts == count => {
                return Ok((writer.finish().map_err(CtlError::io(failed()))?, bytes));
            }
            _ => {
                return Err(CtlError::rejected(
                    "the backup stream was interrupted; run the backup again",
                ));
            }
        }
        count += 1;
    }
}

async fn next_part(parts: &mut Streaming<BackupPart>, cluster: &Cluster) -> Result<Option<Part>, CtlError> {
    let message = parts
        .message()
        .await
        .map_err(|status| cluster.convert_status(status))?;
    Ok(message.and_then(|message| message.part))
}

/// Runs `ctl cluster verify`, which needs a cluster only for the volumes.
pub(crate) async fn verify(
    args: VerifyArgs,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let key = match &args.key_file {
        Some(path) => Some(read_key(path, out)?),
        None => None,
    };
    let checked = check::verify_file(LocalCopy::fetch(&args.file)?.path(), key.as_ref())?;
    print_summary(&checked, out)?;
    let verdict = match (key, checked.warning()) {
        (Some(_), None) => {
            "The backup is whole: every part opens, and together they are the state of a cluster."
        }
        (Some(_), Some(warning)) => {
            out.note(warning);
            "The checksums are right, and every part can be decrypted."
        }
        (None, _) => "The checksums are right. Whether it opens, --key-file tells.",
    };
    out.line(verdict)?;
    if !args.volumes {
        return Ok(());
    }
    let volumes = recorded_volumes(&checked)?;
    let operations = volumes.operations(RestoreMode::Verify, SnapshotChoice::Recorded);
    volumes.note_exceptions(RestoreMode::Verify, SnapshotChoice::Recorded, out);
    let verified = follow::submit_each(&open()?, operations, &WaitArgs::default(), out).await?;
    let missing = volumes.without_snapshot.iter();
    let missing =
        Vec::from_iter(missing.map(|claim| format!("the backup records no snapshot of the claim {claim}")));
    match missing.is_empty() {
        true => out.line(format_args!("Snapshots that were read back: {verified}")),
        false => Err(CtlError::Rejected(missing)),
    }
}

fn recorded_volumes(checked: &VerifiedBackup) -> Result<&RecordedVolumes, CtlError> {
    let newer =
        || CtlError::rejected("--volumes needs a ctl that supports the backup's schema level: upgrade ctl");
    checked.volumes.as_ref().ok_or_else(newer)
}

fn print_summary(checked: &VerifiedBackup, out: &mut Output) -> Result<(), CtlError> {
    let start = &checked.start;
    let time = start
        .time
        .as_ref()
        .map_or_else(|| "-".to_owned(), age::format_timestamp);
    for (name, value) in [
        ("Cluster", start.cluster_id.clone()),
        ("Revision", start.revision.to_string()),
        ("Time", time),
        ("Schema level", start.schema_level.to_string()),
        ("Made by", format!("controller {}", start.version)),
        ("Key", checked.key.to_string()),
        ("Bytes", checked.bytes.to_string()),
    ] {
        out.line(format_args!("{:14}{value}", format!("{name}:")))?;
    }
    let mut table = Table::new(["KIND", "OBJECTS"]);
    for of in &start.counts {
        table.row(vec![of.kind.clone(), of.count.to_string()]);
    }
    out.table(&table)
}

fn total_objects(counts: &[KindCount]) -> u64 {
    counts.iter().fold(0, |sum, of| sum.saturating_add(of.count))
}

/// Runs `ctl cluster restore`.
pub(crate) async fn restore(args: RestoreArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let Some(path) = &args.key_file else {
        return Err(CtlError::Usage(
            "a backup is encrypted: pass its key with --key-file KEY".to_owned(),
        ));
    };
    let key = read_key(path, out)?;
    // The whole file is verified before any chunk is sent.
    let file = LocalCopy::fetch(&args.file)?;
    let checked = check::verify_file(file.path(), Some(&key))?;
    let volumes = args
        .volumes
        .map(|choice| Ok::<_, CtlError>((recorded_volumes(&checked)?, choice)));
    let (volumes, start) = (volumes.transpose()?, &checked.start);
    let mut operations = volumes.map_or_else(Vec::new, |(volumes, choice)| {
        volumes.operations(RestoreMode::IfEmpty, choice)
    });
    let included = match !operations.is_empty() && accepts_volume_restores(cluster).await? {
        true => operations.as_slice(),
        false => &[],
    };
    let (parts, stream) = mpsc::channel(PARTS_MAX);
    let stream = ReceiverStream::new(stream);
    let response = cluster.call_once(stream, async |mut api, stream| api.restore(stream).await);
    let (sent, response) = tokio::join!(send_backup(file.path(), &key, included, parts), response);
    sent?;
    let restored: RestoreResponse = response.map_err(|status| restore_error(cluster, status))?;
    out.line(format_args!(
        "cluster {} as of revision {} is restored: {} objects, at revision {} now",
        start.cluster_id,
        start.revision,
        total_objects(&restored.counts),
        restored.revision
    ))?;
    out.note("Join each node again with a new token and its old name; pods stay pending until then. Certificates of the old cluster are not valid in this one.");
    note_restore_hold(cluster, out).await;
    let Some((volumes, choice)) = volumes else {
        return Ok(());
    };
    volumes.note_exceptions(RestoreMode::IfEmpty, choice, out);
    let exception = match choice {
        SnapshotChoice::Recorded => "",
        SnapshotChoice::Latest => " unless a VolumeRestore below finds a later one",
    };
    for claim in &volumes.without_snapshot {
        out.note(format_args!(
            "warning: the backup records no snapshot of the claim {claim}, so its data is not restored{exception}"
        ));
    }
    let restored = if restored.volume_restores.is_empty() {
        // A cluster below schema level 21 has created none, and does not support optional restores.
        operations.retain(|restore| !volumes::is_optional(restore));
        follow::submit_each(cluster, operations, &args.wait, out)
            .await
            .map(drop)
    } else {
        follow::report(cluster, &restored.volume_restores, &args.wait, out).await
    };
    restored.inspect_err(|_| out.note("The cluster's objects are restored. `ctl get volumerestores -A` shows the volumes, and `ctl volume restore PVC` repeats one."))
}

/// The restore has succeeded, so a failed query is only a warning.
async fn note_restore_hold(cluster: &Cluster, out: &mut Output) {
    let is_held = |it: &Object| {
        model::object::meta(it)
            .annotations
            .contains_key(csi::RESTORE_HOLD_ANNOTATION)
    };
    let key = model::object::make_key(Kind::Namespace, "", csi::RESTORE_HOLD_NAMESPACE);
    match cluster.find(key).await {
        Ok(Some(namespace)) if is_held(&namespace) => out.note(format_args!(
            "Single-node CSI volumes are held, because the old cluster may still write to them: {}.",
            csi::restore_hold_instructions()
        )),
        Ok(_) => {}
        Err(error) => out.note(format_args!(
            "warning: cannot check whether CSI volumes are held: {error}"
        )),
    }
}

/// An older controller rejects `BackupEnd.volumeRestores` as an unknown field.
async fn accepts_volume_restores(cluster: &Cluster) -> Result<bool, CtlError> {
    let version = cluster
        .call(VersionRequest {}, async |mut api, request| {
            api.version(request).await
        })
        .await;
    let version = version.map_err(|status| cluster.convert_status(status))?;
    Ok(Feature::VolumeLineage.is_in(version.schema_level))
}

fn restore_error(cluster: &Cluster, status: Status) -> CtlError {
    match cluster.convert_status(status) {
        CtlError::Rejected(mut lines) => {
            lines.push(
                "nothing was restored, unless the connection was lost at the very end: check with `ctl get`"
                    .to_owned(),
            );
            CtlError::Rejected(lines)
        }
        other => other,
    }
}

/// Streams the backup. Returns `Ok` if the cluster stops reading, because the call's status then has the cause.
async fn send_backup(
    path: &Path,
    key: &Key,
    restores: &[Object],
    parts: mpsc::Sender<BackupPart>,
) -> Result<(), CtlError> {
    let mut reader = check::open(path, Some(key))?;
    let start: BackupStart = reader.start().clone();
    let send_part = async |part| parts.send(BackupPart { part: Some(part) }).await.is_ok();
    if !send_part(Part::Start(start)).await {
        return Ok(());
    }
    let mut count = 0;
    loop {
        let part = match reader.next_chunk() {
            Ok(Some(Chunk::Records(records))) => Part::Records(records),
            Ok(None) => Part::End(BackupEnd {
                parts: count,
                volume_restores: restores.to_vec(),
            }),
            Ok(Some(Chunk::Sealed)) => return Err(CtlError::rejected("the backup could not be decrypted")),
            Err(cause) => return Err(check::error_with_path(path, &cause.into())),
        };
        let ended = matches!(part, Part::End(_));
        if !send_part(part).await || ended {
            return Ok(());
        }
        count += 1;
    }
}
