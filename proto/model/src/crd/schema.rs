//! Structural schemas: OpenAPI 3 with Kubernetes' extensions (apiextensions-apiserver, pkg/apiserver/schema).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::rule::{self, Rule, RuleLocation};
use crate::read::ERRORS_MAX;
use crate::validate::{Cause, FieldError};
use cel::pattern::Pattern;

/// The estimated memory of all distinct patterns of one schema, once compiled.
const PATTERNS_BYTES_MAX: usize = 128 << 20;

/// The parsed schema of a value.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    /// `None` allows any type.
    pub(super) value_type: Option<Type>,
    pub(super) nullable: bool,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub(super) preserve_unknown_fields: bool,
    pub(super) int_or_string: bool,
    /// `x-kubernetes-embedded-resource`: the value is a complete object of some kind.
    pub(super) embedded: bool,
    pub(super) properties: BTreeMap<String, Schema>,
    /// `additionalProperties`.
    pub(super) additional_properties: Option<Box<Schema>>,
    pub(super) items: Option<Box<Schema>>,
    pub(super) default: Option<Box<Value>>,
    pub(super) list_type: ListType,
    /// `x-kubernetes-map-type: atomic`: an apply replaces the whole map.
    pub(super) atomic: bool,
    pub(super) constraints: Option<Box<Constraints>>,
    pub(super) rules: Vec<Rule>,
    /// Whether this schema or a nested one has CEL rules.
    contains_rules: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Type {
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

/// `x-kubernetes-list-type`: how list items are identified.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum ListType {
    /// The list is one value, and its items have no identity.
    #[default]
    Atomic,
    /// Each item is unique.
    Set,
    /// These fields form the key of an item.
    Map(Vec<String>),
}

impl ListType {
    /// Returns the key by which an update finds an item's previous value. As in Kubernetes, only the items of a map have one.
    pub(super) fn correlation_key(&self, item: &Value) -> Option<String> {
        match self {
            Self::Atomic | Self::Set => None,
            Self::Map(_) => self.key(item),
        }
    }

    /// Returns the key that identifies an item, or `None` in an atomic list.
    pub(super) fn key(&self, item: &Value) -> Option<String> {
        match self {
            Self::Atomic => None,
            Self::Set => Some(super::canonical_json(item.clone()).text),
            Self::Map(keys) => Some(keys.iter().map(|name| item[name].to_string() + "\0").collect()),
        }
    }
}

/// The constraints on a value besides its type. Most schemas have none.
#[derive(Clone, Debug, Default)]
pub(super) struct Constraints {
    pub(super) format: String,
    pub(super) pattern: Option<Arc<Pattern>>,
    /// `enum`. An empty list allows any value.
    pub(super) enum_values: Vec<Value>,
    pub(super) minimum: Option<(f64, bool)>,
    pub(super) maximum: Option<(f64, bool)>,
    pub(super) multiple_of: Option<f64>,
    /// The minimum and maximum number of characters.
    pub(super) length: [Option<u64>; 2],
    pub(super) items: [Option<u64>; 2],
    pub(super) properties: [Option<u64>; 2],
    pub(super) required: Vec<String>,
    pub(super) all_of: Vec<Schema>,
    pub(super) any_of: Vec<Schema>,
    pub(super) one_of: Vec<Schema>,
    pub(super) not: Option<Box<Schema>>,
}

/// Keywords that only document a schema and are ignored.
const IGNORED_KEYWORDS: [&str; 6] = ["$schema", "description", "example", "externalDocs", "id", "title"];
/// Keywords that Kubernetes also rejects in a CRD, with the error message.
const FORBIDDEN_KEYWORDS: [(&str, &str); 6] = [
    ("$ref", "references are not allowed; inline the schema"),
    ("additionalItems", "is not possible in a CustomResourceDefinition"),
    ("definitions", "is not possible in a CustomResourceDefinition"),
    ("dependencies", "is not possible in a CustomResourceDefinition"),
    (
        "patternProperties",
        "is not possible in a CustomResourceDefinition: write additionalProperties",
    ),
    (
        "x-kubernetes-list-map-key",
        "is called x-kubernetes-list-map-keys",
    ),
];

/// The state for parsing one schema.
struct SchemaParser {
    /// The path of the root schema.
    root: String,
    errors: Vec<FieldError>,
    /// A cache of the parsed patterns by source text, because generated schemas repeat the same pattern hundreds of times.
    patterns: BTreeMap<String, Arc<Pattern>>,
    patterns_bytes: usize,
}

/// The context of a nested schema.
#[derive(Clone, Copy, PartialEq)]
enum Context {
    /// A structural schema, which must specify a type.
    Structural,
    /// A structural schema below a list without keys, where a value cannot be matched to its previous value.
    Unkeyed,
    /// Below `anyOf`, `allOf`, `oneOf` or `not`, where a schema only adds constraints.
    Combinator,
}

