//! Converts large objects to JSON on the blocking thread pool, a few at a time.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::Status;

/// Objects of up to this encoded size are converted on the serving thread.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of concurrent conversions. The JSON tree of one custom resource can take 50 times its stored size.
const CONVERSIONS_MAX: usize = 2;

/// Runs conversions to JSON and limits how many run concurrently. Clones share the limit.
#[derive(Clone)]
pub(crate) struct Converter(Arc<Semaphore>);

impl Default for Converter {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONVERSIONS_MAX)))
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
        let permit = self.0.clone().acquire_owned().await;
        let converted = tokio::task::spawn_blocking(move || (convert(), permit)).await;
        let failed = |cause| Status::internal(format!("cannot convert objects to JSON: {cause}"));
        converted.map(|(result, _permit)| result).map_err(failed)
    }
}
