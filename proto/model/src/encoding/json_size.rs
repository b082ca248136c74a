//! Measures JSON documents by the work and memory that they cause. The length of the text is a poor measure: `0,` takes two bytes as
//! text and 72 as a parsed value.

use serde_json::Value;

use crate::read::TEXT_BYTES_MAX;

/// Maximum number of keys and values in one document. A CRD of 1 MiB without descriptions has fewer than 200,000.
pub const NODES_MAX: usize = 250_000;
/// Maximum total length of the paths of all values. Parsing and validation build the path of each value, so one long key above many
/// values costs the product of both. A CRD of 1 MiB needs up to half of this.
pub const PATH_BYTES_MAX: usize = 64 << 20;
/// Maximum nesting, the same as serde_json's parser has. Recursion over a deeper value could overflow the stack.
pub const DEPTH_MAX: usize = 128;
/// The length that a list index or a separator adds to a path.
const STEP_BYTES: usize = 4;

/// The size of a JSON document.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JsonSize {
    /// The number of keys and values.
    pub nodes: usize,
    /// The total length of all keys and strings.
    pub string_bytes: usize,
    /// The total length of the paths of all values.
    pub path_bytes: usize,
    /// The deepest nesting of lists and objects.
    pub depth: usize,
}

/// The limit that a document exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    /// See [`NODES_MAX`].
    #[error("has more than {NODES_MAX} keys and values")]
    Nodes,
    /// See [`TEXT_BYTES_MAX`].
    #[error("has more than {} MiB of keys and strings", TEXT_BYTES_MAX >> 20)]
    Strings,
    /// See [`PATH_BYTES_MAX`].
    #[error("has too many values below long keys: their paths exceed {} MiB", PATH_BYTES_MAX >> 20)]
    Paths,
    /// See [`DEPTH_MAX`].
    #[error("is nested more than {DEPTH_MAX} levels deep")]
    Depth,
}

impl JsonSize {
    /// Measures a text without parsing it, in constant memory. For invalid JSON, the result covers at least the part that a parser
    /// reads before it fails. An escape sequence counts with its length in the text.
    pub fn from_text(text: &[u8]) -> Self {
        let mut size = Self::default();
        // The path length of each open list or object.
        let mut open: Vec<usize> = Vec::new();
        let (mut key_bytes, mut rest) = (0, text);
        while let Some((first, after)) = rest.split_first() {
            rest = after;
            let path = open.last().map_or(0, |parent| parent + key_bytes + STEP_BYTES);
            match first {
                b'[' | b'{' => {
                    open.push(path);
                    size.depth = size.depth.max(open.len());
                    if size.depth > DEPTH_MAX {
                        break;
                    }
                }
                b']' | b'}' => {
                    open.pop();
                    continue;
                }
                b'"' => {
                    let length = string_length(rest);
                    size.string_bytes += length;
                    rest = rest.get(length + 1..).unwrap_or_default().trim_ascii_start();
                    if rest.first() == Some(&b':') {
                        size.nodes += 1;
                        key_bytes = length;
                        continue;
                    }
                }
                byte if is_literal(*byte) => {
                    let length = rest.iter().take_while(|byte| is_literal(**byte)).count();
                    rest = &rest[length..];
                }
                _ => continue,
            }
            size.nodes += 1;
            size.path_bytes += path;
            key_bytes = 0;
        }
        size
    }

    /// Measures a parsed document.
    pub fn from_value(value: &Value) -> Self {
        let mut size = Self::default();
        size.add(value, 0, 1);
        size
    }

    /// Checks the size against all limits.
    pub fn check(self) -> Result<(), TooLarge> {
        let limits = [
            (self.nodes, NODES_MAX, TooLarge::Nodes),
            (self.string_bytes, TEXT_BYTES_MAX, TooLarge::Strings),
            (self.path_bytes, PATH_BYTES_MAX, TooLarge::Paths),
            (self.depth, DEPTH_MAX, TooLarge::Depth),
        ];
        let exceeded = limits.into_iter().find(|(size, limit, _)| size > limit);
        exceeded.map_or(Ok(()), |(.., error)| Err(error))
    }

    fn add(&mut self, value: &Value, path: usize, depth: usize) {
        self.nodes += 1;
        self.path_bytes += path;
        match value {
            Value::Array(items) => {
                self.depth = self.depth.max(depth);
                for item in items {
                    self.add(item, path + STEP_BYTES, depth + 1);
                }
            }
            Value::Object(members) => {
                self.depth = self.depth.max(depth);
                for (key, member) in members {
                    self.nodes += 1;
                    self.string_bytes += key.len();
                    self.add(member, path + key.len() + STEP_BYTES, depth + 1);
                }
            }
            Value::String(text) => self.string_bytes += text.len(),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Returns whether a byte can be part of a number, `true`, `false` or `null`.
fn is_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'+' | b'.')
}

/// Returns the number of bytes before the closing quotation mark.
fn string_length(text: &[u8]) -> usize {
    let mut length = 0;
    while let Some(byte) = text.get(length) {
        match byte {
            b'"' => return length,
            b'\\' => length += 2,
            _ => length += 1,
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn document() -> impl Strategy<Value = Value> {
        let text = "[a:,\\[\\]{} ]{0,4}";
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            text.prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 4, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::vec((text, inner), 0..4).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn text_and_parsed_value_have_the_same_size(value in document()) {
            for text in [format!("{value}"), format!("{value:#}")] {
                prop_assert_eq!(JsonSize::from_text(text.as_bytes()), JsonSize::from_value(&value));
            }
        }
    }

    #[test]
    fn escaped_quotation_marks_hide_no_values() {
        assert_eq!(JsonSize::from_text(br#"["\"", 1, "\\", 2]"#).nodes, 5);
    }

    #[test]
    fn each_limit_is_enforced() {
        let check = |text: String| JsonSize::from_text(text.as_bytes()).check();
        let list = |count: usize| format!("[{}0]", "0,".repeat(count - 1));
        assert_eq!(check(list(NODES_MAX - 1)), Ok(()));
        assert_eq!(check(list(NODES_MAX)), Err(TooLarge::Nodes));
        let long_key = format!("{{\"{}\":{}}}", "k".repeat(10_000), list(10_000));
        assert_eq!(check(long_key), Err(TooLarge::Paths));
        assert_eq!(check("[".repeat(DEPTH_MAX + 1)), Err(TooLarge::Depth));
        let long_string = Value::from("x".repeat(TEXT_BYTES_MAX + 1));
        assert_eq!(JsonSize::from_value(&long_string).check(), Err(TooLarge::Strings));
    }
}
