//! Walks a YAML tree along a schema message and produces the encoded message, or errors with positions.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::rc::Rc;

use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{DecodeError, Engine};

use super::scalar::{self, Boolean, Plain};
use super::tree::{Entry, Node, Value};
use super::unsupported::{self, Place};
use super::{NODES_MAX, Position, REFUSALS_MAX};
use crate::schema::{Count, Field, INT_OR_STRING, JSON, MICRO_TIME, Outline, QUANTITY, TIMESTAMP, Type};
use crate::{custom, quantity, schema, text, wire};
use cel::time;

/// Base64 as Kubernetes decodes it: excess bits in the last character are ignored.
static BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// A field value in its wire representation.
enum Held {
    Number(u64),
    Bytes(Vec<u8>),
}

impl Held {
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

    /// Whether the value is equivalent to leaving the field unset.
    fn is_silent(&self, field: &Field) -> bool {
        let unsaid = field.facts().unsaid;
        match (self, field.holds) {
            _ if field.count != Count::One => false,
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
fn made<const N: usize>(outline: &Outline, fields: [(&str, Held); N]) -> Vec<u8> {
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
pub(super) struct Walk<'a> {
    /// The current field path, for error messages.
    path: String,
    /// The source position of each field.
    pub(super) positions: HashMap<String, Position>,
    /// The errors, as position, path and message.
    pub(super) refusals: Vec<(Position, String, String)>,
    /// The fields that are explicitly set to an empty value, which the encoded message cannot represent.
    pub(super) empty: Vec<String>,
    /// The object's top-level message, for hints about misplaced fields.
    root: &'a Outline,
    /// The restart policy of the current pod.
    restart_policy: String,
    /// The number of values visited in the whole file.
    nodes: &'a mut usize,
}

impl<'a> Walk<'a> {
    pub(super) fn new(root: &'a Outline, nodes: &'a mut usize) -> Walk<'a> {
        Walk {
            path: String::new(),
            positions: HashMap::new(),
            refusals: Vec::new(),
            empty: Vec::new(),
            root,
            restart_policy: String::new(),
            nodes,
        }
    }

    pub(super) fn refuse(&mut self, at: Position, message: impl Into<String>) {
        self.refusals.push((at, self.path.clone(), message.into()));
    }

    fn refuse_below(&mut self, at: Position, step: &str, message: impl Into<String>) {
        let length = self.enter(step, at);
        self.refuse(at, message);
        self.path.truncate(length);
    }

    /// Descends into a field `name`, an index `[0]` or a key `[app]`. Returns the previous path length, for [`String::truncate`].
    pub(super) fn enter(&mut self, step: &str, at: Position) -> usize {
        let length = self.path.len();
        if !self.path.is_empty() && !step.starts_with('[') {
            self.path.push('.');
        }
        self.path.push_str(step);
        self.positions.insert(self.path.clone(), at);
        length
    }

    /// Restores the path from before [`Walk::enter`].
    pub(super) fn leave(&mut self, length: usize) {
        self.path.truncate(length);
    }

    /// Counts a value. Returns false beyond the limit; the file is then treated as an alias bomb and the rest is skipped.
    pub(super) fn count(&mut self, at: Position) -> bool {
        *self.nodes += 1;
        if *self.nodes == NODES_MAX + 1 {
            self.refuse(at, format!("aliases expand to more than {NODES_MAX} values"));
        }
        *self.nodes <= NODES_MAX
    }

    /// Returns the entries of a mapping, or reports an error for any other node.
    fn entries<'n>(&mut self, node: &'n Node) -> Option<&'n [Entry]> {
        match &node.value {
            Value::Map(entries) => Some(entries),
            _ => {
                self.refuse(
                    node.at,
                    format!("must be a mapping of fields, is {}", node.what()),
                );
                None
            }
        }
    }

