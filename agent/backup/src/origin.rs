//! Stores the origin of a snapshot in its tags.

use std::time::SystemTime;

use rpc::v1::SnapshotOrigin;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::SnapshotFile;

const LINEAGE_TAG: &str = "lineage=";
/// The value is in milliseconds since the Unix epoch.
const EMPTY_START_TAG: &str = "empty-start=";
const REQUESTER_TAG: &str = "requester=";
const NAMESPACE_TAG: &str = "namespace-uid=";
const CLUSTER_TAG: &str = "cluster-uid=";
/// The characters that are read of each value, which bounds the size of a listing.
const VALUE_CHARS_MAX: usize = 64;

pub(crate) fn to_tags(origin: &SnapshotOrigin) -> Vec<String> {
    let empty_start = origin
        .empty_start
        .as_ref()
        .map(|time| (i128::from(time.seconds) * 1000 + i128::from(time.nanos) / 1_000_000).to_string());
    let empty_start = empty_start.unwrap_or_default();
    [
        (LINEAGE_TAG, &origin.lineage),
        (EMPTY_START_TAG, &empty_start),
        (REQUESTER_TAG, &origin.requester),
        (NAMESPACE_TAG, &origin.namespace_uid),
        (CLUSTER_TAG, &origin.cluster_uid),
    ]
    .into_iter()
    .filter(|(_, value)| !value.is_empty())
    .map(|(tag, value)| format!("{tag}{value}"))
    .collect()
}

/// Returns `None` if the snapshot records no origin.
pub(crate) fn read(snapshot: &SnapshotFile) -> Option<SnapshotOrigin> {
    let value = |prefix: &str| -> String {
        let value = snapshot.tags.iter().find_map(|tag| tag.strip_prefix(prefix));
        value
            .unwrap_or_default()
            .chars()
            .filter(char::is_ascii_graphic)
            .take(VALUE_CHARS_MAX)
            .collect()
    };
    let milliseconds = value(EMPTY_START_TAG).parse().ok();
    let empty_start = milliseconds.and_then(|count| Timestamp::from_millisecond(count).ok());
    let origin = SnapshotOrigin {
        lineage: value(LINEAGE_TAG),
        empty_start: empty_start.map(|time| SystemTime::from(time).into()),
        requester: value(REQUESTER_TAG),
        namespace_uid: value(NAMESPACE_TAG),
        cluster_uid: value(CLUSTER_TAG),
    };
    (origin != SnapshotOrigin::default()).then_some(origin)
}

pub(crate) fn is_origin_tag(tag: &str) -> bool {
    [
        LINEAGE_TAG,
        EMPTY_START_TAG,
        REQUESTER_TAG,
        NAMESPACE_TAG,
        CLUSTER_TAG,
    ]
    .iter()
    .any(|prefix| tag.starts_with(prefix))
}
