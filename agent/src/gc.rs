//! Garbage collection: unused images when the disk fills up, and the logs of deleted pods.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base::error_chain;
use proto::v1::PodStatus;

use crate::pod_manager::PodManager;
use agent_image::ImageError;

/// Time between two collections, as in the kubelet.
const INTERVAL: Duration = Duration::from_secs(300);
/// Image removal starts at the first disk usage and stops at the second, in percent (the kubelet's
/// `imageGCHighThresholdPercent` and `imageGCLowThresholdPercent`).
const DISK_HIGH: u8 = 85;
const DISK_LOW: u8 = 80;
/// Least age of an image before it is removed (the kubelet's `imageMinimumGCAge`). A new image may have been imported for a pod
/// that does not exist yet.
const IMAGE_AGE_MIN_MS: i64 = 120_000;
/// How long the logs of a deleted pod are kept for troubleshooting.
const LOG_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The total size limit for the logs of deleted pods. The oldest logs are removed first.
const LOG_BYTES_MAX: u64 = 1 << 30;
/// Deepest directory of logs that is counted: POD/CONTAINER/FILE.
const LOG_DEPTH_MAX: usize = 4;

/// Collects garbage now and at every interval, until the task is dropped.
pub(crate) async fn run(store: Arc<agent_image::Store>, logs_dir: PathBuf, pods: Arc<PodManager>) {
    loop {
        let (store, logs_dir, pods) = (store.clone(), logs_dir.clone(), pods.clone());
        let work = tokio::task::spawn_blocking(move || {
            if let Err(error) = collect_images(&store, &pods) {
                let cause = error_chain(&error);
                tracing::warn!(cause, "failed to remove unused images");
            }
            let known = pods.uids().into_iter().collect();
            if let Err(error) = collect_logs(&logs_dir, &known, SystemTime::now()) {
                tracing::warn!(%error, "failed to remove the logs of deleted pods");
            }
        });
        if let Err(error) = work.await {
            tracing::error!(%error, "garbage collection failed");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn collect_images(store: &agent_image::Store, pods: &PodManager) -> Result<(), ImageError> {
    store.remove_stale_downloads()?;
    if store.disk_used_percent()? < DISK_HIGH {
        return Ok(());
    }
    remove_images(store, pods, || Ok(store.disk_used_percent()? <= DISK_LOW))?;
    if store.disk_used_percent()? >= DISK_HIGH {
        tracing::warn!(
            "disk usage is still above {DISK_HIGH} percent: all remaining images are in use or new"
        );
    }
    Ok(())
}

/// Removes unused images one by one, until `is_enough` returns true.
pub(crate) fn remove_images(
    store: &agent_image::Store,
    pods: &PodManager,
    is_enough: impl Fn() -> Result<bool, ImageError>,
) -> Result<(), ImageError> {
    let Some(statuses) = pods.statuses() else {
        return Ok(()); // the agent has just started
    };
    // Identify used images by digest, because a tag may have moved since the container started.
    let mut used: BTreeSet<String> = statuses.iter().flat_map(used_image_digests).collect();
    used.extend(crate::pod::image_volume_digests(
        &pods.node().settings.pods_dir(),
    )?);
    for pod in pods.desired() {
        for reference in pod.spec.iter().flat_map(model::pod_spec::image::references) {
            // A damaged image is pulled again, and must not prevent the removal of other images.
            let image = store.resolve(reference).ok().flatten();
            used.extend(image.map(|image| image.digest));
        }
    }
    let now = jiff::Timestamp::now().as_millisecond();
    for reference in store.unused(&used) {
        if is_enough()? {
            return Ok(());
        }
        let image = store.resolve(&reference).ok().flatten();
        if image.is_some_and(|image| is_too_new_to_remove(image.created_ms, now)) {
            continue;
        }
        tracing::info!(reference, "the disk is filling up: removing an unused image");
        store.remove(&reference)?;
    }
    Ok(())
}

/// Whether an image is too new to remove. A creation time in the future means that the clock was set back, so it is not new.
fn is_too_new_to_remove(created_ms: i64, now_ms: i64) -> bool {
    (0..IMAGE_AGE_MIN_MS).contains(&now_ms.saturating_sub(created_ms))
}

/// Returns the digests of the images that a pod's containers run or have run.
fn used_image_digests(status: &PodStatus) -> impl Iterator<Item = String> {
    let init = status.init_container_statuses.iter();
    let all = init.chain(&status.container_statuses);
    all.filter_map(|status| digest_of(&status.image_id))
}

/// Extracts `sha256:...` from an image id such as `NAME@sha256:...`.
fn digest_of(image_id: &str) -> Option<String> {
    image_id
        .find("sha256:")
        .and_then(|at| image_id.get(at..))
        .map(str::to_owned)
}

/// One pod's logs.
#[derive(Debug, PartialEq, Eq)]
struct PodLogs {
    path: PathBuf,
    changed: SystemTime,
    bytes: u64,
}

fn collect_logs(directory: &Path, known: &BTreeSet<String>, now: SystemTime) -> io::Result<()> {
    for path in select_expired_logs(list_unneeded_logs(directory, |uid| known.contains(uid))?, now) {
        tracing::debug!(path = %path.display(), "removing the logs of a deleted pod");
        fs::remove_dir_all(&path)?;
    }
    Ok(())
}

/// Removes the logs that are not needed, the oldest first, until `is_enough` returns true.
pub(crate) fn remove_logs(
    directory: &Path,
    is_needed: impl Fn(&str) -> bool,
    is_enough: impl Fn() -> bool,
) -> io::Result<()> {
    let mut logs = list_unneeded_logs(directory, is_needed)?;
    logs.sort_by_key(|log| log.changed);
    for log in logs.iter().take_while(|_| !is_enough()) {
        tracing::info!(path = %log.path.display(), "the disk is filling up: removing the logs of a terminated pod");
        fs::remove_dir_all(&log.path)?;
    }
    Ok(())
}

fn list_unneeded_logs(directory: &Path, is_needed: impl Fn(&str) -> bool) -> io::Result<Vec<PodLogs>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut logs = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let uid = name
            .to_str()
            .and_then(|name| name.rsplit_once('_'))
            .map(|(_, uid)| uid);
        // Entries with other names do not belong to the agent.
        if uid.is_none_or(&is_needed) {
            continue;
        }
        let (changed, bytes) = measure(&entry.path(), 0)?;
        let path = entry.path();
        logs.push(PodLogs { path, changed, bytes });
    }
    Ok(logs)
}

/// Returns the logs that are too old, or are the oldest beyond the size limit. Pure.
fn select_expired_logs(mut logs: Vec<PodLogs>, now: SystemTime) -> Vec<PathBuf> {
    logs.sort_by_key(|log| std::cmp::Reverse(log.changed));
    let mut bytes: u64 = 0;
    let mut paths = Vec::new();
    for log in logs {
        bytes = bytes.saturating_add(log.bytes);
        let age = now.duration_since(log.changed).unwrap_or_default();
        if age > LOG_AGE_MAX || bytes > LOG_BYTES_MAX {
            paths.push(log.path);
        }
    }
    paths
}

/// Returns the latest modification time and the total size of a directory tree.
fn measure(path: &Path, depth: usize) -> io::Result<(SystemTime, u64)> {
    let meta = fs::symlink_metadata(path)?;
    let (mut changed, mut bytes) = (meta.modified()?, meta.len());
    if meta.is_dir() && depth < LOG_DEPTH_MAX {
        for entry in fs::read_dir(path)? {
            let below = measure(&entry?.path(), depth + 1)?;
            changed = changed.max(below.0);
            bytes = bytes.saturating_add(below.1);
        }
    }
    Ok((changed, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::ContainerStatus;

    #[test]
    fn logs_beyond_the_age_or_size_limit_are_removed() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10_000_000);
        let log = |name: &str, hours: u64, bytes: u64| PodLogs {
            path: name.into(),
            changed: now - Duration::from_secs(hours * 3600),
            bytes,
        };
        let half = LOG_BYTES_MAX / 2;
        let gone = select_expired_logs(
            vec![
                log("old", 25, 1),
                log("c", 3, half),
                log("a", 1, half),
                log("b", 2, half),
            ],
            now,
        );
        assert_eq!(gone, [PathBuf::from("c"), PathBuf::from("old")]);
        assert!(select_expired_logs(vec![log("a", 23, half)], now).is_empty());
    }

    #[test]
    fn logs_of_known_pods_and_foreign_entries_are_kept() {
        let top = tempfile::tempdir().unwrap();
        for name in ["default_web_uid-1/main", "default_web_uid-2/main", "not ours"] {
            fs::create_dir_all(top.path().join(name)).unwrap();
        }
        let known = ["uid-1".to_owned()].into();
        let later = SystemTime::now() + 2 * LOG_AGE_MAX;
        collect_logs(top.path(), &known, later).unwrap();
        let left: BTreeSet<_> = fs::read_dir(top.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        assert_eq!(
            left,
            ["default_web_uid-1".to_owned(), "not ours".to_owned()].into()
        );
        collect_logs(&top.path().join("absent"), &known, later).unwrap();
    }

    #[test]
    fn image_is_new_only_within_the_minimum_age() {
        assert!(
            is_too_new_to_remove(1_000, 1_000) && is_too_new_to_remove(1_000, 1_000 + IMAGE_AGE_MIN_MS - 1)
        );
        assert!(!is_too_new_to_remove(1_000, 1_000 + IMAGE_AGE_MIN_MS) && !is_too_new_to_remove(1_000, 999));
    }

    #[test]
    fn digests_are_found_in_image_ids() {
        assert_eq!(digest_of("hello@sha256:ab").as_deref(), Some("sha256:ab"));
        assert_eq!(digest_of("hello"), None);
        let of = |image_id: &str| ContainerStatus {
            image_id: image_id.to_owned(),
            ..ContainerStatus::default()
        };
        let status = PodStatus {
            init_container_statuses: vec![of("first@sha256:1")],
            container_statuses: vec![of("main@sha256:2"), of("")],
            ..PodStatus::default()
        };
        let found: Vec<String> = used_image_digests(&status).collect();
        assert_eq!(found, ["sha256:1", "sha256:2"], "also those of init containers");
    }
}
