//! A request as admission webhooks and policies see it, and the rules and selectors that choose them.

pub mod matching;
pub mod object_type;
pub mod review;
pub mod scale;
pub(crate) mod validation;
pub mod webhook;

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// The API group of the webhook and policy configurations.
pub const CONFIGURATION_GROUP: &str = "admissionregistration.k8s.io";

/// The attributes of one request (Kubernetes, `admission.Attributes`).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Attributes {
    /// The operation.
    pub operation: Operation,
    /// The type of `object`. For a subresource it can belong to another group, such as autoscaling/v1 Scale.
    pub kind: GroupVersionKind,
    /// The resource in the version that the client used.
    pub resource: GroupVersionResource,
    /// Empty for the resource itself.
    pub subresource: String,
    /// The other served versions of the resource, which `matchPolicy: Equivalent` also matches.
    pub equivalent_versions: Vec<String>,
    /// Empty for a cluster-scoped resource. For a Namespace it is the Namespace's name, as in Kubernetes.
    pub namespace: String,
    /// Empty if the name is still to be generated.
    pub name: String,
    /// The caller.
    pub user: UserInfo,
    /// The request stores nothing.
    pub dry_run: bool,
    /// The new object, or the options of a connection. Null for a deletion.
    pub object: Value,
    /// The stored object. Null for a creation or a connection.
    pub old_object: Value,
    /// CreateOptions, UpdateOptions or DeleteOptions. Null for a connection.
    pub options: Value,
}

/// The operation of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Operation {
    /// Creates an object, or posts to a subresource such as `eviction`.
    #[default]
    Create,
    /// Replaces or patches an object.
    Update,
    /// Deletes an object.
    Delete,
    /// Opens a stream, such as `exec`.
    Connect,
}

/// The type of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupVersionKind {
    /// Empty for the core group.
    pub group: String,
    /// For example `v1`.
    pub version: String,
    /// For example `Deployment`.
    pub kind: String,
}

/// A resource of the API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupVersionResource {
    /// Empty for the core group.
    pub group: String,
    /// For example `v1`.
    pub version: String,
    /// The plural name, such as `deployments`.
    pub resource: String,
}

/// The authenticated caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// The user name.
    pub username: String,
    /// The uid of a token's ServiceAccount or of an impersonated user, or empty.
    pub uid: String,
    /// The groups.
    pub groups: Vec<String>,
    /// The ID of the caller's token, and the pod and node that it is bound to.
    pub extra: BTreeMap<String, String>,
}

impl UserInfo {
    /// Returns Kubernetes' `authentication.k8s.io/v1` UserInfo.
    pub fn to_json(&self) -> Value {
        let mut user = json!({ "username": self.username, "groups": self.groups });
        if !self.uid.is_empty() {
            user["uid"] = self.uid.as_str().into();
        }
        for (key, value) in &self.extra {
            user["extra"][key] = json!([value]);
        }
        user
    }
}

impl Operation {
    /// Returns the name that rules and AdmissionReviews use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

impl GroupVersionKind {
    /// Builds the type from the `apiVersion` and `kind` of an object.
    pub fn new(api_version: &str, kind: &str) -> Self {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        Self {
            group: group.to_owned(),
            version: version.to_owned(),
            kind: kind.to_owned(),
        }
    }

    /// Returns the value of `apiVersion`.
    pub fn api_version(&self) -> String {
        match self.group.as_str() {
            "" => self.version.clone(),
            group => format!("{group}/{}", self.version),
        }
    }
}

impl Attributes {
    /// Whether the request creates a pod.
    pub fn creates_pod(&self) -> bool {
        self.operation == Operation::Create
            && self.resource.group.is_empty()
            && self.resource.resource == "pods"
            && self.subresource.is_empty()
    }

    /// Whether the request is for a Namespace or one of its subresources.
    pub fn is_for_namespace(&self) -> bool {
        self.resource.group.is_empty() && self.resource.resource == "namespaces"
    }

    /// Whether the request is for a webhook or policy configuration. Such a request is exempt from all webhooks and policies, so that a
    /// broken one can always be repaired (Kubernetes, `IsExemptAdmissionConfigurationResource`).
    pub fn is_exempt(&self) -> bool {
        self.resource.group == CONFIGURATION_GROUP
    }

    /// Returns the type of the objects for a rule that matched `version` of the resource. A Scale or an Eviction has the same type in every
    /// version.
    pub fn kind_in_version(&self, version: &str) -> GroupVersionKind {
        let mut kind = self.kind.clone();
        if kind.group == self.resource.group && kind.version == self.resource.version {
            version.clone_into(&mut kind.version);
        }
        kind
    }

    /// Returns the AdmissionRequest without its uid and objects, for a rule that matched `version` of the resource. It is also the CEL
    /// variable `request`.
    pub fn request_json(&self, version: &str) -> Value {
        let kind =
            |it: &GroupVersionKind| json!({ "group": it.group, "version": it.version, "kind": it.kind });
        let resource = |version: &str| json!({ "group": self.resource.group, "version": version, "resource": self.resource.resource });
        let mut request = json!({
            "kind": kind(&self.kind_in_version(version)),
            "resource": resource(version),
            "requestKind": kind(&self.kind),
            "requestResource": resource(&self.resource.version),
            "operation": self.operation.as_str(),
            "userInfo": self.user.to_json(),
            "dryRun": self.dry_run,
            "options": self.options,
        });
        let optional = [
            ("subResource", &self.subresource),
            ("requestSubResource", &self.subresource),
            ("name", &self.name),
            ("namespace", &self.namespace),
        ];
        for (field, value) in optional.into_iter().filter(|(_, value)| !value.is_empty()) {
            request[field] = value.as_str().into();
        }
        request
    }
}

/// Returns the labels of an object in JSON. `None` if the value has no metadata, like null or the options of a connection.
pub fn labels(object: &Value) -> Option<BTreeMap<String, String>> {
    let labels = object.get("metadata")?["labels"]
        .as_object()
        .into_iter()
        .flatten();
    let labels = labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    Some(labels.collect())
}
