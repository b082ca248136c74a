//! Remembers the content of a BackupRepository's location, so that a backup does not start a new restic repository below the mount point
//! of a missing disk. A changed location or a recreated BackupRepository starts without expectations. Pure.
//!
//! A node reports no repository ID for a directory on its own disk. Such a backup is evidence only for later backups on the same node.

use std::collections::BTreeSet;

use model::Kind;
use proto::v1::backup_repository_spec::Location;
use proto::v1::{BackupRepository, VolumeBackup, VolumeOperationStatus};
use state::key::ObjectKey;
use state::record::millis;
use state::{State, identity};

use super::repository::Repository;

/// The evidence of earlier backups to a location.
#[derive(Default)]
pub(super) struct KnownLocation {
    pub(super) id: String,
    pub(super) is_used: bool,
    /// The ID of the claim's restic repository; empty if it is unknown.
    pub(super) repository_id: String,
    /// Whether the claim, and not only an earlier one with its name, has a backup in the location.
    pub(super) has_backup: bool,
    /// The directories that the node has written those backups to.
    pub(super) directory_ids: BTreeSet<String>,
}

impl KnownLocation {
    /// Returns the evidence for the next backup of a claim. The newest successful VolumeBackup of an existing claim never expires.
    pub(super) fn find(state: &State, key: &ObjectKey, namespace: &str, claim: &str, node: &str) -> Self {
        let Some(repository) = state.find_typed::<BackupRepository>(key.namespace(), key.name()) else {
            return Self::default();
        };
        let id = location_id(repository);
        let backups = state
            .entries(Kind::VolumeBackup, Some(namespace), None)
            .filter_map(|(_, record)| {
                let backup = record.typed::<VolumeBackup>()?;
                let (spec, status) = (backup.spec.as_ref()?, backup.status.as_ref()?);
                (spec.claim_name == claim && status.location_id == id).then_some(status)
            });
        let backups = Vec::from_iter(backups);
        let meta = state
            .claim(namespace, claim)
            .and_then(|claim| claim.metadata.as_ref());
        let created_ms = millis(meta.and_then(|meta| meta.creation_timestamp.as_ref()));
        let mut own = backups
            .iter()
            .filter(|status| millis(status.start_time.as_ref()) >= created_ms);
        // Nodes from one machine image have directories with the same ID.
        let local = own
            .clone()
            .filter(|status| status.node == node && !status.directory_id.is_empty());
        let identified = backups.iter().filter(|status| !status.repository_id.is_empty());
        let newest = identified.max_by_key(|status| millis(status.start_time.as_ref()));
        Self {
            id,
            has_backup: own.next().is_some(),
            directory_ids: local.map(|status| status.directory_id.clone()).collect(),
            is_used: is_used(state, key, repository, Some(node)),
            repository_id: newest.map_or("", |status| &status.repository_id).to_owned(),
        }
    }
}

/// Identifies a BackupRepository together with its current location.
pub(super) fn location_id(repository: &BackupRepository) -> String {
    let uid = repository.metadata.as_ref().map_or("", |meta| &meta.uid);
    let location = match repository.spec.as_ref().and_then(|spec| spec.location.as_ref()) {
        Some(Location::S3(bucket)) => bucket.url.as_str(),
        Some(Location::Directory(path)) => path.as_str(),
        None => "",
    };
    identity::uid(&["location", uid, location])
}

/// Whether the repository's current location has a snapshot that `node` must find; without a node, one that every node must find.
pub(super) fn is_used(
    state: &State,
    key: &ObjectKey,
    repository: &BackupRepository,
    node: Option<&str>,
) -> bool {
    let id = location_id(repository);
    if repository
        .status
        .as_ref()
        .is_some_and(|status| status.used_location_id == id)
    {
        return true;
    }
    // A backup below schema level 21 records no location. It used the current one if the BackupRepository has never changed.
    let is_unchanged_since = |status: &VolumeOperationStatus| {
        repository.metadata.as_ref().is_some_and(|meta| {
            meta.generation <= 1
                && millis(meta.creation_timestamp.as_ref()) < millis(status.start_time.as_ref())
        })
    };
    state
        .entries(Kind::VolumeBackup, None, None)
        .any(|(backup, record)| {
            let Some(VolumeBackup {
                spec: Some(spec),
                status: Some(status),
                ..
            }) = record.typed()
            else {
                return false;
            };
            if status.repository_id.is_empty() && node != Some(&status.node) {
                return false;
            }
            match status.location_id.as_str() {
                "" => {
                    !status.snapshot.is_empty()
                        && is_unchanged_since(status)
                        && Repository::resolve(state, backup.namespace(), &spec.repository)
                            .is_ok_and(|it| it.key == key)
                }
                recorded => recorded == id,
            }
        })
}
