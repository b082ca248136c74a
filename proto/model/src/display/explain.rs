//! Documentation of kinds and fields for `explain`, derived from the schema: descriptions, types, allowed values and required
//! fields.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost_reflect::{Cardinality, FieldDescriptor, Kind as Type, MessageDescriptor};

use crate::client_view::shape::{Rules, Shape};
use crate::schema::{self, MessageInfo, closest_name, did_you_mean, field_options};
use crate::text::excerpt;
use crate::{InvalidValue, Kind};

/// The documentation of a kind or of one of its fields.
#[derive(Clone, Debug)]
pub struct FieldDoc {
    message: Option<MessageDescriptor>,
    /// `None` for the kind itself.
    field: Option<FieldDescriptor>,
}

/// Looks up a field path such as `spec.strategy` or `spec.containers[0].image`. An empty path returns the kind itself.
pub fn find(kind: Kind, path: &str) -> Result<FieldDoc, InvalidValue> {
    let message = schema::message_descriptor(&kind.message_name()).expect("the schema has every kind");
    let mut found = FieldDoc {
        message: Some(message),
        field: None,
    };
    let mut above = kind.as_str().to_owned();
    for step in path_segments(path) {
        let Some(message) = found.message.as_ref().filter(|_| found.has_fields()) else {
            return Err(InvalidValue(format!(
                "{above} has no fields: it is of type {}",
                found.type_name()
            )));
        };
        let Some(field) = message.get_field_by_name(step).filter(is_public) else {
            let path = format!("{above}.{}", excerpt(step));
            if message.reserved_names().any(|name| name == step) {
                return Err(InvalidValue(format!("{path}: not supported yet")));
            }
            let fields: Vec<FieldDescriptor> = message.fields().filter(is_public).collect();
            let near = closest_name(step, fields.iter().map(FieldDescriptor::name));
            return Err(InvalidValue(format!(
                "{path}: unknown field{}",
                did_you_mean(near.as_deref())
            )));
        };
        above = format!("{above}.{step}");
        found = FieldDoc::from_field(field);
    }
    Ok(found)
}

fn is_public(field: &FieldDescriptor) -> bool {
    !field_options(field).internal
}

/// Splits a path into field names, dropping the list indexes and map keys that appear in validation errors.
fn path_segments(path: &str) -> Vec<&str> {
    let mut steps = Vec::new();
    let mut rest = path;
    while !rest.is_empty() {
        let end = rest.find(['.', '[']).unwrap_or(rest.len());
        steps.push(&rest[..end]);
        rest = &rest[end..];
        while let Some(inner) = rest.strip_prefix('[') {
            rest = inner.split_once(']').map_or("", |(_, after)| after);
        }
        rest = rest.strip_prefix('.').unwrap_or(rest);
    }
    steps
}

impl FieldDoc {
    fn from_field(field: FieldDescriptor) -> FieldDoc {
        let kind = match field.kind().as_message() {
            Some(entry) if field.is_map() => entry.map_entry_value_field().kind(),
            _ => field.kind(),
        };
        FieldDoc {
            message: kind.as_message().cloned(),
            field: Some(field),
        }
    }

    /// Returns the field's name, or an empty string for the kind itself.
    pub fn name(&self) -> &str {
        self.field.as_ref().map_or("", FieldDescriptor::name)
    }

    /// Returns the type in the notation of Kubernetes' documentation: `integer`, `[]Container`, `map[string]string`.
    pub fn type_name(&self) -> String {
        let Some(field) = &self.field else {
            return self
                .message
                .as_ref()
                .map_or("", MessageDescriptor::name)
                .to_owned();
        };
        match field.kind().as_message() {
            Some(entry) if field.is_map() => {
                format!(
                    "map[string]{}",
                    base_type_name(&entry.map_entry_value_field().kind())
                )
            }
            _ if field.cardinality() == Cardinality::Repeated => {
                format!("[]{}", base_type_name(&field.kind()))
            }
            _ => base_type_name(&field.kind()),
        }
    }

    /// Whether the field is required.
    pub fn is_required(&self) -> bool {
        self.field
            .as_ref()
            .is_some_and(|field| field_options(field).required)
    }

