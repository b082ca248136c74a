//! Evaluates the CEL rules of a schema against an object.

use base64::Engine;
use serde_json::Value as Json;

use super::type_check::type_of;
use super::{OldSelfUse, REASONS, Rule};
use crate::crd::schema::{self, Schema};
use crate::read::ERRORS_MAX;
use crate::text::escape_unprintable;
use crate::validate::FieldError;
use cel::format;
use cel::time;
use cel::{CostMeter, Error, Key, List, Type, Value};

/// Maximum length of a `messageExpression` result, as in Kubernetes. `message` replaces a longer result.
const MESSAGE_BYTES_MAX: usize = 5 << 10;

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq)]
pub struct RuleViolation {
    /// The field path and the rule's message.
    pub error: FieldError,
    /// The Kubernetes reason, such as `FieldValueForbidden`.
    pub reason: &'static str,
}

/// Returns the rule violations of an object that has passed OpenAPI validation. `before` is the previous object in an update.
pub(in crate::crd) fn find_violations(
    schema: &Schema,
    object: &Json,
    before: Option<&Json>,
    meter: &mut CostMeter,
) -> Vec<RuleViolation> {
    let mut evaluator = RuleEvaluator {
        path: Vec::new(),
        violations: Vec::new(),
        is_budget_exhausted: false,
        meter,
    };
    let before = before.map(|before| (before, to_cel_value(schema, before)));
    let node = Node {
        schema,
        current: (object, &to_cel_value(schema, object)),
        before: before.as_ref().map(|(json, value)| (*json, value)),
        is_unchanged: false,
    };
    evaluator.visit(node);
    evaluator.violations
}

/// One value of an object, as JSON and as a CEL value.
type ValuePair<'a> = (&'a Json, &'a Value);

#[derive(Clone, Copy)]
struct Node<'a> {
    schema: &'a Schema,
    current: ValuePair<'a>,
    before: Option<ValuePair<'a>>,
    /// Whether an enclosing value is unchanged by the update.
    is_unchanged: bool,
}

struct RuleEvaluator<'a> {
    /// The path of the current value, with one `.name` or `[index]` per segment.
    path: Vec<String>,
    violations: Vec<RuleViolation>,
    is_budget_exhausted: bool,
    meter: &'a mut CostMeter,
}

fn field<'a>((json, value): ValuePair<'a>, name: &str) -> Option<ValuePair<'a>> {
    let Value::Map(map) = value else { return None };
    Some((json.get(name)?, map.entries.get(&Key::Text(name.into()))?))
}

fn item<'a>((json, value): ValuePair<'a>, index: usize) -> Option<ValuePair<'a>> {
    let Value::List(list) = value else { return None };
    Some((json.get(index)?, list.items.get(index)?))
}

/// Returns the list item with this key.
fn item_by_key<'a>(part: ValuePair<'a>, key: &str) -> Option<ValuePair<'a>> {
    let Value::List(list) = part.1 else { return None };
    item(part, *list.index_by_key.get(key)?)
}

