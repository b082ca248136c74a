//! Structural schemas: OpenAPI 3 with Kubernetes' extensions (apiextensions-apiserver, pkg/apiserver/schema).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::rule::{self, Rule, Site};
use crate::read::REFUSALS_MAX;
use crate::validate::FieldError;
use cel::pattern::Pattern;

/// The estimated memory of all distinct patterns of one schema, once compiled.
const PATTERNS_BYTES_MAX: usize = 128 << 20;

/// The parsed schema of a value.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    /// `None` allows any type.
    pub(super) of: Option<Type>,
    pub(super) nullable: bool,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub(super) preserves: bool,
    pub(super) int_or_string: bool,
    /// `x-kubernetes-embedded-resource`: the value is a complete object of some kind.
    pub(super) embedded: bool,
    pub(super) properties: BTreeMap<String, Schema>,
    /// `additionalProperties`.
    pub(super) others: Option<Box<Schema>>,
    pub(super) items: Option<Box<Schema>>,
    pub(super) default: Option<Box<Value>>,
    pub(super) list: List,
    /// `x-kubernetes-map-type: atomic`: an apply replaces the whole map.
    pub(super) atomic: bool,
    pub(super) limits: Option<Box<Limits>>,
    pub(super) rules: Vec<Rule>,
    /// Whether this schema or a nested one has CEL rules.
    is_ruled: bool,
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
pub(super) enum List {
    /// The list is one value, and its items have no identity.
    #[default]
    Atomic,
    /// Each item is unique.
    Set,
    /// These fields form the key of an item.
    Map(Vec<String>),
}

impl List {
    /// Returns the key that identifies an item, or `None` in an atomic list.
    pub(super) fn key(&self, item: &Value) -> Option<String> {
        match self {
            Self::Atomic => None,
            Self::Set => Some(super::json(item.clone()).text),
            Self::Map(keys) => Some(keys.iter().map(|name| item[name].to_string() + "\0").collect()),
        }
    }
}

/// The constraints on a value besides its type. Most schemas have none.
#[derive(Clone, Debug, Default)]
pub(super) struct Limits {
    pub(super) format: String,
    pub(super) pattern: Option<Arc<Pattern>>,
    /// `enum`. An empty list allows any value.
    pub(super) values: Vec<Value>,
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
const SILENT: [&str; 6] = ["$schema", "description", "example", "externalDocs", "id", "title"];
/// Keywords that Kubernetes also rejects in a CRD, with the error message.
const REFUSED: [(&str, &str); 6] = [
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
struct Reader {
    /// The path of the root schema.
    root: String,
    errors: Vec<FieldError>,
    /// Generated schemas repeat the same pattern hundreds of times.
    patterns: BTreeMap<String, Arc<Pattern>>,
    patterns_bytes: usize,
}

/// The context of a nested schema.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// A structural schema, which must specify a type.
    Whole,
    /// A structural schema below a list without keys, where a value cannot be matched to its previous value.
    Unkeyed,
    /// Below `anyOf`, `allOf`, `oneOf` or `not`, where a schema only adds constraints.
    Condition,
}

impl Schema {
    /// Returns the schema that allows any value.
    pub fn anything() -> Self {
        Self::unknown()
    }

    /// The `const` form of `anything`, for statics.
    pub(super) const fn unknown() -> Self {
        Self {
            of: None,
            nullable: true,
            preserves: true,
            int_or_string: false,
            embedded: false,
            properties: BTreeMap::new(),
            others: None,
            items: None,
            default: None,
            list: List::Atomic,
            atomic: false,
            limits: None,
            rules: Vec::new(),
            is_ruled: false,
        }
    }

    /// Whether the schema has CEL rules at any depth.
    pub(super) fn has_rules(&self) -> bool {
        self.is_ruled
    }

