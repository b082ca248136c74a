//! Keeps compressed documents for a short time. A Helm release or a Terraform run requests the same document many times in a row, and an
//! idle controller holds none.

use std::collections::HashMap;
use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, VARY};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::Mutex;
use tonic::Status;
use tonic::body::Body;

use crate::response;

/// How long a document stays cached.
const LIFETIME: Duration = Duration::from_secs(60);
/// Maximum total size of the cached documents. A document that exceeds it replaces all others.
const BYTES_MAX: usize = 8 << 20;
/// The unit in which a document is decompressed for a client that does not accept gzip.
const CHUNK_BYTES: u64 = 64 << 10;

/// The recently built documents, by hash. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Cache(Arc<Mutex<HashMap<String, Bytes>>>);

impl Cache {
    /// Returns a cached document, or builds it on the blocking thread pool. Only one document is built at a time.
    pub(super) async fn get(
        &self,
        hash: &str,
        build: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> Result<Bytes, Status> {
        let mut documents = self.0.clone().lock_owned().await;
        if let Some(document) = documents.get(hash) {
            return Ok(document.clone());
        }
        let (cache, hash, runtime) = (self.clone(), hash.to_owned(), tokio::runtime::Handle::current());
        // The build continues if the client disconnects, so the blocking task holds the lock.
        let building = tokio::task::spawn_blocking(move || {
            let document = Bytes::from(build()?.into_boxed_slice());
            if documents.values().map(Bytes::len).sum::<usize>() + document.len() > BYTES_MAX {
                documents.clear();
            }
            documents.insert(hash.clone(), document.clone());
            runtime.spawn(cache.expire(hash));
            Ok(document)
        });
        let built = building
            .await
            .unwrap_or_else(|cause| Err(io::Error::other(cause)));
        built.map_err(|cause| Status::internal(format!("cannot build the OpenAPI document: {cause}")))
    }

    async fn expire(self, hash: String) {
        tokio::time::sleep(LIFETIME).await;
        self.0.lock().await.remove(&hash);
    }
}

/// Builds the response for a document that is compressed with gzip.
pub(super) fn unpack_if_needed(
    headers: &HeaderMap<HeaderValue>,
    media_type: &'static str,
    packed: Bytes,
) -> Response<Body> {
    let accepted = headers.get_all(ACCEPT_ENCODING).iter();
    let accepted = accepted.filter_map(|value| value.to_str().ok());
    let mut accepted = accepted.flat_map(|value| value.split(',')).map(str::trim);
    let mut response = if accepted.any(|one| one == "gzip" || one.starts_with("gzip;q=1")) {
        let mut response = response::with_content(StatusCode::OK, media_type, packed);
        let encoding = HeaderValue::from_static("gzip");
        response.headers_mut().insert(CONTENT_ENCODING, encoding);
        response
    } else {
        let mut decoder = GzDecoder::new(Cursor::new(packed));
        let chunks = std::iter::from_fn(move || {
            let mut chunk = Vec::new();
            match decoder.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk) {
                Ok(0) => None,
                result => Some(result.map(|_| Frame::data(Bytes::from(chunk)))),
            }
        });
        let body = Body::new(StreamBody::new(futures_util::stream::iter(chunks)));
        response::with_body(StatusCode::OK, media_type, body)
    };
    let vary = HeaderValue::from_static("accept, accept-encoding");
    response.headers_mut().insert(VARY, vary);
    response
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::GzEncoder;
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn document_is_decompressed_unless_the_client_accepts_gzip() {
        let text = "long ".repeat(CHUNK_BYTES as usize).into_bytes();
        let mut packed = Vec::new();
        let mut encoder = GzEncoder::new(text.as_slice(), Compression::fast());
        encoder.read_to_end(&mut packed).unwrap();
        for (accepted, expected) in [
            ("gzip, deflate", &packed),
            ("identity", &text),
            ("gzip;q=0", &text),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            let response = unpack_if_needed(&headers, "text/plain", packed.clone().into());
            assert_eq!(
                response.headers().contains_key(CONTENT_ENCODING),
                *expected == packed
            );
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert!(body == *expected, "{accepted}");
        }
    }

    #[tokio::test]
    async fn document_is_built_once_and_evicted_at_the_size_limit() {
        let cache = Cache::default();
        let get =
            async |hash, byte, length| cache.get(hash, move || Ok(vec![byte; length])).await.unwrap()[0];
        assert_eq!(get("a", 1, 1).await, 1);
        assert_eq!(get("a", 2, 1).await, 1);
        assert_eq!(get("b", 3, BYTES_MAX).await, 3);
        assert_eq!(get("a", 4, 1).await, 4);
    }
}
