//! The merge type of a value: whether it is atomic, a map or an associative list, and how its children are identified. It comes from the
//! schema of a built-in kind or from a CRD.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::field_set::{FIELD, KEYS, VALUE};
use crate::crd::{Schema, canonical_json};
use crate::quantity;
use crate::schema::{self, Cardinality, Field, METADATA, MessageInfo, QUANTITY, Type};

/// Messages that are atomic in Kubernetes (`structType=atomic`), but that a strategic merge patch merges field by field.
const ATOMIC_MESSAGES: [&str; 7] = [
    "LocalObjectReference",
    "NodeSelector",
    "OwnerReference",
    "RoleRef",
    "ScopeSelector",
    "ServiceBackendPort",
    "TypedLocalObjectReference",
];
/// Fields that are atomic only for an apply, as message and field.
const ATOMIC_FIELDS: [(&str, &str); 4] = [
    ("ControllerRevision", "data"),
    ("PodSpec", "nodeSelector"),
    ("ServiceAccount", "imagePullSecrets"),
    ("ServiceSpec", "selector"),
];
/// Fields that are not pointers in Kubernetes' Go types, so they exist even in an empty object. No update can add or remove them.
const ALWAYS_PRESENT: [&str; 14] = [
    "acceptedNames",
    "containers",
    "jobTemplate",
    "loadBalancer",
    "metadata",
    "names",
    "podSelector",
    "resources",
    "scaleTargetRef",
    "spec",
    "status",
    "strategy",
    "template",
    "updateStrategy",
];

/// Like [`ALWAYS_PRESENT`], for names that are optional in other messages.
const ALWAYS_PRESENT_IN: [(&str, &str); 19] = [
    ("CSINodeSpec", "drivers"),
    ("ClusterRole", "rules"),
    ("EndpointSlice", "endpoints"),
    ("EndpointSlice", "ports"),
    ("Event", "eventTime"),
    ("Event", "firstTimestamp"),
    ("Event", "lastTimestamp"),
    ("Event", "reportingComponent"),
    ("Event", "reportingInstance"),
    ("Event", "source"),
    ("FlowSchemaSpec", "priorityLevelConfiguration"),
    ("PriorityClass", "value"),
    ("ResourceClaimSpec", "devices"),
    ("ResourcePool", "generation"),
    ("ResourceSliceSpec", "pool"),
    ("Role", "rules"),
    ("StatefulSetSpec", "serviceName"),
    ("VolumeAttachmentSpec", "source"),
    ("VolumeAttachmentStatus", "attached"),
];

