//! The definitions of built-in kinds. They are generated from the schema, whose comments become the descriptions.
//!
//! Clients look up definitions by Kubernetes' names, which consist of a Go package and a type. A message belongs to the package of the
//! definition that uses it, unless a table here says otherwise.

use std::collections::BTreeMap;

use model::Kind;
use model::display::explain::{self, FieldDoc};
use serde_json::{Map, Value, json};

use super::document::Format;
use super::paths::{Resource, group_version_kind};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const CORE: &str = "io.k8s.api.core.v1";
const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
pub(super) const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";
pub(super) const PATCH: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";
pub(super) const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
pub(super) const SCALE: &str = "io.k8s.api.autoscaling.v1.Scale";

/// The messages that other packages use, with their own package.
#[rustfmt::skip]
const SHARED: [(&str, &[&str]); 4] = [
    (META, &["LabelSelector", "MicroTime", "ObjectMeta", "Time"]),
    (CORE, &["EventSource", "ObjectReference", "PersistentVolumeClaim", "PodTemplateSpec", "Toleration", "TopologySelectorTerm"]),
    ("io.k8s.apimachinery.pkg.api.resource", &["Quantity"]),
    ("io.k8s.apimachinery.pkg.util.intstr", &["IntOrString"]),
];

/// The fields whose type has another name in Kubernetes: the containing type, the field, and that name. It may include the package.
#[rustfmt::skip]
const RENAMED_TYPES: [(&str, &str, &str); 32] = [
    ("APIServiceSpec", "service", "ServiceReference"),
    ("AllocationResult", "nodeSelector", "io.k8s.api.core.v1.NodeSelector"),
    ("CSIDriverSpec", "tokenRequests", "TokenRequest"),
    ("ControllerRevision", "data", "io.k8s.apimachinery.pkg.runtime.RawExtension"),
    ("CustomResourceValidation", "openAPIV3Schema", "JSONSchemaProps"),
    ("FlowSchema", "status", "FlowSchemaStatus"),
    ("FlowSchemaSpec", "priorityLevelConfiguration", "PriorityLevelConfigurationReference"),
    ("IngressLoadBalancerIngress", "ports", "IngressPortStatus"),
    ("IngressLoadBalancerStatus", "ingress", "IngressLoadBalancerIngress"),
    ("IngressStatus", "loadBalancer", "IngressLoadBalancerStatus"),
    ("ManagedFieldsEntry", "fieldsV1", "FieldsV1"),
    ("MetricSpec", "containerResource", "ContainerResourceMetricSource"),
    ("MetricSpec", "external", "ExternalMetricSource"),
    ("MetricSpec", "pods", "PodsMetricSource"),
    ("MetricStatus", "containerResource", "ContainerResourceMetricStatus"),
    ("MetricStatus", "external", "ExternalMetricStatus"),
    ("MetricStatus", "pods", "PodsMetricStatus"),
    ("OpaqueDeviceConfiguration", "parameters", "io.k8s.apimachinery.pkg.runtime.RawExtension"),
    ("PersistentVolumeClaimSpec", "resources", "VolumeResourceRequirements"),
    ("PodDisruptionBudgetStatus", "conditions", "io.k8s.apimachinery.pkg.apis.meta.v1.Condition"),
    ("PodSpec", "ephemeralContainers", "EphemeralContainer"),
    ("PolicyRulesWithSubjects", "subjects", "Subject"),
    ("PriorityLevelConfiguration", "status", "PriorityLevelConfigurationStatus"),
    ("ReplicationController", "status", "ReplicationControllerStatus"),
    ("ResourceRequirements", "claims", "ResourceClaim"),
    ("ResourceSliceSpec", "nodeSelector", "io.k8s.api.core.v1.NodeSelector"),
    ("ServiceCIDRStatus", "conditions", "io.k8s.apimachinery.pkg.apis.meta.v1.Condition"),
    ("ServiceStatus", "conditions", "io.k8s.apimachinery.pkg.apis.meta.v1.Condition"),
    ("Subject", "group", "GroupSubject"),
    ("Subject", "user", "UserSubject"),
    ("ValidatingAdmissionPolicyStatus", "conditions", "io.k8s.apimachinery.pkg.apis.meta.v1.Condition"),
    ("VolumeAttachmentSource", "inlineVolumeSpec", "io.k8s.api.core.v1.PersistentVolumeSpec"),
];

