//! Splits concatenated JSON values without `---`, as `jq` prints them. Kubernetes accepts this format, but a YAML parser does
//! not.

use serde::de::IgnoredAny;
use serde_json::Deserializer;

use super::{Position, end_position};

/// Returns each JSON object with its start position. Any input other than several JSON objects is returned whole.
pub(super) fn split_values(text: &str) -> Vec<(Position, &str)> {
    let start = Position { line: 1, column: 1 };
    split_concatenated(text).unwrap_or_else(|| vec![(start, text)])
}

fn split_concatenated(text: &str) -> Option<Vec<(Position, &str)>> {
    if !text.trim_start().starts_with('{') {
        return None;
    }
    let mut values = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let mut parts = Vec::new();
    let mut at = Position { line: 1, column: 1 };
    let mut begin = 0;
    while let Some(value) = values.next() {
        // Invalid JSON may still be valid YAML, so leave it to the YAML parser.
        value.ok()?;
        let end = values.byte_offset();
        let part = &text[begin..end];
        parts.push((at, part));
        let behind = end_position(part);
        at = match behind.line {
            1 => Position {
                line: at.line,
                column: at.column + behind.column - 1,
            },
            lines => Position {
                line: at.line + lines - 1,
                column: behind.column,
            },
        };
        begin = end;
    }
    (parts.len() > 1).then_some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concatenated_values_keep_their_positions() {
        let parts = split_values("{\"a\": 1} {\"b\":\n2}{}\n");
        let places: Vec<(u32, u32, &str)> = parts
            .iter()
            .map(|(at, part)| (at.line, at.column, *part))
            .collect();
        assert_eq!(
            places,
            [(1, 1, "{\"a\": 1}"), (1, 9, " {\"b\":\n2}"), (2, 3, "{}")]
        );
    }

    #[test]
    fn other_input_is_not_split() {
        for text in [
            "{a: 1}\n---\n{b: 2}\n",
            "{\"a\": 1}\n---\n{\"b\": 2}\n",
            "{}",
            "a: 1",
            "",
            "{{ x }}",
        ] {
            assert_eq!(split_values(text).len(), 1, "{text}");
        }
    }
}
