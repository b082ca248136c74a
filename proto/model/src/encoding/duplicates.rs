//! Finds the keys that occur twice in one object of a JSON text. A parsed value has only the last of them.

use std::collections::HashSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::read::ERRORS_MAX;

/// A longer path is cut off, because it becomes part of an error message.
const PATH_CHARS_MAX: usize = 256;

/// Returns the paths of the first [`ERRORS_MAX`] repeated keys. The text must be within the limits of [`super::json_size`].
pub fn duplicate_fields(text: &[u8]) -> Result<Vec<String>, serde_json::Error> {
    let mut search = Search::default();
    (&mut search).deserialize(&mut serde_json::Deserializer::from_slice(text))?;
    Ok(search.found)
}

#[derive(Default)]
struct Search {
    path: String,
    found: Vec<String>,
}

impl<'de> DeserializeSeed<'de> for &mut Search {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! ignore_scalars {
    ($($method:ident($($value:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $value)?) -> Result<(), E> {
            Ok(())
        }
    )*};
}

impl<'de> Visitor<'de> for &mut Search {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a JSON value")
    }

    ignore_scalars! { visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str) }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let length = self.path.len();
        for index in 0_usize.. {
            self.path.push_str(&format!("[{index}]"));
            let item = items.next_element_seed(&mut *self)?;
            self.path.truncate(length);
            if item.is_none() {
                break;
            }
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let (length, mut seen) = (self.path.len(), HashSet::new());
        while let Some(key) = fields.next_key::<String>()? {
            if length > 0 {
                self.path.push('.');
            }
            self.path.push_str(&key);
            if !seen.insert(key) && self.found.len() < ERRORS_MAX {
                self.found.push(self.path.chars().take(PATH_CHARS_MAX).collect());
            }
            fields.next_value_seed(&mut *self)?;
            self.path.truncate(length);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_keys_are_found_at_any_depth() {
        let text = br#"{"a": 1, "b": [null, {"c": 1.5, "d": "x", "c": true}], "e": {"a": -1}, "\u0061": 2}"#;
        assert_eq!(duplicate_fields(text).unwrap(), ["b[1].c", "a"]);
    }
}
