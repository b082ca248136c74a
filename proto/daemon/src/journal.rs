//! Logs to the systemd journal, with each value also stored as a separate field (systemd, Native Journal Protocol).
//!
//! tracing-journald omits the values from MESSAGE, which is all that `journalctl` shows by default.

use std::error::Error;
use std::fmt::{Debug, Write};
use std::io;
use std::os::unix::net::UnixDatagram;

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const SOCKET: &str = "/run/systemd/journal/socket";
/// The prefix of our field names, which avoids collisions with the journal's own fields.
const PREFIX: &str = "BULKHEAD_";

/// A tracing layer that writes to the journal's socket.
pub(crate) struct Journal {
    socket: UnixDatagram,
    /// The program name shown by `journalctl`. The kernel's process name is truncated to 15 characters.
    program: String,
}

impl Journal {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(SOCKET)?;
        let own = std::env::current_exe()?;
        let program = own.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { socket, program })
    }
}

impl<S: Subscriber> Layer<S> for Journal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut entry = Entry::default();
        event.record(&mut entry);
        let text = format!("{}{}", entry.message, entry.values);
        let about = crate::log::aliased::metadata(event.metadata());
        entry.add("MESSAGE", &text);
        entry.add("SYSLOG_IDENTIFIER", &self.program);
        entry.add("PRIORITY", priority(about.level()));
        entry.add("TARGET", about.target());
        // The entry is too large for a datagram, or journald is restarting. Standard error also reaches the journal, without fields.
        if let Err(cause) = self.socket.send(&entry.bytes) {
            eprintln!("{text} ({cause})");
        }
    }
}

/// Maps a level to its syslog(3) priority.
fn priority(level: &Level) -> &'static str {
    match *level {
        Level::ERROR => "3",
        Level::WARN => "4",
        Level::INFO => "6",
        _ => "7",
    }
}

/// A journal entry under construction.
#[derive(Default)]
struct Entry {
    message: String,
    /// The values, each formatted as ` name=value`.
    values: String,
    /// The encoded datagram.
    bytes: Vec<u8>,
}

impl Entry {
    /// Appends a field in the length-prefixed encoding, which allows any value.
    fn add(&mut self, name: &str, value: &str) {
        self.bytes.extend(name.as_bytes());
        self.bytes.push(b'\n');
        self.bytes.extend((value.len() as u64).to_le_bytes());
        self.bytes.extend(value.as_bytes());
        self.bytes.push(b'\n');
    }

    fn record_field(&mut self, field: &Field, value: &str, shown: &str) {
        if field.name() == "message" {
            self.message = value.to_owned();
            return;
        }
        write!(self.values, " {}={shown}", field.name()).expect("writing to a String cannot fail");
        let name = field.name().to_uppercase().replace('.', "_");
        self.add(&format!("{PREFIX}{name}"), value);
    }
}

impl Visit for Entry {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = format!("{value:?}");
        self.record_field(field, &value, &value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_field(field, value, &format!("{value:?}"));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        let text = base::error_chain(value);
        self.record_field(field, &text, &text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt;

    #[test]
    fn values_appear_in_the_message_and_as_journal_fields() {
        let (ours, journals) = UnixDatagram::pair().unwrap();
        let subscriber = tracing_subscriber::registry().with(Journal {
            socket: ours,
            program: "some".to_owned(),
        });
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(pod.uid = "a b", count = 3, "two\nlines");
        });
        let mut buffer = vec![0; 4096];
        let len = journals.recv(&mut buffer).unwrap();
        let entry = String::from_utf8_lossy(&buffer[..len]);
        for part in [
            "MESSAGE\n\u{1f}\0\0\0\0\0\0\0two\nlines pod.uid=\"a b\" count=3\n",
            "BULKHEAD_POD_UID\n\u{3}\0\0\0\0\0\0\0a b\n",
            "BULKHEAD_COUNT\n\u{1}\0\0\0\0\0\0\x003\n",
            "PRIORITY\n\u{1}\0\0\0\0\0\0\x004\n",
        ] {
            assert!(entry.contains(part), "no {part:?} in {entry:?}");
        }
    }
}
