//! Converts objects to the JSON that webhooks and policies receive, and converts their mutations back.

use std::sync::Arc;

use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta};
use serde_json::Value;

use super::{Attributes, GroupVersionKind, GroupVersionResource, Operation};
use crate::crd::{self, Definition, Definitions, Version};
use crate::kinds::horizontal_pod_autoscaler::LEGACY_API_VERSION;
use crate::read::{ManifestErrors, Parse, UnknownFields, Validation};
use crate::{InvalidValue, Kind, client_view, default, object, read, write};

/// The fields that identify an object. Authorization and the choice of webhooks depend on them, so a mutation may not change them.
const IDENTITY: [&str; 6] = [
    "/apiVersion",
    "/kind",
    "/metadata/name",
    "/metadata/generateName",
    "/metadata/namespace",
    "/metadata/uid",
];
/// Metadata that only the server writes. Changes to it are discarded, as in Kubernetes.
const SERVER_SET: [&str; 7] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
];
/// The requester in the spec of a CertificateSigningRequest. Approvers trust it, so changes to it are discarded too.
const REQUESTER: [&str; 4] = ["username", "uid", "groups", "extra"];
/// Maximum number of parse errors in one message.
const ERRORS_SHOWN_MAX: usize = 5;

/// The type of an object, as clients see it.
#[derive(Clone, Debug)]
pub enum ObjectType {
    /// A built-in kind.
    BuiltIn(Kind),
    /// One version of a custom resource.
    Custom {
        /// The CRD.
        definition: Arc<Definition>,
        /// The name of the version.
        version: String,
    },
}

/// The part of an object that a write can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrittenPart {
    /// Everything except the status.
    Content,
    /// Only the status.
    Status,
}

impl ObjectType {
    /// Returns the type of an object. `None` if the object has no kind, or if its CRD or version does not exist.
    pub fn find(object: &Object, definitions: &Definitions) -> Option<Self> {
        let kind = object::try_kind(object)?;
        if !kind.is_custom() {
            return Some(Self::BuiltIn(kind));
        }
        let meta = object::meta(object);
        let stored = [&meta.name, &meta.generate_name]
            .into_iter()
            .find(|name| !name.is_empty())?;
        let definition = definitions.get(crd::split_name(stored).0)?;
        let version = match crd::version_of(object) {
            "" => definition.storage_version()?,
            name => definition.declared_version(name)?,
        };
        Some(Self::Custom {
            version: version.name().to_owned(),
            definition: definition.clone(),
        })
    }

    /// Returns the CRD version of a custom resource.
    pub fn custom_version(&self) -> Option<Version<'_>> {
        let Self::Custom { definition, version } = self else {
            return None;
        };
        definition.declared_version(version)
    }

    /// Returns the attributes of a request for an object, without its user and its JSON.
    pub fn attributes(&self, operation: Operation, meta: &ObjectMeta) -> Attributes {
        let (kind, plural, equivalent_versions, stored_kind) = match self {
            Self::BuiltIn(kind) => {
                let own = GroupVersionKind::new(kind.api_version(), kind.as_str());
                let legacy = || GroupVersionKind::new(LEGACY_API_VERSION, kind.as_str()).version;
                let others = Vec::from_iter((*kind == Kind::HorizontalPodAutoscaler).then(legacy));
                (own, kind.plural(), others, *kind)
            }
            Self::Custom { definition, version } => {
                let own = GroupVersionKind::new(&definition.api_version(version), &definition.names().kind);
                let served = definition.versions().into_iter().map(|it| it.name().to_owned());
                let others = served.filter(|name| name != version).collect();
                (own, definition.names().plural.as_str(), others, definition.kind())
            }
        };
        let name = match stored_kind.is_custom() {
            true => crd::split_name(&meta.name).1,
            false => &meta.name,
        };
        let namespace = match meta.namespace.as_str() {
            _ if stored_kind == Kind::Namespace => name,
            _ if !stored_kind.namespaced() => "",
            "" => default::NAMESPACE,
            namespace => namespace,
        };
        Attributes {
            operation,
            resource: GroupVersionResource {
                group: kind.group.clone(),
                version: kind.version.clone(),
                resource: plural.to_owned(),
            },
            kind,
            equivalent_versions,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..Attributes::default()
        }
    }

    /// Returns the object as clients see it.
    pub fn to_json(&self, object: &Object) -> Value {
        match self.custom_version() {
            Some(version) => version.to_client_json(object),
            None => client_view::to_json(object),
        }
    }

    /// Returns the object that a write would store: `wanted` with the fields that the write leaves to the server.
    pub fn requested_json(&self, wanted: &Object, live: Option<&Object>, part: WrittenPart) -> Value {
        let mut whole = wanted.clone();
        match (live, part) {
            (Some(live), WrittenPart::Status) => {
                whole = live.clone();
                object::copy_status(&mut whole, wanted);
            }
            (Some(live), WrittenPart::Content) => {
                object::copy_status(&mut whole, live);
                copy_server_set_metadata(object::meta_mut(&mut whole), object::meta(live));
            }
            // Kubernetes' ServiceAccount plugin runs before the webhooks.
            (None, _) => {
                if let Some(Any::Pod(pod)) = &mut whole.object
                    && let Some(spec) = &mut pod.spec
                {
                    default::set_if_empty(&mut spec.service_account_name, default::SERVICE_ACCOUNT);
                }
            }
        }
        self.to_json(&whole)
    }

    /// Returns `original` with the changes in `mutated`, which began as its [`Self::requested_json`]. The result is not validated.
    pub fn apply_mutation(
        &self,
        original: &Object,
        mutated: &Value,
        part: WrittenPart,
    ) -> Result<Object, InvalidValue> {
        // `normalize_mutation` has rejected the unknown fields, if they are an error.
        let mut parsed = self.parse(mutated, part, UnknownFields::Drop)?;
        if part == WrittenPart::Status {
            let mut object = original.clone();
            object::copy_status(&mut object, &parsed);
            return Ok(object);
        }
        object::copy_status(&mut parsed, original);
        let (meta, before) = (object::meta_mut(&mut parsed), object::meta(original));
        copy_server_set_metadata(meta, before);
        meta.managed_fields.clone_from(&before.managed_fields);
        Ok(parsed)
    }

    /// Checks the result of one mutation and sets the defaults of its new fields, which the next webhook may rely on.
    pub fn normalize_mutation(
        &self,
        before: &Value,
        mut mutated: Value,
        part: WrittenPart,
        unknown_fields: UnknownFields,
    ) -> Result<Value, InvalidValue> {
        keep_identity(before, &mut mutated)?;
        if matches!(self, Self::BuiltIn(Kind::CertificateSigningRequest)) {
            for name in REQUESTER {
                copy_field(&mut mutated["spec"], &before["spec"], name);
            }
        }
        let parsed = self.parse(&mutated, part, unknown_fields)?;
        // As in Kubernetes, a custom resource is pruned only after the last mutation.
        if self.custom_version().is_some() || part == WrittenPart::Status {
            return Ok(mutated);
        }
        let mut normalized = client_view::to_json(&parsed);
        for name in SERVER_SET {
            copy_field(&mut normalized["metadata"], &before["metadata"], name);
        }
        copy_field(&mut normalized, before, "status");
        Ok(normalized)
    }

    fn parse(
        &self,
        json: &Value,
        part: WrittenPart,
        unknown_fields: UnknownFields,
    ) -> Result<Object, String> {
        let mut json = json.clone();
        if let Some(metadata) = json.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.retain(|name, _| !SERVER_SET.contains(&name.as_str()));
        }
        match self {
            Self::BuiltIn(kind) => {
                if let (Some(fields), WrittenPart::Content) = (json.as_object_mut(), part) {
                    fields.shift_remove("status");
                }
                let options = Parse {
                    validation: Validation::None,
                    unknown_fields,
                };
                let parsed = client_view::parse(*kind, &json, options);
                parsed.map(|manifest| manifest.object).map_err(join_errors)
            }
            Self::Custom { .. } => {
                let version = self.custom_version().ok_or("the CRD has no such version")?;
                parse_custom_resource(&version, json, part)
            }
        }
    }
}