/// The fields that have another name in one API version, or that it lacks: the end of the definition's name, the field, and that name.
#[rustfmt::skip]
const RENAMED_FIELDS: [(&str, &str, Option<&str>); 13] = [
    ("autoscaling.v1.HorizontalPodAutoscalerSpec", "behavior", None),
    ("autoscaling.v1.HorizontalPodAutoscalerSpec", "metrics", None),
    ("autoscaling.v1.HorizontalPodAutoscalerStatus", "conditions", None),
    ("autoscaling.v1.HorizontalPodAutoscalerStatus", "currentMetrics", None),
    ("autoscaling.v2.HorizontalPodAutoscalerSpec", "targetCPUUtilizationPercentage", None),
    ("core.v1.Container", "targetContainerName", None),
    ("events.v1.Event", "count", Some("deprecatedCount")),
    ("events.v1.Event", "firstTimestamp", Some("deprecatedFirstTimestamp")),
    ("events.v1.Event", "involvedObject", Some("regarding")),
    ("events.v1.Event", "lastTimestamp", Some("deprecatedLastTimestamp")),
    ("events.v1.Event", "message", Some("note")),
    ("events.v1.Event", "reportingComponent", Some("reportingController")),
    ("events.v1.Event", "source", Some("deprecatedSource")),
];

/// The fields that responses contain although the schema lacks them: the end of the definition's name, the fields, and their type.
#[rustfmt::skip]
const ADDED_FIELDS: [(&str, &[&str], &str); 7] = [
    ("autoscaling.v1.HorizontalPodAutoscalerStatus", &["currentCPUUtilizationPercentage"], "integer"),
    ("core.v1.NodeSpec", &["podCIDRs"], "[]string"),
    ("core.v1.NodeSystemInfo", &["containerRuntimeVersion", "kubeProxyVersion", "kubeletVersion", "systemUUID"], "string"),
    ("core.v1.PodSpec", &["serviceAccount"], "string"),
    ("core.v1.PodSpec", &["os"], "map[string]string"),
    ("core.v1.ServiceSpec", &["clusterIPs", "ipFamilies"], "[]string"),
    ("core.v1.ServiceSpec", &["ipFamilyPolicy"], "string"),
];

/// Fields with mutually exclusive members. With this patch strategy, `kubectl apply` removes the members that the manifest lacks, including
/// defaults.
const RETAIN_KEYS_FIELDS: [(&str, &str, &str); 3] = [
    ("DeploymentSpec", "strategy", "retainKeys"),
    ("PodSpec", "resourceClaims", "merge,retainKeys"),
    ("PodSpec", "volumes", "merge,retainKeys"),
];

/// Collects the definitions of one document.
pub(super) struct Schemas {
    format: Format,
    definitions: BTreeMap<String, Value>,
}

/// The definition whose fields are being described.
#[derive(Clone, Copy)]
struct Parent<'a> {
    /// The kind in which it was found.
    kind: Kind,
    package: &'a str,
    name: &'a str,
}

impl Schemas {
    /// Starts with the definitions that the paths of every resource refer to.
    pub(super) fn new(format: Format) -> Self {
        let mut schemas = Self {
            format,
            definitions: common_definitions(format).collect(),
        };
        if let Ok(metadata) = explain::find(Kind::ConfigMap, "metadata") {
            schemas.add_definition(Kind::ConfigMap, OBJECT_META, &metadata);
        }
        schemas
    }

    /// Adds the definitions of a kind in one API version, and returns its resource.
    pub(super) fn add_kind(&mut self, kind: Kind, api_version: &str) -> Resource {
        let explained = explain::find(kind, "").ok();
        let resource = Resource {
            api_version: api_version.to_owned(),
            package: package(api_version),
            kind: kind.as_str().to_owned(),
            list_kind: format!("{kind}List"),
            plural: kind.plural().to_owned(),
            is_namespaced: kind.namespaced(),
            is_custom: false,
            has_status: kind.has_status(),
            has_scale: kind.has_replicas(),
        };
        if let Some(explained) = explained {
            let schema = self.add_definition(kind, &resource.definition(), &explained);
            schema["x-kubernetes-group-version-kind"] =
                json!([group_version_kind(api_version, kind.as_str())]);
        }
        resource
    }

    pub(super) fn has(&self, definition: &str) -> bool {
        self.definitions.contains_key(definition)
    }

    pub(super) fn into_definitions(self) -> impl Iterator<Item = (String, Value)> {
        self.definitions.into_iter()
    }

    /// Adds the definition of a type and of every type that it references. The schema has no recursive messages.
    fn add_definition(&mut self, kind: Kind, full_name: &str, explained: &FieldDoc) -> &mut Value {
        let schema = (!self.has(full_name)).then(|| {
            let (package, name) = full_name.rsplit_once('.').unwrap_or_default();
            let mut schema = match name {
                "Time" | "MicroTime" => json!({ "type": "string", "format": "date-time" }),
                "Quantity" | "IntOrString" => self.number_or_string(name),
                "FieldsV1" | "JSONSchemaProps" | "RawExtension" => any_object(),
                _ => self.object_schema(Parent { kind, package, name }, explained),
            };
            if let Some(description) = explained.type_description() {
                schema["description"] = description.into();
            }
            schema
        });
        let entry = self.definitions.entry(full_name.to_owned());
        entry.or_insert(schema.unwrap_or_default())
    }

