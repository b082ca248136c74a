//! Finds, lists and deletes snapshots.

use rpc::v1::{BackupJobResult, ForgetSnapshots, ResticSnapshot};
use rustic_core::FileType;
use rustic_core::jiff::Zoned;
use rustic_core::repofile::{SnapshotFile, SnapshotId};

use crate::backend::file_name;
use crate::error::Error;
use crate::lock::Mode;
use crate::password::Password;
use crate::repository::Repository;
use crate::store::Store;
use crate::tracker::Tracker;
use crate::{origin, prune, retention};

/// The start of the tag with a snapshot's consistency.
pub(crate) const CONSISTENCY_TAG: &str = "consistency=";
/// The start of the tag with the UID of the operation that created a snapshot.
pub(crate) const OPERATION_TAG: &str = "operation=";
/// The snapshots in a result, which must fit into one gRPC message of 4 MiB.
const LISTED_MAX: usize = 10_000;
/// The repositories of one listing. Opening one takes about half a second.
const REPOSITORIES_MAX: u64 = 1_000;
/// The directory levels between a location and its repositories: NAMESPACE/CLAIM.
const DEPTH_MAX: u32 = 2;
/// The reported tags of a snapshot, and the characters of each.
const TAGS_MAX: usize = 3;
const TAG_CHARS_MAX: usize = 64;

/// The snapshots of a repository.
pub(crate) struct Snapshots {
    /// The oldest first.
    pub(crate) intact: Vec<SnapshotFile>,
    damaged: usize,
    /// Set if any snapshot file is damaged.
    pub(crate) warning: Option<String>,
}

pub(crate) fn read_all(repository: &Repository) -> Result<Snapshots, Error> {
    let (files, damaged) = repository.read_all_json::<SnapshotFile>(FileType::Snapshot)?;
    let mut intact = Vec::from_iter(files.into_iter().map(|(id, snapshot)| SnapshotFile {
        id: id.into(),
        ..snapshot
    }));
    intact.sort();
    let warning = damaged.first().map(|id| {
        let (path, name) = (&repository.backend.store.path, file_name(FileType::Snapshot, id));
        format!("the file {path}/{name} is damaged: replace it from a copy, or delete it")
    });
    Ok(Snapshots {
        intact,
        damaged: damaged.len(),
        warning,
    })
}

/// Returns the snapshot whose ID starts with `prefix`. If `prefix` is empty, returns the newest intact one, and a warning about damaged ones.
pub(crate) fn find(repository: &Repository, prefix: &str) -> Result<(SnapshotFile, Option<String>), Error> {
    let not_found = |id: &str| Error::NoSnapshot { id: id.to_owned() };
    if prefix.is_empty() {
        let mut snapshots = read_all(repository)?;
        return match snapshots.intact.pop() {
            Some(newest) => Ok((newest, snapshots.warning)),
            None => Err(snapshots
                .warning
                .map_or_else(|| not_found("latest"), Error::damaged)),
        };
    }
    let ids = repository.rustic.list::<SnapshotId>()?;
    let ids: Vec<_> = ids.filter(|id| id.to_hex().starts_with(prefix)).collect();
    let [id] = ids[..] else {
        return Err(not_found(prefix));
    };
    let snapshot: SnapshotFile = repository.read_json(FileType::Snapshot, &id)?;
    Ok((SnapshotFile { id, ..snapshot }, None))
}

/// Lists the snapshots of the repositories at `depth` levels below `store`.
pub(crate) fn list(
    store: Store,
    depth: u32,
    password: &Password,
    tracker: &Tracker,
) -> Result<BackupJobResult, Error> {
    let mut stores = vec![store];
    for _ in 0..depth.min(DEPTH_MAX) {
        let mut children = Vec::new();
        for store in &stores {
            children.extend(store.children()?);
            Error::check_limit(
                children.len() as u64,
                REPOSITORIES_MAX,
                "repositories in one listing",
            )?;
        }
        stores = children;
    }
    let mut result = BackupJobResult::default();
    let mut skipped = Vec::new();
    for store in stores {
        tracker.check()?;
        match list_repository(&store, password) {
            Ok(listed) => {
                result.snapshots.extend(listed.snapshots);
                result.unreadable_snapshots = result
                    .unreadable_snapshots
                    .saturating_add(listed.unreadable_snapshots);
                if result.summary.is_empty() {
                    result.summary = listed.summary;
                }
            }
            // One repository must not hide the others.
            Err(error @ (Error::Password | Error::Damaged { .. })) if depth > 0 => {
                skipped.push(error.clone());
                result.summary = format!(
                    "the list omits {} repositories, such as {}: {error}",
                    skipped.len(),
                    store.path
                );
            }
            Err(error) => return Err(error),
        }
        Error::check_limit(
            result.snapshots.len() as u64,
            LISTED_MAX as u64,
            "snapshots in one listing",
        )?;
    }
    match skipped.pop() {
        Some(error) if result.snapshots.is_empty() => Err(error),
        _ => Ok(result),
    }
}

