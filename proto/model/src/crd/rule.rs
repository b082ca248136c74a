//! CEL validation rules from `x-kubernetes-validations` (apiextensions-apiserver, pkg/apiserver/schema/cel).

mod evaluation;
pub(crate) mod type_check;

use serde_json::Value;

use super::schema::Schema;
use crate::text::excerpt;
use cel::{Expression, Type};

pub use evaluation::RuleViolation;
pub(super) use evaluation::find_violations;

pub(super) const FIELD: &str = "x-kubernetes-validations";
/// The variables of a rule, in index order.
const VARIABLES: [&str; 2] = ["self", "oldSelf"];
const OLD_SELF_INDEX: usize = 1;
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
    expression: Expression,
    /// The message for a violation.
    message: String,
    /// The `messageExpression`. Its result replaces `message` if it is usable.
    message_expression: Option<Expression>,
    /// The segments of `fieldPath`: the field, relative to the validated value, at which a violation is reported.
    field_path: Vec<String>,
    reason: &'static str,
    old_self: OldSelfUse,
}

/// How a rule uses `oldSelf`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum OldSelfUse {
    Unused,
    /// A transition rule, which is skipped if there is no previous value.
    Required,
    /// A rule with `optionalOldSelf`, which is always evaluated.
    Optional,
}

/// The name of an invalid field of a rule, and the error message.
type RuleError = (String, String);

fn rule_error<T>(field: &str, message: impl Into<String>) -> Result<T, RuleError> {
    Err((field.to_owned(), message.into()))
}

/// The position of a rule in the schema.
#[derive(Clone, Copy)]
pub(super) struct RuleLocation<'a> {
    pub(super) schema: &'a Schema,
    /// Whether the schema is that of the whole object.
    pub(super) is_root: bool,
    /// Whether a value can be matched to its previous value, which requires that every enclosing list has keys.
    pub(super) is_correlatable: bool,
}

impl Rule {
    pub(super) fn parse(json: &Value, site: RuleLocation<'_>) -> Result<Self, RuleError> {
        let Value::Object(fields) = json else {
            return rule_error("rule", "is required: each is a mapping with a rule");
        };
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            match name.as_str() {
                "rule" | "message" | "messageExpression" | "fieldPath" | "reason" if value.is_string() => {}
                "rule" | "message" | "messageExpression" | "fieldPath" | "reason" => {
                    return rule_error(name, "must be a string");
                }
                "optionalOldSelf" if value.is_boolean() => {}
                "optionalOldSelf" => return rule_error(name, "must be true or false"),
                _ => return rule_error(name, "unknown field"),
            }
        }
        let text = |name: &str| json[name].as_str().unwrap_or_default().trim();
        let is_optional = json["optionalOldSelf"] == true;
        let expression = |name: &str, gives: Type| match text(name) {
            "" => Ok(None),
            text => cel::parse(text, &VARIABLES)
                .map_err(String::from)
                .and_then(|read| type_check::type_check(&read, site, is_optional, gives).map(|()| Some(read)))
                .or_else(|cause| rule_error(name, cause)),
        };
        let Some(holds) = expression("rule", Type::Bool)? else {
            return rule_error("rule", "is required");
        };
        let old = match (holds.uses_variable(OLD_SELF_INDEX), is_optional) {
            (false, false) => OldSelfUse::Unused,
            (false, true) => return rule_error("optionalOldSelf", "requires a rule that uses oldSelf"),
            (true, _) if !site.is_correlatable => {
                return rule_error(
                    "rule",
                    "oldSelf is not possible below a list without x-kubernetes-list-type: map",
                );
            }
            (true, false) => OldSelfUse::Required,
            (true, true) => OldSelfUse::Optional,
        };
        let reason = REASONS
            .into_iter()
            .find(|known| ["", known].contains(&text("reason")));
        let Some(reason) = reason else {
            return rule_error("reason", format!("must be one of {}", REASONS.join(", ")));
        };
        let message = match text("message") {
            "" => format!(
                "failed rule: {}",
                Vec::from_iter(text("rule").split_whitespace()).join(" ")
            ),
            message if message.contains(['\n', '\r']) => return rule_error("message", "must be one line"),
            message => message.to_owned(),
        };
        Ok(Self {
            message_expression: expression("messageExpression", Type::Text)?,
            field_path: parse_field_path(text("fieldPath"), site)
                .or_else(|cause| rule_error("fieldPath", cause))?,
            expression: holds,
            message,
            reason,
            old_self: old,
        })
    }
}

/// Splits a path such as `.a.b` or `.a['b.c']` into field names and checks them against the schema.
fn parse_field_path(mut path: &str, site: RuleLocation<'_>) -> Result<Vec<String>, String> {
    let (mut fields, mut shape) = (Vec::new(), type_check::StaticType::from_location(site));
    while !path.is_empty() {
        let step = match path.strip_prefix('.') {
            Some(rest) => Some(rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len()))),
            None => path.strip_prefix("['").and_then(|rest| rest.split_once("']")),
        };
        let Some((name, rest)) = step.filter(|(name, _)| !name.is_empty()) else {
            return Err(format!(
                "must be a path of fields, as .a.b or .a['b'], and has `{}`",
                excerpt(path)
            ));
        };
        (shape, path) = (shape.field(name)?, rest);
        fields.push(name.to_owned());
    }
    Ok(fields)
}