    fn number_or_string(&self, name: &str) -> Value {
        match (name, self.format) {
            ("Quantity", Format::V3) => json!({ "oneOf": [{ "type": "string" }, { "type": "number" }] }),
            ("Quantity", _) => json!({ "type": "string" }),
            (_, Format::V3) => {
                json!({ "format": "int-or-string", "oneOf": [{ "type": "integer" }, { "type": "string" }] })
            }
            _ => json!({ "type": "string", "format": "int-or-string" }),
        }
    }

    fn object_schema(&mut self, parent: Parent<'_>, explained: &FieldDoc) -> Value {
        let full_name = format!("{}.{}", parent.package, parent.name);
        let (mut properties, mut required) = (Map::new(), Vec::new());
        let fields = explained.fields();
        for field in fields
            .iter()
            .filter(|field| field.is_shown_to_clients(parent.kind))
        {
            let mut renamed = RENAMED_FIELDS.iter();
            let renamed = renamed.find(|(of, own, _)| *own == field.name() && full_name.ends_with(*of));
            let Some(name) = renamed.map_or(Some(field.name()), |(.., name)| *name) else {
                continue;
            };
            required.extend(field.is_required().then(|| name.to_owned()));
            properties.insert(name.to_owned(), self.property(parent, field));
        }
        for (_, names, value_type) in ADDED_FIELDS.iter().filter(|(of, ..)| full_name.ends_with(*of)) {
            let schema = wrap(value_type, |name| json!({ "type": name }));
            properties.extend(names.iter().map(|name| ((*name).to_owned(), schema.clone())));
        }
        // kubectl cannot compute a patch for an object with a field that is missing here, even if its value has no effect.
        for name in explained.unsupported() {
            let unsupported = || json!({ "description": "Not supported yet." });
            properties.entry(name).or_insert_with(unsupported);
        }
        properties.sort_keys();
        let mut schema = json!({ "type": "object" });
        if !properties.is_empty() {
            schema["properties"] = properties.into();
        }
        if !required.is_empty() {
            schema["required"] = required.into();
        }
        if explained.is_type_atomic() {
            schema["x-kubernetes-map-type"] = "atomic".into();
        }
        schema
    }

    fn property(&mut self, parent: Parent<'_>, field: &FieldDoc) -> Value {
        let (name, type_name) = (field.name(), field.type_name());
        let mut property = wrap(&type_name, |item| self.value_schema(parent, item, field));
        property["description"] = match name {
            "apiVersion" | "kind" if parent.name == parent.kind.as_str() => return type_meta_property(name),
            "metadata" => return metadata_property(self.format),
            // Kubernetes' conformance suite looks for the first four words in the output of `kubectl explain`.
            "creationTimestamp" => {
                "CreationTimestamp is a timestamp that the server sets when it creates the object.".into()
            }
            _ => field.description().join("\n").into(),
        };
        let values = field.values();
        if !values.is_empty() && type_name == "string" {
            property["enum"] = values.into();
        }
        // Clients need the default of a merge key to identify an item that omits it.
        if self.format == Format::V3 && name == "protocol" && parent.name.ends_with("Port") {
            property["default"] = "TCP".into();
        }
        add_merge_rules(&mut property, field);
        if field.is_replaced_by_patches() {
            property["x-kubernetes-patch-strategy"] = "replace".into();
        }
        let mut retaining = RETAIN_KEYS_FIELDS.iter();
        if let Some((.., strategy)) = retaining.find(|(of, own, _)| (*of, *own) == (parent.name, name)) {
            property["x-kubernetes-patch-strategy"] = (*strategy).into();
        }
        property
    }

    /// Returns the schema of a single value of this type.
    fn value_schema(&mut self, parent: Parent<'_>, type_name: &str, field: &FieldDoc) -> Value {
        if let "boolean" | "integer" | "number" | "string" = type_name {
            return match field.format() {
                Some(format) => json!({ "type": type_name, "format": format }),
                None => json!({ "type": type_name }),
            };
        }
        let mut renamed = RENAMED_TYPES.iter();
        let renamed = renamed.find(|(of, own, _)| (*of, *own) == (parent.name, field.name()));
        let full_name = match (renamed.map(|(.., name)| *name), type_name) {
            (Some(name), _) if name.contains('.') => name.to_owned(),
            (Some(name), _) => format!("{}.{name}", parent.package),
            (None, "Json") => return any_object(),
            (None, "Condition") => {
                let owner = parent.name.trim_end_matches("Status");
                format!("{}.{owner}Condition", parent.package)
            }
            (None, name) => {
                let shared = SHARED.iter().find(|(_, names)| names.contains(&name));
                format!("{}.{name}", shared.map_or(parent.package, |(package, _)| package))
            }
        };
        let kind = match type_name {
            "PersistentVolumeClaim" => Kind::PersistentVolumeClaim,
            _ => parent.kind,
        };
        self.add_definition(kind, &full_name, field);
        self.format.reference(&full_name)
    }
}