/// Rejects a mutation that changed the identity of an object. A field that the mutation dropped is restored.
pub fn keep_identity(before: &Value, mutated: &mut Value) -> Result<(), InvalidValue> {
    if !mutated.is_object() || before["metadata"].is_object() && !mutated["metadata"].is_object() {
        return Err("the result is not an object with metadata".into());
    }
    for pointer in IDENTITY {
        let (old, new) = (before.pointer(pointer), mutated.pointer(pointer));
        let is_dropped = new.is_none_or(|new| new.is_null() || new == "");
        if !is_dropped && old != new {
            return Err(InvalidValue(format!(
                "{} cannot be changed",
                pointer[1..].replace('/', ".")
            )));
        }
        if let (Some(old), Some((parent, name))) = (old, pointer.rsplit_once('/'))
            && let Some(Value::Object(parent)) = mutated.pointer_mut(parent)
        {
            parent.insert(name.to_owned(), old.clone());
        }
    }
    Ok(())
}

fn parse_custom_resource(
    version: &Version<'_>,
    mut json: Value,
    part: WrittenPart,
) -> Result<Object, String> {
    let metadata =
        read::metadata("object", write::value_json(&json["metadata"]).as_bytes()).map_err(join_errors)?;
    version.prune(&mut json);
    let status = json.get("status").filter(|status| !status.is_null()).cloned();
    let mut object = version.to_stored(metadata, json);
    if part == WrittenPart::Status {
        crd::set_status(&mut object, status);
    }
    Ok(object)
}

fn copy_server_set_metadata(meta: &mut ObjectMeta, from: &ObjectMeta) {
    meta.uid.clone_from(&from.uid);
    meta.resource_version.clone_from(&from.resource_version);
    meta.generation = from.generation;
    meta.creation_timestamp = from.creation_timestamp;
    meta.deletion_timestamp = from.deletion_timestamp;
    meta.deletion_grace_period_seconds = from.deletion_grace_period_seconds;
}

fn copy_field(to: &mut Value, from: &Value, name: &str) {
    let Value::Object(fields) = to else { return };
    match from.get(name) {
        Some(value) => fields.insert(name.to_owned(), value.clone()),
        None => fields.shift_remove(name),
    };
}

fn join_errors(refusals: ManifestErrors) -> String {
    let errors = refusals.errors.into_iter().take(ERRORS_SHOWN_MAX);
    let lines: Vec<String> = errors
        .map(|error| format!("{}: {}", error.path, error.message))
        .collect();
    lines.join("; ")
}
