//! Converts large objects to JSON or protobuf on the blocking thread pool, a few at a time.

use std::sync::Arc;

use bytes::Bytes;
use proto::v1::Object;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::PageItem;

/// Objects of up to this encoded size are converted on the serving thread.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent conversions. The JSON tree of one custom resource can take 50 times its stored size.
const CONVERSIONS_MAX: usize = 2;
/// The most bytes that all protobuf lists together may buffer before their last page.
const BUFFER_BYTES_MAX: usize = 128 << 20;
/// The output for a page is split into chunks of about this size. One growing buffer would be copied several times, and none of it could be
/// freed before all of it is sent.
const CHUNK_BYTES: usize = 256 << 10;

/// Appends the converted form of an object.
pub(crate) type Append = Arc<dyn Fn(Object, &mut Vec<u8>) -> Result<(), Status> + Send + Sync>;

/// Runs conversions and limits how many run concurrently. Clones share the limits.
#[derive(Clone)]
pub(crate) struct Converter {
    conversions: Arc<Semaphore>,
    buffer_bytes: Arc<Semaphore>,
}

impl Default for Converter {
    fn default() -> Self {
        Self {
            conversions: Arc::new(Semaphore::new(CONVERSIONS_MAX)),
            buffer_bytes: Arc::new(Semaphore::new(BUFFER_BYTES_MAX)),
        }
    }
}

impl Converter {
    /// Runs the conversion of objects whose encoded size is `bytes`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        convert: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= INLINE_BYTES_MAX {
            return Ok(convert());
        }
        // The conversion continues if the client disconnects, so the blocking task holds the permit.
        let permit = self.conversions.clone().acquire_owned().await;
        let converted = tokio::task::spawn_blocking(move || (convert(), permit)).await;
        let failed = |cause| Status::internal(format!("cannot convert objects: {cause}"));
        converted.map(|(result, _permit)| result).map_err(failed)
    }

    /// Returns the output of `append` for all items, in chunks that are not empty. The two halves of a large page are converted concurrently.
    pub(crate) async fn convert_all(
        &self,
        mut items: Vec<PageItem>,
        append: Append,
    ) -> Result<Vec<Bytes>, Status> {
        let bytes: usize = items.iter().map(|item| item.bytes).sum();
        let second_half = items.split_off(items.len() / 2);
        let [first, second] = [items, second_half].map(|half| {
            let append = append.clone();
            self.run(bytes, move || convert_in_chunks(half, &append))
        });
        let (first, second) = tokio::try_join!(first, second)?;
        let mut all = first?;
        all.append(&mut second?);
        Ok(all)
    }

    /// Reserves memory for a buffered page, if it is available now.
    pub(crate) fn try_reserve_buffer(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).ok()?;
        self.buffer_bytes.clone().try_acquire_many_owned(bytes).ok()
    }
}

fn convert_in_chunks(items: Vec<PageItem>, append: &Append) -> Result<Vec<Bytes>, Status> {
    let (mut chunks, mut buffer) = (Vec::new(), Vec::new());
    let mut items = items.into_iter().peekable();
    while let Some(item) = items.next() {
        append((item.load)(), &mut buffer)?;
        if buffer.len() >= CHUNK_BYTES || items.peek().is_none() {
            // A chunk stays in memory until the client reads it, so it gets no spare capacity.
            chunks.push(Bytes::copy_from_slice(&buffer));
            buffer.clear();
        }
    }
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use model::{Kind, object};

    use super::*;

    #[tokio::test]
    async fn chunks_of_a_page_are_in_order() {
        for count in [0, 1, 2, 5001] {
            let names = Vec::from_iter((0..count).map(|number| format!("{number:0200}")));
            let items = names
                .iter()
                .map(|name| object::with_key(Kind::Pod, "default", name).into());
            let append = |object: Object, out: &mut Vec<u8>| {
                out.extend(object::meta(&object).name.as_bytes());
                Ok(())
            };
            let converter = Converter::default();
            let chunks = converter.convert_all(items.collect(), Arc::new(append));
            let chunks = chunks.await.unwrap();
            assert!(chunks.concat() == names.concat().as_bytes(), "{count}");
            let sizes = 1..CHUNK_BYTES + 200;
            assert!(chunks.iter().all(|chunk| sizes.contains(&chunk.len())));
        }
    }

    #[test]
    fn buffered_pages_share_one_limit() {
        let converter = Converter::default();
        let held = converter.try_reserve_buffer(BUFFER_BYTES_MAX).unwrap();
        assert!(converter.clone().try_reserve_buffer(1).is_none());
        drop(held);
        assert!(converter.try_reserve_buffer(1).is_some());
    }
}