    /// Parses a schema and returns it with its errors. `path` is the schema's path in the CRD.
    pub fn read(value: &Value, path: &str) -> (Self, Vec<FieldError>) {
        let mut reader = Reader {
            root: path.to_owned(),
            errors: Vec::new(),
            patterns: BTreeMap::new(),
            patterns_bytes: 0,
        };
        let schema = reader.schema(value, path, Place::Whole);
        if schema.of != Some(Type::Object) {
            reader.refuse(path, "type", "must be object at the root of the schema");
        }
        (schema, reader.errors)
    }

    /// Returns the schema of a field, from `properties` or `additionalProperties`.
    pub(super) fn field(&self, name: &str) -> Option<&Schema> {
        self.properties.get(name).or(self.others.as_deref())
    }
}

impl Reader {
    fn refuse(&mut self, path: &str, field: &str, message: impl Into<String>) {
        if self.errors.len() < REFUSALS_MAX {
            self.errors.push(FieldError {
                path: format!("{path}.{field}"),
                message: message.into(),
            });
        }
    }

    fn schema(&mut self, value: &Value, path: &str, place: Place) -> Schema {
        let Value::Object(said) = value else {
            self.refuse(path, "type", "is required: a schema is a mapping");
            return Schema::anything();
        };
        let mut schema = Schema::default();
        let (mut limits, mut has_limits) = (Limits::default(), false);
        for (name, value) in said {
            // Rules are parsed last, because they are type-checked against the schema.
            let is_silent = value.is_null() || SILENT.contains(&name.as_str()) || name == rule::FIELD;
            let is_unkeyed =
                name == "items" && said.get("x-kubernetes-list-type").is_none_or(|it| it != "map");
            let place = if is_unkeyed && place == Place::Whole {
                Place::Unkeyed
            } else {
                place
            };
            if !is_silent && !self.own(name, value, path, &mut schema, place) {
                has_limits = true;
                self.limit(name, value, path, &mut limits);
            }
        }
        // Bounds are inclusive unless these keywords make them exclusive.
        for (name, end) in [
            ("exclusiveMinimum", &mut limits.minimum),
            ("exclusiveMaximum", &mut limits.maximum),
        ] {
            if let Some((_, is_outside)) = end {
                *is_outside = said.get(name) == Some(&Value::Bool(true));
            }
        }
        self.list(said, path, &mut schema);
        self.agree(&schema, path, place);
        // `additionalProperties: true` is valid beside `properties`.
        let has_value_schema = said.get("additionalProperties").is_some_and(Value::is_object);
        if has_value_schema && !schema.properties.is_empty() && place != Place::Condition {
            self.refuse(path, "additionalProperties", "cannot be combined with properties");
        }
        schema.limits = has_limits.then(|| Box::new(limits));
        schema.rules = self.rules(&value[rule::FIELD], path, &schema, place);
        let mut below = schema
            .properties
            .values()
            .chain(schema.others.as_deref())
            .chain(schema.items.as_deref());
        schema.is_ruled = !schema.rules.is_empty() || below.any(Schema::has_rules);
        schema
    }

    fn rules(&mut self, said: &Value, path: &str, schema: &Schema, place: Place) -> Vec<Rule> {
        let site = Site {
            schema,
            is_root: path == self.root,
            has_past: place == Place::Whole,
        };
        let mut rules = Vec::new();
        match said {
            Value::Null => {}
            _ if place == Place::Condition => {
                self.refuse(
                    path,
                    rule::FIELD,
                    "is not possible below allOf, anyOf, oneOf or not",
                );
            }
            Value::Array(all) => {
                for (index, said) in all.iter().enumerate() {
                    match Rule::read(said, site) {
                        Ok(rule) => rules.push(rule),
                        Err((field, why)) => {
                            self.refuse(path, &format!("{}[{index}].{field}", rule::FIELD), why)
                        }
                    }
                }
            }
            _ => self.refuse(path, rule::FIELD, "must be a list of rules"),
        }
        rules
    }

