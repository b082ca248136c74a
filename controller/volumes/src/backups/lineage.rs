//! The lineage of a volume, and the default snapshot of a restore. Pure.
//!
//! All claims that have had one name share a restic repository, so its snapshots can come from unrelated volumes. A *lineage* is one
//! history of data, in which each snapshot supersedes the earlier ones.
//!
//! A move keeps the lineage. Provisioning, an import and a restore start a new one. A restore cannot continue a lineage, because another
//! disk or repository may have later snapshots of it. The volume instead records its *ancestors*: the snapshots up to the restored one.

use model::kinds::volume_operations::short_id;
use proto::v1::{LineageSpan, PersistentVolume, PersistentVolumeClaim};
use rpc::v1::{ResticSnapshot, SnapshotOrigin};
use state::record::millis;
use state::{State, identity};

/// The age from which a recreated volume counts as the intended successor of the earlier one. A loss of data is noticed before that.
const ESTABLISHED_MS: i64 = 30 * 24 * 60 * 60 * 1000;
/// The most lineages that a volume records as ancestors. The snapshots of earlier ones do not expire.
const ANCESTORS_MAX: usize = 16;
/// The prefixes of tags with a snapshot's origin. An agent below schema level 21 lists them as ordinary tags, but only the first three
/// in alphabetical order.
const ORIGIN_TAGS: [&str; 2] = ["cluster-uid=", "lineage="];

/// Returns the origin of a volume's snapshots, without a requester.
pub(super) fn volume_origin(volume: &PersistentVolume) -> SnapshotOrigin {
    let mut origin = SnapshotOrigin {
        lineage: volume
            .status
            .as_ref()
            .map_or("", |status| &status.lineage)
            .to_owned(),
        ..SnapshotOrigin::default()
    };
    // A move changes the volume's uid, but keeps its name and creation time.
    if origin.lineage.is_empty()
        && let Some(meta) = &volume.metadata
    {
        let created = millis(meta.creation_timestamp.as_ref()).to_string();
        origin.lineage = identity::uid(&["lineage", &meta.name, &created]);
        origin.empty_start = meta.creation_timestamp;
    }
    origin
}

/// Returns the snapshot to restore if the user names none, or the reason why the user must choose. `snapshots` has the oldest first.
pub(super) fn default_snapshot(snapshots: &[ResticSnapshot]) -> Result<Option<&ResticSnapshot>, String> {
    if snapshots
        .iter()
        .flat_map(|it| &it.tags)
        .any(|tag| ORIGIN_TAGS.iter().any(|prefix| tag.starts_with(prefix)))
    {
        return Err("the node's agent cannot distinguish the volumes of the snapshots: upgrade it, or pass --snapshot".to_owned());
    }
    // Only a snapshot with a lineage is certain to record its number of files.
    let has_files = |snapshot: &&ResticSnapshot| snapshot.files > 0 || lineage(snapshot).is_empty();
    let Some(last_filled) = snapshots.iter().rfind(has_files) else {
        return Ok(snapshots.last());
    };
    let newest = last_of_lineage(snapshots, last_filled);
    if !has_files(&newest) {
        return Err(format!(
            "the volume was empty at its last backup, so nothing was restored: pass `--snapshot {}` for its last files, or `--snapshot {}` \
             for the empty volume",
            short_id(&last_filled.id),
            short_id(&newest.id)
        ));
    }
    let Some(start) = newest.origin.as_ref().and_then(|origin| origin.empty_start) else {
        return Ok(Some(newest));
    };
    let start_ms = millis(Some(&start));
    // A snapshot without a lineage is from the same volume if that existed already.
    let other = snapshots
        .iter()
        .filter(has_files)
        .rfind(|it| lineage(it) != lineage(newest));
    let predecessor = other.filter(|it| !lineage(it).is_empty() || millis(it.time.as_ref()) < start_ms);
    match predecessor {
        Some(earlier) if millis(newest.time.as_ref()).saturating_sub(start_ms) < ESTABLISHED_MS => {
            Err(format!(
                "the claim was recreated with an empty volume, so nothing was restored: pass `--snapshot {}` for the last data of the \
             earlier volume, or `--snapshot {}` for that of the new one",
                short_id(&last_of_lineage(snapshots, earlier).id),
                short_id(&newest.id)
            ))
        }
        _ => Ok(Some(newest)),
    }
}

/// Returns the snapshots outside its own lineage that the data of a claim supersedes.
pub(super) fn ancestors(state: &State, claim: &PersistentVolumeClaim) -> Vec<LineageSpan> {
    let Some(volume) = state.bound_volume(claim) else {
        return Vec::new();
    };
    if let Some(status) = volume.status.as_ref().filter(|status| !status.lineage.is_empty()) {
        return status.ancestors.clone();
    }
    // A snapshot from before schema level 21 has no lineage. It is from this volume if both the claim and the volume existed.
    let created = [&claim.metadata, &volume.metadata].into_iter().flatten();
    let start = created.map(|meta| millis(meta.creation_timestamp.as_ref())).max();
    Vec::from_iter(start.map(|start_milliseconds| LineageSpan {
        lineage: String::new(),
        start_milliseconds,
        end_milliseconds: i64::MAX,
    }))
}

