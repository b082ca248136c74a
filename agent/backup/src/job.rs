//! Executes a job in the current process.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use agent_transfer::tree::{Origin, Writer};
use rpc::v1::backup_job::Action;
use rpc::v1::{BackupJobResult, SnapshotQuery, SnapshotVerification};

use crate::create::{self, Pods, Volume};
use crate::error::Error;
use crate::password::Password;
use crate::protocol::Start;
use crate::repository::Repository;
use crate::store::{Directory, Medium, Store};
use crate::tracker::Tracker;
use crate::{repair, restore, snapshots, verify};

/// Returns the job's result or its first failure.
pub(crate) fn execute(
    start: &Start,
    directory: Option<Directory>,
    pods: &dyn Pods,
    tracker: &Tracker,
) -> Result<BackupJobResult, Error> {
    tracker.begin_step("Opening", 0);
    dispatch(start, directory, pods, tracker).map_err(|error| tracker.fail(error))
}

fn dispatch(
    start: &Start,
    directory: Option<Directory>,
    pods: &dyn Pods,
    tracker: &Tracker,
) -> Result<BackupJobResult, Error> {
    let parts = start
        .job
        .as_ref()
        .and_then(|job| job.repository.as_ref().zip(job.action.as_ref()));
    let (location, action) =
        parts.ok_or_else(|| Error::invalid("it lacks a repository or a known action"))?;
    let (store, password) = (Store::open(location, directory)?, &Password::new(location)?);
    let open = || {
        let path = store.path.clone();
        Repository::open(&store, password, tracker)?.ok_or(Error::NoRepository { path })
    };
    match action {
        Action::Create(request) => {
            let volume = Volume {
                root: open_directory(&start.volume)?.into(),
                scratch: Path::new(&start.scratch),
                reserved_bytes: start.reserved_bytes,
                pods,
            };
            let medium = store.find_medium(volume.scratch)?;
            let repository = Repository::open_or_create(&store, password, request, medium, tracker)?;
            let mut result =
                repair::repair_on_failure(&repository, |attempt| create::create(attempt, request, &volume))?;
            result.directory_id = store.directory_id();
            if medium == Medium::NodeDisk {
                // Each node has a directory of its own, so the claim's next backup may find another repository or none.
                result.repository_id.clear();
            }
            Ok(result)
        }
        Action::Restore(request) => {
            let (repository, query) = (open()?, request.snapshot.clone().unwrap_or_default());
            if start.volume.is_empty() {
                let (snapshot, _) = snapshots::find(&repository, &query.id)?;
                return Ok(snapshots::result(
                    &repository,
                    &snapshot,
                    "an earlier attempt restored the files".to_owned(),
                ));
            }
            let writer = Writer::new(open_directory(&start.volume)?.as_fd(), Origin::User)?;
            read(&repository, &query, &request.path, Some(writer))
        }
        Action::Verify(query) => read(&open()?, query, "", None),
        Action::List(listing) => snapshots::list(store.clone(), listing.depth, password, tracker),
        Action::Forget(rules) => snapshots::forget(&open()?, rules),
        Action::RequireEmpty(_) => Err(Error::invalid("the agent itself checks volumes")),
    }
}

fn read(
    repository: &Repository,
    query: &SnapshotQuery,
    directory: &str,
    writer: Option<Writer>,
) -> Result<BackupJobResult, Error> {
    let result = repository.read_locked(|| {
        let (snapshot, warning) = snapshots::find(repository, &query.id)?;
        let summary = restore::read_snapshot(repository, &snapshot, directory, writer)?;
        Ok((snapshot, summary, warning))
    });
    if matches!(result, Err(Error::Damaged { .. })) {
        verify::record_damage(repository);
    }
    let (snapshot, mut summary, warning) = result?;
    summary.extend(warning.map(|warning| format!("; a newer snapshot may exist, because {warning}")));
    let bytes = repository.tracker.progress().bytes_done;
    Ok(BackupJobResult {
        verification: Some(SnapshotVerification {
            bytes_read: bytes,
            bytes_total: bytes,
        }),
        ..snapshots::result(repository, &snapshot, summary)
    })
}

fn open_directory(path: &str) -> Result<OwnedFd, Error> {
    Ok(File::open(path)
        .map_err(|error| Error::file("open", "the volume".as_ref(), error))?
        .into())
}
