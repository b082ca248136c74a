//! Walks a YAML tree along a schema message and produces the encoded message, or errors with positions.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::rc::Rc;

use proto::v1::Spelling;

use super::convert::{check_string, decode_base64, parse_boolean, parse_integer, quote_excerpt};
use super::scalar::{self, ScalarType};
use super::tree::{Entry, Node, Value};
use super::unsupported::{self, FieldContext};
use super::untyped;
use super::{ERRORS_MAX, ManifestErrors, Position, Source, UnknownFields};
use crate::client_view::shape;
use crate::encoding::wire;
use crate::schema::{
    Cardinality, Field, INT_OR_STRING, JSON, MICRO_TIME, MessageInfo, QUANTITY, TIMESTAMP, Type,
};
use crate::{crd, quantity, schema, text};
use cel::time;

/// The end of the error for two cases of one `oneof`.
pub(super) const EXCLUSIVE: &str = "exclude each other";

/// A field value in its wire representation.
enum WireValue {
    Number(u64),
    Bytes(Vec<u8>),
}

impl WireValue {
    fn zero(of: Type) -> Self {
        match of {
            Type::String | Type::Bytes | Type::Message(_) => Self::Bytes(Vec::new()),
            _ => Self::Number(0),
        }
    }

    fn signed(number: impl Into<i64>) -> Self {
        Self::Number(number.into().cast_unsigned())
    }

    fn put(&self, field: u32, message: &mut Vec<u8>) {
        match self {
            Self::Number(number) => wire::put_number(field, *number, message),
            Self::Bytes(bytes) => wire::put_bytes(field, bytes, message),
        }
    }

    fn is_zero(&self) -> bool {
        match self {
            Self::Number(number) => *number == 0,
            Self::Bytes(bytes) => bytes.is_empty(),
        }
    }

    /// Whether the value is equivalent to leaving the field unset.
    fn is_same_as_unset(&self, field: &Field) -> bool {
        let unsaid = field.options().implicit_value;
        match (self, field.value_type) {
            _ if field.cardinality != Cardinality::One => false,
            (Self::Bytes(bytes), Type::Message(_)) => unsaid == Some("{}") && bytes.is_empty(),
            (Self::Bytes(bytes), _) => {
                unsaid.map(str::as_bytes) == Some(bytes) || bytes.is_empty() && !field.has_presence
            }
            (Self::Number(0), _) => unsaid == Some("false") || !field.has_presence,
            (Self::Number(_), _) => unsaid == Some("true"),
        }
    }
}

/// Encodes a message with these fields.
fn encode_message<const N: usize>(outline: &MessageInfo, fields: [(&str, WireValue); N]) -> Vec<u8> {
    let mut message = Vec::new();
    for (name, value) in fields {
        value.put(
            outline.field(name).expect("the message has this field").number,
            &mut message,
        );
    }
    message
}

/// The state of walking one object.
pub(super) struct Walker<'a> {
    /// The current field path, for error messages.
    path: String,
    /// The source position of each field.
    pub(super) positions: HashMap<String, Position>,
    /// The errors, as position, path and message.
    pub(super) errors: Vec<(Position, String, String)>,
    /// The fields that are explicitly set to an empty value, which the encoded message cannot represent.
    pub(super) empty: Vec<String>,
    pub(super) source: Source,
    /// For a client: the values that have no effect, which the encoded message cannot represent either.
    pub(super) spellings: Vec<Spelling>,
    /// The paths of the unknown fields that were dropped.
    pub(super) dropped: Vec<String>,
    /// The object's top-level message, for hints about misplaced fields.
    root: &'a MessageInfo,
    /// The number of errors in the file's earlier objects.
    earlier_errors: usize,
}

