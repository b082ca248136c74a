//! Caches the JSON of recent watch events, so that a change is serialized once for all informers.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use proto::Message;
use rpc::v1::WatchEvent;

use crate::response::ResponseFormat;

/// The number of recent revisions with one cached line each. A watch that lags further serializes its own events.
const LINES_MAX: usize = 64;
/// Longer lines are not cached, because a line stays until another replaces it. Most pods need less than half of this.
const LINE_BYTES_MAX: usize = 16 << 10;

pub(crate) struct LineCache([Mutex<Option<CachedLine>>; LINES_MAX]);

struct CachedLine {
    form: ResponseFormat,
    /// The whole event is compared, so that a client never receives another object than the gRPC API returned to it.
    event: WatchEvent,
    line: Bytes,
}

impl Default for LineCache {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl LineCache {
    /// Returns the cached result of `write`, which must depend only on the event and the form.
    pub(crate) fn get_or_insert(
        &self,
        form: ResponseFormat,
        event: WatchEvent,
        write: impl FnOnce(WatchEvent) -> Bytes,
    ) -> Bytes {
        // Writing a large event under the lock would block other threads.
        if event.encoded_len() > LINE_BYTES_MAX {
            return write(event);
        }
        let slot = &self.0[event.revision as usize % LINES_MAX];
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(written) = slot.as_ref().filter(|it| it.form == form && it.event == event) {
            return written.line.clone();
        }
        let line = write(event.clone());
        *slot = (line.len() <= LINE_BYTES_MAX).then(|| CachedLine {
            form,
            event,
            line: line.clone(),
        });
        line
    }
}

#[cfg(test)]
mod tests {
    use model::{Kind, object};

    use super::*;

    #[test]
    fn cached_line_is_reused_only_for_an_identical_event() {
        let lines = LineCache::default();
        let line = |form: ResponseFormat, name: &str, text: &str| {
            let event = WatchEvent {
                r#type: "ADDED".to_owned(),
                revision: 7,
                object: Some(object::with_key(Kind::Secret, "default", name)),
            };
            lines.get_or_insert(form, event, |_| text.to_owned().into())
        };
        assert_eq!(line(ResponseFormat::Full, "a", "first"), "first");
        assert_eq!(line(ResponseFormat::Full, "a", "again"), "first");
        assert_eq!(
            line(ResponseFormat::Metadata, "a", "another form"),
            "another form"
        );
        assert_eq!(
            line(ResponseFormat::Metadata, "b", "another object"),
            "another object"
        );
        line(ResponseFormat::Full, "c", &"x".repeat(LINE_BYTES_MAX + 1));
        assert_eq!(line(ResponseFormat::Full, "c", "not kept"), "not kept");
    }
}
