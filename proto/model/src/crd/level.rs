//! Finds the features of a CRD that older controllers lack. Such a controller skips a pattern or rule that it cannot compile, and would
//! accept objects that violate it.

use proto::v1::CustomResourceDefinition;
use serde_json::Value;

use super::{parse_json, rule};

/// Pattern syntax that needs schema level 16: Unicode classes, quoting and octal escapes.
const NEWER_ESCAPES: [&str; 7] = [r"\p", r"\P", r"\Q", r"\0", r"\1", r"\2", r"\3"];
/// CEL syntax that needs schema level 16.
const NEWER_CEL: [&str; 10] = [
    "cel.bind(",
    ".sortBy(",
    ".transformMapEntry(",
    ".includes(",
    ".getDayOfYear(",
    "optional.unwrap(",
    ".unwrapOpt(",
    "google.protobuf.",
    "net.IP",
    "net.CIDR",
];
/// CEL methods that accept an argument from schema level 16 on.
const NEWER_WITH_ARGUMENT: [&str; 10] = [
    ".flatten(",
    ".getFullYear(",
    ".getMonth(",
    ".getDate(",
    ".getDayOfMonth(",
    ".getDayOfWeek(",
    ".getHours(",
    ".getMinutes(",
    ".getSeconds(",
    ".getMilliseconds(",
];

/// Whether any version of a CRD has CEL validation rules.
pub fn has_rules(definition: &CustomResourceDefinition) -> bool {
    any_schema(definition, &|schema| !rules(schema).is_empty())
}

/// Whether a CRD uses pattern syntax or CEL functions that schema level 16 introduced. The search is textual, so a string literal that
/// contains such a name also counts.
pub fn has_extended_validation(definition: &CustomResourceDefinition) -> bool {
    let has_escape = |text: &str| NEWER_ESCAPES.iter().any(|escape| text.contains(escape));
    let has_function = |text: &str| {
        let has_argument = |call: &&str| {
            text.split(call)
                .skip(1)
                .any(|rest| !rest.trim_start().starts_with(')'))
        };
        NEWER_CEL.iter().any(|name| text.contains(name)) || NEWER_WITH_ARGUMENT.iter().any(has_argument)
    };
    any_schema(definition, &|schema| {
        let expressions = rules(schema)
            .iter()
            .flat_map(|rule| [&rule["rule"], &rule["messageExpression"]]);
        schema["pattern"].as_str().is_some_and(has_escape)
            || expressions
                .filter_map(Value::as_str)
                .any(|text| has_escape(text) || has_function(text))
    })
}

fn rules(schema: &Value) -> &[Value] {
    schema[rule::FIELD].as_array().map_or(&[], Vec::as_slice)
}

fn any_schema(definition: &CustomResourceDefinition, test: &dyn Fn(&Value) -> bool) -> bool {
    let versions = definition.spec.iter().flat_map(|spec| &spec.versions);
    let mut schemas = versions.filter_map(|version| version.schema.as_ref()?.open_apiv3_schema.as_ref());
    schemas.any(|schema| any_nested(&parse_json(schema), test))
}

fn any_nested(schema: &Value, test: &dyn Fn(&Value) -> bool) -> bool {
    let properties = schema["properties"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.values());
    let single = ["items", "additionalProperties", "not"]
        .into_iter()
        .filter_map(|name| schema.get(name));
    let lists = ["allOf", "anyOf", "oneOf"]
        .into_iter()
        .filter_map(|name| schema[name].as_array());
    test(schema)
        || properties
            .chain(single)
            .chain(lists.flatten())
            .any(|nested| any_nested(nested, test))
}
