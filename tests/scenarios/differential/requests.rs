//! Reads the requests from `tests/differential`, and expands each resource into sequences.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tests::machine;

use super::least_privilege;

/// Steps that run in a new namespace.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Sequence {
    pub(super) name: String,
    pub(super) steps: Vec<Step>,
}

/// One request. Its strings may contain the variables of `exchange::Client`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Step {
    /// A method of `exchange::Client::execute`, a space, and a path.
    pub(super) send: String,
    /// A string is sent verbatim, and any other value as JSON.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) body: Value,
    /// Changes to the body, as in [`overlay`].
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) with: Value,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) headers: BTreeMap<String, String>,
    /// Repeats the request until it returns this status code, for effects that are asynchronous.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) until: Option<u16>,
    /// A phrase that clients search for. If one server's response or warnings contain it, the other's must too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) phrase: Option<String>,
    /// The response sets no variable, because its object is not the subject of the sequence.
    #[serde(skip)]
    pub(super) is_auxiliary: bool,
    /// The step applies only to resources with all of these features.
    #[serde(skip_serializing)]
    needs: Vec<String>,
    /// The step does not apply to resources with any of these features.
    #[serde(skip_serializing)]
    unless: Vec<String>,
}

/// A resource of the API, with the objects that are sent to it.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Resource {
    /// The path of the collection.
    pub(super) collection: String,
    /// Requests that precede each sequence.
    pub(super) setup: Vec<Step>,
    /// A minimal valid object.
    pub(super) object: Value,
    /// Words that select steps of `every-resource.yaml`.
    pub(super) features: Vec<String>,
    /// A change for the `status` subresource.
    status: Value,
    /// Changes that an existing object accepts in any combination.
    pub(super) changes: Vec<Value>,
    /// Changes to the object that are tried in a dry-run create. They may be invalid.
    creates: Vec<Value>,
    /// Strategic merge patches that are tried in a dry run. They may be invalid.
    updates: Vec<Value>,
    /// Files in `shared` with further `changes`, `creates` and `updates`, each with the JSON pointer at which they apply.
    include: BTreeMap<String, String>,
}

/// Returns the directory of the data: `BULKHEAD_REQUESTS`, or else `tests/differential`.
pub(super) fn directory() -> PathBuf {
    let own = || machine::root().join("tests/differential");
    std::env::var_os("BULKHEAD_REQUESTS").map_or_else(own, PathBuf::from)
}

pub(super) fn read<T: DeserializeOwned>(path: &Path) -> T {
    let text = std::fs::read_to_string(path).unwrap_or_else(|cause| panic!("{}: {cause}", path.display()));
    let options = serde_saphyr::options! { strict_booleans: true };
    let parsed = serde_saphyr::from_str_with_options(&text, options);
    parsed.unwrap_or_else(|cause| panic!("{}: {cause}", path.display()))
}

/// Reads the lists in all files of a subdirectory, in the order of their names.
fn read_all<T: DeserializeOwned>(subdirectory: &str) -> Vec<T> {
    let entries = std::fs::read_dir(directory().join(subdirectory)).expect(subdirectory);
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("a file").path()).collect();
    paths.sort();
    paths.iter().flat_map(|path| read::<Vec<T>>(path)).collect()
}

pub(super) fn scripts() -> Vec<Sequence> {
    read_all("scripts")
}

/// Returns the `setup` of all resources. It runs once before concurrent sequences repeat it, which would race to create its objects.
pub(super) fn setup(resources: &[Resource]) -> Sequence {
    Sequence {
        name: "setup".to_owned(),
        steps: resources
            .iter()
            .flat_map(|resource| resource.setup.clone())
            .collect(),
    }
}

pub(super) fn resources() -> Vec<Resource> {
    let mut resources: Vec<Resource> = read_all("kinds");
    for resource in &mut resources {
        for (file, pointer) in std::mem::take(&mut resource.include) {
            let shared: Resource = read(&directory().join("shared").join(file));
            let nest = |change: Value| nest(&pointer, change);
            resource.changes.extend(shared.changes.into_iter().map(nest));
            resource.creates.extend(shared.creates.into_iter().map(nest));
            resource.updates.extend(shared.updates.into_iter().map(nest));
        }
        let implied = [
            ("status", !resource.status.is_null()),
            ("namespaced", resource.collection.contains("/$ns/")),
        ];
        let implied = implied.into_iter().filter(|(_, applies)| *applies);
        resource.features.extend(implied.map(|(name, _)| name.to_owned()));
    }
    resources
}