impl Schema {
    /// Returns the schema that allows any value.
    pub fn allow_any() -> Self {
        Self::allow_any_const()
    }

    /// The `const` form of `allow_any`, for statics.
    pub(super) const fn allow_any_const() -> Self {
        Self {
            value_type: None,
            nullable: true,
            preserve_unknown_fields: true,
            int_or_string: false,
            embedded: false,
            properties: BTreeMap::new(),
            additional_properties: None,
            items: None,
            default: None,
            list_type: ListType::Atomic,
            atomic: false,
            constraints: None,
            rules: Vec::new(),
            contains_rules: false,
        }
    }

    /// Whether the schema has CEL rules at any depth.
    pub(super) fn has_rules(&self) -> bool {
        self.contains_rules
    }

    /// Parses a schema and returns it with its errors. `path` is the schema's path in the CRD.
    pub fn parse(value: &Value, path: &str) -> (Self, Vec<FieldError>) {
        let mut reader = SchemaParser {
            root: path.to_owned(),
            errors: Vec::new(),
            patterns: BTreeMap::new(),
            patterns_bytes: 0,
        };
        let schema = reader.parse_schema(value, path, Context::Structural);
        if schema.value_type != Some(Type::Object) {
            reader.add_error(path, "type", "must be object at the root of the schema");
        }
        (schema, reader.errors)
    }

    /// Returns the schema of a field, from `properties` or `additionalProperties`.
    pub(super) fn field(&self, name: &str) -> Option<&Schema> {
        self.properties
            .get(name)
            .or(self.additional_properties.as_deref())
    }
}

impl SchemaParser {
    fn add_error(&mut self, path: &str, field: &str, message: impl Into<String>) {
        if self.errors.len() < ERRORS_MAX {
            let message: String = message.into();
            let cause = match message.starts_with(Cause::REQUIRED_MESSAGE) {
                true => Cause::Required,
                false => Cause::Invalid,
            };
            self.errors
                .push(FieldError::with_cause(cause, format!("{path}.{field}"), message));
        }
    }

    fn parse_schema(&mut self, value: &Value, path: &str, context: Context) -> Schema {
        let Value::Object(keywords) = value else {
            self.add_error(path, "type", "is required: a schema is a mapping");
            return Schema::allow_any();
        };
        let mut schema = Schema::default();
        let (mut limits, mut has_limits) = (Constraints::default(), false);
        for (name, value) in keywords {
            // Rules are parsed last, because they are type-checked against the schema.
            let is_silent =
                value.is_null() || IGNORED_KEYWORDS.contains(&name.as_str()) || name == rule::FIELD;
            let is_unkeyed = name == "items"
                && keywords
                    .get("x-kubernetes-list-type")
                    .is_none_or(|it| it != "map");
            let context = if is_unkeyed && context == Context::Structural {
                Context::Unkeyed
            } else {
                context
            };
            if !is_silent && !self.parse_structural_keyword(name, value, path, &mut schema, context) {
                has_limits = true;
                self.parse_constraint(name, value, path, &mut limits);
            }
        }
        // Bounds are inclusive unless these keywords make them exclusive.
        for (name, end) in [
            ("exclusiveMinimum", &mut limits.minimum),
            ("exclusiveMaximum", &mut limits.maximum),
        ] {
            if let Some((_, is_outside)) = end {
                *is_outside = keywords.get(name) == Some(&Value::Bool(true));
            }
        }
        self.parse_merge_types(keywords, path, &mut schema);
        self.validate_structural(&schema, path, context);
        // `additionalProperties: true` is valid beside `properties`.
        let has_value_schema = keywords.get("additionalProperties").is_some_and(Value::is_object);
        if has_value_schema && !schema.properties.is_empty() && context != Context::Combinator {
            self.add_error(path, "additionalProperties", "cannot be combined with properties");
        }
        schema.constraints = has_limits.then(|| Box::new(limits));
        schema.rules = self.parse_rules(&value[rule::FIELD], path, &schema, context);
        let mut below = schema
            .properties
            .values()
            .chain(schema.additional_properties.as_deref())
            .chain(schema.items.as_deref());
        schema.contains_rules = !schema.rules.is_empty() || below.any(Schema::has_rules);
        schema
    }

