//! Serializes an encoded message directly, without an intermediate tree, because a list of pods has millions of fields.
//!
//! The input must be prost's encoding of a typed message (protobuf.dev, "Encoding"): unset fields are absent, singular fields
//! occur once, repeated numbers are packed, and map entries are sorted by key.

use std::borrow::Cow;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;
use serde::ser::{Error, Serialize, SerializeMap, Serializer};
use serde_json::Value as Json;

use super::overlay::Overlay;
use crate::client_view::Aliases;
use crate::client_view::shape::{Rule, Rules, Shape};
use crate::encoding::wire::{self, Fields, Value};
use crate::schema::{
    Cardinality, Field, INT_OR_STRING, JSON, MICRO_TIME, MessageInfo, OBJECT, QUANTITY, TIMESTAMP, Type,
};
use crate::{Kind, quantity};
use cel::time;

/// The consumer of the output.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Audience {
    /// Users and Bulkhead's own programs.
    Users,
    /// Kubernetes API clients, which dereference fields that Kubernetes always sets.
    Clients(Aliases),
    /// A merge into the JSON for clients. It needs their notation, and no field that is unset.
    Merge,
}

/// How the text of a `Json` message is passed to the serializer.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum EmbeddedJson {
    Parsed,
    /// As bytes, which the serializer copies. Building a tree for each `managedFields` entry would dominate the cost of a list.
    Bytes,
    /// As bytes if the text is valid JSON on one line. Other text would damage the JSON around it, or split an event of a watch.
    CheckedBytes,
}

/// The settings for a whole document.
pub(super) struct Style<'a> {
    pub(super) audience: Audience,
    pub(super) kind: Option<Kind>,
    pub(super) embedded_json: EmbeddedJson,
    /// The spellings of the object's pod spec.
    pub(super) pod_spec: Overlay<'a>,
}

/// An encoded message that can be serialized.
pub(super) struct Encoded<'a> {
    pub(super) style: &'a Style<'a>,
    pub(super) outline: &'static MessageInfo,
    pub(super) bytes: &'a [u8],
    /// The spellings of its fields.
    pub(super) overlay: Overlay<'a>,
}

/// All values of one field in a message.
#[derive(Clone, Copy)]
pub(super) struct FieldValues<'a> {
    pub(super) style: &'a Style<'a>,
    pub(super) field: &'static Field,
    pub(super) values: &'a [(u32, Value<'a>)],
    pub(super) overlay: Overlay<'a>,
}

/// One value of a field.
#[derive(Clone, Copy)]
struct SingleValue<'a> {
    style: &'a Style<'a>,
    value_type: Type,
    /// `None` stands for the type's zero value.
    value: Option<Value<'a>>,
    overlay: Overlay<'a>,
}

/// The output for one field.
enum Output<'a> {
    Values(FieldValues<'a>),
    Constant(&'static Json),
    Spelling(&'a str),
}

/// Iterates over the fields of a message that appear in the output. It is not generic, so it is compiled once, with its helpers inlined.
struct ShownFields<'a> {
    style: &'a Style<'a>,
    fields: std::slice::Iter<'static, Field>,
    /// The values of the remaining fields, sorted by field number.
    values: &'a [(u32, Value<'a>)],
    rules: Rules,
    overlay: Overlay<'a>,
}

struct ShownField<'a> {
    name: &'static str,
    /// A second name for the same output.
    alias: Option<&'static str>,
    output: Output<'a>,
}

impl<'a> Iterator for ShownFields<'a> {
    type Item = ShownField<'a>;

    fn next(&mut self) -> Option<ShownField<'a>> {
        for field in self.fields.by_ref() {
            let own = self
                .values
                .iter()
                .take_while(|(number, _)| *number == field.number);
            let values;
            (values, self.values) = self.values.split_at(own.count());
            let rule = self.rules.find(field);
            // Most fields of a message are unset.
            if values.is_empty() && rule.is_none() && self.overlay.is_empty() && !field.options().always {
                continue;
            }
            let values = FieldValues {
                style: self.style,
                field,
                values,
                overlay: self.overlay.enter(field.name),
            };
            let Some(output) = values.output(rule) else {
                continue;
            };
            let alias = match (rule.map(|rule| rule.shape), self.style.audience) {
                (Some(Shape::Alias(alias)), Audience::Clients(Aliases::Shown)) => Some(alias),
                _ => None,
            };
            let name = field.name;
            return Some(ShownField { name, alias, output });
        }
        None
    }
}