    /// Returns the allowed values. An empty list means that any value is allowed.
    pub fn values(&self) -> Vec<&'static str> {
        let texts = self.field.iter().filter(|field| field.kind() == Type::String);
        texts
            .flat_map(|field| field_options(field).values)
            .map(|word| word.text)
            .collect()
    }

    /// Returns the description as paragraphs: the field's schema comment, or its type's comment if the field has none.
    pub fn description(&self) -> Vec<String> {
        let field = self.field.as_ref();
        let own = field.and_then(|field| comment(field.full_name()));
        let message = self.message.as_ref();
        let of_type = || message.and_then(|message| comment(message.full_name()));
        let of_every_kind = || field.and_then(common_field_description).map(str::to_owned);
        let mut about = Vec::from_iter(own.or_else(of_type).or_else(of_every_kind));
        let parts = message.filter(|_| self.has_fields());
        let oneofs = parts.into_iter().flat_map(MessageDescriptor::oneofs);
        for oneof in oneofs.filter(|oneof| !oneof.is_synthetic()) {
            let cases: Vec<FieldDescriptor> = oneof.fields().collect();
            let names: Vec<&str> = cases.iter().map(FieldDescriptor::name).collect();
            about.push(format!("Only one of these can be written: {}.", names.join(", ")));
        }
        about
    }

    /// Returns the child fields in schema order.
    pub fn fields(&self) -> Vec<FieldDoc> {
        let message = self.message.iter().filter(|_| self.has_fields());
        message
            .flat_map(MessageDescriptor::fields)
            .filter(is_public)
            .map(FieldDoc::from_field)
            .collect()
    }

    /// Returns the child field with this name.
    pub fn field(&self, name: &str) -> Option<FieldDoc> {
        let message = self.message.as_ref().filter(|_| self.has_fields());
        let field = message?.get_field_by_name(name);
        field.filter(is_public).map(FieldDoc::from_field)
    }

    /// Returns the names of child fields that exist in Kubernetes but are not supported yet.
    pub fn unsupported(&self) -> Vec<&str> {
        let message = self.message.iter().filter(|_| self.has_fields());
        message.flat_map(MessageDescriptor::reserved_names).collect()
    }

    /// Whether an explicit zero value differs from an unset field.
    pub fn is_optional(&self) -> bool {
        let field = self.field.as_ref();
        field.is_some_and(|field| field.supports_presence() && field.kind().as_message().is_none())
    }

    /// Returns the merge keys of a list. They are empty for an atomic list.
    pub fn merge_keys(&self) -> &'static [&'static str] {
        self.field
            .as_ref()
            .map_or(&[][..], |field| field_options(field).keys)
    }

    /// Whether the list is merged as a set, with separate ownership of each value.
    pub fn is_set(&self) -> bool {
        self.field.as_ref().is_some_and(|field| field_options(field).set)
    }

    /// Whether the field is owned and merged as a whole.
    pub fn is_atomic(&self) -> bool {
        self.field.as_ref().is_some_and(schema::is_atomic)
    }

    /// Whether a strategic merge patch replaces the field, although it is a set or a message.
    pub fn is_replaced_by_patches(&self) -> bool {
        self.field.as_ref().is_some_and(crate::patch::is_replaced)
    }

    /// Whether every field of this type is atomic.
    pub fn is_type_atomic(&self) -> bool {
        let message = self.message.as_ref();
        let info = message.and_then(|message| MessageInfo::find(message.full_name()));
        info.is_some_and(|info| info.is_atomic)
    }

    /// Returns the schema comment of the field's type.
    pub fn type_description(&self) -> Option<String> {
        comment(self.message.as_ref()?.full_name())
    }

    /// Returns the OpenAPI format of a number or of bytes.
    pub fn format(&self) -> Option<&'static str> {
        match schema::field_info(self.field.as_ref()?).element_type() {
            schema::Type::Int32 => Some("int32"),
            schema::Type::Int64 | schema::Type::Uint32 | schema::Type::Uint64 => Some("int64"),
            schema::Type::Bytes => Some("byte"),
            _ => None,
        }
    }

    /// Whether Kubernetes clients see the field in an object of this kind.
    pub fn is_shown_to_clients(&self, kind: Kind) -> bool {
        self.field.as_ref().is_none_or(|field| {
            let rules = Rules::new(MessageInfo::get(field.parent_message().full_name()), Some(kind));
            let rule = rules.find(schema::field_info(field));
            rule.is_none_or(|rule| rule.shape != Shape::Hidden)
        })
    }

    /// Whether the type has child fields to list. Some messages, such as `Quantity`, appear as a scalar in manifests and have none.
    fn has_fields(&self) -> bool {
        self.message
            .as_ref()
            .is_some_and(|message| !schema::is_scalar(message.full_name()))
    }
}

