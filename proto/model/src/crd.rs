//! Custom resources and their CustomResourceDefinitions (CRDs).
//!
//! Every custom resource is stored as a [`Kind::CustomObject`] if it is namespaced, or else as a [`Kind::ClusterCustomObject`], with its
//! content as JSON. The stored name starts with the CRD's name, as in `widgets.example.com:one`. The resources of one CRD therefore sort
//! together and cannot collide with those of another.

mod conversion;
mod defaulting;
mod definitions;
mod level;
pub(crate) mod merge;
pub(crate) mod rule;
mod schema;
mod table;
mod validation;

use std::sync::{Arc, OnceLock};

use proto::v1::object::Object as Any;
use proto::v1::{
    CustomObjectStatus, CustomResourceDefinition, CustomResourceDefinitionNames,
    CustomResourceDefinitionSpec, CustomResourceDefinitionVersion, CustomResourceSubresourceScale, Json,
    Object, ObjectMeta,
};
use serde_json::{Map, Value};

use crate::rules::has_condition;
use crate::validate::FieldError;
use crate::{Kind, object, write};

pub use cel::CostMeter;
pub use conversion::{ConversionReview, converts_status};
pub use definitions::Definitions;
pub use level::{has_extended_validation, has_rules};
pub use merge::{apply_conflicts, merge_applied};
pub use rule::RuleViolation;
pub use schema::Schema;

/// Separates the CRD name from the object name in a stored name. Neither can contain it.
pub const SEPARATOR: char = ':';
/// The condition of a CRD whose names do not conflict with another CRD.
pub const NAMES_ACCEPTED: &str = "NamesAccepted";
/// The condition of a CRD that the API serves.
pub const ESTABLISHED: &str = "Established";
/// The fields that every object has, regardless of its schema.
pub(crate) const HEADER_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Builds the stored name of a custom resource. With an empty `own`, returns the prefix of all resources of the CRD.
pub fn name(definition: &str, own: &str) -> String {
    format!("{definition}{SEPARATOR}{own}")
}

/// Splits a stored name into the CRD name and the object name.
pub fn split_name(name: &str) -> (&str, &str) {
    name.split_once(SEPARATOR).unwrap_or(("", name))
}

/// Splits a CRD name such as `widgets.example.com` into the plural `widgets` and the group `example.com`.
pub fn split_plural_and_group(definition: &str) -> (&str, &str) {
    definition.split_once('.').unwrap_or((definition, ""))
}

/// A CustomResourceDefinition with its parsed schemas.
#[derive(Debug)]
pub struct Definition {
    object: Arc<Object>,
    /// One schema per version, in order. They are parsed on first use, because schemas are large and most are never needed.
    schemas: OnceLock<Vec<Schema>>,
}

impl PartialEq for Definition {
    fn eq(&self, other: &Self) -> bool {
        self.object == other.object
    }
}

impl Definition {
    /// Returns `None` if the object is not a CRD.
    pub fn new(object: Arc<Object>) -> Option<Self> {
        object::of::<CustomResourceDefinition>(&object)?;
        Some(Self {
            object,
            schemas: OnceLock::new(),
        })
    }

    fn as_crd(&self) -> Option<&CustomResourceDefinition> {
        object::of(&self.object)
    }

    fn spec(&self) -> &CustomResourceDefinitionSpec {
        static NONE: CustomResourceDefinitionSpec = CustomResourceDefinitionSpec {
            group: String::new(),
            names: None,
            scope: String::new(),
            versions: Vec::new(),
            conversion: None,
        };
        let spec = self.as_crd().and_then(|definition| definition.spec.as_ref());
        spec.unwrap_or(&NONE)
    }

    /// Returns the CRD's name, such as `widgets.example.com`.
    pub fn name(&self) -> &str {
        &object::meta(&self.object).name
    }

    /// Returns `spec.names`.
    pub fn names(&self) -> &CustomResourceDefinitionNames {
        static NONE: CustomResourceDefinitionNames = CustomResourceDefinitionNames {
            plural: String::new(),
            singular: String::new(),
            short_names: Vec::new(),
            kind: String::new(),
            list_kind: String::new(),
            categories: Vec::new(),
        };
        self.spec().names.as_ref().unwrap_or(&NONE)
    }

    /// Returns the API group.
    pub fn group(&self) -> &str {
        &self.spec().group
    }

    /// Returns the kind under which the CRD's resources are stored.
    pub fn kind(&self) -> Kind {
        match self.spec().scope.as_str() {
            "Cluster" => Kind::ClusterCustomObject,
            _ => Kind::CustomObject,
        }
    }

