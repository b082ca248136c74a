//! Aborts the volume replacements that have outlived their operation or their claim.
//!
//! An abort releases the claim's pods and orders the deletion of the staged copy. It is derived only from the state, so operations need no
//! finalizer and no cleanup of their own.

use std::sync::Arc;
use std::time::Duration;

use leader::Write;
use proto::state::v1::operation::Operation as Op;
use state::State;
use state::kinds::storage::replacement::StagedVolume;
use state::record::Record;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::queue;

/// The shortest time between two scans. It bounds their cost in a busy cluster, and adds to the downtime of a failed operation.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two scans while a volume is staged: deadlines pass without a change of the state.
const DEADLINE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until `changed` closes.
pub(crate) async fn sweep(cluster: Arc<dyn Cluster>, mut changed: watch::Receiver<()>) {
    loop {
        let (aborts, is_idle) = {
            let state = cluster.state();
            (
                aborts(&state, cluster.now_ms()),
                state.staged_volumes().next().is_none(),
            )
        };
        for abort in aborts {
            if let Err(cause) = cluster.commit(Write::unconditional([abort])).await {
                tracing::warn!(
                    cause = cause.0,
                    "an abandoned volume was not removed; trying again"
                );
                sleep(DEADLINE_INTERVAL).await;
            }
        }
        sleep(SCAN_INTERVAL).await;
        let received = match is_idle {
            true => changed.changed().await,
            false => timeout(DEADLINE_INTERVAL, changed.changed())
                .await
                .unwrap_or(Ok(())),
        };
        if received.is_err() {
            return;
        }
    }
}

/// Returns an abort for each abandoned replacement.
pub(crate) fn aborts(state: &State, now_ms: i64) -> Vec<Op> {
    let abandoned = state
        .staged_volumes()
        .filter(|staged| !is_needed(state, staged, now_ms));
    abandoned.map(|staged| staged.replacement().abort()).collect()
}

fn is_needed(state: &State, staged: &StagedVolume<'_>, now_ms: i64) -> bool {
    let live = |uid: &str| {
        let record = state.records().get(state.object_key_by_uid(uid)?);
        record.filter(|record| !record.is_terminating())
    };
    let has_owner = match (staged.expires_ms, live(staged.operation_uid)) {
        (Some(expires), _) => now_ms <= expires,
        (None, Some(Record::Whole(operation))) => !queue::phase(operation).is_finished(),
        (None, Some(Record::Pod(_)) | None) => false,
    };
    has_owner && !staged.is_terminating && live(staged.claim_uid).is_some()
}