/// Wraps a value in the objects that a JSON pointer names.
pub(super) fn nest(pointer: &str, value: Value) -> Value {
    let names = pointer.rsplit('/').filter(|name| !name.is_empty());
    names.fold(value, |inner, name| json!({ name: inner }))
}

/// Applies a change like a JSON merge patch, except that a list item replaces nothing and is merged if it has the `name` of an existing one.
pub(super) fn overlay(document: &mut Value, change: &Value) {
    let is_named = |item: &Value| item["name"].is_string();
    match (document, change) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (name, change) in changes {
                match change {
                    Value::Null => drop(fields.shift_remove(name)),
                    change => overlay(fields.entry(name).or_insert(Value::Null), change),
                }
            }
        }
        (Value::Array(items), Value::Array(changes))
            if !changes.is_empty() && changes.iter().all(is_named) =>
        {
            let existing = items.len();
            for change in changes {
                match items[..existing]
                    .iter()
                    .position(|item| item["name"] == change["name"])
                {
                    Some(index) => overlay(&mut items[index], change),
                    None => items.push(change.clone()),
                }
            }
        }
        (document, change) => *document = change.clone(),
    }
}

impl Step {
    pub(super) fn new(send: String, body: Value) -> Self {
        Self {
            send,
            body,
            ..Self::default()
        }
    }
}

impl Sequence {
    /// Formats the sequence as the content of a file in `tests/differential/scripts`.
    pub(super) fn to_script(&self) -> String {
        let steps = self.steps.iter().map(|step| format!("\n  - {}", json!(step)));
        format!("- name: {}\n  steps:{}", self.name, String::from_iter(steps))
    }
}

impl Resource {
    /// Returns a name such as `apps/v1/namespaces/$ns/deployments`.
    pub(super) fn name(&self) -> &str {
        let path = &self.collection;
        path.trim_start_matches("/apis/").trim_start_matches("/api/")
    }

    pub(super) fn has(&self, feature: &str) -> bool {
        self.features.iter().any(|own| own == feature)
    }

    pub(super) fn is_served_at(&self, prefix: &str, plural: &str) -> bool {
        self.collection.replace("/namespaces/$ns", "") == format!("{prefix}/{plural}")
    }

    /// Returns the path of the object.
    pub(super) fn path(&self) -> String {
        let name = self.object["metadata"]["name"].as_str().expect("a name");
        format!("{}/{name}", self.collection)
    }

    /// Returns the sequences with every verb, as an administrator and under minimal roles, and that with the resource's own changes.
    pub(super) fn sequences(&self) -> [Sequence; 3] {
        let restricted = least_privilege::restrict(self, self.verb_steps());
        [
            ("verbs", self.verb_steps()),
            ("roles", restricted),
            ("fields", self.field_steps()),
        ]
        .map(|(subject, steps)| Sequence {
            name: format!("{} {subject}", self.name().replace("namespaces/$ns/", "")),
            steps: [self.setup.clone(), steps].concat(),
        })
    }

    fn verb_steps(&self) -> Vec<Step> {
        let mut steps: Vec<Step> = read(&directory().join("every-resource.yaml"));
        let has = |feature: &String| self.has(feature);
        steps.retain(|step| step.needs.iter().all(has) && !step.unless.iter().any(has));
        let name = self.object["metadata"]["name"].as_str().expect("a name");
        let identity = json!({
            "apiVersion": self.object["apiVersion"], "kind": self.object["kind"], "metadata": { "name": name },
        });
        for step in &mut steps {
            let send = step.send.replace("$collection", &self.collection);
            step.send = send.replace("$path", &self.path()).replace("$name", name);
            for value in [&mut step.body, &mut step.with] {
                let replacement = match value.as_str() {
                    Some("$object") => &self.object,
                    Some("$identity") => &identity,
                    Some("$change") => &self.changes[0],
                    Some("$status") => &self.status,
                    _ => continue,
                };
                *value = replacement.clone();
            }
        }
        steps
    }

    fn field_steps(&self) -> Vec<Step> {
        let (collection, path) = (&self.collection, self.path());
        let creates = self.creates.iter().chain(&self.changes).map(|change| Step {
            with: change.clone(),
            ..Step::new(format!("POST {collection}?dryRun=All"), self.object.clone())
        });
        let method = if self.has("custom") { "MERGE" } else { "STRATEGIC" };
        let updates = self.updates.iter().chain(&self.changes);
        let updates = updates.map(|patch| Step::new(format!("{method} {path}?dryRun=All"), patch.clone()));
        let create = Step::new(format!("POST {collection}"), self.object.clone());
        let delete = Step::new(format!("DELETE {path}"), Value::Null);
        creates.chain([create]).chain(updates).chain([delete]).collect()
    }
}