    /// Parses a keyword that defines the structure of a value. Returns false for any other keyword.
    fn own(&mut self, name: &str, value: &Value, path: &str, schema: &mut Schema, place: Place) -> bool {
        match name {
            "type" => {
                schema.of = match value.as_str() {
                    Some("array") => Some(Type::Array),
                    Some("boolean") => Some(Type::Boolean),
                    Some("integer") => Some(Type::Integer),
                    Some("number") => Some(Type::Number),
                    Some("object") => Some(Type::Object),
                    Some("string") => Some(Type::String),
                    _ => {
                        let message = "must be array, boolean, integer, number, object or string";
                        self.refuse(path, name, message);
                        None
                    }
                };
            }
            "nullable" => schema.nullable = self.flag(name, value, path),
            "x-kubernetes-preserve-unknown-fields" => schema.preserves = self.flag(name, value, path),
            "x-kubernetes-int-or-string" => schema.int_or_string = self.flag(name, value, path),
            "x-kubernetes-embedded-resource" => schema.embedded = self.flag(name, value, path),
            "default" => schema.default = Some(Box::new(value.clone())),
            "properties" => {
                let Value::Object(properties) = value else {
                    self.refuse(path, name, "must be a mapping of schemas");
                    return true;
                };
                for (field, value) in properties {
                    let below = self.schema(value, &format!("{path}.properties[{field}]"), place);
                    schema.properties.insert(field.clone(), below);
                }
            }
            "additionalProperties" => match value {
                Value::Bool(true) => schema.others = Some(Box::new(Schema::anything())),
                Value::Bool(false) => {}
                value => {
                    let below = self.schema(value, &format!("{path}.additionalProperties"), place);
                    schema.others = Some(Box::new(below));
                }
            },
            "items" => {
                let below = self.schema(value, &format!("{path}.items"), place);
                schema.items = Some(Box::new(below));
            }
            _ => return false,
        }
        true
    }

    fn limit(&mut self, name: &str, value: &Value, path: &str, limits: &mut Limits) {
        let ends = match name {
            "minLength" | "maxLength" => Some(&mut limits.length),
            "minItems" | "maxItems" => Some(&mut limits.items),
            "minProperties" | "maxProperties" => Some(&mut limits.properties),
            _ => None,
        };
        if let Some(ends) = ends {
            ends[usize::from(name.starts_with("max"))] = value.as_u64();
            if value.as_u64().is_none() {
                self.refuse(path, name, "must be a non-negative integer");
            }
            return;
        }
        match name {
            "format" => limits.format = self.text(name, value, path),
            "pattern" => {
                let source = self.text(name, value, path);
                match self.pattern(source) {
                    Ok(pattern) => limits.pattern = Some(pattern),
                    Err(cause) => self.refuse(path, name, cause),
                }
            }
            "enum" => match value {
                Value::Array(values) => limits.values.clone_from(values),
                _ => self.refuse(path, name, "must be a list"),
            },
            "minimum" => limits.minimum = self.number(name, value, path).map(|end| (end, false)),
            "maximum" => limits.maximum = self.number(name, value, path).map(|end| (end, false)),
            "multipleOf" => limits.multiple_of = self.number(name, value, path).filter(|of| *of > 0.0),
            "exclusiveMinimum" | "exclusiveMaximum" => drop(self.flag(name, value, path)),
            "required" => limits.required = self.texts(name, value, path),
            "allOf" => limits.all_of = self.conditions(name, value, path),
            "anyOf" => limits.any_of = self.conditions(name, value, path),
            "oneOf" => limits.one_of = self.conditions(name, value, path),
            "not" => {
                let below = self.schema(value, &format!("{path}.not"), Place::Condition);
                limits.not = Some(Box::new(below));
            }
            "uniqueItems" if *value == Value::Bool(false) => {}
            "uniqueItems" => self.refuse(path, name, "is not possible: write x-kubernetes-list-type: set"),
            "x-kubernetes-list-type" | "x-kubernetes-list-map-keys" | "x-kubernetes-map-type" => {}
            _ => {
                let known = REFUSED.iter().find(|(refused, _)| *refused == name);
                self.refuse(path, name, known.map_or("unknown field", |(_, message)| message));
            }
        }
    }

