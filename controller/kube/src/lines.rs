//! Caches the JSON of recent watch events, so that a change is serialized once for all informers.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use proto::Message;
use rpc::v1::WatchEvent;

use crate::shown::Form;

/// The number of recent revisions with one cached line each. A watch that lags further serializes its own events.
const LINES_MAX: usize = 64;
/// Longer lines are not cached, because a line stays until another replaces it. Most pods need less than half of this.
const LINE_BYTES_MAX: usize = 16 << 10;

pub(crate) struct Lines([Mutex<Option<Written>>; LINES_MAX]);

struct Written {
    form: Form,
    /// The whole event is compared, so that a client never receives another object than the gRPC API returned to it.
    event: WatchEvent,
    line: Bytes,
}

impl Default for Lines {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl Lines {
    /// Returns the cached result of `write`, which must depend only on the event and the form.
    pub(crate) fn of(&self, form: Form, event: WatchEvent, write: impl FnOnce(WatchEvent) -> Bytes) -> Bytes {
        // Writing a large event under the lock would block other threads.
        if event.encoded_len() > LINE_BYTES_MAX {
            return write(event);
        }
        let place = &self.0[event.revision as usize % LINES_MAX];
        let mut place = place.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(written) = place.as_ref().filter(|it| it.form == form && it.event == event) {
            return written.line.clone();
        }
        let line = write(event.clone());
        *place = (line.len() <= LINE_BYTES_MAX).then(|| Written {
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
    fn a_line_is_written_once_and_given_for_the_very_same_event_alone() {
        let lines = Lines::default();
        let line = |form: Form, name: &str, text: &str| {
            let event = WatchEvent {
                r#type: "ADDED".to_owned(),
                revision: 7,
                object: Some(object::named(Kind::Secret, "default", name)),
            };
            lines.of(form, event, |_| text.to_owned().into())
        };
        assert_eq!(line(Form::Whole, "a", "first"), "first");
        assert_eq!(line(Form::Whole, "a", "again"), "first");
        assert_eq!(line(Form::Metadata, "a", "another form"), "another form");
        assert_eq!(line(Form::Metadata, "b", "another object"), "another object");
        line(Form::Whole, "c", &"x".repeat(LINE_BYTES_MAX + 1));
        assert_eq!(line(Form::Whole, "c", "not kept"), "not kept");
    }
}