/// Returns the schema of a type such as `[]Container` or `map[string]string`. `item` returns that of a single value.
fn wrap(type_name: &str, item: impl FnOnce(&str) -> Value) -> Value {
    if let Some(name) = type_name.strip_prefix("[]") {
        json!({ "type": "array", "items": item(name) })
    } else if let Some(name) = type_name.strip_prefix("map[string]") {
        json!({ "type": "object", "additionalProperties": item(name) })
    } else {
        item(type_name)
    }
}

fn add_merge_rules(property: &mut Value, field: &FieldDoc) {
    match field.merge_keys() {
        [] if field.is_set() => {
            property["x-kubernetes-list-type"] = "set".into();
            property["x-kubernetes-patch-strategy"] = "merge".into();
        }
        [] if property["type"] == "array" => property["x-kubernetes-list-type"] = "atomic".into(),
        [] if property["type"] == "object" && field.is_atomic() => {
            property["x-kubernetes-map-type"] = "atomic".into();
        }
        [] => {}
        keys @ [first, ..] => {
            property["x-kubernetes-list-type"] = "map".into();
            property["x-kubernetes-list-map-keys"] = keys.into();
            property["x-kubernetes-patch-strategy"] = "merge".into();
            property["x-kubernetes-patch-merge-key"] = (*first).into();
        }
    }
}

/// Returns the package of an API version.
fn package(api_version: &str) -> String {
    let (group, version) = api_version.split_once('/').unwrap_or(("core", api_version));
    match group.split('.').next().unwrap_or_default() {
        name @ "apiextensions" => format!("io.k8s.apiextensions-apiserver.pkg.apis.{name}.{version}"),
        name @ "apiregistration" => format!("io.k8s.kube-aggregator.pkg.apis.{name}.{version}"),
        name => format!("io.k8s.api.{name}.{version}"),
    }
}

fn any_object() -> Value {
    json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

/// Returns the schema of `apiVersion` or `kind`. Kubernetes' conformance suite looks for the first words of the description.
pub(super) fn type_meta_property(name: &str) -> Value {
    let description = match name {
        "apiVersion" => "APIVersion defines the API group and version in which the object is written.",
        _ => "The kind of the object.",
    };
    json!({ "type": "string", "description": description })
}

/// Returns the schema of `metadata`. Kubernetes' conformance suite looks for the first words of the description.
pub(super) fn metadata_property(format: Format) -> Value {
    let mut property = format.reference(OBJECT_META);
    property["description"] = "Standard object's metadata: its name, labels, annotations and owners.".into();
    property
}

/// Returns the definitions of the bodies that are not stored objects.
fn common_definitions(format: Format) -> impl Iterator<Item = (String, Value)> {
    let object = |description: &str, properties: Value| json!({ "description": description, "type": "object", "properties": properties });
    let (string, integer) = (
        json!({ "type": "string" }),
        json!({ "type": "integer", "format": "int64" }),
    );
    let list = json!({ "continue": string, "remainingItemCount": integer, "resourceVersion": string });
    let status = json!({
        "apiVersion": string, "code": integer, "details": any_object(), "kind": string, "message": string,
        "metadata": format.reference(LIST_META), "reason": string, "status": string,
    });
    let scale = json!({
        "apiVersion": string, "kind": string, "metadata": metadata_property(format),
        "spec": object("The desired number of pods.", json!({ "replicas": integer })),
        "status": object("The existing pods.", json!({ "replicas": integer, "selector": string })),
    });
    let mut scale = object("The number of replicas of a workload.", scale);
    scale["x-kubernetes-group-version-kind"] = json!([group_version_kind("autoscaling/v1", "Scale")]);
    let all = [
        (LIST_META, object("The metadata of a list.", list)),
        (
            PATCH,
            json!({ "description": "The body of a PATCH request.", "type": "object" }),
        ),
        (SCALE, scale),
        (
            STATUS,
            object("The result of a request that returns no object.", status),
        ),
    ];
    all.into_iter().map(|(name, schema)| (name.to_owned(), schema))
}