    fn pattern(&mut self, source: String) -> Result<Arc<Pattern>, String> {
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
    fn list(&mut self, said: &Map<String, Value>, path: &str, schema: &mut Schema) {
        let keys = said.get("x-kubernetes-list-map-keys");
        let keys = keys.map_or_else(Vec::new, |keys| {
            self.texts("x-kubernetes-list-map-keys", keys, path)
        });
        schema.list = match said
            .get("x-kubernetes-list-type")
            .map(|kind| kind.as_str().unwrap_or("?"))
        {
            None | Some("atomic") => List::Atomic,
            Some("set") => List::Set,
            Some("map") if !keys.is_empty() => List::Map(keys),
            Some("map") => {
                let message = "is required: it names the fields that identify an item";
                self.refuse(path, "x-kubernetes-list-map-keys", message);
                List::Atomic
            }
            Some(_) => {
                self.refuse(path, "x-kubernetes-list-type", "must be atomic, set or map");
                List::Atomic
            }
        };
        match said
            .get("x-kubernetes-map-type")
            .map(|kind| kind.as_str().unwrap_or("?"))
        {
            None | Some("granular") => {}
            Some("atomic") => schema.atomic = true,
            Some(_) => self.refuse(path, "x-kubernetes-map-type", "must be granular or atomic"),
        }
    }

    /// Checks the requirements for a structural schema.
    fn agree(&mut self, schema: &Schema, path: &str, place: Place) {
        if place == Place::Condition {
            return;
        }
        let needs_type = !schema.int_or_string && !schema.preserves;
        if schema.of.is_none() && needs_type {
            self.refuse(path, "type", "is required");
        }
        if schema.of == Some(Type::Array) && schema.items.is_none() {
            self.refuse(path, "items", "is required");
        }
        if schema.embedded && schema.of != Some(Type::Object) {
            self.refuse(path, "type", "must be object for an embedded resource");
        }
    }

    fn conditions(&mut self, name: &str, value: &Value, path: &str) -> Vec<Schema> {
        let Value::Array(values) = value else {
            self.refuse(path, name, "must be a list of schemas");
            return Vec::new();
        };
        let values = values.iter().enumerate();
        let schemas = values
            .map(|(index, value)| self.schema(value, &format!("{path}.{name}[{index}]"), Place::Condition));
        schemas.collect()
    }

    fn flag(&mut self, name: &str, value: &Value, path: &str) -> bool {
        value.as_bool().unwrap_or_else(|| {
            self.refuse(path, name, "must be true or false");
            false
        })
    }

    fn number(&mut self, name: &str, value: &Value, path: &str) -> Option<f64> {
        let number = value.as_f64();
        if number.is_none() {
            self.refuse(path, name, "must be a number");
        }
        number
    }

    fn text(&mut self, name: &str, value: &Value, path: &str) -> String {
        let text = value.as_str().map(str::to_owned);
        text.unwrap_or_else(|| {
            self.refuse(path, name, "must be a string");
            String::new()
        })
    }

    fn texts(&mut self, name: &str, value: &Value, path: &str) -> Vec<String> {
        let texts = value.as_array().map(|values| {
            let texts = values.iter().filter_map(Value::as_str);
            texts.map(str::to_owned).collect::<Vec<_>>()
        });
        match (texts, value.as_array()) {
            (Some(texts), Some(values)) if texts.len() == values.len() => texts,
            _ => {
                self.refuse(path, name, "must be a list of strings");
                Vec::new()
            }
        }
    }
}
