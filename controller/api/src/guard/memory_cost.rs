//! Accounts for the memory that a call needs, before the call allocates it (see [`rpc::load`]).

use model::encoding::json_size::{JsonSize, NODES_MAX};
use model::object;
use rpc::load::{self, COST_PER_REQUEST_BYTE, COST_PER_STORED_BYTE, LIGHT_BYTES_MAX, ThreadFuture};
use rpc::v1::ApplyItem;
use tonic::Status;

use super::buffer_quota::Charge;
use super::wire::{self, MethodInfo};
use crate::{RESPONSE_BYTES_MAX, Service};

/// The memory of a call in progress, beside its message. Counting it limits the number of a user's concurrent calls.
const CALL_BYTES: usize = 4 << 10;
/// The memory of each key and value in the manifest of an apply: its parsed copies and its field set.
const MANIFEST_NODE_BYTES: usize = 400;

/// The blocking thread pool, or its substitute in the simulation.
pub(crate) struct Threads;

impl load::Threads for Threads {
    fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ThreadFuture<T> {
        Box::pin(host::blocking(work))
    }
}

/// Accounts for the memory of decoding a request body. An expensive request waits for a share of the memory quota. A cheap one is added to
/// `held`, the request's charge against the user's `BufferQuota`.
pub(crate) async fn reserve_for_body(
    input: &MethodInfo,
    body: &[u8],
    held: &mut Charge,
) -> Result<(), Status> {
    let copies = body.len() * COST_PER_REQUEST_BYTE;
    if copies > LIGHT_BYTES_MAX {
        load::leave_serving_thread().await;
    }
    let decoded = wire::decoded_size(input, body)?;
    match copies + decoded {
        ..=LIGHT_BYTES_MAX => held.add(CALL_BYTES + decoded),
        cost => load::reserve(cost).await,
    }
}

impl Service {
    /// Accounts for the stored objects that an apply names. Each is copied, merged and returned, however short its manifest is.
    pub(crate) async fn reserve_for_stored(&self, items: &[ApplyItem]) -> Result<(), Status> {
        let state = self.node.local_state();
        let objects = items.iter().filter_map(|item| item.object.as_ref());
        let keys = objects
            .filter(|object| object::try_kind(object).is_some())
            .map(object::key);
        let mut bytes = 0;
        for key in keys {
            bytes += state.stored(&key).map_or(0, |stored| stored.encoded_bytes());
            if bytes > RESPONSE_BYTES_MAX {
                return Err(Status::invalid_argument(format!(
                    "the existing objects of this request have more than {} MiB together; split it",
                    RESPONSE_BYTES_MAX >> 20
                )));
            }
        }
        drop(state);
        // Admission parses one manifest at a time, and rejects a larger one before parsing it.
        let nodes = items
            .iter()
            .map(|item| JsonSize::from_text(item.manifest.as_bytes()).nodes);
        let nodes = nodes.max().unwrap_or(0).min(NODES_MAX);
        load::reserve(bytes * COST_PER_STORED_BYTE + nodes * MANIFEST_NODE_BYTES).await
    }
}