/// Returns the name of a type as in Kubernetes' documentation.
fn base_type_name(kind: &Type) -> String {
    match kind {
        Type::Message(message) if message.full_name() == "google.protobuf.Timestamp" => "Time".to_owned(),
        Type::Message(message) => message.name().to_owned(),
        Type::Bool => "boolean".to_owned(),
        Type::String | Type::Bytes => "string".to_owned(),
        Type::Double | Type::Float => "number".to_owned(),
        _ => "integer".to_owned(),
    }
}

/// Returns the description of a field that all kinds share.
fn common_field_description(field: &FieldDescriptor) -> Option<&'static str> {
    match field.name() {
        "apiVersion" => Some("Group and version of the kind."),
        "kind" => Some("The kind of the object."),
        _ => None,
    }
}

/// Returns the schema comment of a field or message as one line.
fn comment(full_name: &str) -> Option<String> {
    static COMMENTS: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
        proto::COMMENTS
            .lines()
            .filter_map(|line| line.split_once(' '))
            .collect()
    });
    COMMENTS.get(full_name).map(|comment| (*comment).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_resolves_to_field_documentation() {
        let found = find(Kind::Deployment, "spec.strategy").unwrap();
        assert_eq!(
            (found.name(), &*found.type_name()),
            ("strategy", "DeploymentStrategy")
        );
        assert_eq!(found.description(), ["How pods of an old template are replaced."]);
        let [kind, rolling] = &found.fields()[..] else {
            panic!("{found:?}")
        };
        assert_eq!(kind.values(), ["RollingUpdate", "Recreate"]);
        assert!(rolling.values().is_empty() && !rolling.is_required());

        // A path in the format of validation errors.
        let found = find(
            Kind::Pod,
            "spec.containers[0].resources.limits[bulkhead.io/read-bps]",
        )
        .unwrap();
        assert_eq!(found.type_name(), "map[string]Quantity");
        assert!(found.fields().is_empty());
        assert!(find(Kind::Pod, "spec.containers").unwrap().is_required());
        let volume = find(Kind::Pod, "spec.volumes").unwrap().description().join(" ");
        assert!(
            volume.contains("emptyDir, hostPath, configMap, secret"),
            "{volume}"
        );
    }

    #[test]
    fn invalid_path_error_names_the_failing_segment() {
        for (path, message) in [
            (
                "spec.stratgy",
                "Deployment.spec.stratgy: unknown field; did you mean `strategy`?",
            ),
            (
                "spec.replicas.x",
                "Deployment.spec.replicas has no fields: it is of type integer",
            ),
            (
                "spec.template.spec.schedulingGroup",
                "Deployment.spec.template.spec.schedulingGroup: not supported yet",
            ),
        ] {
            assert_eq!(find(Kind::Deployment, path).unwrap_err().0, message);
        }
    }

    #[test]
    fn every_field_has_a_description() {
        fn walk(path: &str, explained: &FieldDoc, undocumented: &mut Vec<String>) {
            if explained.description().is_empty() {
                undocumented.push(path.to_owned());
            }
            for field in explained.fields() {
                walk(&format!("{path}.{}", field.name()), &field, undocumented);
            }
        }
        let mut undocumented = Vec::new();
        for kind in Kind::ALL {
            walk(kind.as_str(), &find(kind, "").unwrap(), &mut undocumented);
        }
        assert!(
            undocumented.is_empty(),
            "no comment above:\n{}",
            undocumented.join("\n")
        );
    }
}