impl<'a> Encoded<'a> {
    fn sorted_values(&self) -> Vec<(u32, Value<'a>)> {
        let mut values = Vec::with_capacity(self.outline.fields.len());
        values.extend(Fields(self.bytes));
        values.sort_by_key(|(number, _)| *number); // prost writes any case of a `oneof` at the position of the first case
        values
    }

    fn shown_fields(&self, values: &'a [(u32, Value<'a>)]) -> ShownFields<'a> {
        let style = self.style;
        let is_spelled_pod = !style.pod_spec.is_empty() && self.outline.full_name == "bulkhead.v1.PodSpec";
        ShownFields {
            style,
            fields: self.outline.fields.iter(),
            values,
            rules: match style.audience {
                Audience::Clients(_) => Rules::new(self.outline, style.kind),
                Audience::Users | Audience::Merge => Rules::default(),
            },
            overlay: match is_spelled_pod {
                true => style.pod_spec,
                false => self.overlay,
            },
        }
    }
}

impl Encoded<'_> {
    fn fields<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let values = self.sorted_values();
        let fields = self.shown_fields(&values);
        let overlay = fields.overlay;
        let mut map = serializer.serialize_map(None)?;
        for ShownField { name, alias, output } in fields {
            if let Some(alias) = alias {
                map.serialize_entry(alias, &output)?;
            }
            map.serialize_entry(name, &output)?;
        }
        if !overlay.is_empty() {
            for name in self.outline.reserved {
                if let Some(spelling) = overlay.enter(name).spelling() {
                    map.serialize_entry(name, &Output::Spelling(&spelling.json))?;
                }
            }
        }
        map.end()
    }
}

impl<'a> FieldValues<'a> {
    /// Returns the output for the field, or none if it is omitted.
    fn output(self, rule: Option<&'static Rule>) -> Option<Output<'a>> {
        let (options, audience) = (self.field.options(), self.style.audience);
        let spelling = self.overlay.spelling();
        let spelling = spelling.filter(|it| it.replaces || self.values.is_empty());
        match (rule.map(|rule| rule.shape), spelling.map(|it| it.json.as_str())) {
            (Some(Shape::Hidden), _) | (_, Some("")) => None,
            // An empty message may have spellings and defaults of its own.
            (_, Some("{}")) => Some(Output::Values(Self { values: &[], ..self })),
            (_, Some(json)) => Some(Output::Spelling(json)),
            _ if !self.values.is_empty() => {
                let is_bookkeeping = audience == Audience::Users && self.field.name == "managedFields";
                (!options.internal && !is_bookkeeping).then_some(Output::Values(self))
            }
            (Some(Shape::Zero), None) => Some(Output::Values(self)),
            (Some(Shape::Constant(_)), None) => rule.map(|rule| Output::Constant(&rule.value)),
            _ => (options.always && audience != Audience::Merge).then_some(Output::Values(self)),
        }
    }
}

impl Serialize for Output<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Values(values) => values.serialize(serializer),
            Self::Constant(json) => json.serialize(serializer),
            Self::Spelling(text) => parse_or_null(text.as_bytes()).serialize(serializer),
        }
    }
}

/// Parses stored JSON. Admission stores only valid text, and a damaged value must not fail a whole list.
fn parse_or_null(text: &[u8]) -> Json {
    serde_json::from_slice(text).unwrap_or_default()
}

impl Serialize for Encoded<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let part = |number, value_type| SingleValue::from_field(self.bytes, number, value_type, self.style);
        let seconds = || part(1, Type::Int64).number().cast_signed();
        let nanos = || part(2, Type::Int32).number() as i32;
        let is_for_users = self.style.audience == Audience::Users;
        match self.outline.full_name {
            OBJECT | INT_OR_STRING => {
                let case = Fields(self.bytes)
                    .next()
                    .and_then(|(number, _)| self.outline.field_by_number(number));
                match case.map(|case| (part(case.number, case.value_type), case.value_type.message())) {
                    Some((case, Some(outline))) => {
                        let bytes = case.bytes();
                        Encoded {
                            outline,
                            bytes,
                            ..*self
                        }
                        .fields(serializer)
                    }
                    other => other.map(|(case, _)| case).serialize(serializer),
                }
            }
            QUANTITY if is_for_users => part(1, Type::String).serialize(serializer),
            QUANTITY => {
                let text = str::from_utf8(part(1, Type::String).bytes()).map_err(Error::custom)?;
                serializer.serialize_str(&canonical_quantity(text))
            }
            JSON => {
                let text = part(1, Type::String).bytes();
                let is_copied = match self.style.embedded_json {
                    EmbeddedJson::Parsed => false,
                    EmbeddedJson::Bytes => !text.is_empty(),
                    EmbeddedJson::CheckedBytes => {
                        !text.contains(&b'\n') && serde_json::from_slice::<IgnoredAny>(text).is_ok()
                    }
                };
                match is_copied {
                    true => serializer.serialize_bytes(text),
                    false => parse_or_null(text).serialize(serializer),
                }
            }
            TIMESTAMP if is_for_users => time::format(seconds(), nanos()).serialize(serializer),
            TIMESTAMP => time::format(seconds(), 0).serialize(serializer),
            MICRO_TIME => time::format_micros(seconds(), nanos()).serialize(serializer),
            _ => self.fields(serializer),
        }
    }
}

