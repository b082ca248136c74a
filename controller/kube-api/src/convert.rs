//! Converts large objects to JSON or protobuf on the blocking thread pool, a few at a time.

use std::sync::Arc;

use proto::Message;
use proto::v1::Object;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// Objects of up to this encoded size are converted on the serving thread.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent conversions. The JSON tree of one custom resource can take 50 times its stored size.
const CONVERSIONS_MAX: usize = 2;
/// The most bytes that all protobuf lists together may buffer before their last page.
const BUFFER_BYTES_MAX: usize = 128 << 20;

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

    /// Concatenates the output of `append` for each object. The two halves of a large page are converted concurrently.
    pub(crate) async fn convert_all(
        &self,
        mut objects: Vec<Object>,
        append: impl Fn(Object, &mut Vec<u8>) -> Result<(), Status> + Clone + Send + 'static,
    ) -> Result<Vec<u8>, Status> {
        let bytes: usize = objects.iter().map(Message::encoded_len).sum();
        let second_half = objects.split_off(objects.len() / 2);
        let [first, second] = [objects, second_half].map(|half| {
            let append = append.clone();
            self.run(bytes, move || {
                let mut out = Vec::with_capacity(bytes / 2);
                half.into_iter()
                    .try_for_each(|object| append(object, &mut out))
                    .map(|()| out)
            })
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

#[cfg(test)]
mod tests {
    use model::{Kind, object};

    use super::*;

    #[tokio::test]
    async fn halves_of_a_page_are_concatenated_in_order() {
        for count in [0, 1, 2, 5001] {
            let names = Vec::from_iter((0..count).map(|number| format!("name-{number}")));
            let objects = names
                .iter()
                .map(|name| object::with_key(Kind::Pod, "default", name));
            let append = |object: Object, out: &mut Vec<u8>| {
                out.extend(object::meta(&object).name.as_bytes());
                Ok(())
            };
            let converted = Converter::default().convert_all(objects.collect(), append).await;
            assert!(converted.unwrap() == names.concat().as_bytes(), "{count}");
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