    pub(super) fn message(&mut self, node: &Node, outline: &Outline) -> Option<Vec<u8>> {
        match outline.full_name {
            QUANTITY => return self.quantity(node, outline),
            INT_OR_STRING => return self.int_or_string(node, outline),
            TIMESTAMP | MICRO_TIME => return self.timestamp(node, outline),
            JSON => {
                let text = custom::json(self.anything(node)?).text;
                return Some(made(outline, [("text", Held::Bytes(text.into()))]));
            }
            _ => {}
        }
        let entries = self.entries(node)?;
        if outline.name() == "PodSpec" {
            let policy = unsupported::text(entries, "restartPolicy").unwrap_or("Always");
            policy.clone_into(&mut self.restart_policy);
        }
        // For a duplicate key, which is already an error, only the last entry is checked further.
        let mut fields = BTreeMap::new();
        for entry in entries {
            if !self.count(entry.at) {
                return None;
            }
            let name = unsupported::present_name(entry, entries, outline.name());
            let field = outline.field(name);
            let Some(field) = field.filter(|field| !self.is_of_init_containers_alone(outline, field)) else {
                self.unlisted(entry, entries, outline);
                continue;
            };
            if entry.value.is_null() {
                let length = self.enter(name, entry.at);
                self.empty.push(self.path.clone());
                self.path.truncate(length);
                continue;
            }
            // Setting a second case of a `oneof` would silently discard the first.
            if let Some(other) = beside(outline, field, entries, entry) {
                let at = self.positions.get(&self.path).copied().unwrap_or(node.at);
                self.refuse(at, format!("{other} and {} exclude each other", entry.key));
                continue;
            }
            let at = if matches!(entry.value.value, Value::Scalar { .. }) {
                entry.value.at
            } else {
                entry.at
            };
            let length = self.enter(name, at);
            let known = self.empty.len();
            if let Some(mut values) = self.field(&entry.value, field) {
                values.retain(|value| !value.is_silent(field));
                if values.is_empty() && field.count != Count::Map {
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

    /// Whether the field is allowed only on init containers. On other containers, Kubernetes accepts a value that equals the
    /// pod's own policy.
    fn is_of_init_containers_alone(&self, outline: &Outline, field: &Field) -> bool {
        (outline.full_name, field.name) == ("bulkhead.v1.Container", "restartPolicy")
            && !unsupported::is_init_container(&self.path)
    }

    /// Handles a key that is not a supported field at this position. `entries` holds the entry and its siblings.
    fn unlisted(&mut self, entry: &Entry, entries: &[Entry], outline: &Outline) {
        let step = text::shown(&entry.key);
        let is_known = outline.field(&entry.key).is_some();
        if is_known || outline.reserved.contains(&entry.key.as_str()) {
            let place = Place {
                entries,
                message: outline.name(),
                path: &self.path,
                restart_policy: &self.restart_policy,
            };
            for reason in unsupported::refusals(entry, &place) {
                self.refuse_below(reason.at, &reason.step, reason.message);
            }
            return;
        }
        if self.refusals.len() >= REFUSALS_MAX {
            // This error is only counted. Computing hints for it would slow down a file with many wrong keys.
            return self.refuse_below(entry.at, &step, "unknown field");
        }
        let names = outline
            .fields
            .iter()
            .map(|field| field.name)
            .chain(outline.reserved.iter().copied());
        let suggestion = schema::nearest(&entry.key, names);
        let elsewhere = || place_of(self.root, &entry.key).map(|path| format!("; did you mean `{path}`?"));
        let hint = match suggestion {
            Some(_) => schema::hint(suggestion.as_deref()),
            None => elsewhere().unwrap_or_default(),
        };
        let message = format!("unknown field{hint}");
        self.refuse_below(entry.at, &step, message);
    }

    /// Converts a field's single value, list items or map entries.
    fn field(&mut self, node: &Node, field: &Field) -> Option<Vec<Held>> {
        if field.count == Count::Map {
            return self.map(node, field);
        }
        if field.count == Count::List {
            let Value::List(items) = &node.value else {
                let hint = match &node.value {
                    Value::Scalar { .. } => "; write it as `- ` and the value, or in [ ]",
                    _ => "; put `- ` in front",
                };
                self.refuse(node.at, format!("must be a list, is {}{hint}", node.what()));
                return None;
            };
            let mut values = Vec::with_capacity(items.len());
            for (index, item) in items.iter().enumerate() {
                let length = self.path.len();
                // Writing to a String cannot fail.
                write!(self.path, "[{index}]").unwrap_or_default();
                self.positions.insert(self.path.clone(), item.at);
                if !self.count(item.at) {
                    return None;
                }
                let value = if item.is_null() {
                    self.refuse(item.at, "an item must not be null");
                    None
                } else {
                    self.value(item, field.holds)
                };
                // A rejected item keeps a placeholder, so that errors in later items have the right index.
                values.push(value.unwrap_or_else(|| Held::zero(field.holds)));
                self.path.truncate(length);
            }
            return Some(values);
        }
        self.value(node, field.holds).map(|value| vec![value])
    }

    fn map(&mut self, node: &Node, field: &Field) -> Option<Vec<Held>> {
        let (pair, kind) = (field.holds.message()?, field.value());
        let mut values = Vec::new();
        for entry in self.entries(node)? {
            if !self.count(entry.at) {
                return None;
            }
            let length = self.enter(&format!("[{}]", entry.key), entry.at);
            let value = match (kind, entry.value.is_null()) {
                // A label written as `app:` has an empty string as its value, as in Kubernetes.
                (Type::String | Type::Bytes, true) => Some(Held::zero(kind)),
                (_, true) => {
                    self.refuse(entry.at, "must have a value");
                    None
                }
                (_, false) => self.value(&entry.value, kind),
            };
            if let Some(value) = value {
                let key = Held::Bytes(entry.key.as_str().into());
                values.push(Held::Bytes(made(pair, [("key", key), ("value", value)])));
            }
            self.path.truncate(length);
        }
        Some(values)
    }

    fn value(&mut self, node: &Node, kind: Type) -> Option<Held> {
        if let Some(outline) = kind.message() {
            return self.message(node, outline).map(Held::Bytes);
        }
        let Value::Scalar { text, plain } = &node.value else {
            let wanted = match kind {
                Type::String => "a string",
                Type::Bool => "true or false",
                Type::Bytes => "base64",
                _ => "a number",
            };
            self.refuse(node.at, format!("must be {wanted}, is {}", node.what()));
            return None;
        };
        let result = match kind {
            Type::String => string(text, *plain).map(|()| Held::Bytes(text.as_str().into())),
            Type::Bool => boolean(text, *plain).map(Held::signed),
            Type::Int32 => integer::<i32>(text, *plain).map(Held::signed),
            Type::Uint32 => integer::<u32>(text, *plain).map(Held::signed),
            Type::Int64 => integer::<i64>(text, *plain).map(Held::signed),
            Type::Uint64 => integer(text, *plain).map(Held::Number),
            Type::Bytes => bytes(text).map(Held::Bytes).map_err(|what| {
                let plain = if self.root.name() == "Secret" {
                    "stringData"
                } else {
                    "data"
                };
                format!("must be base64, {what}; plain text goes into {plain}")
            }),
            _ => Err("the schema has a type here that no manifest can write".to_owned()),
        };
        result.map_err(|message| self.refuse(node.at, message)).ok()
    }

    fn scalar<'n>(&mut self, node: &'n Node, wanted: &str) -> Option<(&'n str, bool)> {
        match &node.value {
            Value::Scalar { text, plain } => Some((text, *plain)),
            _ => {
                self.refuse(node.at, format!("must be {wanted}, is {}", node.what()));
                None
            }
        }
    }

    fn quantity(&mut self, node: &Node, outline: &Outline) -> Option<Vec<u8>> {
        let (text, plain) = self.scalar(node, "a quantity such as 500m or 1Gi")?;
        if let Some(octal) = scalar::integer(text).filter(|_| plain && scalar::is_old_octal(text)) {
            // Kubernetes parses `010` as 8.
            self.refuse(
                node.at,
                format!(
                    "YAML takes {} for the octal number {octal}: write {octal}, or without the leading 0",
                    short(text)
                ),
            );
            return None;
        }
        if let Err(error) = quantity::parse(text) {
            self.refuse(node.at, error.to_string());
            return None;
        }
        Some(made(outline, [("text", Held::Bytes(text.into()))]))
    }

    fn int_or_string(&mut self, node: &Node, outline: &Outline) -> Option<Vec<u8>> {
        let (text, plain) = self.scalar(node, "a number or a string")?;
        if !plain || scalar::plain(text) == Plain::Text {
            return Some(made(outline, [("text", Held::Bytes(text.into()))]));
        }
        match integer::<i32>(text, true) {
            Ok(number) => Some(made(outline, [("number", Held::signed(number))])),
            Err(_) => {
                self.refuse(
                    node.at,
                    format!("must be a whole number or a string, is {}", short(text)),
                );
                None
            }
        }
    }

    fn timestamp(&mut self, node: &Node, outline: &Outline) -> Option<Vec<u8>> {
        let (text, _) = self.scalar(node, "a time such as 2026-01-31T10:00:00Z")?;
        let Some((seconds, nanos)) = time::parse(text) else {
            self.refuse(
                node.at,
                format!("must be a time such as 2026-01-31T10:00:00Z, is {}", short(text)),
            );
            return None;
        };
        let nanos = match outline.full_name {
            MICRO_TIME => nanos - nanos % 1000,
            _ => nanos,
        };
        Some(made(
            outline,
            [("seconds", Held::signed(seconds)), ("nanos", Held::signed(nanos))],
        ))
    }
}

/// Returns the key of an earlier entry that sets another case of the same `oneof`.
fn beside<'n>(outline: &Outline, field: &Field, entries: &'n [Entry], entry: &Entry) -> Option<&'n str> {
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
fn place_of(root: &Outline, name: &str) -> Option<String> {
    let mut level = vec![(String::new(), root)];
    // The schema has no recursive messages yet. The depth limit guards against future ones.
    for _ in 0..8 {
        let mut next = Vec::new();
        for (path, message) in level {
            for field in message.fields {
                let step = if field.count == Count::List { "[]" } else { "" };
                let path = if path.is_empty() {
                    field.name.to_owned()
                } else {
                    format!("{path}.{}", field.name)
                };
                if field.name == name {
                    return Some(path);
                }
                if let (Some(inner), false) = (
                    field.holds.message(),
                    field.count == Count::Map || field.name == "status",
                ) {
                    next.push((format!("{path}{step}"), inner));
                }
            }
        }
        level = next;
    }
    None
}

/// Quotes and truncates a string for an error message.
fn short(text: &str) -> String {
    format!("`{}`", text::shown(text))
}

fn string(text: &str, plain: bool) -> Result<(), String> {
    let taken_for = match scalar::plain(text) {
        _ if !plain => return Ok(()),
        Plain::Text => return Ok(()),
        Plain::Null => "nothing",
        Plain::Boolean | Plain::OldBoolean => "a boolean",
        Plain::Number => "a number",
    };
    Err(format!(
        "must be a string, is {taken_for}: write \"{text}\" with quotes"
    ))
}

fn boolean(text: &str, plain: bool) -> Result<bool, String> {
    match scalar::boolean(text) {
        Some(Boolean::New(value)) if plain => Ok(value),
        Some(Boolean::New(value)) => Err(format!(
            "must be true or false, is a string: write {value} without quotes"
        )),
        Some(Boolean::Old(value)) => Err(format!("must be true or false: write {value} instead of {text}")),
        None => Err(format!("must be true or false, is {}", short(text))),
    }
}

fn integer<T: TryFrom<i128> + Bounds>(text: &str, plain: bool) -> Result<T, String> {
    match scalar::integer(text) {
        Some(number) if plain => T::try_from(number)
            .map_err(|_| format!("{number} is out of range: from {} to {}", T::MIN, T::MAX)),
        Some(number) => Err(format!(
            "must be a number, is a string: write {number} without quotes"
        )),
        None => Err(format!("must be a whole number, is {}", short(text))),
    }
}

/// The range of an integer type.
trait Bounds {
    const MIN: i128;
    const MAX: i128;
}

macro_rules! bounds {
    ($($integer:ident),*) => {$(
        impl Bounds for $integer {
            const MIN: i128 = $integer::MIN as i128;
            const MAX: i128 = $integer::MAX as i128;
        }
    )*};
}
bounds!(i32, u32, i64, u64);

/// Decodes base64, or describes the error.
fn bytes(text: &str) -> Result<Vec<u8>, String> {
    // Line breaks inside are allowed, as in Kubernetes.
    let joined: String = text.chars().filter(|c| !matches!(c, '\n' | '\r')).collect();
    let code = joined.trim_end();
    BASE64.decode(code).map_err(|error| {
        let wrong = match error {
            DecodeError::InvalidByte(offset, _) => code.get(offset..).and_then(|rest| rest.chars().next()),
            _ => None,
        };
        match wrong {
            Some(wrong) => format!("has `{}`", text::printable(&wrong.to_string())),
            None => "is incomplete".to_owned(),
        }
    })
}

/// Looks up a key in a mapping. The caller reads `apiVersion` and `kind` with it before the walk.
pub(super) fn entry<'n>(node: &'n Rc<Node>, key: &str) -> Option<&'n Entry> {
    match &node.value {
        Value::Map(entries) => entries.iter().find(|entry| entry.key == key),
        _ => None,
    }
}
