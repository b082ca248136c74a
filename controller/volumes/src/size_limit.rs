//! The size limit of a volume while a move or a restore fills it.

use model::kinds::persistent_volume::node_name;
use proto::v1::PersistentVolume;
use state::State;
use state::kinds::storage::capacity_bytes;

/// Returns the limit for the volume that replaces `current`, or 0 for none. Data whose size was not enforced may exceed the claim, and
/// must still arrive on a disk with quotas. The node limits that volume afterwards if the data fits.
pub(crate) fn fill_limit(state: &State, current: &PersistentVolume) -> i64 {
    let uid = current.metadata.as_ref().map_or("", |meta| &meta.uid);
    let node = node_name(current).and_then(|name| state.node(name)?.status.as_ref());
    let is_enforced = node.is_some_and(|node| node.volumes.iter().any(|it| it.uid == uid && it.held));
    let is_used_directory = current.status.as_ref().is_some_and(|it| it.made && !it.image);
    match is_used_directory && !is_enforced {
        true => 0,
        false => capacity_bytes(current),
    }
}