    fn parse_rules(&mut self, keywords: &Value, path: &str, schema: &Schema, context: Context) -> Vec<Rule> {
        let site = RuleLocation {
            schema,
            is_root: path == self.root,
            is_correlatable: context == Context::Structural,
        };
        let mut rules = Vec::new();
        match keywords {
            Value::Null => {}
            _ if context == Context::Combinator => {
                self.add_error(
                    path,
                    rule::FIELD,
                    "is not possible below allOf, anyOf, oneOf or not",
                );
            }
            Value::Array(all) => {
                for (index, keywords) in all.iter().enumerate() {
                    match Rule::parse(keywords, site) {
                        Ok(rule) => rules.push(rule),
                        Err((field, why)) => {
                            self.add_error(path, &format!("{}[{index}].{field}", rule::FIELD), why)
                        }
                    }
                }
            }
            _ => self.add_error(path, rule::FIELD, "must be a list of rules"),
        }
        rules
    }

    /// Parses a keyword that defines the structure of a value. Returns false for any other keyword.
    fn parse_structural_keyword(
        &mut self,
        name: &str,
        value: &Value,
        path: &str,
        schema: &mut Schema,
        context: Context,
    ) -> bool {
        match name {
            "type" => {
                schema.value_type = match value.as_str() {
                    Some("array") => Some(Type::Array),
                    Some("boolean") => Some(Type::Boolean),
                    Some("integer") => Some(Type::Integer),
                    Some("number") => Some(Type::Number),
                    Some("object") => Some(Type::Object),
                    Some("string") => Some(Type::String),
                    _ => {
                        let message = "must be array, boolean, integer, number, object or string";
                        self.add_error(path, name, message);
                        None
                    }
                };
            }
            "nullable" => schema.nullable = self.parse_bool(name, value, path),
            "x-kubernetes-preserve-unknown-fields" => {
                schema.preserve_unknown_fields = self.parse_bool(name, value, path)
            }
            "x-kubernetes-int-or-string" => schema.int_or_string = self.parse_bool(name, value, path),
            "x-kubernetes-embedded-resource" => schema.embedded = self.parse_bool(name, value, path),
            "default" => schema.default = Some(Box::new(value.clone())),
            "properties" => {
                let Value::Object(properties) = value else {
                    self.add_error(path, name, "must be a mapping of schemas");
                    return true;
                };
                for (field, value) in properties {
                    let below = self.parse_schema(value, &format!("{path}.properties[{field}]"), context);
                    schema.properties.insert(field.clone(), below);
                }
            }
            "additionalProperties" => match value {
                Value::Bool(true) => schema.additional_properties = Some(Box::new(Schema::allow_any())),
                Value::Bool(false) => {}
                value => {
                    let below = self.parse_schema(value, &format!("{path}.additionalProperties"), context);
                    schema.additional_properties = Some(Box::new(below));
                }
            },
            "items" => {
                let below = self.parse_schema(value, &format!("{path}.items"), context);
                schema.items = Some(Box::new(below));
            }
            _ => return false,
        }
        true
    }

    fn parse_constraint(&mut self, name: &str, value: &Value, path: &str, limits: &mut Constraints) {
        let ends = match name {
            "minLength" | "maxLength" => Some(&mut limits.length),
            "minItems" | "maxItems" => Some(&mut limits.items),
            "minProperties" | "maxProperties" => Some(&mut limits.properties),
            _ => None,
        };
        if let Some(ends) = ends {
            ends[usize::from(name.starts_with("max"))] = value.as_u64();
            if value.as_u64().is_none() {
                self.add_error(path, name, "must be a non-negative integer");
            }
            return;
        }
        match name {
            "format" => limits.format = self.parse_string(name, value, path),
            "pattern" => {
                let source = self.parse_string(name, value, path);
                match self.parse_pattern(source) {
                    Ok(pattern) => limits.pattern = Some(pattern),
                    Err(cause) => self.add_error(path, name, cause),
                }
            }
            "enum" => match value {
                Value::Array(values) => limits.enum_values.clone_from(values),
                _ => self.add_error(path, name, "must be a list"),
            },
            "minimum" => limits.minimum = self.parse_number(name, value, path).map(|end| (end, false)),
            "maximum" => limits.maximum = self.parse_number(name, value, path).map(|end| (end, false)),
            "multipleOf" => limits.multiple_of = self.parse_number(name, value, path).filter(|of| *of > 0.0),
            "exclusiveMinimum" | "exclusiveMaximum" => drop(self.parse_bool(name, value, path)),
            "required" => limits.required = self.parse_strings(name, value, path),
            "allOf" => limits.all_of = self.parse_subschemas(name, value, path),
            "anyOf" => limits.any_of = self.parse_subschemas(name, value, path),
            "oneOf" => limits.one_of = self.parse_subschemas(name, value, path),
            "not" => {
                let below = self.parse_schema(value, &format!("{path}.not"), Context::Combinator);
                limits.not = Some(Box::new(below));
            }
            "uniqueItems" if *value == Value::Bool(false) => {}
            "uniqueItems" => self.add_error(path, name, "is not possible: write x-kubernetes-list-type: set"),
            "x-kubernetes-list-type" | "x-kubernetes-list-map-keys" | "x-kubernetes-map-type" => {}
            _ => {
                let known = FORBIDDEN_KEYWORDS.iter().find(|(refused, _)| *refused == name);
                self.add_error(path, name, known.map_or("unknown field", |(_, message)| message));
            }
        }
    }

