//! Reconstructs the response to an apply from the reply that the state stored. This works because uids and generated names derive from the
//! request ID.

use std::collections::BTreeMap;

use model::{Kind, default, name, object};
use proto::state::v1::{Applied, Key};
use proto::v1::Object;
use rpc::v1::{ApplyItem, ApplyResult};
use sha2::{Digest, Sha256};
use state::State;
use state::node_view::slices::SliceGenerator;

/// Returns the uid of the object that this item of this request creates.
pub fn derive_uid(request: &str, item: usize) -> String {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest("uid", request, item, 0)[..16]);
    name::uid(bytes)
}

/// Returns the suffix of a generated name for this item. `round` counts the attempts to find a free name.
pub fn derive_name_suffix(request: &str, item: usize, round: u32) -> [u8; name::SUFFIX_LEN] {
    let mut bytes = [0; name::SUFFIX_LEN];
    let length = bytes.len();
    bytes.copy_from_slice(&digest("name", request, item, round)[..length]);
    bytes
}

fn digest(what: &str, request: &str, item: usize, round: u32) -> [u8; 32] {
    let mut hasher = Sha256::new();
    hasher.update(what.as_bytes());
    hasher.update((request.len() as u64).to_be_bytes());
    hasher.update(request.as_bytes());
    hasher.update((item as u64).to_be_bytes());
    hasher.update(round.to_be_bytes());
    hasher.finalize().into()
}

/// Returns the outcome of each item from the objects that the request wrote. An object with a uid of this request was created, any other
/// was configured, an unwritten one is unchanged, and a deleted one was pruned.
pub fn results_from_reply(
    state: &State,
    items: &[ApplyItem],
    request: &str,
    applied: Applied,
) -> Vec<ApplyResult> {
    let (mut by_uid, mut by_key) = (BTreeMap::new(), BTreeMap::new());
    for (index, object) in applied.objects.iter().enumerate() {
        let meta = object::meta(object);
        by_uid.insert(meta.uid.as_str(), index);
        by_key.insert(object_id(object), index);
    }
    let find = |(item, given): (usize, &ApplyItem)| {
        if let Some(created) = by_uid.get(derive_uid(request, item).as_str()) {
            return Some((*created, "created"));
        }
        Some((*by_key.get(&object_id(given.object.as_ref()?))?, "configured"))
    };
    let found: Vec<_> = items.iter().enumerate().map(find).collect();
    let mut written: Vec<Option<Object>> = applied.objects.into_iter().map(Some).collect();
    let result = |(given, found): (&ApplyItem, Option<(usize, &str)>)| {
        let (object, outcome) = match (found, given.object.as_ref().and_then(object_id)) {
            (Some((index, outcome)), _) => (written[index].take(), outcome),
            (None, Some((kind, namespace, name))) => (
                read_back(state, &object::make_key(kind, namespace, name)),
                "unchanged",
            ),
            (None, None) => (None, ""),
        };
        let outcome = outcome.to_owned();
        ApplyResult { object, outcome }
    };
    let pruned = applied.deleted.iter().filter_map(|key| {
        let kind = Kind::parse(&key.kind).ok()?;
        Some(ApplyResult {
            object: Some(object::with_key(kind, &key.namespace, &key.name)),
            outcome: "pruned".to_owned(),
        })
    });
    items.iter().zip(found).map(result).chain(pruned).collect()
}

/// Returns the stored object, or the generated Endpoints that have replaced written ones.
pub(crate) fn read_back(state: &State, key: &Key) -> Option<Object> {
    match key.kind == Kind::Endpoints.as_str() {
        true => SliceGenerator {
            state,
            controllers: &[],
        }
        .get(Kind::Endpoints, key),
        false => state.get(key),
    }
}

/// Returns the kind, the defaulted namespace and the name of an object.
fn object_id(object: &Object) -> Option<(Kind, &str, &str)> {
    let (kind, meta) = (object::try_kind(object)?, object::meta(object));
    let namespace = match meta.namespace.as_str() {
        _ if !kind.namespaced() => "",
        "" => default::NAMESPACE,
        namespace => namespace,
    };
    Some((kind, namespace, &meta.name))
}
