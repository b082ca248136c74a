//! Converts between objects and documents. A document is the part of an object's client JSON that managers can own.

use proto::v1::{Object, ObjectMeta};
use serde_json::{Map, Value, json};

use super::field_set::FieldSet;
use super::merge::{self, Dialect};
use super::shape::{Shape, is_empty_container};
use crate::crd::{self, Version};
use crate::schema::MessageInfo;
use crate::validate::FieldError;
use crate::{Kind, client_view, object, read, write};

/// The metadata that managers can own (apimachinery, pkg/util/managedfields/internal/stripmeta.go).
pub(super) const OWNED_METADATA: [&str; 5] = [
    "annotations",
    "finalizers",
    "generateName",
    "labels",
    "ownerReferences",
];

/// The type of an object: a built-in kind, or a version of a CRD.
#[derive(Clone, Copy, Debug)]
pub enum ObjectType<'a> {
    /// A built-in kind.
    BuiltIn(Kind),
    /// A custom resource in the version of the request.
    Custom(Version<'a>, &'a crd::Definition),
}

/// The subresource that a write addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    /// The object itself.
    None,
    /// `status`.
    Status,
    /// `scale`.
    Scale,
    /// `resize` of a pod.
    Resize,
    /// `ephemeralcontainers` of a pod.
    EphemeralContainers,
}

impl Subresource {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Status => "status",
            Self::Scale => "scale",
            Self::Resize => "resize",
            Self::EphemeralContainers => "ephemeralcontainers",
        }
    }
}

impl<'a> ObjectType<'a> {
    /// Merges a partial object into `live` like a server-side apply, without field ownership. Both are client JSON.
    pub fn merge(self, live: &mut Value, partial: &Value) {
        merge::merge(self.shape(), live, partial, Dialect::Kubernetes);
    }

    /// Returns the paths of the atomic lists, maps and structs that a partial object sets.
    pub fn atomic_containers(self, partial: &Value) -> Vec<String> {
        super::compare::atomic_containers(self.shape(), partial).paths(read::ERRORS_MAX)
    }

