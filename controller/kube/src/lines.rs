//! Lines that watches have just written: a change that a thousand informers follow becomes JSON once.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use proto::Message;
use rpc::v1::WatchEvent;

use crate::shown::Form;

/// Of so many revisions one line each is kept: who is further behind writes its own.
const LINES_MAX: usize = 64;
/// Longer ones are not kept, as they would stay until others come. Most pods have less than half.
const LINE_BYTES_MAX: usize = 16 << 10;

pub(crate) struct Lines([Mutex<Option<Written>>; LINES_MAX]);

struct Written {
    form: Form,
    /// All of it is compared, so that nobody is given another object than the API gave them.
    event: WatchEvent,
    line: Bytes,
}

impl Default for Lines {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl Lines {
    /// What `write` makes of an event, which has to follow from that and its form alone.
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
