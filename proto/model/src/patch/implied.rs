//! Defaults of a pod template that follow from its other fields, when a patch changes those.
//!
//! Templates are stored with their defaults, and Kubernetes has none of this sort in a template: so no client takes one back. A chart that
//! lowers `limits.memory` would be refused for a request that nobody wrote. An apply knows what was written ([`crate::merge`]); a patch
//! does not always:
//!
//! | the patch | a field that has its default, and that the patch does not write |
//! |---|---|
//! | has the whole manifest, as that of `kubectl apply` | gets the default of the new template |
//! | any other, as that of helm 3 | may have been written earlier. It gets the new default only where the old one would be refused, and that is told |

use serde_json::Value;

use crate::{default, extended, quantity, read, write};

/// Where kinds have the spec of their pods. That of a Pod can't change.
const SPECS: [&str; 2] = ["/spec/template/spec", "/spec/jobTemplate/spec/template/spec"];
/// Where `kubectl apply` has the manifest.
const MANIFEST: &str = "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration";
const REQUESTS: &str = "/resources/requests";
/// Those of some 200 containers. Each is looked for among all containers, before anything has counted them: a template with more keeps
/// its defaults.
const FIELDS_MAX: usize = 1024;

/// A field that has another value now, though the patch did not speak of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adjustment {
    /// The field.
    pub path: String,
    /// From what to what, and why.
    pub message: String,
}

/// Takes the defaults out of `after` that `patch` has outdated, so that they are filled in anew. `before` is what was patched. What is
/// no manifest stays as it is, for whoever reads it to refuse.
pub fn renew_defaults(before: &Value, patch: &Value, after: &mut Value) -> Vec<Adjustment> {
    let is_changed = |spec: &&str| before.pointer(spec) != after.pointer(spec);
    let Some(spec) = SPECS.into_iter().find(is_changed) else {
        return Vec::new();
    };
    let (Some(old_defaults), Some(new_defaults)) = (defaulted(before, spec), defaulted(after, spec)) else {
        return Vec::new();
    };
    let manifest = patch.pointer(MANIFEST).and_then(Value::as_str);
    let manifest: Option<Value> = manifest.and_then(|text| serde_json::from_str(text).ok());
    let mut adjustments = Vec::new();
    for field in Field::all(after, spec) {
        let Some(old) = field.of(before) else { continue };
        let new = field.of(&new_defaults);
        let was_default = field.of(&old_defaults) == Some(old);
        if !was_default || new == Some(old) || field.of(after) != Some(old) || field.is_written(patch) {
            continue;
        }
        match (&manifest, new) {
            (Some(manifest), _) if field.of(manifest).is_none() => {}
            (None, Some(new)) if field.is_refused(old, new) => adjustments.push(Adjustment {
                path: field.path(),
                message: format!("was {old}, its default; with this change that is {new}, and so it is now"),
            }),
            _ => continue,
        }
        field.remove(after);
    }
    adjustments
}

/// An object with the defaults in place of whatever these fields say.
fn defaulted(object: &Value, spec: &'static str) -> Option<Value> {
    let fields = Some(Field::all(object, spec)).filter(|fields| fields.len() <= FIELDS_MAX)?;
    let mut object = object.clone();
    for field in fields {
        field.remove(&mut object);
    }
    let read = read::parts("patched", write::value_json(&object).as_bytes());
    let mut object = read.ok()?.pop()?.object;
    default::object(&mut object);
    Some(write::json(&object))
}

/// One whose default follows from others ([`default::pod_spec`]). Its parts but the name are JSON pointers (RFC 6901).
struct Field {
    spec: &'static str,
    container: Option<Container>,
    /// What has the field, below the container or the spec.
    within: &'static str,
    name: String,
}

struct Container {
    list: &'static str,
    /// In the object that the field was found in. In others it is the name that counts.
    index: usize,
    name: Value,
}

impl Field {
    fn all(object: &Value, spec: &'static str) -> Vec<Self> {
        let mut fields = vec![Self {
            spec,
            container: None,
            within: "",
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
                    container: Some(Container {
                        list,
                        index,
                        name: container["name"].clone(),
                    }),
                    within,
                    name: name.to_owned(),
                }));
            }
        }
        fields
    }

    /// What an object, or a part of one, says of it.
    fn of<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        let mut holder = object.pointer(self.spec)?;
        if let Some(container) = &self.container {
            let mut all = holder.pointer(container.list)?.as_array()?.iter();
            holder = all.find(|other| other["name"] == container.name)?;
        }
        holder.pointer(self.within)?.get(&self.name)
    }

    /// What has it, in the object that it was found in.
    fn holder(&self) -> String {
        match &self.container {
            Some(Container { list, index, .. }) => format!("{}{list}/{index}{}", self.spec, self.within),
            None => self.spec.to_owned(),
        }
    }

    fn remove(&self, object: &mut Value) {
        if let Some(Value::Object(holder)) = object.pointer_mut(&self.holder()) {
            holder.shift_remove(&self.name);
        }
    }

    /// Whether a patch has it; a list of operations: whether one is about it, or about something around it.
    fn is_written(&self, patch: &Value) -> bool {
        let Value::Array(operations) = patch else {
            return self.of(patch).is_some();
        };
        let own = format!("{}/{}/", self.holder(), self.name.replace('/', "~1"));
        let mut paths = operations.iter().filter_map(|one| one["path"].as_str());
        paths.any(|path| own.strip_prefix(path).is_some_and(|rest| rest.starts_with('/')))
    }

    /// Whether the old default contradicts what the new one follows from.
    fn is_refused(&self, old: &Value, new: &Value) -> bool {
        let amount = |value: &Value| quantity::parse(value.as_str()?).ok();
        match (amount(old), amount(new)) {
            (Some(request), Some(limit)) if extended::is_unshared(&self.name) => request != limit,
            (Some(request), Some(limit)) => request > limit,
            _ => *new == true,
        }
    }

    /// As refusals name it.
    fn path(&self) -> String {
        let dotted = |pointer: &str| pointer.replace('/', ".");
        let mut path = dotted(self.spec.trim_start_matches('/'));
        if let Some(Container { list, index, .. }) = &self.container {
            path += &format!("{}[{index}]{}", dotted(list), dotted(self.within));
        }
        match self.within {
            REQUESTS => format!("{path}[{}]", self.name),
            _ => format!("{path}.{}", self.name),
        }
    }
}
