//! Looks at a member's disk, and gives the lead away when it is nearly full.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::log;
use super::node::{Inner, Node};
use super::types::{LogId, MemberId};
use crate::store::{Dir, Watched};

/// How often a disk with room is looked at.
const INTERVAL: Duration = Duration::from_secs(2);
/// Likewise one that a busy log could fill meanwhile.
const INTERVAL_NEAR: Duration = Duration::from_millis(200);
const NEAR_BYTES: u64 = 1 << 30;
/// While nothing is written only so often the log's length is looked at, and others are asked about their disks: it wakes all of them.
const INTERVAL_IDLE: Duration = Duration::from_secs(30);
/// A log of more segments is made shorter, however few entries it has: a gibibyte of them.
const SEGMENTS_MAX: usize = 64;

/// Looks again and again, as long as there is the member: before a write finds the disk full.
pub(super) async fn watch<D: Dir>(member: Weak<Inner<D>>) {
    let mut pause = INTERVAL_NEAR;
    let mut asked = None;
    // Where the log ended when all was looked at and well, and when.
    let mut well: Option<(Option<u64>, Instant)> = None;
    loop {
        tokio::time::sleep(pause).await;
        let Some(inner) = member.upgrade() else { return };
        look(&inner.room, &inner.directory, inner.id);
        let near = inner.room.free() < NEAR_BYTES;
        pause = if near { INTERVAL_NEAR } else { INTERVAL };
        if inner.snapshots.has_room_again()
            && let Err(cause) = inner.raft.trigger().snapshot().await
        {
            tracing::warn!(error = %cause, "failed to ask for the snapshot that was put off");
        }
        let has_room = inner.room.nearly_full(inner.id).is_none();
        let end = inner.raft.metrics().borrow_watched().last_log_index;
        if well.is_some_and(|(then, at)| then == end && at.elapsed() < INTERVAL_IDLE) && has_room {
            continue;
        }
        let is_done = shorten(&inner, &mut asked).await;
        let node = Node { inner };
        let leads = node.leadership().borrow().is_me;
        let full = match leads {
            true => lead(&node).await,
            false => None,
        };
        well = (is_done && full.is_none()).then(|| (end, Instant::now()));
        node.inner.full_majority.store(full.map(Arc::new));
    }
}

/// Makes the log shorter when it is long, or the disk nearly full. The library counts entries, and each may have megabytes: what it
/// keeps of them for members that lag could take all of the disk, and that would never end.
///
/// `asked`: the newest segment and the snapshot that there were when one was asked for. Another one gains something only when
/// either has changed. Whether the log is as short as it needs to be.
async fn shorten<D: Dir>(inner: &Inner<D>, asked: &mut Option<(u64, Option<LogId>)>) -> bool {
    let segments = match log::segments(&inner.directory) {
        Ok(segments) => segments,
        Err(cause) => {
            tracing::warn!(error = %crate::chain(&cause), "failed to see how long the log is");
            return false;
        }
    };
    let nearly_full = inner.room.nearly_full(inner.id).is_some();
    let newest = match segments[..] {
        [_, .., newest] if nearly_full || segments.len() > SEGMENTS_MAX => newest,
        _ => return true, // the last one stays: it is written to
    };
    let (applied, snapshot, purged) = {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied, metrics.snapshot, metrics.purged)
    };
    let told = if purged < snapshot {
        // Beyond the snapshot: the library takes its end, and tries again what it had put off for a member that lags.
        inner.raft.trigger().purge_log(u64::MAX).await
    } else if applied > snapshot && *asked != Some((newest, snapshot)) && inner.snapshots.has_room() {
        *asked = Some((newest, snapshot));
        inner.raft.trigger().snapshot().await
    } else {
        return false;
    };
    if let Err(cause) = told {
        tracing::warn!(error = %cause, "failed to have the log made shorter");
    }
    false
}

/// Gives the lead to a voter with room, if this member has none. Why nothing can be written, when most have none.
async fn lead<D: Dir>(node: &Node<D>) -> Option<String> {
    let voters: Vec<_> = node.members().into_iter().filter(|info| info.voter).collect();
    let asked = voters.iter().map(|voter| async move {
        let progress = node.progress_of(voter.id).await;
        (voter, progress.map(|there| there.nearly_full))
    });
    let told = join_all(asked).await;
    let full: Vec<&str> = told
        .iter()
        .filter(|(_, full)| *full == Some(true))
        .map(|(voter, _)| voter.member.name.as_str())
        .collect();
    if node.nearly_full().is_some() {
        let with_room = told.iter().filter(|(_, full)| *full == Some(false));
        for (voter, _) in with_room {
            match node.transfer_leadership(voter.id).await {
                Ok(()) => {
                    tracing::info!(to = voter.id, "gave the lead to a member whose disk has room");
                    break;
                }
                Err(cause) => tracing::warn!(to = voter.id, error = %cause, "failed to give the lead away"),
            }
        }
    }
    (full.len() * 2 >= voters.len()).then(|| {
        let names = full.join(", ");
        format!("the disks of most controllers are nearly full ({names}): nothing is written before they have room")
    })
}

/// One look; what it finds is said when it is news.
pub(super) fn look(watched: &Watched, log: &impl Dir, member: MemberId) {
    let directory = log.display();
    let room = match log.room() {
        Ok(room) => room,
        Err(cause) => {
            tracing::warn!(directory, error = %cause, "failed to see what is free of the disk");
            return;
        }
    };
    if watched.saw(room) {
        match watched.nearly_full(member) {
            Some(full) => tracing::error!(directory, "{full}"),
            None => tracing::info!(directory, "the disk has room again: this member takes writes"),
        }
    }
}