impl<'a> Walker<'a> {
    pub(super) fn new(root: &'a MessageInfo, earlier: &ManifestErrors) -> Walker<'a> {
        Walker {
            path: String::new(),
            positions: HashMap::new(),
            errors: Vec::new(),
            empty: Vec::new(),
            source: Source::File,
            spellings: Vec::new(),
            dropped: Vec::new(),
            root,
            earlier_errors: earlier.errors.len(),
        }
    }

    pub(super) fn add_error(&mut self, at: Position, message: impl Into<String>) {
        self.errors.push((at, self.path.clone(), message.into()));
    }

    fn add_child_error(&mut self, at: Position, step: &str, message: impl Into<String>) {
        let length = self.enter(step, at);
        self.add_error(at, message);
        self.path.truncate(length);
    }

    /// Descends into a field `name`, an index `[0]` or a key `[app]`. Returns the previous path length, for [`String::truncate`].
    pub(super) fn enter(&mut self, step: &str, at: Position) -> usize {
        let length = self.path.len();
        if !self.path.is_empty() && !step.starts_with('[') {
            self.path.push('.');
        }
        self.path.push_str(step);
        self.add_position(at);
        length
    }

    fn add_position(&mut self, at: Position) {
        if self.source == Source::File {
            self.positions.insert(self.path.clone(), at);
        }
    }

    fn add_spelling(&mut self, json: impl FnOnce() -> String) {
        if self.source != Source::File {
            self.spellings.push(Spelling {
                path: self.path.clone(),
                json: json(),
                replaces: false,
            });
        }
    }

    /// Restores the path from before [`Walker::enter`].
    pub(super) fn leave(&mut self, length: usize) {
        self.path.truncate(length);
    }

    /// Returns the entries of a mapping, or reports an error for any other node.
    fn entries<'n>(&mut self, node: &'n Node) -> Option<&'n [Entry]> {
        match &node.value {
            Value::Map(entries) => Some(entries),
            _ => {
                self.add_error(
                    node.position,
                    format!("must be a mapping of fields, is {}", node.describe_type()),
                );
                None
            }
        }
    }

    pub(super) fn read_message(&mut self, node: &Node, outline: &MessageInfo) -> Option<Vec<u8>> {
        match outline.full_name {
            QUANTITY => return self.read_quantity(node, outline),
            INT_OR_STRING => return self.read_int_or_string(node, outline),
            TIMESTAMP | MICRO_TIME => return self.read_timestamp(node, outline),
            JSON => {
                let text = crd::canonical_json(self.untyped_value(node)?).text;
                return Some(encode_message(outline, [("text", WireValue::Bytes(text.into()))]));
            }
            _ => {}
        }
        let entries = self.entries(node)?;
        // For a duplicate key, which is already an error, only the last entry is checked further.
        let mut fields = BTreeMap::new();
        for entry in entries {
            let name = unsupported::effective_field_name(entry, entries, outline.name());
            let Some(field) = outline.field(name) else {
                self.handle_unsupported_key(entry, entries, outline);
                continue;
            };
            if entry.value.is_null() {
                let length = self.enter(name, entry.position);
                self.empty.push(self.path.clone());
                self.path.truncate(length);
                continue;
            }
            // Setting a second case of a `oneof` would silently discard the first.
            if let Some(other) = conflicting_oneof_key(outline, field, entries, entry) {
                let at = self.positions.get(&self.path).copied().unwrap_or(node.position);
                self.add_error(at, format!("{other} and {} {EXCLUSIVE}", entry.key));
                continue;
            }
            let at = if matches!(entry.value.value, Value::Scalar { .. }) {
                entry.value.position
            } else {
                entry.position
            };
            let length = self.enter(name, at);
            let known = self.empty.len();
            if let Some(mut values) = self.read_field(&entry.value, field) {
                // An `unsaid` value is stored like a zero.
                let is_zero = values.first().is_none_or(WireValue::is_zero);
                values.retain(|value| !value.is_same_as_unset(field));
                if values.is_empty() {
                    let unsaid = || shape::unsaid_json(field).filter(|_| !is_zero);
                    self.add_spelling(|| unsaid().unwrap_or_else(|| shape::zero_json(field).to_owned()));
                }
                if values.is_empty() && field.cardinality != Cardinality::Map {
                    self.empty.truncate(known); // an omitted field has no empty subfields
                    self.empty.push(self.path.clone());
                }
                fields.insert(field.number, values);
            }
            self.path.truncate(length);
        }
        let mut message = Vec::new();
        for (number, values) in fields {
            values.iter().for_each(|value| value.put(number, &mut message));
        }
        Some(message)
    }

    /// Handles a key that is not a supported field at this position. `entries` holds the entry and its siblings.
    fn handle_unsupported_key(&mut self, entry: &Entry, entries: &[Entry], outline: &MessageInfo) {
        let step = text::excerpt(&entry.key);
        let is_known = outline.field(&entry.key).is_some();
        if is_known || outline.reserved.contains(&entry.key.as_str()) {
            if self.keep_no_op(entry, outline) {
                return;
            }
            let place = FieldContext {
                entries,
                message: outline.name(),
                path: &self.path,
            };
            for reason in unsupported::find_problems(entry, &place) {
                self.add_child_error(reason.at, &reason.relative_path, reason.message);
            }
            return;
        }
        if self.source == Source::Client(UnknownFields::Drop) {
            let length = self.enter(&step, entry.position);
            if self.dropped.len() < ERRORS_MAX {
                self.dropped.push(self.path.clone());
            }
            return self.leave(length);
        }
        if self.earlier_errors + self.errors.len() >= ERRORS_MAX {
            // Beyond the limit, errors are only counted. Skip the hint, because computing hints would slow down a file with many wrong
            // keys.
            return self.add_child_error(entry.position, &step, "unknown field");
        }
        let names = outline
            .fields
            .iter()
            .filter(|field| !field.options().internal)
            .map(|field| field.name)
            .chain(outline.reserved.iter().copied());
        let suggestion = schema::closest_name(&entry.key, names);
        let elsewhere =
            || find_field_path(self.root, &entry.key).map(|path| format!("; did you mean `{path}`?"));
        let hint = match suggestion {
            Some(_) => schema::did_you_mean(suggestion.as_deref()),
            None => elsewhere().unwrap_or_default(),
        };
        let message = format!("unknown field{hint}");
        self.add_child_error(entry.position, &step, message);
    }

    /// Accepts and records the value of a field that the schema lacks, if that value has no effect and clients get it back.
    fn keep_no_op(&mut self, entry: &Entry, outline: &MessageInfo) -> bool {
        let value = untyped::flat_value(&entry.value);
        let Some(value) = value.filter(|it| shape::is_kept_no_op(outline.name(), &entry.key, it)) else {
            return false;
        };
        let length = self.enter(&entry.key, entry.position);
        self.add_spelling(|| value.to_string());
        self.leave(length);
        true
    }

    /// Converts a field's single value, list items or map entries.
    fn read_field(&mut self, node: &Node, field: &Field) -> Option<Vec<WireValue>> {
        if field.cardinality == Cardinality::Map {
            return self.read_map(node, field);
        }
        if field.cardinality == Cardinality::List {
            let Value::List(items) = &node.value else {
                let hint = match &node.value {
                    Value::Scalar { .. } => "; write it as `- ` and the value, or in [ ]",
                    _ => "; put `- ` in front",
                };
                self.add_error(
                    node.position,
                    format!("must be a list, is {}{hint}", node.describe_type()),
                );
                return None;
            };
            let mut values = Vec::with_capacity(items.len());
            for (index, item) in items.iter().enumerate() {
                let length = self.path.len();
                // Writing to a String cannot fail.
                write!(self.path, "[{index}]").unwrap_or_default();
                self.add_position(item.position);
                let value = if item.is_null() {
                    self.add_error(item.position, "an item must not be null");
                    None
                } else {
                    self.read_value(item, field.value_type)
                };
                // A rejected item keeps a placeholder, so that errors in later items have the right index.
                values.push(value.unwrap_or_else(|| WireValue::zero(field.value_type)));
                self.path.truncate(length);
            }
            return Some(values);
        }
        self.read_value(node, field.value_type).map(|value| vec![value])
    }

    fn read_map(&mut self, node: &Node, field: &Field) -> Option<Vec<WireValue>> {
        let (pair, kind) = (field.value_type.message()?, field.element_type());
        let mut values = Vec::new();
        for entry in self.entries(node)? {
            let length = self.enter(&format!("[{}]", entry.key), entry.position);
            let value = match (kind, entry.value.is_null()) {
                // A label written as `app:` has an empty string as its value, as in Kubernetes.
                (Type::String | Type::Bytes, true) => Some(WireValue::zero(kind)),
                (_, true) => {
                    self.add_error(entry.position, "must have a value");
                    None
                }
                (_, false) => self.read_value(&entry.value, kind),
            };
            if let Some(value) = value {
                let key = WireValue::Bytes(entry.key.as_str().into());
                values.push(WireValue::Bytes(encode_message(
                    pair,
                    [("key", key), ("value", value)],
                )));
            }
            self.path.truncate(length);
        }
        Some(values)
    }

    fn read_value(&mut self, node: &Node, kind: Type) -> Option<WireValue> {
        if let Some(outline) = kind.message() {
            return self.read_message(node, outline).map(WireValue::Bytes);
        }
        let Value::Scalar { text, plain } = &node.value else {
            let wanted = match kind {
                Type::String => "a string",
                Type::Bool => "true or false",
                Type::Bytes => "base64",
                _ => "a number",
            };
            self.add_error(
                node.position,
                format!("must be {wanted}, is {}", node.describe_type()),
            );
            return None;
        };
        let result = match kind {
            Type::String if self.root.name() == "Secret" && check_string(text, *plain).is_err() => {
                Err("must be a string: write it with quotes".to_owned()) // the usual message repeats the value
            }
            Type::String => check_string(text, *plain).map(|()| WireValue::Bytes(text.as_str().into())),
            Type::Bool => parse_boolean(text, *plain).map(WireValue::signed),
            Type::Int32 => parse_integer::<i32>(text, *plain).map(WireValue::signed),
            Type::Uint32 => parse_integer::<u32>(text, *plain).map(WireValue::signed),
            Type::Int64 => parse_integer::<i64>(text, *plain).map(WireValue::signed),
            Type::Uint64 => parse_integer(text, *plain).map(WireValue::Number),
            Type::Bytes => decode_base64(text).map(WireValue::Bytes).map_err(|what| {
                let plain = if self.root.name() == "Secret" {
                    "stringData"
                } else {
                    "data"
                };
                format!("must be base64, {what}; plain text goes into {plain}")
            }),
            _ => Err("the schema has a type here that no manifest can write".to_owned()),
        };
        result
            .map_err(|message| self.add_error(node.position, message))
            .ok()
    }

    fn read_scalar<'n>(&mut self, node: &'n Node, wanted: &str) -> Option<(&'n str, bool)> {
        match &node.value {
            Value::Scalar { text, plain } => Some((text, *plain)),
            _ => {
                self.add_error(
                    node.position,
                    format!("must be {wanted}, is {}", node.describe_type()),
                );
                None
            }
        }
    }

    fn read_quantity(&mut self, node: &Node, outline: &MessageInfo) -> Option<Vec<u8>> {
        let (text, plain) = self.read_scalar(node, "a quantity such as 500m or 1Gi")?;
        if let Some(octal) = scalar::parse_integer(text).filter(|_| plain && scalar::is_legacy_octal(text)) {
            // Kubernetes parses `010` as 8.
            self.add_error(
                node.position,
                format!(
                    "YAML takes {} for the octal number {octal}: write {octal}, or without the leading 0",
                    quote_excerpt(text)
                ),
            );
            return None;
        }
        if let Err(error) = quantity::parse(text) {
            self.add_error(node.position, error.to_string());
            return None;
        }
        Some(encode_message(outline, [("text", WireValue::Bytes(text.into()))]))
    }

    fn read_int_or_string(&mut self, node: &Node, outline: &MessageInfo) -> Option<Vec<u8>> {
        let (text, plain) = self.read_scalar(node, "a number or a string")?;
        if !plain || scalar::resolve_type(text) == ScalarType::Text {
            return Some(encode_message(outline, [("text", WireValue::Bytes(text.into()))]));
        }
        match parse_integer::<i32>(text, true) {
            Ok(number) => Some(encode_message(outline, [("number", WireValue::signed(number))])),
            Err(_) => {
                self.add_error(
                    node.position,
                    format!("must be a whole number or a string, is {}", quote_excerpt(text)),
                );
                None
            }
        }
    }

    fn read_timestamp(&mut self, node: &Node, outline: &MessageInfo) -> Option<Vec<u8>> {
        let (text, _) = self.read_scalar(node, "a time such as 2026-01-31T10:00:00Z")?;
        let Some((seconds, nanos)) = time::parse(text) else {
            self.add_error(
                node.position,
                format!(
                    "must be a time such as 2026-01-31T10:00:00Z, is {}",
                    quote_excerpt(text)
                ),
            );
            return None;
        };
        let nanos = match outline.full_name {
            MICRO_TIME => nanos - nanos % 1000,
            _ => nanos,
        };
        Some(encode_message(
            outline,
            [
                ("seconds", WireValue::signed(seconds)),
                ("nanos", WireValue::signed(nanos)),
            ],
        ))
    }
}

