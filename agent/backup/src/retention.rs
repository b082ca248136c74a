//! Selects the snapshots that a retention expires. Pure.

use rpc::v1::ForgetSnapshots;
use rustic_core::KeepOptions;
use rustic_core::jiff::Zoned;
use rustic_core::repofile::SnapshotFile;

use crate::error::Error;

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
    let verdicts = keep.apply(snapshots, now)?.into_iter().rev();
    Ok(verdicts
        .filter(|verdict| !verdict.keep)
        .map(|verdict| verdict.snapshot)
        .collect())
}
