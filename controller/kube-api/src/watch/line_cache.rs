//! Caches the serialized form of recent watch events, so that a change is decoded and serialized once for all informers.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tonic::Status;

use crate::crd::CrdVersion;
use crate::encoding::Encoding;
use crate::response::ResponseFormat;

/// The number of recent revisions that are cached. A watch that lags further serializes its own events.
const REVISIONS_MAX: usize = 64;
/// The forms of one revision that are cached, such as JSON, protobuf and metadata.
const FORMS_MAX: usize = 3;
/// Larger events are not cached, because an entry stays until another replaces it. Most pods need less than a quarter of this.
const BYTES_MAX: usize = 32 << 10;

pub(crate) struct LineCache([Mutex<Vec<CachedLine>>; REVISIONS_MAX]);

/// All inputs of an event's serialization besides the event.
#[derive(Clone, PartialEq)]
pub(super) struct LineForm {
    pub(super) format: ResponseFormat,
    pub(super) encoding: Encoding,
    pub(super) crd: Option<Arc<CrdVersion>>,
}

struct CachedLine {
    form: LineForm,
    revision: u64,
    /// The whole encoded event is compared, so that a client never receives another object than the gRPC API returned to it.
    event: Vec<u8>,
    line: Bytes,
}

impl Default for LineCache {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl LineCache {
    /// Returns the cached result of `write`, which must depend only on the event and the form.
    pub(super) fn get_or_insert(
        &self,
        form: &LineForm,
        revision: u64,
        event: &[u8],
        write: impl FnOnce() -> Result<Option<Bytes>, Status>,
    ) -> Result<Option<Bytes>, Status> {
        // Writing a large event under the lock would block other threads.
        if event.len() > BYTES_MAX {
            return write();
        }
        let slot = &self.0[revision as usize % REVISIONS_MAX];
        let mut lines = slot.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = lines
            .iter()
            .find(|cached| cached.event == event && cached.form == *form)
        {
            return Ok(Some(cached.line.clone()));
        }
        let line = write()?;
        if let Some(line) = line.clone().filter(|line| line.len() <= BYTES_MAX) {
            lines.retain(|cached| cached.revision == revision);
            lines.truncate(FORMS_MAX - 1);
            lines.push(CachedLine {
                form: form.clone(),
                revision,
                event: event.to_vec(),
                line,
            });
        }
        Ok(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_line_is_reused_only_for_an_identical_event_and_form() {
        let lines = LineCache::default();
        let line = |format: ResponseFormat, event: &str, text: &str| {
            let form = LineForm {
                format,
                encoding: Encoding::Json,
                crd: None,
            };
            let written =
                lines.get_or_insert(&form, 7, event.as_bytes(), || Ok(Some(text.to_owned().into())));
            written.unwrap().unwrap()
        };
        assert_eq!(line(ResponseFormat::Full, "a", "first"), "first");
        assert_eq!(
            line(ResponseFormat::Metadata, "a", "another form"),
            "another form"
        );
        assert_eq!(line(ResponseFormat::Full, "a", "again"), "first");
        assert_eq!(
            line(ResponseFormat::Metadata, "b", "another object"),
            "another object"
        );
        line(ResponseFormat::Full, "c", &"x".repeat(BYTES_MAX + 1));
        assert_eq!(line(ResponseFormat::Full, "c", "not kept"), "not kept");
    }
}