    /// Whether the API serves the CRD.
    pub fn is_established(&self) -> bool {
        has_condition(object::conditions(&self.object), ESTABLISHED, "True")
    }

    /// Whether the CRD and its resources are being deleted.
    pub fn is_terminating(&self) -> bool {
        object::meta(&self.object).deletion_timestamp.is_some()
    }

    /// Returns the CRD's `resourceVersion`.
    pub fn revision(&self) -> &str {
        &object::meta(&self.object).resource_version
    }

    /// Whether both are the same generation of one CRD.
    pub fn has_same_spec(&self, other: &Self) -> bool {
        let (own, other) = (object::meta(&self.object), object::meta(&other.object));
        own.uid == other.uid && own.generation == other.generation
    }

    /// Returns the served versions, preferred version first.
    pub fn versions(&self) -> Vec<Version<'_>> {
        let served = (0..self.spec().versions.len()).filter_map(|index| self.version_at(index));
        let mut served: Vec<Version<'_>> = served.filter(|version| version.spec.served).collect();
        served.sort_by_key(|version| std::cmp::Reverse(version_priority(&version.spec.name)));
        served
    }

    /// Returns the version with this name, if it is served.
    pub fn version(&self, name: &str) -> Option<Version<'_>> {
        self.declared_version(name).filter(|version| version.spec.served)
    }

    /// Returns the storage version.
    pub fn storage_version(&self) -> Option<Version<'_>> {
        let index = self.spec().versions.iter().position(|version| version.storage)?;
        self.version_at(index)
    }

    fn version_at(&self, place: usize) -> Option<Version<'_>> {
        let content_json = self.spec().versions.get(place)?;
        Some(Version {
            definition: self,
            spec: content_json,
            index: place,
        })
    }

    /// Returns the `apiVersion` for a version name.
    pub fn api_version(&self, version: &str) -> String {
        format!("{}/{version}", self.group())
    }
}

/// Sorts version names by Kubernetes' version priority, highest first.
pub fn sort_versions_by_priority(names: &mut [&str]) {
    names.sort_by_key(|name| std::cmp::Reverse(version_priority(name)));
}

/// Returns a sort key for Kubernetes' version priority: v10, v2, v1, v11beta2, v10beta3, v3beta1, v12alpha1, then other names
/// alphabetically (apimachinery, pkg/version).
fn version_priority(name: &str) -> (u8, u64, u64, std::cmp::Reverse<String>) {
    let none = || (0, 0, 0, std::cmp::Reverse(name.to_owned()));
    let Some(rest) = name.strip_prefix('v') else {
        return none();
    };
    let (major, stage, minor) = match (rest.split_once("beta"), rest.split_once("alpha")) {
        (Some((major, minor)), _) => (major, 2, minor),
        (_, Some((major, minor))) => (major, 1, minor),
        _ => (rest, 3, "0"),
    };
    match (major.parse(), minor.parse()) {
        (Ok(major), Ok(minor)) => (stage, major, minor, std::cmp::Reverse(String::new())),
        _ => none(),
    }
}

/// One version of a CRD.
#[derive(Clone, Copy, Debug)]
pub struct Version<'a> {
    definition: &'a Definition,
    spec: &'a CustomResourceDefinitionVersion,
    index: usize,
}

