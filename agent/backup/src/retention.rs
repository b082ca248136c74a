//! Selects the snapshots that a retention expires. Pure.
//!
//! A backup competes only with the snapshots that have its tag, lineage and requester, as `restic forget` groups snapshots by host and
//! path. So neither another volume nor another user can displace a snapshot.

use rpc::v1::{ForgetSnapshots, SnapshotOrigin};
use rustic_core::KeepOptions;
use rustic_core::jiff::Zoned;
use rustic_core::repofile::SnapshotFile;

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
    let own = series(rules.origin.clone());
    snapshots.retain(|snapshot| series(origin::read(snapshot)) == own);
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

fn series(origin: Option<SnapshotOrigin>) -> Option<(String, String)> {
    origin.map(|origin| (origin.lineage, origin.requester))
}

fn has_files(snapshot: &SnapshotFile) -> bool {
    snapshot
        .summary
        .as_ref()
        .is_none_or(|summary| summary.total_files_processed > 0)
}

#[cfg(test)]
mod tests {
    use rustic_core::jiff::Timestamp;
    use rustic_core::jiff::tz::TimeZone;

    use super::*;

    /// Applies `keepLast: 1` for the last of these lineages, requesters and numbers of files. Returns the expired positions.
    fn expire(snapshots: &[(&str, &str, u64)]) -> Vec<i64> {
        let mut rules = ForgetSnapshots {
            tag: "manual".to_owned(),
            keep_last: 1,
            ..ForgetSnapshots::default()
        };
        let mut stored = Vec::new();
        for (second, &(lineage, requester, files)) in (0..).zip(snapshots) {
            let origin = SnapshotOrigin {
                lineage: lineage.to_owned(),
                requester: requester.to_owned(),
                empty_start: None,
                ..SnapshotOrigin::default()
            };
            let mut snapshot = SnapshotFile {
                time: Timestamp::from_second(second).unwrap().to_zoned(TimeZone::UTC),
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
    fn last_snapshot_with_files_outlives_empty_ones() {
        assert_eq!(expire(&[1, 1, 0, 0].map(|files| ("a", "admin", files))), [0, 2]);
    }
}
