//! Monitors a member's disk, compacts its log, and transfers leadership when the disk is nearly full.
//!
//! The leader queries the other voters for their disks. `reachability` uses the same responses, so that idle members wake no more often.

use std::sync::{Arc, Weak};
use std::time::Duration;

use base::error_chain;
use identity::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use rpc::v1::ProgressReply;
use tokio::time::Instant;

use crate::forward::reachability;
use crate::log;
use crate::members::MemberInfo;
use crate::node::{Inner, Node};
use crate::store::{Dir, SpaceTracker};
use crate::types::LogId;

/// The check interval for a disk with enough free space.
const INTERVAL: Duration = Duration::from_secs(2);
/// The check interval for a disk that a busy log could fill soon.
const INTERVAL_LOW_SPACE: Duration = Duration::from_millis(200);
const LOW_SPACE_BYTES: u64 = 1 << 30;
/// How often an idle member checks its log's length and the other members' disks. Each such check wakes all members.
const INTERVAL_IDLE: Duration = Duration::from_secs(30);
/// A log with more segments (1 GiB) is compacted, regardless of its number of entries.
const SEGMENTS_MAX: usize = 64;

/// Checks the disk periodically until the member is dropped, so that a full disk is noticed before a write fails.
pub(crate) async fn watch<D: Dir>(member: Weak<Inner<D>>) {
    let mut pause = INTERVAL_LOW_SPACE;
    let mut asked = None;
    // The last log index and the time of the last check that found no problem.
    let mut last_healthy: Option<(Option<u64>, Instant)> = None;
    loop {
        tokio::time::sleep(pause).await;
        let Some(inner) = member.upgrade() else { return };
        check_free_space(&inner.disk_space, &inner.directory, inner.id);
        let near = inner.disk_space.free() < LOW_SPACE_BYTES;
        pause = if near { INTERVAL_LOW_SPACE } else { INTERVAL };
        if inner.snapshots.is_rebuild_possible()
            && let Err(cause) = inner.raft.trigger().snapshot().await
        {
            tracing::warn!(error = %cause, "failed to trigger the deferred snapshot");
        }
        let has_room = inner.disk_space.nearly_full(inner.id).is_none();
        let end = inner.raft.metrics().borrow_watched().last_log_index;
        if last_healthy.is_some_and(|(then, at)| then == end && at.elapsed() < INTERVAL_IDLE) && has_room {
            continue;
        }
        let mut is_done = compact_log(&inner, &mut asked).await;
        let node = Node { inner };
        let leads = node.leadership().borrow().is_me;
        let full = match leads {
            true => {
                let voters = node.query_voters().await;
                is_done &= !reachability::resign_if_unreachable(&node, &voters).await;
                check_voter_disks(&node, &voters).await
            }
            false => None,
        };
        last_healthy = (is_done && full.is_none()).then(|| (end, Instant::now()));
        node.inner.full_majority.store(full.map(Arc::new));
    }
}

/// Compacts the log if it is long or the disk is nearly full. openraft retains a number of entries for lagging members, and entries of
/// several megabytes could fill the disk permanently.
///
/// `asked` is the newest segment and the snapshot at the time of the last snapshot request. Another request is useful only after either has
/// changed. Returns whether the log is short enough.
async fn compact_log<D: Dir>(inner: &Inner<D>, asked: &mut Option<(u64, Option<LogId>)>) -> bool {
    let segments = match log::segments(&inner.directory) {
        Ok(segments) => segments,
        Err(cause) => {
            tracing::warn!(error = %error_chain(&cause), "failed to list the log's segments");
            return false;
        }
    };
    let nearly_full = inner.disk_space.nearly_full(inner.id).is_some();
    let newest = match segments[..] {
        [_, .., newest] if nearly_full || segments.len() > SEGMENTS_MAX => newest,
        _ => return true, // no need to compact, or only the active segment exists
    };
    let (applied, snapshot, purged) = {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied, metrics.snapshot, metrics.purged)
    };
    let results = if purged < snapshot {
        // openraft limits the index to the snapshot's end, and retries a purge that it had postponed for a lagging member.
        inner.raft.trigger().purge_log(u64::MAX).await
    } else if applied > snapshot && *asked != Some((newest, snapshot)) && inner.snapshots.has_space() {
        *asked = Some((newest, snapshot));
        inner.raft.trigger().snapshot().await
    } else {
        return false;
    };
    if let Err(cause) = results {
        tracing::warn!(error = %cause, "failed to compact the log");
    }
    false
}

/// Transfers leadership to a voter with free space if this member has none. Returns the error for writes if a majority has none.
async fn check_voter_disks<D: Dir>(
    node: &Node<D>,
    voters: &[(MemberInfo, Option<ProgressReply>)],
) -> Option<String> {
    let results = Vec::from_iter(
        voters
            .iter()
            .map(|(voter, progress)| (voter, progress.as_ref().map(|it| it.nearly_full))),
    );
    let full: Vec<&str> = results
        .iter()
        .filter(|(_, full)| *full == Some(true))
        .map(|(voter, _)| voter.member.name.as_str())
        .collect();
    if node.nearly_full().is_some() {
        let with_room = results.iter().filter(|(_, full)| *full == Some(false));
        for (voter, _) in with_room {
            match node.transfer_leadership(voter.id).await {
                Ok(()) => {
                    tracing::info!(
                        to = voter.id,
                        "transferred leadership to a member with free disk space"
                    );
                    break;
                }
                Err(cause) => tracing::warn!(to = voter.id, error = %cause, "failed to transfer leadership"),
            }
        }
    }
    (full.len() * 2 >= voters.len()).then(|| {
        let names = full.join(", ");
        format!(
            "the disks of most controllers are nearly full ({names}): writes resume when they have free space"
        )
    })
}

/// Checks the disk once, and logs a change of its condition.
pub(crate) fn check_free_space(watched: &SpaceTracker, log: &impl Dir, member: MemberId) {
    let directory = log.display();
    let space = match log.space() {
        Ok(space) => space,
        Err(cause) => {
            tracing::warn!(directory, error = %cause, "failed to read the disk's free space");
            return;
        }
    };
    if watched.record(space) {
        match watched.nearly_full(member) {
            Some(full) => tracing::error!(directory, "{full}"),
            None => tracing::info!(
                directory,
                "the disk has free space again: this member accepts writes"
            ),
        }
    }
}

#[cfg(test)]
mod tests;
