//! Recomputes the derived defaults of a pod template when a patch changes the fields that they derive from.
//!
//! Templates are stored with their defaults. Kubernetes has no derived defaults in templates, so no client removes one. A chart that lowers
//! `limits.memory` would then be rejected because of a request that its author never wrote. An apply knows which fields the user wrote
//! ([`crate::apply::merge`]), but a patch does not always. For a field that has its default and that the patch does not set:
//!
//! - If the patch contains the whole manifest, as with `kubectl apply`, the field gets the default of the new template.
//! - With any other patch, such as Helm 3's, the user may have set the field earlier. It gets the new default only if the old value would
//!   be rejected, and the client receives a warning.

use serde_json::Value;

use crate::pod_spec::extended_resources;
use crate::{default, quantity, read, write};

/// The locations of the pod spec in workloads. A Pod's own spec is immutable.
const POD_SPEC_POINTERS: [&str; 2] = ["/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];
/// The annotation in which `kubectl apply` sends the manifest.
const MANIFEST: &str = "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration";
const REQUESTS: &str = "/resources/requests";
/// Maximum number of derived fields in a template, enough for about 200 containers. Each field causes a search through all containers,
/// before validation has limited their number. A template with more fields keeps its defaults.
const FIELDS_MAX: usize = 1024;

/// A field whose value changed although the patch did not set it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adjustment {
    /// The field.
    pub path: String,
    /// The old value, the new value and the reason.
    pub message: String,
}

/// Removes the defaults that `patch` has made stale from `after`, so that defaulting recomputes them. `before` is the object before the
/// patch. An invalid manifest is left unchanged for the parser to reject.
pub fn renew_defaults(before: &Value, patch: &Value, after: &mut Value) -> Vec<Adjustment> {
    let is_changed = |spec: &&str| before.pointer(spec) != after.pointer(spec);
    let Some(spec) = POD_SPEC_POINTERS.into_iter().find(is_changed) else {
        return Vec::new();
    };
    let (Some(old_defaults), Some(new_defaults)) = (defaulted(before, spec), defaulted(after, spec)) else {
        return Vec::new();
    };
    let manifest = patch.pointer(MANIFEST).and_then(Value::as_str);
    let manifest: Option<Value> = manifest.and_then(|text| serde_json::from_str(text).ok());
    let mut adjustments = Vec::new();
    for field in DerivedField::all(after, spec) {
        let Some(old) = field.value_in(before) else {
            continue;
        };
        let new = field.value_in(&new_defaults);
        let was_default = field.value_in(&old_defaults) == Some(old);
        if !was_default || new == Some(old) || field.value_in(after) != Some(old) || field.is_set_by(patch) {
            continue;
        }
        match (&manifest, new) {
            (Some(manifest), _) if field.value_in(manifest).is_none() => {}
            (None, Some(new)) if field.would_be_rejected(old, new) => adjustments.push(Adjustment {
                path: field.path(),
                message: format!("changed from {old} to {new}, because its default depends on a field that this patch changes"),
            }),
            _ => continue,
        }
        field.remove(after);
    }
    adjustments
}

/// Returns the object with all derived fields reset to their defaults.
fn defaulted(object: &Value, spec: &'static str) -> Option<Value> {
    let fields = Some(DerivedField::all(object, spec)).filter(|fields| fields.len() <= FIELDS_MAX)?;
    let mut object = object.clone();
    for field in fields {
        field.remove(&mut object);
    }
    let read = read::partial_manifests("patched", write::value_json(&object).as_bytes());
    let mut object = read.ok()?.pop()?.object;
    default::apply_defaults(&mut object);
    Some(write::json(&object))
}

/// A field whose default derives from other fields ([`default::default_pod_spec`]). `spec` and `parent` are JSON pointers (RFC 6901).
struct DerivedField {
    spec: &'static str,
    container: Option<ContainerRef>,
    /// The field's parent, relative to the container or the spec.
    parent: &'static str,
    name: String,
}

struct ContainerRef {
    list: &'static str,
    /// The index in the object where the field was found. Other objects are searched by name.
    index: usize,
    name: Value,
}

impl DerivedField {
    fn all(object: &Value, spec: &'static str) -> Vec<Self> {
        let mut fields = vec![Self {
            spec,
            container: None,
            parent: "",
            name: "hostUsers".to_owned(),
        }];
        for list in ["/initContainers", "/containers"] {
            let containers = object.pointer(&format!("{spec}{list}")).and_then(Value::as_array);
            for (index, container) in containers.into_iter().flatten().enumerate() {
                let requests = container.pointer(REQUESTS).and_then(Value::as_object);
                let requests = requests.into_iter().flatten();
                let requests = requests.map(|(name, _)| (REQUESTS, name.as_str()));
                let security = ["allowPrivilegeEscalation", "seccompProfile"];
                let security = security.map(|name| ("/securityContext", name));
                fields.extend(requests.chain(security).map(|(within, name)| Self {
                    spec,
                    container: Some(ContainerRef {
                        list,
                        index,
                        name: container["name"].clone(),
                    }),
                    parent: within,
                    name: name.to_owned(),
                }));
            }
        }
        fields
    }

    /// Returns the field's value in an object or a partial object.
    fn value_in<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        let mut holder = object.pointer(self.spec)?;
        if let Some(container) = &self.container {
            let mut all = holder.pointer(container.list)?.as_array()?.iter();
            holder = all.find(|other| other["name"] == container.name)?;
        }
        holder.pointer(self.parent)?.get(&self.name)
    }

    /// Returns the pointer to the field's parent in the object where it was found.
    fn parent_pointer(&self) -> String {
        match &self.container {
            Some(ContainerRef { list, index, .. }) => format!("{}{list}/{index}{}", self.spec, self.parent),
            None => self.spec.to_owned(),
        }
    }

    fn remove(&self, object: &mut Value) {
        if let Some(Value::Object(holder)) = object.pointer_mut(&self.parent_pointer()) {
            holder.shift_remove(&self.name);
        }
    }

    /// Whether the patch sets the field. For a JSON patch, whether an operation targets the field or one of its ancestors.
    fn is_set_by(&self, patch: &Value) -> bool {
        let Value::Array(operations) = patch else {
            return self.value_in(patch).is_some();
        };
        let own = format!("{}/{}/", self.parent_pointer(), self.name.replace('/', "~1"));
        let mut paths = operations.iter().filter_map(|one| one["path"].as_str());
        paths.any(|path| own.strip_prefix(path).is_some_and(|rest| rest.starts_with('/')))
    }

    /// Whether the old default would fail validation in the new template.
    fn would_be_rejected(&self, old: &Value, new: &Value) -> bool {
        let amount = |value: &Value| quantity::parse(value.as_str()?).ok();
        match (amount(old), amount(new)) {
            (Some(request), Some(limit)) if extended_resources::forbids_overcommit(&self.name) => {
                request != limit
            }
            (Some(request), Some(limit)) => request > limit,
            _ => *new == true,
        }
    }

    /// Returns the path in the format of validation errors.
    fn path(&self) -> String {
        let dotted = |pointer: &str| pointer.replace('/', ".");
        let mut path = dotted(self.spec.trim_start_matches('/'));
        if let Some(ContainerRef { list, index, .. }) = &self.container {
            path += &format!("{}[{index}]{}", dotted(list), dotted(self.parent));
        }
        match self.parent {
            REQUESTS => format!("{path}[{}]", self.name),
            _ => format!("{path}.{}", self.name),
        }
    }
}