impl RuleEvaluator<'_> {
    fn should_stop(&self) -> bool {
        self.is_budget_exhausted || self.violations.len() >= ERRORS_MAX
    }

    fn visit(&mut self, node: Node<'_>) {
        let Node {
            schema,
            current: now,
            before,
            ..
        } = node;
        if now.0.is_null() || !schema.has_rules() {
            return;
        }
        let before = before.filter(|before| !before.0.is_null());
        // A rule may be newer than the object, so unchanged values are exempt (Kubernetes, "Validation ratcheting").
        let is_kept = node.is_unchanged || before.is_some_and(|before| before.0 == now.0);
        for rule in &schema.rules {
            let before = before.map(|before| before.1.clone());
            match (rule.old_self, before) {
                (OldSelfUse::Unused, _) if is_kept => {}
                (OldSelfUse::Required, None) => {}
                (OldSelfUse::Optional, before) => {
                    self.evaluate_rule(rule, &[now.1.clone(), Value::optional(before)])
                }
                (_, before) => self.evaluate_rule(rule, &[now.1.clone(), before.unwrap_or(Value::Null)]),
            }
        }
        let mut below = |step: String, schema, now: Option<ValuePair<'_>>, before| {
            if let Some(now) = now.filter(|_| !self.should_stop()) {
                self.path.push(step);
                self.visit(Node {
                    schema,
                    current: now,
                    before,
                    is_unchanged: is_kept,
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
            for (index, json) in items.iter().enumerate() {
                let before =
                    before.and_then(|before| item_by_key(before, &schema.list_type.correlation_key(json)?));
                below(format!("[{index}]"), own, item(now, index), before);
            }
        }
    }

    fn evaluate_rule(&mut self, rule: &Rule, variables: &[Value]) {
        if self.should_stop() {
            return;
        }
        let mut path = self.path.concat();
        let (message, reason) = match cel::evaluate(&rule.expression, variables, self.meter) {
            Ok(Value::Bool(true)) => return,
            Ok(Value::Bool(false)) => {
                path.extend(rule.field_path.iter().map(|name| format!(".{name}")));
                (
                    self.evaluate_message(rule, variables)
                        .unwrap_or_else(|| rule.message.clone()),
                    rule.reason,
                )
            }
            Ok(other) => (
                format!(
                    "{} (the rule returned a {})",
                    rule.message,
                    other.type_of().name()
                ),
                REASONS[0],
            ),
            Err(cause) => {
                self.is_budget_exhausted = cause == Error::RequestCostExceeded;
                (
                    format!("{} (the rule could not be evaluated: {cause})", rule.message),
                    REASONS[0],
                )
            }
        };
        let error = FieldError {
            cause: crate::validate::Cause::parse(reason).unwrap_or_default(),
            path: path.trim_start_matches('.').to_owned(),
            message: escape_unprintable(&message),
        };
        self.violations.push(RuleViolation { error, reason });
    }

    /// Evaluates the rule's `messageExpression`. Returns `None` unless the result is one line within the length limit.
    fn evaluate_message(&mut self, rule: &Rule, variables: &[Value]) -> Option<String> {
        let Ok(Value::Text(text)) = cel::evaluate(rule.message_expression.as_ref()?, variables, self.meter)
        else {
            return None;
        };
        let is_line =
            !text.trim().is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains(['\n', '\r']);
        is_line.then(|| text.trim().to_owned())
    }
}

/// Converts JSON to a CEL value.
fn to_cel_value(schema: &Schema, json: &Json) -> Value {
    static UNKNOWN: Schema = Schema::allow_any_const();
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
        Json::String(text) => parse_formatted_string(schema, text).unwrap_or_else(|| Value::string(text)),
        Json::Array(items) => {
            let below = schema.items.as_deref().unwrap_or(&UNKNOWN);
            let values = items.iter().map(|item| to_cel_value(below, item)).collect();
            let places = items
                .iter()
                .zip(0..)
                .filter_map(|(item, index)| Some((schema.list_type.key(item)?, index)));
            match schema.list_type {
                schema::ListType::Atomic => Value::list(values),
                _ => List::unordered(values, places.collect()),
            }
        }
        Json::Object(fields) => {
            // A null field counts as absent.
            let there = fields.iter().filter(|(_, json)| !json.is_null());
            let entries = there.map(|(name, json)| {
                (
                    Key::Text(name.as_str().into()),
                    to_cel_value(schema.field(name).unwrap_or(&UNKNOWN), json),
                )
            });
            Value::map(entries.collect())
        }
    }
}

/// Converts a string to the CEL type of its `format`.
fn parse_formatted_string(schema: &Schema, text: &str) -> Option<Value> {
    match type_of(schema)? {
        Type::Bytes => format::BASE64
            .decode(text)
            .ok()
            .map(|bytes| Value::Bytes(bytes.into())),
        Type::Duration => format::parse_duration(text).map(Value::Duration),
        Type::Timestamp => {
            let (seconds, nanos) = time::parse(text).or_else(|| time::parse(&format!("{text}T00:00:00Z")))?;
            Some(Value::Timestamp(
                i128::from(seconds) * 1_000_000_000 + i128::from(nanos),
            ))
        }
        _ => None,
    }
}