impl<'a> Version<'a> {
    /// Returns the version's name, such as `v1`.
    pub fn name(&self) -> &'a str {
        &self.spec.name
    }

    /// Returns the warning for clients if the version is deprecated.
    pub fn deprecation(&self) -> Option<String> {
        self.spec
            .deprecated
            .then(|| match self.spec.deprecation_warning.as_str() {
                "" => {
                    let definition = self.definition;
                    let version = definition.api_version(self.name());
                    format!("{version} {} is deprecated", definition.names().kind)
                }
                words => words.to_owned(),
            })
    }

    /// Returns the OpenAPI schema as JSON text.
    pub fn schema_text(&self) -> Option<&'a str> {
        let schema = self.spec.schema.as_ref()?.open_apiv3_schema.as_ref();
        schema.map(|schema| schema.text.as_str())
    }

    /// Returns the parsed schema.
    pub fn schema(&self) -> &'a Schema {
        let schemas = self.definition.schemas.get_or_init(|| {
            let versions = self.definition.spec().versions.iter();
            let schemas = versions.map(|version| {
                let schema = version.schema.as_ref();
                let text = schema.and_then(|schema| schema.open_apiv3_schema.as_ref());
                let value = text.and_then(|json| serde_json::from_str(&json.text).ok());
                // Schema errors were already reported when the CRD was written.
                value.map_or_else(Schema::allow_any, |value: Value| Schema::parse(&value, "").0)
            });
            schemas.collect()
        });
        &schemas[self.index]
    }

    /// Whether the `status` subresource is enabled.
    pub fn has_status(&self) -> bool {
        let parts = self.spec.subresources.as_ref();
        parts.is_some_and(|parts| parts.status.is_some())
    }

    /// Returns the configuration of the `scale` subresource.
    pub fn scale(&self) -> Option<&'a CustomResourceSubresourceScale> {
        self.spec.subresources.as_ref()?.scale.as_ref()
    }

    /// Whether field selectors may use this path, such as `spec.color`.
    pub fn is_selectable(&self, path: &str) -> bool {
        let fields = self.spec.selectable_fields.iter();
        fields
            .map(|field| field.json_path.trim_start_matches('.'))
            .any(|field| field == path)
    }

    /// Removes the fields that the schema does not specify, and returns their paths.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        defaulting::prune(self.schema(), object)
    }

    /// Applies defaults and removes nulls that the schema does not allow.
    pub fn apply_defaults(&self, object: &mut Value) {
        defaulting::default_object(self.schema(), object);
    }

    /// Validates a defaulted object against the OpenAPI schema.
    pub fn validate(&self, object: &Value) -> Vec<FieldError> {
        validation::validate_object(self.schema(), object, None)
    }

    /// Like [`Self::validate`]. The schema may be newer than the object, so values that `before` has too are exempt (Kubernetes,
    /// "Validation ratcheting").
    pub fn validate_update(&self, object: &Value, before: &Value) -> Vec<FieldError> {
        validation::validate_object(self.schema(), object, Some(before))
    }

    /// Adds `apiVersion`, `kind` and `metadata` to a body, for validation: a schema may require them and restrict the name.
    pub fn with_header(&self, mut body: Value, object: &Object) -> Value {
        let Value::Object(fields) = &mut body else {
            return body;
        };
        let meta = object::meta(object);
        let (name, prefix) = (split_name(&meta.name).1, split_name(&meta.generate_name).1);
        let mut metadata = Map::new();
        if !prefix.is_empty() {
            // Validate with a placeholder suffix. The real suffix is chosen later, and has the same length and alphabet.
            metadata.insert(
                "name".to_owned(),
                crate::name::generate(prefix, Default::default()).into(),
            );
            metadata.insert("generateName".to_owned(), prefix.into());
        }
        if !name.is_empty() {
            metadata.insert("name".to_owned(), name.into());
        }
        fields.insert(
            "apiVersion".to_owned(),
            self.definition.api_version(self.name()).into(),
        );
        fields.insert("kind".to_owned(), self.definition.names().kind.as_str().into());
        fields.insert("metadata".to_owned(), metadata.into());
        body
    }

    /// Evaluates the CEL rules, which [`Self::validate`] does not cover, and returns the violations. `before` is the previous object in an
    /// update.
    pub fn rule_violations(
        &self,
        object: &Object,
        before: Option<&Object>,
        meter: &mut CostMeter,
    ) -> Vec<RuleViolation> {
        if !self.schema().has_rules() {
            return Vec::new();
        }
        let seen = |object: &Object| self.with_header(self.to_client_json(object), object);
        rule::find_violations(self.schema(), &seen(object), before.map(seen).as_ref(), meter)
    }

    /// Converts a client's resource to its stored form. `status` is dropped if it is a subresource.
    pub fn to_stored(&self, mut metadata: ObjectMeta, content_json: Value) -> Object {
        let definition = self.definition;
        for own in [&mut metadata.name, &mut metadata.generate_name] {
            if !own.is_empty() {
                *own = name(definition.name(), own);
            }
        }
        if !definition.kind().namespaced() {
            metadata.namespace.clear();
        }
        let mut object = definition.kind().empty();
        *object::meta_mut(&mut object) = metadata;
        let mut fields = match content_json {
            Value::Object(fields) => fields,
            _ => Map::new(),
        };
        fields.retain(|name, _| {
            let is_status = self.has_status() && name == "status";
            !is_status && !HEADER_FIELDS.contains(&name.as_str())
        });
        set_body(&mut object, Value::Object(fields));
        set_version(&mut object, self.name());
        object
    }

    /// Converts a stored resource to the JSON that clients of this version receive.
    pub fn to_client_json(&self, object: &Object) -> Value {
        let mut shown = content(object);
        self.apply_defaults(&mut shown);
        // Remove fields that exist only in other versions.
        self.prune(&mut shown);
        let mut metadata = write::client_json(object)["metadata"].take();
        for field in ["name", "generateName"] {
            if let Some(Value::String(name)) = metadata.get_mut(field) {
                *name = split_name(name).1.to_owned();
            }
        }
        let definition = self.definition;
        let mut whole = Map::new();
        whole.insert(
            "apiVersion".to_owned(),
            definition.api_version(self.name()).into(),
        );
        whole.insert("kind".to_owned(), definition.names().kind.as_str().into());
        whole.insert("metadata".to_owned(), metadata);
        if let Value::Object(fields) = shown {
            whole.extend(fields);
        }
        Value::Object(whole)
    }
}