/// The type of a value.
#[derive(Clone, Copy)]
pub(super) enum Shape<'a> {
    /// A value that is owned and replaced as a whole.
    Atomic,
    /// An atomic value with several spellings.
    Quantity,
    /// A value without a schema: its maps merge by key, and its lists are atomic.
    Deduced,
    Message(&'static MessageInfo),
    /// A map, or an associative list, of a built-in kind.
    Collection(&'static Field),
    /// A whole custom resource.
    Resource(&'a Schema),
    /// A part of a custom resource.
    Custom(&'a Schema),
}

/// The way in which a particular value merges.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Structure {
    Leaf,
    Map,
    List,
}

/// A value with its type.
pub(super) struct Node<'a> {
    pub(super) shape: Shape<'a>,
    pub(super) value: Cow<'a, Value>,
    /// The schema names this field. Map keys and list items are not declared.
    pub(super) is_declared: bool,
}

impl<'a> Shape<'a> {
    fn for_type(value_type: Type) -> Self {
        match value_type.message() {
            Some(message) if message.full_name == QUANTITY => Self::Quantity,
            Some(message)
                if !(message.is_atomic
                    || schema::is_scalar(message.full_name)
                    || ATOMIC_MESSAGES.contains(&message.name())) =>
            {
                Self::Message(message)
            }
            _ => Self::Atomic,
        }
    }

    fn for_field(message: &MessageInfo, field: &'static Field) -> Self {
        let options = field.options();
        match field.cardinality {
            // The reference is atomic only in autoscaling/v1.
            Cardinality::One if field.name == "scaleTargetRef" => Self::for_type(field.value_type),
            _ if ATOMIC_FIELDS.contains(&(message.name(), field.name)) => Self::Atomic,
            Cardinality::List if options.set || !list_keys(field).is_empty() => Self::Collection(field),
            Cardinality::List => Self::Atomic,
            Cardinality::Map if field.is_atomic() => Self::Atomic,
            Cardinality::Map => Self::Collection(field),
            Cardinality::One => match Self::for_type(field.value_type) {
                Self::Message(_) if field.is_atomic() => Self::Atomic,
                shape => shape,
            },
        }
    }

    pub(super) fn structure(self, value: &Value) -> Structure {
        match (self, value) {
            (Self::Atomic | Self::Quantity, _) => Structure::Leaf,
            (Self::Custom(schema), Value::Object(_)) if schema.is_atomic_map() => Structure::Leaf,
            (_, Value::Object(_)) => Structure::Map,
            (Self::Collection(_), Value::Array(_)) => Structure::List,
            (Self::Custom(schema), Value::Array(_)) if schema.list_keys().is_some() => Structure::List,
            _ => Structure::Leaf,
        }
    }

    /// Returns the type of a field or map value, and whether the schema declares that field.
    pub(super) fn field(self, name: &str) -> (Self, bool) {
        let metadata = || (Self::Message(MessageInfo::get(METADATA)), true);
        match self {
            Self::Message(message) => match message.field(name) {
                Some(field) => (Self::for_field(message, field), true),
                // Kubernetes declares the fields that Bulkhead accepts without storing them.
                None => (Self::Deduced, true),
            },
            Self::Collection(field) => (Self::for_type(field.element_type()), false),
            Self::Resource(_) if name == "metadata" => metadata(),
            Self::Custom(schema) if name == "metadata" && schema.is_embedded_resource() => metadata(),
            Self::Resource(schema) | Self::Custom(schema) => match schema.field_schema(name) {
                Some((schema, is_declared)) => (Self::Custom(schema), is_declared),
                None => (Self::Deduced, false),
            },
            Self::Atomic | Self::Quantity | Self::Deduced => (Self::Deduced, false),
        }
    }

    /// Returns the type of the items of an associative list.
    pub(super) fn item(self) -> Self {
        match self {
            Self::Collection(field) if !field.options().set => Self::for_type(field.value_type),
            Self::Custom(schema) if schema.list_keys().is_some_and(|keys| !keys.is_empty()) => {
                schema.item_schema().map_or(Self::Deduced, Self::Custom)
            }
            _ => Self::Atomic,
        }
    }

    /// Returns the path element of an item of an associative list. An omitted key has its default.
    pub(super) fn item_element(self, item: &Value) -> String {
        let given = |name: &str| item.get(name).filter(|value| !value.is_null()).cloned();
        let keys: Map<String, Value> = match self {
            Self::Collection(field) => {
                let key = |name: &&str| {
                    let value = match (*name, given(name)) {
                        ("protocol", value) => value.filter(|value| value != "").or(Some("TCP".into())),
                        // Charts often render a reference with an empty name, which the stored object omits.
                        ("name", None) if field.name == "imagePullSecrets" => Some("".into()),
                        (_, value) => value,
                    };
                    Some(((*name).to_owned(), value?))
                };
                list_keys(field).iter().filter_map(key).collect()
            }
            Self::Custom(schema) => {
                let default = |name: &str| {
                    schema
                        .item_schema()?
                        .field_schema(name)?
                        .0
                        .default_value()
                        .cloned()
                };
                let key = |name: &String| Some((name.clone(), given(name).or_else(|| default(name))?));
                schema
                    .list_keys()
                    .unwrap_or_default()
                    .iter()
                    .filter_map(key)
                    .collect()
            }
            _ => Map::new(),
        };
        match keys.is_empty() {
            true => format!("{VALUE}{}", canonical_json(item.clone()).text),
            false => format!("{KEYS}{}", canonical_json(Value::Object(keys)).text),
        }
    }

    /// Whether the child with this path element exists even if the JSON omits it.
    pub(super) fn always_has(self, element: &str) -> bool {
        let name = element.strip_prefix(FIELD).unwrap_or_default();
        match self {
            Self::Message(message) if ALWAYS_PRESENT_IN.contains(&(message.name(), name)) => true,
            Self::Message(message) => {
                ALWAYS_PRESENT.contains(&name)
                    && (message.name(), name) != ("ReplicationControllerSpec", "template")
            }
            Self::Resource(_) => name == "metadata",
            _ => false,
        }
    }

    /// Whether one field of the value determines which other fields are valid.
    pub(super) fn is_union(self) -> bool {
        matches!(self, Self::Message(message) if message.is_union)
    }

    /// Calls `keep` with the path element, the type, the `is_declared` flag and the value of each child. Removes the child if `keep`
    /// returns false.
    pub(super) fn retain_children(
        self,
        value: &mut Value,
        mut keep: impl FnMut(&str, Self, bool, &mut Value) -> bool,
    ) {
        match (self.structure(value), value) {
            (Structure::Map, Value::Object(fields)) => fields.retain(|name, value| {
                let (shape, is_declared) = self.field(name);
                keep(&format!("{FIELD}{name}"), shape, is_declared, value)
            }),
            (Structure::List, Value::Array(items)) => {
                items.retain_mut(|item| keep(&self.item_element(item), self.item(), false, item));
            }
            _ => {}
        }
    }
}

impl<'a> Node<'a> {
    pub(super) fn new(shape: Shape<'a>, value: &'a Value) -> Self {
        Self {
            shape,
            value: Cow::Borrowed(value),
            is_declared: false,
        }
    }

    pub(super) fn structure(&self) -> Structure {
        self.shape.structure(&self.value)
    }

    /// Returns the children by path element. List items with equal keys form one atomic child, as in structured-merge-diff since v4.4.
    pub(super) fn children(&self) -> BTreeMap<String, Node<'_>> {
        let mut children = BTreeMap::new();
        match (self.structure(), self.value.as_ref()) {
            (Structure::Map, Value::Object(fields)) => {
                for (name, value) in fields {
                    let (shape, is_declared) = self.shape.field(name);
                    let child = Node {
                        is_declared,
                        ..Node::new(shape, value)
                    };
                    children.insert(format!("{FIELD}{name}"), child);
                }
            }
            (Structure::List, Value::Array(items)) => {
                let mut groups: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
                for item in items {
                    groups
                        .entry(self.shape.item_element(item))
                        .or_default()
                        .push(item);
                }
                children.extend(groups.into_iter().map(|(element, group)| match group.as_slice() {
                    [item] => (element, Node::new(self.shape.item(), item)),
                    _ => {
                        let duplicates = Node {
                            shape: Shape::Atomic,
                            value: Cow::Owned(group.into_iter().cloned().collect()),
                            is_declared: false,
                        };
                        (element, duplicates)
                    }
                }));
            }
            _ => {}
        }
        children
    }

    /// Whether two leaves have the same meaning.
    pub(super) fn equals(&self, other: &Node<'_>) -> bool {
        let amount = |value: &Value| match value {
            Value::String(text) => quantity::parse(text).ok(),
            other => quantity::parse(&other.to_string()).ok(),
        };
        match (self.shape, self.value.as_ref(), other.value.as_ref()) {
            (_, one, other) if one == other => true,
            (Shape::Quantity, one, other) => amount(one).is_some_and(|one| Some(one) == amount(other)),
            (_, Value::Number(one), Value::Number(other)) => {
                one.is_f64() != other.is_f64() && one.as_f64() == other.as_f64()
            }
            (_, Value::Null, other) | (_, other, Value::Null) => is_empty_container(other),
            _ => false,
        }
    }
}

/// Returns the keys of a built-in list. Only a ServiceAccount has a list named `secrets`.
fn list_keys(field: &Field) -> &'static [&'static str] {
    match field.name {
        "secrets" => &["name"],
        _ => field.options().keys,
    }
}

pub(super) fn is_empty_container(value: &Value) -> bool {
    value.as_object().is_some_and(Map::is_empty) || value.as_array().is_some_and(Vec::is_empty)
}
