//! A bounded tail of a stream, from which the last line can be extracted.

/// How much of standard error is kept.
pub const STDERR_BYTES_MAX: usize = 4 << 10;
/// How much of standard output is kept: enough for one last line.
pub const STDOUT_BYTES_MAX: usize = 1 << 10;
/// Maximum length of the last line, in bytes. The line is stored in the cluster's replicated status.
pub const LINE_BYTES_MAX: usize = 512;

/// Keeps the last bytes written to it.
#[derive(Debug)]
pub struct Tail {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Tail {
    /// Creates a tail of at most `bytes_max` bytes. Allocates nothing until the first write.
    pub fn new(bytes_max: usize) -> Self {
        Tail {
            bytes: Vec::new(),
            bytes_max,
        }
    }

    /// Appends bytes and discards the oldest bytes beyond the limit.
    pub fn push(&mut self, bytes: &[u8]) {
        let bytes = &bytes[bytes.len().saturating_sub(self.bytes_max)..];
        let surplus = (self.bytes.len() + bytes.len()).saturating_sub(self.bytes_max);
        self.bytes.drain(..surplus);
        self.bytes.extend_from_slice(bytes);
        assert!(self.bytes.len() <= self.bytes_max, "a tail is bounded");
    }

    /// Returns the tail as a string, with replacement characters for invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }

    /// Returns the last non-blank line, truncated to `LINE_BYTES_MAX` at a character boundary, or `None` if all lines are blank.
    pub fn last_line(&self) -> Option<String> {
        let line = self
            .bytes
            .rsplit(|byte| matches!(byte, b'\n' | b'\r'))
            .find(|line| !line.trim_ascii().is_empty())?;
        let mut text = String::from_utf8_lossy(line.trim_ascii()).into_owned();
        let mut end = LINE_BYTES_MAX.min(text.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn last_line_skips_blank_lines_and_needs_no_newline() {
        let mut tail = Tail::new(100);
        assert_eq!(tail.last_line(), None);
        tail.push(b"first\nsecond\r\n\n  \n");
        assert_eq!(tail.last_line().as_deref(), Some("second"));
        tail.push(b"third");
        assert_eq!(tail.last_line().as_deref(), Some("third"));
    }

    #[test]
    fn long_line_is_truncated_at_a_character_boundary() {
        let mut tail = Tail::new(STDERR_BYTES_MAX);
        tail.push("a".as_bytes());
        tail.push("\u{e4}".repeat(1000).as_bytes());
        let line = tail.last_line().unwrap();
        assert!(line.len() <= LINE_BYTES_MAX && line.len() >= LINE_BYTES_MAX - 1);
    }

    proptest! {
        #[test]
        fn tail_holds_the_last_bytes_written(parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..20)) {
            let mut tail = Tail::new(32);
            let mut all = Vec::new();
            for part in parts {
                tail.push(&part);
                all.extend(part);
            }
            prop_assert_eq!(&tail.bytes, &all[all.len().saturating_sub(32)..]);
        }
    }
}