/// Returns the singular name, which defaults to the kind in lower case.
pub fn singular(names: &CustomResourceDefinitionNames) -> String {
    match names.singular.as_str() {
        "" => names.kind.to_ascii_lowercase(),
        singular => singular.to_owned(),
    }
}

/// Returns the list kind, which defaults to the kind followed by `List`.
pub fn list_kind(names: &CustomResourceDefinitionNames) -> String {
    match names.list_kind.as_str() {
        "" => format!("{}List", names.kind),
        kind => kind.to_owned(),
    }
}

/// Returns the body and status of a custom resource as one JSON object, without metadata.
pub fn content(object: &Object) -> Value {
    let (spec, status) = body_and_status(object);
    let mut content_json = spec.map_or_else(|| Value::Object(Map::new()), parse_json);
    if let (Value::Object(fields), Some(status)) =
        (&mut content_json, status.and_then(|status| status.value.as_ref()))
    {
        fields.insert("status".to_owned(), parse_json(status));
    }
    content_json
}

/// Returns the stored body and status of a custom resource.
fn body_and_status(object: &Object) -> (Option<&Json>, Option<&CustomObjectStatus>) {
    match &object.object {
        Some(Any::CustomObject(it)) => (it.spec.as_ref(), it.status.as_ref()),
        Some(Any::ClusterCustomObject(it)) => (it.spec.as_ref(), it.status.as_ref()),
        _ => (None, None),
    }
}

/// Returns the stored body of a custom resource, or `None` for other kinds.
pub fn body(object: &Object) -> Option<Value> {
    body_and_status(object).0.map(parse_json)
}

/// Sets the body of a custom resource.
pub fn set_body(object: &mut Object, body: Value) {
    let body = Some(canonical_json(body));
    match &mut object.object {
        Some(Any::CustomObject(it)) => it.spec = body,
        Some(Any::ClusterCustomObject(it)) => it.spec = body,
        _ => {}
    }
}

/// Sets the status of a custom resource.
pub fn set_status(object: &mut Object, status: Option<Value>) {
    let status = status.map(|status| CustomObjectStatus {
        value: Some(canonical_json(status)),
    });
    match &mut object.object {
        Some(Any::CustomObject(it)) => it.status = status,
        Some(Any::ClusterCustomObject(it)) => it.status = status,
        _ => {}
    }
}

/// Replaces the version, body, labels and annotations of an object that is about to be written with those of its conversion. It gets the
/// converted status only with `has_status`, and then even an empty one, which [`converts_status`] recognizes.
pub fn replace_content(object: &mut Object, converted: &Object, has_status: bool) {
    let (spec, status) = body_and_status(converted);
    let (spec, status) = (
        spec.cloned(),
        has_status.then(|| status.cloned().unwrap_or_default()),
    );
    match &mut object.object {
        Some(Any::CustomObject(it)) => (it.spec, it.status) = (spec, status),
        Some(Any::ClusterCustomObject(it)) => (it.spec, it.status) = (spec, status),
        _ => {}
    }
    set_version(object, version_of(converted));
    let (meta, converted) = (object::meta_mut(object), object::meta(converted));
    meta.labels.clone_from(&converted.labels);
    meta.annotations.clone_from(&converted.annotations);
}

/// Returns the CRD version in which the resource is expressed. An empty string means the storage version in a request; for a stored object,
/// see [`Definition::content_version`].
pub fn version_of(object: &Object) -> &str {
    match &object.object {
        Some(Any::CustomObject(it)) => &it.version,
        Some(Any::ClusterCustomObject(it)) => &it.version,
        _ => "",
    }
}

/// Sets the CRD version in which the resource is expressed.
pub fn set_version(object: &mut Object, version: &str) {
    match &mut object.object {
        Some(Any::CustomObject(it)) => version.clone_into(&mut it.version),
        Some(Any::ClusterCustomObject(it)) => version.clone_into(&mut it.version),
        _ => {}
    }
}

/// Serializes a value with sorted keys, so that equal values have equal text.
pub fn canonical_json(mut value: Value) -> Json {
    value.sort_all_objects();
    Json {
        text: value.to_string(),
    }
}

/// Parses stored JSON. Returns null if it is corrupt.
pub fn parse_json(json: &Json) -> Value {
    serde_json::from_str(&json.text).unwrap_or_default()
}
