//! CEL validation rules from `x-kubernetes-validations` (apiextensions-apiserver, pkg/apiserver/schema/cel).

mod shape;
mod verdict;

use serde_json::Value;

use super::schema::Schema;
use crate::text::shown;
use cel::{Expression, Type};

pub use verdict::Broken;
pub(super) use verdict::broken;

pub(super) const FIELD: &str = "x-kubernetes-validations";
/// The variables of a rule, in index order.
const VARIABLES: [&str; 2] = ["self", "oldSelf"];
const OLD: usize = 1;
/// The allowed values of a rule's `reason`. The first is the default.
const REASONS: [&str; 4] = [
    "FieldValueInvalid",
    "FieldValueForbidden",
    "FieldValueRequired",
    "FieldValueDuplicate",
];

/// A compiled validation rule.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    holds: Expression,
    /// The message for a violation.
    message: String,
    /// The `messageExpression`. Its result replaces `message` if it is usable.
    told: Option<Expression>,
    /// The segments of `fieldPath`: the field, relative to the validated value, at which a violation is reported.
    below: Vec<String>,
    reason: &'static str,
    old: Old,
}

/// How a rule uses `oldSelf`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Old {
    Nothing,
    /// A transition rule, which is skipped if there is no previous value.
    Value,
    /// A rule with `optionalOldSelf`, which is always evaluated.
    Optional,
}

/// The name of an invalid field of a rule, and the error message.
type Wrong = (String, String);

fn wrong<T>(field: &str, message: impl Into<String>) -> Result<T, Wrong> {
    Err((field.to_owned(), message.into()))
}

/// The position of a rule in the schema.
#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) schema: &'a Schema,
    /// Whether the schema is that of the whole object.
    pub(super) is_root: bool,
    /// Whether a value can be matched to its previous value, which requires that every enclosing list has keys.
    pub(super) has_past: bool,
}

impl Rule {
    pub(super) fn read(said: &Value, site: Site<'_>) -> Result<Self, Wrong> {
        let Value::Object(fields) = said else {
            return wrong("rule", "is required: each is a mapping with a rule");
        };
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            match name.as_str() {
                "rule" | "message" | "messageExpression" | "fieldPath" | "reason" if value.is_string() => {}
                "rule" | "message" | "messageExpression" | "fieldPath" | "reason" => {
                    return wrong(name, "must be a string");
                }
                "optionalOldSelf" if value.is_boolean() => {}
                "optionalOldSelf" => return wrong(name, "must be true or false"),
                _ => return wrong(name, "unknown field"),
            }
        }
        let text = |name: &str| said[name].as_str().unwrap_or_default().trim();
        let is_optional = said["optionalOldSelf"] == true;
        let expression = |name: &str, gives: Type| match text(name) {
            "" => Ok(None),
            text => cel::parse(text, &VARIABLES)
                .and_then(|read| shape::check(&read, site, is_optional, gives).map(|()| Some(read)))
                .or_else(|cause| wrong(name, cause)),
        };
        let Some(holds) = expression("rule", Type::Bool)? else {
            return wrong("rule", "is required");
        };
        let old = match (holds.uses(OLD), is_optional) {
            (false, false) => Old::Nothing,
            (false, true) => return wrong("optionalOldSelf", "requires a rule that uses oldSelf"),
            (true, _) if !site.has_past => {
                return wrong(
                    "rule",
                    "oldSelf is not possible below a list without x-kubernetes-list-type: map",
                );
            }
            (true, false) => Old::Value,
            (true, true) => Old::Optional,
        };
        let reason = REASONS
            .into_iter()
            .find(|known| ["", known].contains(&text("reason")));
        let Some(reason) = reason else {
            return wrong("reason", format!("must be one of {}", REASONS.join(", ")));
        };
        let message = match text("message") {
            "" => format!(
                "failed rule: {}",
                Vec::from_iter(text("rule").split_whitespace()).join(" ")
            ),
            message if message.contains(['\n', '\r']) => return wrong("message", "must be one line"),
            message => message.to_owned(),
        };
        Ok(Self {
            told: expression("messageExpression", Type::Text)?,
            below: below(text("fieldPath"), site).or_else(|cause| wrong("fieldPath", cause))?,
            holds,
            message,
            reason,
            old,
        })
    }
}

/// Splits a path such as `.a.b` or `.a['b.c']` into field names and checks them against the schema.
fn below(mut path: &str, site: Site<'_>) -> Result<Vec<String>, String> {
    let (mut fields, mut shape) = (Vec::new(), shape::Shape::of_site(site));
    while !path.is_empty() {
        let step = match path.strip_prefix('.') {
            Some(rest) => Some(rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len()))),
            None => path.strip_prefix("['").and_then(|rest| rest.split_once("']")),
        };
        let Some((name, rest)) = step.filter(|(name, _)| !name.is_empty()) else {
            return Err(format!(
                "must be a path of fields, as .a.b or .a['b'], and has `{}`",
                shown(path)
            ));
        };
        (shape, path) = (shape.field(name)?, rest);
        fields.push(name.to_owned());
    }
    Ok(fields)
}