/// Returns a quantity as Kubernetes serializes it: with an integer, and the largest exact suffix of the written family (apimachinery,
/// pkg/api/resource/quantity.go, `CanonicalizeBytes`). A number with an exponent stays as it is.
fn canonical_quantity(text: &str) -> Cow<'_, str> {
    let suffix = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = text.len() - suffix.len();
    // A positive integer below 1000 has no larger suffix.
    let is_short = (1..=3).contains(&digits) && !text.starts_with('0') && !suffix.starts_with('.');
    let has_exponent = text.contains(['e', 'E']) && text.ends_with(|c: char| c.is_ascii_digit());
    match (!is_short && !has_exponent).then(|| quantity::parse(text)) {
        Some(Ok(amount)) if text.ends_with('i') => Cow::Owned(amount.format_binary()),
        Some(Ok(amount)) => Cow::Owned(amount.format_decimal()),
        Some(Err(_)) | None => Cow::Borrowed(text),
    }
}

impl Serialize for FieldValues<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (style, holds) = (self.style, self.field.element_type());
        let single = |value| SingleValue {
            style,
            value_type: holds,
            value,
            overlay: self.overlay,
        };
        let mut all = self.values.iter().map(|(_, value)| single(Some(*value)));
        match (self.field.cardinality, holds) {
            (Cardinality::One, _) => all.next().unwrap_or(single(None)).serialize(serializer),
            (Cardinality::List, Type::String | Type::Bytes) => serializer.collect_seq(all),
            (Cardinality::List, Type::Message(_)) => {
                serializer.collect_seq(all.enumerate().map(|(index, item)| SingleValue {
                    overlay: self.overlay.enter_item(index),
                    ..item
                }))
            }
            (Cardinality::List, _) => {
                let numbers = all.flat_map(|packed| wire::numbers(packed.bytes()));
                serializer.collect_seq(numbers.map(|number| single(Some(Value::Number(number)))))
            }
            (Cardinality::Map, _) => serializer.collect_map(all.map(|entry| {
                let part = |number, holds| SingleValue::from_field(entry.bytes(), number, holds, style);
                (part(1, Type::String), part(2, holds))
            })),
        }
    }
}

impl<'a> SingleValue<'a> {
    fn from_field(message: &'a [u8], number: u32, holds: Type, style: &'a Style<'a>) -> Self {
        let value = Fields(message).find_map(|(known, value)| (known == number).then_some(value));
        Self {
            style,
            value_type: holds,
            value,
            overlay: Overlay::default(),
        }
    }

    fn number(self) -> u64 {
        match self.value {
            Some(Value::Number(number)) => number,
            _ => 0,
        }
    }

    fn bytes(self) -> &'a [u8] {
        match self.value {
            Some(Value::Bytes(bytes)) => bytes,
            _ => &[],
        }
    }
}

impl Serialize for SingleValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = self.bytes();
        match self.value_type {
            Type::String => serializer.serialize_str(str::from_utf8(bytes).map_err(Error::custom)?),
            Type::Bytes => serializer.collect_str(&Base64Display::new(bytes, &STANDARD)),
            Type::Bool => serializer.serialize_bool(self.number() != 0),
            Type::Int32 | Type::Int64 => serializer.serialize_i64(self.number().cast_signed()),
            Type::Uint32 | Type::Uint64 => serializer.serialize_u64(self.number()),
            Type::Message(place) => Encoded {
                style: self.style,
                outline: place.info(),
                bytes,
                overlay: self.overlay.enter("."),
            }
            .serialize(serializer),
            Type::Other => Err(Error::custom("a type that no object has")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_canonical() {
        for (written, canonical) in [
            ("100m", "100m"),
            ("1000m", "1"),
            ("0.5", "500m"),
            ("1.5Gi", "1536Mi"),
            ("1024Mi", "1Gi"),
            ("1000Mi", "1000Mi"),
            ("2000", "2k"),
            ("0Gi", "0"),
            ("+1", "1"),
            ("1e3", "1e3"),
            ("1000P", "1E"),
        ] {
            assert_eq!(canonical_quantity(written), canonical);
        }
    }
}