/// Returns the ancestors that a claim has after a restore of its own snapshot with this ID or prefix.
pub(super) fn ancestors_after_restore(
    state: &State,
    claim: &PersistentVolumeClaim,
    snapshots: &[ResticSnapshot],
    id: &str,
) -> Vec<LineageSpan> {
    // A user who returns to an older snapshot may be searching for intact data, and need the neighbouring ones too.
    let restored = snapshots.iter().find(|it| it.id.starts_with(id));
    let Some(restored) = restored.filter(|it| last_of_lineage(snapshots, it).id == it.id) else {
        return Vec::new();
    };
    let (lineage, time) = (lineage(restored), millis(restored.time.as_ref()));
    let mut spans = ancestors(state, claim);
    let is_own = state
        .bound_volume(claim)
        .is_some_and(|volume| volume_origin(volume).lineage == lineage);
    if !is_own {
        spans.retain(|span| lineage.is_empty() && span.lineage.is_empty());
    }
    for span in &mut spans {
        span.end_milliseconds = span.end_milliseconds.min(time);
    }
    if !lineage.is_empty() {
        let parent = LineageSpan {
            lineage: lineage.to_owned(),
            start_milliseconds: 0,
            end_milliseconds: time,
        };
        spans.insert(0, parent);
    }
    spans.truncate(ANCESTORS_MAX);
    spans
}

fn last_of_lineage<'a>(snapshots: &'a [ResticSnapshot], member: &'a ResticSnapshot) -> &'a ResticSnapshot {
    snapshots
        .iter()
        .rfind(|it| lineage(it) == lineage(member))
        .unwrap_or(member)
}

fn lineage(snapshot: &ResticSnapshot) -> &str {
    snapshot.origin.as_ref().map_or("", |origin| &origin.lineage)
}

#[cfg(test)]
mod tests {
    use state::record::timestamp;

    use super::*;

    /// Each snapshot has its day, its lineage, the day on which that started empty, and its number of files. Its ID is its day.
    fn choose(snapshots: &[(i64, &str, Option<i64>, u64)]) -> Result<String, String> {
        let time = |day: i64| timestamp(day * 24 * 60 * 60 * 1000);
        let snapshots =
            Vec::from_iter(
                snapshots
                    .iter()
                    .map(|&(day, lineage, start, files)| ResticSnapshot {
                        id: day.to_string(),
                        time: Some(time(day)),
                        files,
                        origin: (!lineage.is_empty()).then(|| SnapshotOrigin {
                            lineage: lineage.to_owned(),
                            empty_start: start.map(time),
                            ..SnapshotOrigin::default()
                        }),
                        ..ResticSnapshot::default()
                    }),
            );
        default_snapshot(&snapshots).map(|chosen| chosen.unwrap().id.clone())
    }

    #[test]
    fn truncated_origin_from_an_older_agent_gives_no_default() {
        let snapshot = ResticSnapshot {
            tags: ["cluster", "cluster-uid=a", "empty-start=1"]
                .map(str::to_owned)
                .into(),
            ..ResticSnapshot::default()
        };
        assert!(default_snapshot(&[snapshot]).unwrap_err().contains("--snapshot"));
    }

    #[test]
    fn recreated_volume_is_not_the_default_until_it_is_established() {
        for lost in [(2, "a", Some(1), 9), (2, "", None, 0)] {
            assert_eq!(choose(&[lost, (99, "b", Some(3), 0)]).unwrap(), "2");
            let refusal = choose(&[lost, (4, "b", Some(3), 1)]).unwrap_err();
            assert!(refusal.contains("`--snapshot 2` for the last data"), "{refusal}");
            assert_eq!(choose(&[lost, (33, "b", Some(3), 1)]).unwrap(), "33");
        }
    }

    #[test]
    fn emptied_volume_has_no_default() {
        let refusal = choose(&[(2, "a", Some(1), 9), (4, "a", Some(1), 0)]).unwrap_err();
        assert!(refusal.contains("`--snapshot 2` for its last files"), "{refusal}");
    }

    #[test]
    fn newest_snapshot_is_the_default_if_no_volume_was_lost() {
        let upgraded = [(2, "", None, 9), (4, "a", Some(1), 9)];
        let restored = [(2, "a", Some(1), 9), (4, "b", None, 9)];
        let never_filled = [(2, "a", Some(1), 0), (4, "b", Some(3), 0)];
        let by_restic = [(2, "a", Some(1), 9), (4, "", None, 0)];
        for snapshots in [upgraded, restored, never_filled, by_restic] {
            assert_eq!(choose(&snapshots).unwrap(), "4", "{snapshots:?}");
        }
    }
}
