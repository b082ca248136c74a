//! The pages of a list, and a way for the gRPC API to return their objects by reference.
//!
//! A page of 10,000 pods would otherwise be copied, encoded and decoded as a whole before its conversion begins. A reference becomes an
//! object only while it is converted, so one object at a time is in memory.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use http::Extensions;
use proto::Message;
use proto::v1::Object;
use rpc::load;
use rpc::v1::ListResponse;
use serde_json::{Value, json};

/// A request extension, which a remote client cannot set. The `List` call may put the objects here instead of into its response.
#[derive(Clone, Default)]
pub struct PageSlot(Arc<Mutex<Vec<PageItem>>>);

/// One object of a page.
pub struct PageItem {
    /// The approximate size of the encoded object.
    pub bytes: usize,
    /// Returns a copy of the object.
    pub load: Box<dyn FnOnce() -> Object + Send>,
}

/// A response of the `List` call.
pub(crate) struct Page {
    pub(super) items: Vec<PageItem>,
    /// The rest of the response.
    pub(super) position: ListResponse,
    /// The response counts against its caller's limit for unread responses for as long as its extensions exist.
    pub(super) charge: Extensions,
}

impl PageSlot {
    /// Stores the objects of the page.
    pub fn put(&self, items: Vec<PageItem>) {
        *self.lock() = items;
    }

    /// Returns the approximate size of the encoded objects.
    pub fn bytes(&self) -> usize {
        self.lock().iter().map(|item| item.bytes).sum()
    }

    pub(super) fn take(&self) -> Vec<PageItem> {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<PageItem>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Object> for PageItem {
    fn from(object: Object) -> Self {
        Self {
            bytes: object.encoded_len(),
            load: Box::new(move || object),
        }
    }
}

impl From<tonic::Response<ListResponse>> for Page {
    fn from(response: tonic::Response<ListResponse>) -> Self {
        let (_, mut position, charge) = response.into_parts();
        let objects = std::mem::take(&mut position.items);
        Self {
            items: objects.into_iter().map(PageItem::from).collect(),
            position,
            charge,
        }
    }
}

/// Returns the `ListMeta` of a page.
pub(super) fn list_metadata(page: &ListResponse) -> Value {
    let mut metadata = json!({ "resourceVersion": page.revision.to_string() });
    if !page.r#continue.is_empty() {
        metadata["continue"] = page.r#continue.as_str().into();
    }
    if let Some(remaining) = page.remaining {
        metadata["remainingItemCount"] = remaining.into();
    }
    metadata
}

/// Keeps `charge` alive until the last of the chunks is sent.
pub(super) fn hold_until_all_sent(chunks: &mut [Bytes], charge: impl Send + 'static) {
    if let Some(last) = chunks.last_mut() {
        *last = load::hold_until_sent(std::mem::take(last), charge);
    }
}
