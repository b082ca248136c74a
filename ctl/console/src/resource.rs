//! Translates between the browser's view of objects and the stored one: resource IDs, names of custom resources, and hidden Secret values.

use std::rc::Rc;

use client::cluster::{Cluster, Query};
use client::{custom, key};
use model::crd::{self, Definition};
use model::{Kind, object, write};
use proto::state::v1::Key;
use proto::v1::Object;
use serde::Deserialize;
use serde_json::Value;

use crate::error::{ApiError, ErrorCode};

/// Replaces each value of a Secret. It is not base64, so a manifest that contains it is rejected.
const HIDDEN: &str = "<hidden>";

/// An object, as the browser names it.
#[derive(Deserialize)]
pub(crate) struct Ref {
    resource: String,
    #[serde(default)]
    namespace: String,
    name: String,
}

impl Ref {
    pub(crate) async fn resolve(&self, cluster: &Cluster) -> Result<(Resource, Key), ApiError> {
        let resource = Resource::find(cluster, &self.resource).await?;
        let key = key::key(resource.kind, &self.namespace, resource.stored_name(&self.name));
        Ok((resource, key))
    }
}

/// A built-in kind or a CRD.
#[derive(Clone)]
pub(crate) struct Resource {
    pub(crate) kind: Kind,
    pub(crate) definition: Option<Rc<Definition>>,
}

impl From<Kind> for Resource {
    fn from(kind: Kind) -> Self {
        Self {
            kind,
            definition: None,
        }
    }
}

impl Resource {
    /// Finds a built-in kind by its plural, or fetches a CRD by its name.
    pub(crate) async fn find(cluster: &Cluster, id: &str) -> Result<Self, ApiError> {
        if let Some(kind) = find_built_in(id) {
            return Ok(kind.into());
        }
        let stored = cluster
            .fetch(object::make_key(Kind::CustomResourceDefinition, "", id))
            .await?;
        Self::from_definition(stored)
            .ok_or_else(|| ApiError::new(ErrorCode::NotFound, format!("the cluster has no kind `{id}`")))
    }

    /// Returns `None` if the object is not a CRD.
    pub(crate) fn from_definition(object: Object) -> Option<Self> {
        let definition = Definition::new(object.into())?;
        Some(Self {
            kind: definition.kind(),
            definition: Some(Rc::new(definition)),
        })
    }

    pub(crate) fn query(&self, namespace: &str, labels: &str, fields: &str) -> Query {
        let mut terms: Vec<String> = fields
            .split(',')
            .filter(|term| !term.is_empty())
            .map(str::to_owned)
            .collect();
        if self.definition.is_some() {
            // All CRDs share one stored kind. A name that has only the CRD's prefix selects all of its objects.
            let is_name = |term: &mut String| term.starts_with("metadata.name=");
            let name = terms.extract_if(.., is_name).last().unwrap_or_default();
            let name = name.rsplit('=').next().unwrap_or_default();
            terms.push(format!("metadata.name={}", self.stored_name(name)));
        }
        Query {
            kind: self.kind.as_str().to_owned(),
            namespace: if self.kind.namespaced() { namespace } else { "" }.to_owned(),
            labels: labels.to_owned(),
            fields: terms.join(","),
        }
    }

    /// Returns the JSON of an object with the values of a Secret hidden.
    pub(crate) fn to_json(&self, object: &Object) -> Value {
        let mut json = self.to_diff_json(object);
        if self.kind == Kind::Secret {
            let data = json.get_mut("data").and_then(Value::as_object_mut);
            data.into_iter()
                .flatten()
                .for_each(|(_, value)| *value = HIDDEN.into());
        }
        json
    }

    /// Returns the input for [`client::object_diff`], which masks the `data` of a Secret but not its copies in annotations.
    pub(crate) fn to_diff_json(&self, object: &Object) -> Value {
        let mut json = self.to_revealed_json(object);
        if self.kind == Kind::Secret {
            let annotations = json
                .pointer_mut("/metadata/annotations")
                .and_then(Value::as_object_mut);
            let values = annotations.into_iter().flatten().map(|(_, value)| value);
            values
                .filter(|value| contains_manifest(value))
                .for_each(|value| *value = HIDDEN.into());
        }
        json
    }

    /// Returns the JSON of an object, including the values of a Secret.
    pub(crate) fn to_revealed_json(&self, object: &Object) -> Value {
        let version = self
            .definition
            .as_ref()
            .and_then(|definition| custom::displayed_version(definition, object));
        version.map_or_else(|| write::json(object), |version| version.to_client_json(object))
    }

    fn stored_name(&self, name: &str) -> String {
        match &self.definition {
            Some(definition) => crd::name(definition.name(), name),
            None => name.to_owned(),
        }
    }
}

pub(crate) fn built_in_kinds() -> impl Iterator<Item = Kind> {
    Kind::ALL.into_iter().filter(|kind| !kind.is_custom())
}

pub(crate) fn find_built_in(id: &str) -> Option<Kind> {
    built_in_kinds().find(|kind| kind.plural() == id)
}

/// Returns an object's name without the prefix of its CRD.
pub(crate) fn displayed_name(object: &Object) -> &str {
    let name = &object::meta(object).name;
    match object::kind(object).is_custom() {
        true => crd::split_name(name).1,
        false => name,
    }
}

/// kubectl's `last-applied-configuration`, and the equivalents of other tools, store the whole manifest as JSON.
fn contains_manifest(annotation: &Value) -> bool {
    let text = annotation.as_str().unwrap_or_default();
    text.contains("\"data\"") || text.contains("\"stringData\"")
}

#[cfg(test)]
mod tests {
    use client::object_diff;

    use super::*;

    #[test]
    fn secret_values_appear_only_when_revealed() {
        let manifest = r#"
apiVersion: v1
kind: Secret
metadata:
  name: db
  annotations:
    owner: ada
    kubectl.kubernetes.io/last-applied-configuration: '{"stringData":{"password":"hunter2"}}'
data: {password: aHVudGVyMg==}
"#;
        let secret = model::read::manifests("-", manifest.as_bytes())
            .unwrap()
            .remove(0)
            .object;
        let resource = Resource::from(Kind::Secret);
        let leaks = |text: &str| (text.contains("hunter2"), text.contains("aHVudGVyMg"));
        assert_eq!(
            leaks(&resource.to_revealed_json(&secret).to_string()),
            (true, true)
        );
        let (_, diffed) =
            object_diff::render_pair(None, Some(secret.clone()), &|it| resource.to_diff_json(it));
        for text in [resource.to_json(&secret).to_string(), diffed] {
            assert_eq!(leaks(&text), (false, false), "{text}");
            assert!(text.contains("password") && text.contains("ada"), "{text}");
        }
    }
}
