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

/// What a value may be.
#[derive(Clone, Debug, Default)]
pub struct Schema {
    /// None: any type.
    pub(super) of: Option<Type>,
    pub(super) nullable: bool,
    /// What is not listed is kept too.
    pub(super) preserves: bool,
    pub(super) int_or_string: bool,
    /// A whole object of some kind.
    pub(super) embedded: bool,
    pub(super) properties: BTreeMap<String, Schema>,
    /// What stands under any other name.
    pub(super) others: Option<Box<Schema>>,
    pub(super) items: Option<Box<Schema>>,
    pub(super) default: Option<Box<Value>>,
    pub(super) list: List,
    /// A mapping that an apply takes whole.
    pub(super) atomic: bool,
    pub(super) limits: Option<Box<Limits>>,
    pub(super) rules: Vec<Rule>,
    /// It has rules, or something below it has.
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

/// How items of a list are told apart.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum List {
    /// Not at all: it is one value.
    #[default]
    Atomic,
    /// Each is there once.
    Set,
    /// By these fields.
    Map(Vec<String>),
}

impl List {
    /// What tells an item from the others; none where nothing does.
    pub(super) fn key(&self, item: &Value) -> Option<String> {
        match self {
            Self::Atomic => None,
            Self::Set => Some(super::json(item.clone()).text),
            Self::Map(keys) => Some(keys.iter().map(|name| item[name].to_string() + "\0").collect()),
        }
    }
}

/// What is asked of a value besides its type. Most have nothing of it.
#[derive(Clone, Debug, Default)]
pub(super) struct Limits {
    pub(super) format: String,
    pub(super) pattern: Option<Arc<Pattern>>,
    /// The only values; none: any.
    pub(super) values: Vec<Value>,
    pub(super) minimum: Option<(f64, bool)>,
    pub(super) maximum: Option<(f64, bool)>,
    pub(super) multiple_of: Option<f64>,
    /// Least and most characters.
    pub(super) length: [Option<u64>; 2],
    pub(super) items: [Option<u64>; 2],
    pub(super) properties: [Option<u64>; 2],
    pub(super) required: Vec<String>,
    pub(super) all_of: Vec<Schema>,
    pub(super) any_of: Vec<Schema>,
    pub(super) one_of: Vec<Schema>,
    pub(super) not: Option<Box<Schema>>,
}

/// What people read, and what has no meaning here.
const SILENT: [&str; 6] = ["$schema", "description", "example", "externalDocs", "id", "title"];
/// What Kubernetes refuses in such schemas too, with the reason.
const REFUSED: [(&str, &str); 6] = [
    ("$ref", "a schema is written out, without references"),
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

/// The reading of one schema.
struct Reader {
    /// Where the schema of the whole object stands.
    root: String,
    errors: Vec<FieldError>,
    /// Generated schemas repeat the same pattern hundreds of times.
    patterns: BTreeMap<String, Arc<Pattern>>,
    patterns_bytes: usize,
}

/// Where a schema stands.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// It says of which type everything is.
    Whole,
    /// Likewise, below a list whose items have no keys: what a value was before can't be told.
    Unkeyed,
    /// Below anyOf, allOf, oneOf or not: it adds conditions.
    Condition,
}

impl Schema {
    /// Of values of which nothing is known.
    pub fn anything() -> Self {
        Self::unknown()
    }

    /// The same, for what is always there.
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

    /// Whether it has rules in CEL, at any depth.
    pub(super) fn has_rules(&self) -> bool {
        self.is_ruled
    }

    /// A schema, and what is wrong with it. `path`: where it stands.
    pub fn read(value: &Value, path: &str) -> (Self, Vec<FieldError>) {
        let mut reader = Reader {
            root: path.to_owned(),
            errors: Vec::new(),
            patterns: BTreeMap::new(),
            patterns_bytes: 0,
        };
        let schema = reader.schema(value, path, Place::Whole);
        if schema.of != Some(Type::Object) {
            reader.refuse(path, "type", "must be object: it is that of a whole object");
        }
        (schema, reader.errors)
    }

    /// What stands under this name.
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
            // Rules are read when all else is known.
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
        // The ends themselves belong to what is possible, unless another field says otherwise.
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
            self.refuse(path, "additionalProperties", "excludes properties");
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

    /// What a value is; whether the name is one that says so.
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
                self.refuse(path, name, "must be a whole number from 0 on");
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

    /// What is said of lists and mappings stands in several fields.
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
                let message = "is required: it says by which fields the items are told apart";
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

    /// What makes a schema structural.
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
            self.refuse(path, "type", "must be object where a whole object stands");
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
            self.refuse(path, name, "must be a text");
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
                self.refuse(path, name, "must be a list of texts");
                Vec::new()
            }
        }
    }
}