    pub(super) fn shape(self) -> Shape<'a> {
        match self {
            Self::BuiltIn(kind) => Shape::Message(MessageInfo::get(&kind.message_name())),
            Self::Custom(version, _) => Shape::Resource(version.schema()),
        }
    }

    pub(super) fn api_version(self) -> String {
        match self {
            Self::BuiltIn(kind) => kind.api_version().to_owned(),
            Self::Custom(version, definition) => definition.api_version(version.name()),
        }
    }

    /// Returns the path of the pod spec, if objects of this type create pods.
    pub(super) fn pod_spec_path(self) -> Option<String> {
        match self {
            Self::BuiltIn(kind) if kind.creates_pods() => Some(format!("{}.spec", kind.template_path())),
            _ => None,
        }
    }

    /// Removes the values that Kubernetes adds to a new object only after it has recorded the creator's fields.
    pub(super) fn remove_admission_defaults(self, document: &mut Value) {
        let (Self::BuiltIn(kind), Some(Value::Object(spec))) = (self, document.get_mut("spec")) else {
            return;
        };
        spec.retain(|name, value| match (kind, name.as_str()) {
            (Kind::Namespace, "finalizers") => *value != json!(["kubernetes"]),
            (Kind::Pod, "preemptionPolicy") => *value != "PreemptLowerPriority",
            (Kind::Pod, "priority") => *value != 0,
            (Kind::Pod, "serviceAccountName") => *value != "default",
            (Kind::Service, "ipFamilies") => *value != json!(["IPv4"]),
            (Kind::Service, "ipFamilyPolicy") => *value != "SingleStack",
            _ => true,
        });
    }

    /// Documents omit `serviceAccount`, which repeats `serviceAccountName`. In Kubernetes, an update changes both.
    pub(super) fn add_aliases(self, fields: &mut FieldSet) {
        let path = match self {
            Self::BuiltIn(Kind::Pod) => Some("spec".to_owned()),
            _ => self.pod_spec_path(),
        };
        if let Some(path) = path.filter(|path| fields.at(&format!("{path}.serviceAccountName")).is_some()) {
            fields.add(&FieldSet::from_path(&format!("{path}.serviceAccount")));
        }
    }

    /// Returns the client JSON of an object, with its defaults.
    pub(super) fn client_json(self, object: &Object) -> Value {
        let mut object = object.clone();
        object::meta_mut(&mut object).managed_fields.clear();
        match self {
            Self::BuiltIn(_) => client_view::to_json_without_aliases(&object),
            Self::Custom(version, _) => version.to_client_json(&object),
        }
    }

    /// Returns the JSON of a manifest that arrived as a typed object, without defaults. The fields in `empty` become null.
    pub(super) fn manifest_json(self, manifest: &Object, empty: &[String]) -> Value {
        let mut json = match self {
            Self::BuiltIn(_) => client_view::written_json(manifest),
            Self::Custom(..) => self.stored_json(manifest),
        };
        // The merge works on the clients' form of this immutable field, which differs from the schema's.
        if let Self::BuiltIn(Kind::ControllerRevision) = self
            && let Some(data) = json.get_mut("data")
        {
            *data = self.client_json(manifest)["data"].take();
        }
        for path in empty {
            let (parent, name) = path.rsplit_once('.').unwrap_or(("", path));
            let pointer = match parent {
                "" => String::new(),
                parent => format!("/{}", parent.replace(['.', '['], "/").replace(']', "")),
            };
            if let Some(Value::Object(fields)) = json.pointer_mut(&pointer) {
                fields.entry(name).or_insert(Value::Null);
            }
        }
        json
    }

    /// Returns the JSON of exactly the values that the object holds.
    pub(super) fn stored_json(self, object: &Object) -> Value {
        let mut json = write::json(object);
        if let Self::Custom(..) = self {
            let metadata = json["metadata"].take();
            json = crd::content(object);
            if let Value::Object(fields) = &mut json {
                fields.insert("metadata".to_owned(), metadata);
            }
        }
        json
    }

    /// Returns the document of an object.
    pub(super) fn document(self, object: &Object, subresource: Subresource) -> Value {
        self.restrict(self.client_json(object), subresource)
    }

    /// Removes the fields that a write to the subresource ignores (`GetResetFields` of Kubernetes' strategies).
    pub(super) fn restrict(self, json: Value, subresource: Subresource) -> Value {
        let Value::Object(mut fields) = json else {
            return Value::Object(Map::new());
        };
        let has_status = match self {
            Self::BuiltIn(_) => true,
            Self::Custom(version, _) => version.has_status(),
        };
        fields.retain(|name, _| match (name.as_str(), subresource) {
            ("apiVersion" | "kind", _) => false,
            ("status", Subresource::Status) => true,
            ("metadata", Subresource::Status) => matches!(self, Self::BuiltIn(_)),
            (_, Subresource::Status) => false,
            ("status", _) => !has_status,
            _ => true,
        });
        let ignored = match (self, subresource) {
            (Self::BuiltIn(Kind::Deployment), Subresource::Status) => "labels",
            (Self::BuiltIn(Kind::Pod), Subresource::Status) => "ownerReferences",
            _ => "",
        };
        if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
            metadata.retain(|name, _| OWNED_METADATA.contains(&name.as_str()) && name != ignored);
        }
        fields.retain(|name, value| name != "metadata" || !(value.is_null() || is_empty_container(value)));
        Value::Object(fields)
    }

    /// Builds an object from client JSON or from a document. Its identity and server-set metadata come from `header`.
    pub(super) fn parse(self, json: Value, header: &ObjectMeta) -> Result<Object, Vec<FieldError>> {
        let Value::Object(mut fields) = json else {
            return Err(vec![FieldError::new("", "must be an object")]);
        };
        let mut metadata = match fields.remove("metadata") {
            Some(Value::Object(metadata)) => metadata,
            _ => Map::new(),
        };
        metadata.retain(|name, _| OWNED_METADATA.contains(&name.as_str()));
        let mut object = match self {
            Self::BuiltIn(kind) => {
                fields.insert("apiVersion".to_owned(), kind.api_version().into());
                fields.insert("kind".to_owned(), kind.as_str().into());
                // The generated labels of a Job are recognized by its name and uid.
                metadata.insert("name".to_owned(), header.name.as_str().into());
                metadata.insert("uid".to_owned(), header.uid.as_str().into());
                fields.insert("metadata".to_owned(), metadata.into());
                client_view::from_json(kind, &Value::Object(fields))?
            }
            Self::Custom(version, _) => {
                let text = write::value_json(&metadata.into());
                let metadata = read::metadata("metadata", text.as_bytes()).map_err(|errors| {
                    let errors = errors.errors.into_iter();
                    errors
                        .map(|error| FieldError::new(error.path, error.message))
                        .collect::<Vec<_>>()
                })?;
                let status = version.has_status().then(|| fields.remove("status")).flatten();
                let mut object = version.to_stored(metadata, Value::Object(fields));
                crd::set_status(&mut object, status.filter(|status| !status.is_null()));
                object
            }
        };
        let meta = object::meta_mut(&mut object);
        meta.name.clone_from(&header.name);
        meta.namespace.clone_from(&header.namespace);
        meta.uid.clone_from(&header.uid);
        meta.resource_version.clone_from(&header.resource_version);
        meta.generation = header.generation;
        meta.creation_timestamp = header.creation_timestamp;
        meta.deletion_timestamp = header.deletion_timestamp;
        meta.deletion_grace_period_seconds = header.deletion_grace_period_seconds;
        Ok(object)
    }
}