    fn parse_pattern(&mut self, source: String) -> Result<Arc<Pattern>, String> {
        if let Some(pattern) = self.patterns.get(&source) {
            return Ok(pattern.clone());
        }
        if self.patterns_bytes <= PATTERNS_BYTES_MAX {
            let pattern = Arc::new(Pattern::parse(&source)?);
            self.patterns_bytes += pattern.bytes;
            if self.patterns_bytes <= PATTERNS_BYTES_MAX {
                self.patterns.insert(source, pattern.clone());
                return Ok(pattern);
            }
        }
        Err(format!(
            "the patterns of this schema need more than {} MiB when compiled; replace large repetition counts with maxLength",
            PATTERNS_BYTES_MAX >> 20
        ))
    }

    /// Parses the list and map types, which span several keywords.
    fn parse_merge_types(&mut self, keywords: &Map<String, Value>, path: &str, schema: &mut Schema) {
        let keys = keywords.get("x-kubernetes-list-map-keys");
        let keys = keys.map_or_else(Vec::new, |keys| {
            self.parse_strings("x-kubernetes-list-map-keys", keys, path)
        });
        schema.list_type = match keywords
            .get("x-kubernetes-list-type")
            .map(|kind| kind.as_str().unwrap_or("?"))
        {
            None | Some("atomic") => ListType::Atomic,
            Some("set") => ListType::Set,
            Some("map") if !keys.is_empty() => ListType::Map(keys),
            Some("map") => {
                let message = "is required: it names the fields that identify an item";
                self.add_error(path, "x-kubernetes-list-map-keys", message);
                ListType::Atomic
            }
            Some(_) => {
                self.add_error(path, "x-kubernetes-list-type", "must be atomic, set or map");
                ListType::Atomic
            }
        };
        match keywords
            .get("x-kubernetes-map-type")
            .map(|kind| kind.as_str().unwrap_or("?"))
        {
            None | Some("granular") => {}
            Some("atomic") => schema.atomic = true,
            Some(_) => self.add_error(path, "x-kubernetes-map-type", "must be granular or atomic"),
        }
    }

    /// Checks the requirements for a structural schema.
    fn validate_structural(&mut self, schema: &Schema, path: &str, context: Context) {
        if context == Context::Combinator {
            return;
        }
        let needs_type = !schema.int_or_string && !schema.preserve_unknown_fields;
        if schema.value_type.is_none() && needs_type {
            self.add_error(path, "type", "is required");
        }
        if schema.value_type == Some(Type::Array) && schema.items.is_none() {
            self.add_error(path, "items", "is required");
        }
        if schema.embedded && schema.value_type != Some(Type::Object) {
            self.add_error(path, "type", "must be object for an embedded resource");
        }
    }

    fn parse_subschemas(&mut self, name: &str, value: &Value, path: &str) -> Vec<Schema> {
        let Value::Array(values) = value else {
            self.add_error(path, name, "must be a list of schemas");
            return Vec::new();
        };
        let values = values.iter().enumerate();
        let schemas = values.map(|(index, value)| {
            self.parse_schema(value, &format!("{path}.{name}[{index}]"), Context::Combinator)
        });
        schemas.collect()
    }

    fn parse_bool(&mut self, name: &str, value: &Value, path: &str) -> bool {
        value.as_bool().unwrap_or_else(|| {
            self.add_error(path, name, "must be true or false");
            false
        })
    }

    fn parse_number(&mut self, name: &str, value: &Value, path: &str) -> Option<f64> {
        let number = value.as_f64();
        if number.is_none() {
            self.add_error(path, name, "must be a number");
        }
        number
    }

    fn parse_string(&mut self, name: &str, value: &Value, path: &str) -> String {
        let text = value.as_str().map(str::to_owned);
        text.unwrap_or_else(|| {
            self.add_error(path, name, "must be a string");
            String::new()
        })
    }

    fn parse_strings(&mut self, name: &str, value: &Value, path: &str) -> Vec<String> {
        let texts = value.as_array().map(|values| {
            let texts = values.iter().filter_map(Value::as_str);
            texts.map(str::to_owned).collect::<Vec<_>>()
        });
        match (texts, value.as_array()) {
            (Some(texts), Some(values)) if texts.len() == values.len() => texts,
            _ => {
                self.add_error(path, name, "must be a list of strings");
                Vec::new()
            }
        }
    }
}