/// Returns the key of an earlier entry that sets another case of the same `oneof`.
fn conflicting_oneof_key<'n>(
    outline: &MessageInfo,
    field: &Field,
    entries: &'n [Entry],
    entry: &Entry,
) -> Option<&'n str> {
    let oneof = field.oneof?;
    let before = entries.iter().take_while(|other| other.key != entry.key);
    let mut written = before.filter(|other| !other.value.is_null());
    let other = written.find(|other| {
        outline
            .field(&other.key)
            .is_some_and(|case| case.oneof == Some(oneof))
    })?;
    Some(&other.key)
}

/// Finds the shallowest path in the object that has a field of this name. Most unknown fields are only misplaced, such as
/// `containers` directly under a Deployment's `spec`.
fn find_field_path(root: &MessageInfo, name: &str) -> Option<String> {
    let mut level = vec![(String::new(), root)];
    // The schema has no recursive messages yet. The depth limit guards against future ones.
    for _ in 0..8 {
        let mut next = Vec::new();
        for (path, message) in level {
            for field in message.fields.iter().filter(|field| !field.options().internal) {
                let step = if field.cardinality == Cardinality::List {
                    "[]"
                } else {
                    ""
                };
                let path = if path.is_empty() {
                    field.name.to_owned()
                } else {
                    format!("{path}.{}", field.name)
                };
                if field.name == name {
                    return Some(path);
                }
                if let (Some(inner), false) = (
                    field.value_type.message(),
                    field.cardinality == Cardinality::Map || field.name == "status",
                ) {
                    next.push((format!("{path}{step}"), inner));
                }
            }
        }
        level = next;
    }
    None
}

/// Looks up a key in a mapping. The caller reads `apiVersion` and `kind` with it before the walk.
pub(super) fn find_entry<'n>(node: &'n Rc<Node>, key: &str) -> Option<&'n Entry> {
    match &node.value {
        Value::Map(entries) => entries.iter().find(|entry| entry.key == key),
        _ => None,
    }
}
