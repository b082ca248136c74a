//! Finds, lists and deletes snapshots.

use rpc::v1::{BackupJobResult, ForgetSnapshots, ResticSnapshot};
use rustic_core::jiff::Zoned;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use rustic_core::{LimitOption, PruneOptions};

use crate::error::Error;
use crate::lock::Mode;
use crate::repository::Repository;
use crate::store::Store;
use crate::tracker::Tracker;
use crate::{origin, retention};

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

/// Returns all snapshots, the oldest first. Unlike rustic's functions, it fails on an unreadable one.
pub(crate) fn read_all(repository: &Repository) -> Result<Vec<SnapshotFile>, Error> {
    let mut snapshots = Vec::new();
    for file in repository.rustic.stream_files::<SnapshotFile>()? {
        let (id, snapshot) = file?;
        snapshots.push(SnapshotFile { id, ..snapshot });
    }
    snapshots.sort();
    Ok(snapshots)
}

/// Returns the snapshot whose ID starts with `prefix`, or the newest one if `prefix` is empty.
pub(crate) fn find(repository: &Repository, prefix: &str) -> Result<SnapshotFile, Error> {
    let not_found = |id: &str| Error::NoSnapshot { id: id.to_owned() };
    if prefix.is_empty() {
        return read_all(repository)?.pop().ok_or_else(|| not_found("latest"));
    }
    let ids = repository.rustic.list::<SnapshotId>()?;
    let ids: Vec<_> = ids.filter(|id| id.to_hex().starts_with(prefix)).collect();
    let [id] = ids[..] else {
        return Err(not_found(prefix));
    };
    let snapshot: SnapshotFile = repository.rustic.get_file(&id)?;
    Ok(SnapshotFile { id, ..snapshot })
}

/// Lists the snapshots of the repositories at `depth` levels below `store`.
pub(crate) fn list(
    store: Store,
    depth: u32,
    password: &str,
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
            Ok(snapshots) => result.snapshots.extend(snapshots),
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
    let _lock = repository.lock(Mode::Exclusive)?;
    repository.tracker.begin_step("Pruning", 0);
    let expired = retention::select_expired(read_all(repository)?, rules, &Zoned::now())?;
    let ids: Vec<_> = expired.iter().map(|snapshot| snapshot.id).collect();
    repository.rustic.delete_snapshots(&ids)?;
    // This runs even if no snapshot has expired, because an earlier prune or backup may have been interrupted. The exclusive lock replaces
    // rustic's deletion in two phases, which restic does not understand.
    let options = PruneOptions::default()
        .instant_delete(true)
        .max_repack(LimitOption::Unlimited);
    repository
        .rustic
        .prune(&options, repository.rustic.prune_plan(&options)?)?;
    repository.backend.store.remove_partial_files()?;
    let reported = expired.iter().take(LISTED_MAX);
    Ok(BackupJobResult {
        snapshots: reported.map(|snapshot| describe(repository, snapshot)).collect(),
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

fn list_repository(store: &Store, password: &str) -> Result<Vec<ResticSnapshot>, Error> {
    // With a tracker of its own, the failure of this repository does not stop the listing.
    let tracker = Tracker::default();
    let list = || {
        let Some(repository) = Repository::open(store, password, &tracker)? else {
            return Ok(Vec::new());
        };
        let snapshots = read_all(&repository)?;
        Ok(snapshots
            .iter()
            .map(|snapshot| describe(&repository, snapshot))
            .collect())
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