/// Deletes the snapshots that no rule keeps, and then the unused data.
pub(crate) fn forget(repository: &Repository, rules: &ForgetSnapshots) -> Result<BackupJobResult, Error> {
    let _lock = match repository.lock(Mode::Exclusive) {
        // The holder may be a long restore or a dead host. Neither is a reason to fail the backup.
        Err(Error::Locked { holder }) => {
            let summary = format!(
                "the next backup applies the retention, because the repository is locked by {holder}"
            );
            return Ok(BackupJobResult {
                summary,
                ..BackupJobResult::default()
            });
        }
        lock => lock?,
    };
    repository.tracker.begin_step("Pruning", 0);
    let expired = retention::select_expired(read_all(repository)?.intact, rules, &Zoned::now())?;
    let ids: Vec<_> = expired.iter().map(|snapshot| snapshot.id).collect();
    repository.rustic.delete_snapshots(&ids)?;
    // This runs even if no snapshot has expired, because an earlier prune or backup may have been interrupted.
    let warning = prune::prune(repository)?;
    let reported = expired.iter().take(LISTED_MAX);
    Ok(BackupJobResult {
        snapshots: reported.map(|snapshot| describe(repository, snapshot)).collect(),
        summary: warning.unwrap_or_default(),
        ..BackupJobResult::default()
    })
}

/// Returns the result of a job that concerns one snapshot.
pub(crate) fn result(repository: &Repository, snapshot: &SnapshotFile, summary: String) -> BackupJobResult {
    BackupJobResult {
        snapshots: vec![describe(repository, snapshot)],
        summary,
        repository_id: repository.id(),
        ..BackupJobResult::default()
    }
}

fn list_repository(store: &Store, password: &Password) -> Result<BackupJobResult, Error> {
    // With a tracker of its own, the failure of this repository does not stop the listing.
    let tracker = Tracker::default();
    let list = || {
        let Some(repository) = Repository::open(store, password, &tracker)? else {
            return Ok(BackupJobResult::default());
        };
        let snapshots = read_all(&repository)?;
        // An empty list would mean that the claim has no backup, and that it may start empty.
        if let (Some(warning), []) = (&snapshots.warning, &snapshots.intact[..]) {
            return Err(Error::damaged(warning));
        }
        Ok(BackupJobResult {
            snapshots: snapshots
                .intact
                .iter()
                .map(|snapshot| describe(&repository, snapshot))
                .collect(),
            unreadable_snapshots: u32::try_from(snapshots.damaged).unwrap_or(u32::MAX),
            summary: snapshots.warning.unwrap_or_default(),
            ..BackupJobResult::default()
        })
    };
    list().map_err(|error| tracker.fail(error))
}

fn describe(repository: &Repository, snapshot: &SnapshotFile) -> ResticSnapshot {
    let printable = |text: &str| {
        text.chars()
            .filter(|one| !one.is_control())
            .take(TAG_CHARS_MAX)
            .collect()
    };
    let is_internal = |tag: &str| tag.starts_with(CONSISTENCY_TAG) || tag.starts_with(OPERATION_TAG);
    let tags = snapshot
        .tags
        .iter()
        .filter(|tag| !is_internal(tag) && !origin::is_origin_tag(tag));
    let consistency = snapshot
        .tags
        .iter()
        .find_map(|tag| tag.strip_prefix(CONSISTENCY_TAG));
    let summary = snapshot.summary.clone().unwrap_or_default();
    ResticSnapshot {
        id: snapshot.id.to_hex().as_str().to_owned(),
        time: Some(std::time::SystemTime::from(snapshot.time.timestamp()).into()),
        tags: tags.take(TAGS_MAX).map(|tag| printable(tag)).collect(),
        consistency: printable(consistency.unwrap_or_default()),
        files: summary.total_files_processed,
        bytes: summary.total_bytes_processed,
        bytes_added: summary.data_added_packed,
        path: repository.backend.store.path.clone(),
        origin: origin::read(snapshot),
    }
}
