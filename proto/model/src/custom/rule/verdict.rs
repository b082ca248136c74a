//! Evaluates the CEL rules of a schema against an object.

use base64::Engine;
use serde_json::Value as Json;

use super::shape::type_of;
use super::{Old, REASONS, Rule};
use crate::custom::schema::{self, Schema};
use crate::read::REFUSALS_MAX;
use crate::text::printable;
use crate::validate::FieldError;
use cel::format;
use cel::time;
use cel::{Error, Key, List, Meter, Type, Value};

/// Maximum length of a `messageExpression` result, as in Kubernetes. `message` replaces a longer result.
const MESSAGE_BYTES_MAX: usize = 5 << 10;

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq)]
pub struct Broken {
    /// The field path and the rule's message.
    pub error: FieldError,
    /// The Kubernetes reason, such as `FieldValueForbidden`.
    pub reason: &'static str,
}

/// Returns the rule violations of an object that has passed OpenAPI validation. `before` is the previous object in an update.
pub(in crate::custom) fn broken(
    schema: &Schema,
    object: &Json,
    before: Option<&Json>,
    meter: &mut Meter,
) -> Vec<Broken> {
    let mut verdict = Verdict {
        path: Vec::new(),
        broken: Vec::new(),
        is_spent: false,
        meter,
    };
    let before = before.map(|before| (before, value(schema, before)));
    let seen = Seen {
        schema,
        now: (object, &value(schema, object)),
        before: before.as_ref().map(|(json, value)| (*json, value)),
        is_kept: false,
    };
    verdict.look(seen);
    verdict.broken
}

/// One value of an object, as JSON and as a CEL value.
type Part<'a> = (&'a Json, &'a Value);

#[derive(Clone, Copy)]
struct Seen<'a> {
    schema: &'a Schema,
    now: Part<'a>,
    before: Option<Part<'a>>,
    /// Whether an enclosing value is unchanged by the update.
    is_kept: bool,
}

struct Verdict<'a> {
    /// The path of the current value, with one `.name` or `[index]` per segment.
    path: Vec<String>,
    broken: Vec<Broken>,
    is_spent: bool,
    meter: &'a mut Meter,
}

fn field<'a>((json, value): Part<'a>, name: &str) -> Option<Part<'a>> {
    let Value::Map(map) = value else { return None };
    Some((json.get(name)?, map.entries.get(&Key::Text(name.into()))?))
}

fn item<'a>((json, value): Part<'a>, place: usize) -> Option<Part<'a>> {
    let Value::List(list) = value else { return None };
    Some((json.get(place)?, list.items.get(place)?))
}

/// Returns the list item with this key.
fn keyed<'a>(part: Part<'a>, key: &str) -> Option<Part<'a>> {
    let Value::List(list) = part.1 else { return None };
    item(part, *list.places.get(key)?)
}

