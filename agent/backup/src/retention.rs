//! Selects the snapshots that a retention expires. Pure.
//!
//! A backup competes only with the snapshots that have its tag, lineage and requester, as `restic forget` groups snapshots by host and
//! path. So neither another volume nor another user can displace a snapshot. The ancestors of a volume count as its lineage.

use rpc::v1::ForgetSnapshots;
use rustic_core::KeepOptions;
use rustic_core::jiff::Zoned;
use rustic_core::repofile::SnapshotFile;

use crate::create::HOSTNAME;
use crate::error::Error;
use crate::origin;

/// Returns the snapshots that no rule keeps, the oldest first.
pub(crate) fn select_expired(
    mut snapshots: Vec<SnapshotFile>,
    rules: &ForgetSnapshots,
    now: &Zoned,
) -> Result<Vec<SnapshotFile>, Error> {
    let count = |count: u32| (count > 0).then(|| i32::try_from(count).unwrap_or(i32::MAX));
    let counts = [
        rules.keep_last,
        rules.keep_hourly,
        rules.keep_daily,
        rules.keep_weekly,
        rules.keep_monthly,
    ];
    let [last, hourly, daily, weekly, monthly] = counts.map(count);
    if counts == [0; 5] {
        return Err(Error::invalid("the retention keeps no snapshot"));
    }
    let keep = KeepOptions::default()
        .keep_last(last)
        .keep_hourly(hourly)
        .keep_daily(daily);
    let keep = keep.keep_weekly(weekly).keep_monthly(monthly);

    // A snapshot from a node with a wrong clock must not displace the one that was just written.
    snapshots.retain(|snapshot| snapshot.tags.contains(&rules.tag) && snapshot.time <= *now);
    snapshots.retain(|snapshot| is_superseded(snapshot, rules));
    // The backups of a volume that has lost its files must not displace the last copy of them.
    let last_filled = snapshots
        .iter()
        .filter(|snapshot| has_files(snapshot))
        .map(|snapshot| snapshot.time.timestamp())
        .max();
    let verdicts = keep.apply(snapshots, now)?.into_iter().rev();
    Ok(verdicts
        .filter(|verdict| !verdict.keep && Some(verdict.snapshot.time.timestamp()) != last_filled)
        .map(|verdict| verdict.snapshot)
        .collect())
}

fn is_superseded(snapshot: &SnapshotFile, rules: &ForgetSnapshots) -> bool {
    let time = snapshot.time.timestamp().as_millisecond();
    let is_ancestor = |lineage: &str| {
        let mut spans = rules.ancestors.iter();
        spans.any(|span| {
            span.lineage == lineage && (span.start_milliseconds..=span.end_milliseconds).contains(&time)
        })
    };
    match (origin::read(snapshot), &rules.origin) {
        (Some(its), Some(own)) => {
            // A restored cluster may have a stale copy of the volume that the lost cluster has backed up.
            let is_own = its.lineage == own.lineage && its.cluster_uid == own.cluster_uid;
            its.requester == own.requester && (is_own || is_ancestor(&its.lineage))
        }
        (None, Some(_)) => snapshot.hostname == HOSTNAME && is_ancestor(""),
        // A controller below schema level 21 sends no origin.
        (its, None) => its.is_none(),
    }
}

fn has_files(snapshot: &SnapshotFile) -> bool {
    snapshot
        .summary
        .as_ref()
        .is_none_or(|summary| summary.total_files_processed > 0)
}

#[cfg(test)]
mod tests {
    use rpc::v1::SnapshotOrigin;
    use rustic_core::jiff::Timestamp;
    use rustic_core::jiff::tz::TimeZone;

    use super::*;

    /// Applies `keepLast: 1` for the last of these lineages, requesters and numbers of files. Returns the expired positions.
    fn expire(snapshots: &[(&str, &str, u64)]) -> Vec<i64> {
        expire_with(snapshots, &[])
    }

    /// Each ancestor has its lineage, and its first and last position. The requester `restic` stands for a snapshot of stock restic.
    fn expire_with(snapshots: &[(&str, &str, u64)], ancestors: &[(&str, i64, i64)]) -> Vec<i64> {
        let mut rules = ForgetSnapshots {
            tag: "manual".to_owned(),
            keep_last: 1,
            ..ForgetSnapshots::default()
        };
        rules.ancestors.resize_with(ancestors.len(), Default::default);
        for (span, (lineage, first, last)) in rules.ancestors.iter_mut().zip(ancestors) {
            (*lineage).clone_into(&mut span.lineage);
            (span.start_milliseconds, span.end_milliseconds) = (first * 1000, last * 1000);
        }
        let mut stored = Vec::new();
        for (second, &(lineage, requester, files)) in (0..).zip(snapshots) {
            let (lineage, cluster) = lineage.split_once('@').unwrap_or((lineage, ""));
            let origin = SnapshotOrigin {
                cluster_uid: cluster.to_owned(),
                lineage: lineage.to_owned(),
                requester: requester.replace("restic", ""),
                ..SnapshotOrigin::default()
            };
            let mut snapshot = SnapshotFile {
                time: Timestamp::from_second(second).unwrap().to_zoned(TimeZone::UTC),
                hostname: if requester == "restic" { "laptop" } else { HOSTNAME }.to_owned(),
                ..SnapshotFile::default()
            };
            snapshot.summary.get_or_insert_default().total_files_processed = files;
            for tag in origin::to_tags(&origin).into_iter().chain([rules.tag.clone()]) {
                snapshot.tags.add(tag);
            }
            rules.origin = origin::read(&snapshot);
            stored.push(snapshot);
        }
        let expired = select_expired(stored, &rules, &Zoned::now()).unwrap();
        expired.iter().map(|it| it.time.timestamp().as_second()).collect()
    }

    #[test]
    fn backup_expires_only_its_own_lineage_and_requester() {
        let (unknown, own) = (("", "", 1), ("new", "tenant", 1));
        assert_eq!(
            expire(&[unknown, ("lost", "tenant", 1), ("new", "admin", 1), own, own]),
            [3]
        );
        assert_eq!(expire(&[own, unknown, unknown]), [1]);
    }

    #[test]
    fn ancestors_expire_only_within_their_period() {
        let (old, new, unknown) = (("old", "admin", 1), ("new", "admin", 1), ("", "", 1));
        assert_eq!(
            expire_with(&[old, ("old", "tenant", 1), old, old, new], &[("old", 0, 2)]),
            [0, 2]
        );
        assert_eq!(
            expire_with(&[unknown, unknown, ("", "restic", 1), new], &[("", 1, 9)]),
            [1]
        );
    }

    #[test]
    fn restored_cluster_keeps_the_snapshots_of_the_lost_one() {
        assert_eq!(
            expire(&["a@lost", "a@new", "a@new"].map(|it| (it, "admin", 1))),
            [1]
        );
    }

    #[test]
    fn last_snapshot_with_files_outlives_empty_ones() {
        assert_eq!(expire(&[1, 1, 0, 0].map(|files| ("a", "admin", files))), [0, 2]);
    }
}