impl Verdict<'_> {
    fn is_over(&self) -> bool {
        self.is_spent || self.broken.len() >= REFUSALS_MAX
    }

    fn look(&mut self, seen: Seen<'_>) {
        let Seen {
            schema, now, before, ..
        } = seen;
        if now.0.is_null() || !schema.has_rules() {
            return;
        }
        let before = before.filter(|before| !before.0.is_null());
        // A rule may be newer than the object, so unchanged values are exempt (Kubernetes, "Validation ratcheting").
        let is_kept = seen.is_kept || before.is_some_and(|before| before.0 == now.0);
        for rule in &schema.rules {
            let before = before.map(|before| before.1.clone());
            match (rule.old, before) {
                (Old::Nothing, _) if is_kept => {}
                (Old::Value, None) => {}
                (Old::Optional, before) => self.rule(rule, &[now.1.clone(), Value::optional(before)]),
                (_, before) => self.rule(rule, &[now.1.clone(), before.unwrap_or(Value::Null)]),
            }
        }
        let mut below = |step: String, schema, now: Option<Part<'_>>, before| {
            if let Some(now) = now.filter(|_| !self.is_over()) {
                self.path.push(step);
                self.look(Seen {
                    schema,
                    now,
                    before,
                    is_kept,
                });
                self.path.pop();
            }
        };
        for name in now.0.as_object().into_iter().flat_map(|fields| fields.keys()) {
            if let Some(own) = schema.field(name).filter(|own| own.has_rules()) {
                let step = if !schema.properties.contains_key(name) {
                    format!("[{name}]")
                } else {
                    format!(".{name}")
                };
                below(
                    step,
                    own,
                    field(now, name),
                    before.and_then(|before| field(before, name)),
                );
            }
        }
        if let (Some(own), Json::Array(items)) =
            (schema.items.as_deref().filter(|own| own.has_rules()), now.0)
        {
            for (place, json) in items.iter().enumerate() {
                let before = before.and_then(|before| keyed(before, &schema.list.key(json)?));
                below(format!("[{place}]"), own, item(now, place), before);
            }
        }
    }

    fn rule(&mut self, rule: &Rule, variables: &[Value]) {
        if self.is_over() {
            return;
        }
        let mut path = self.path.concat();
        let (message, reason) = match cel::evaluate(&rule.holds, variables, self.meter) {
            Ok(Value::Bool(true)) => return,
            Ok(Value::Bool(false)) => {
                path.extend(rule.below.iter().map(|name| format!(".{name}")));
                (
                    self.told(rule, variables).unwrap_or_else(|| rule.message.clone()),
                    rule.reason,
                )
            }
            Ok(other) => (
                format!("{} (the rule returned a {})", rule.message, other.of().name()),
                REASONS[0],
            ),
            Err(cause) => {
                self.is_spent = cause == Error::Spent;
                (
                    format!("{} (the rule could not be evaluated: {cause})", rule.message),
                    REASONS[0],
                )
            }
        };
        let error = FieldError {
            path: path.trim_start_matches('.').to_owned(),
            message: printable(&message),
        };
        self.broken.push(Broken { error, reason });
    }

    /// Evaluates the rule's `messageExpression`. Returns `None` unless the result is one line within the length limit.
    fn told(&mut self, rule: &Rule, variables: &[Value]) -> Option<String> {
        let Ok(Value::Text(text)) = cel::evaluate(rule.told.as_ref()?, variables, self.meter) else {
            return None;
        };
        let is_line =
            !text.trim().is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains(['\n', '\r']);
        is_line.then(|| text.trim().to_owned())
    }
}

/// Converts JSON to a CEL value.
fn value(schema: &Schema, json: &Json) -> Value {
    static UNKNOWN: Schema = Schema::unknown();
    match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => {
            let near = number.as_f64().unwrap_or_default();
            let is_whole = schema.int_or_string || type_of(schema) == Some(Type::Int);
            match number
                .as_i64()
                .or((is_whole && near.abs() < i64::MAX as f64).then_some(near as i64))
            {
                Some(whole) if type_of(schema) != Some(Type::Double) => Value::Int(whole),
                _ => Value::Double(near),
            }
        }
        Json::String(text) => formatted(schema, text).unwrap_or_else(|| Value::text(text)),
        Json::Array(items) => {
            let below = schema.items.as_deref().unwrap_or(&UNKNOWN);
            let values = items.iter().map(|item| value(below, item)).collect();
            let places = items
                .iter()
                .zip(0..)
                .filter_map(|(item, place)| Some((schema.list.key(item)?, place)));
            match schema.list {
                schema::List::Atomic => Value::list(values),
                _ => List::unordered(values, places.collect()),
            }
        }
        Json::Object(fields) => {
            // A null field counts as absent.
            let there = fields.iter().filter(|(_, json)| !json.is_null());
            let entries = there.map(|(name, json)| {
                (
                    Key::Text(name.as_str().into()),
                    value(schema.field(name).unwrap_or(&UNKNOWN), json),
                )
            });
            Value::map(entries.collect())
        }
    }
}

/// Converts a string to the CEL type of its `format`.
fn formatted(schema: &Schema, text: &str) -> Option<Value> {
    match type_of(schema)? {
        Type::Bytes => format::BASE64
            .decode(text)
            .ok()
            .map(|bytes| Value::Bytes(bytes.into())),
        Type::Duration => format::duration(text).map(Value::Duration),
        Type::Timestamp => {
            let (seconds, nanos) = time::parse(text).or_else(|| time::parse(&format!("{text}T00:00:00Z")))?;
            Some(Value::Timestamp(
                i128::from(seconds) * 1_000_000_000 + i128::from(nanos),
            ))
        }
        _ => None,
    }
}
