//! Discovery for custom resources: groups and resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{Response, StatusCode};
use model::Kind;
use model::crd::{Definition, Definitions, singular, sort_versions_by_priority};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::discovery::VERBS;
use crate::path::Route;
use crate::response;

/// The verbs of subresources.
const SUBRESOURCE_VERBS: [&str; 3] = ["get", "patch", "update"];

/// Returns the versions of each group, the preferred one first.
fn groups(definitions: &Definitions) -> BTreeMap<&str, Vec<&str>> {
    let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for definition in definitions.established() {
        let versions = groups.entry(definition.group()).or_default();
        versions.extend(definition.versions().iter().map(|version| version.name()));
    }
    // A CRD from an earlier release must not hide a group on which the cluster now acts.
    for kind in Kind::ALL.into_iter().filter(|kind| !kind.is_replaceable()) {
        groups.remove(kind.group());
    }
    for versions in groups.values_mut() {
        sort_versions_by_priority(versions);
        versions.dedup();
    }
    groups
}

fn group(name: &str, versions: &[&str]) -> Value {
    let version = |version: &&str| json!({ "groupVersion": format!("{name}/{version}"), "version": version });
    let versions: Vec<Value> = versions.iter().map(version).collect();
    json!({ "name": name, "versions": versions, "preferredVersion": versions.first() })
}

/// Adds the groups of CRDs to a discovery response in either format. They replace built-in groups of the same name.
pub(crate) fn add_crd_groups(document: &mut Value, definitions: &Definitions) {
    let groups = groups(definitions);
    let is_replaced = |name: &Value| name.as_str().is_some_and(|name| groups.contains_key(name));
    if let Some(Value::Array(entries)) = document.get_mut("groups") {
        entries.retain(|entry| !is_replaced(&entry["name"]));
        entries.extend(groups.iter().map(|(name, versions)| group(name, versions)));
    }
    if let Some(Value::Array(entries)) = document.get_mut("items") {
        entries.retain(|entry| !is_replaced(&entry["metadata"]["name"]));
        entries.extend(groups.iter().map(|(name, versions)| {
            let versions = versions.iter().map(|version| {
                let resources = crds_in_version(definitions, name, version);
                let resources = resources.map(|definition| aggregated_resource(definition, version));
                let resources: Vec<Value> = resources.collect();
                json!({ "version": version, "freshness": "Current", "resources": resources })
            });
            let versions: Vec<Value> = versions.collect();
            json!({ "metadata": { "name": name, "creationTimestamp": null }, "versions": versions })
        }));
    }
}

/// Returns the CRDs of a group that have this version.
fn crds_in_version<'a>(
    definitions: &'a Definitions,
    group: &'a str,
    version: &'a str,
) -> impl Iterator<Item = &'a Arc<Definition>> {
    let own = definitions
        .established()
        .filter(move |definition| definition.group() == group);
    own.filter(move |definition| definition.version(version).is_some())
}

/// Serves the discovery paths that concern only custom resources.
pub(crate) fn serve_discovery(place: &Route, definitions: &Definitions) -> Option<Response<Body>> {
    let groups = groups(definitions);
    let known = |text: &str| {
        let (group, version) = text.split_once('/')?;
        let (group, versions) = groups.get_key_value(group)?;
        let version = versions.iter().find(|known| **known == version)?;
        Some((*group, *version))
    };
    let document = match place {
        Route::Group(name) => {
            let mut group = group(name, groups.get(name.as_str())?);
            (group["kind"], group["apiVersion"]) = ("APIGroup".into(), "v1".into());
            group
        }
        Route::Resources(text) => {
            let (group, version) = known(text)?;
            let resources = crds_in_version(definitions, group, version);
            let resources: Vec<Value> = resources
                .flat_map(|definition| legacy_resources(definition, version))
                .collect();
            json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": text, "resources": resources })
        }
        _ => return None,
    };
    Some(response::json(StatusCode::OK, &document))
}

/// Returns the subresources, each with the group, version and kind of its content.
fn subresources(definition: &Definition, version: &str) -> Vec<(&'static str, Value)> {
    let own = json!({ "group": definition.group(), "version": version, "kind": definition.names().kind });
    let scale = json!({ "group": "autoscaling", "version": "v1", "kind": "Scale" });
    let found = definition.version(version);
    let has_status = found.as_ref().is_some_and(|found| found.has_status());
    let has_scale = found.as_ref().is_some_and(|found| found.scale().is_some());
    let status = has_status.then_some(("status", own));
    status
        .into_iter()
        .chain(has_scale.then_some(("scale", scale)))
        .collect()
}

/// Describes a resource and its subresources in the legacy discovery format.
fn legacy_resources(definition: &Arc<Definition>, version: &str) -> Vec<Value> {
    let (names, namespaced) = (definition.names(), definition.kind().namespaced());
    let stored = definition.storage_version();
    let stored = stored.as_ref().map_or(version, |stored| stored.name());
    let mut resources = vec![json!({
        "storageVersionHash": crate::discovery::storage_version_hash(definition.group(), stored, &names.kind),
        "name": names.plural, "singularName": singular(names), "namespaced": namespaced, "kind": names.kind,
        "verbs": VERBS, "shortNames": names.short_names, "categories": names.categories,
    })];
    for (part, shows) in subresources(definition, version) {
        resources.push(json!({
            "name": format!("{}/{part}", names.plural), "singularName": "", "namespaced": namespaced,
            "group": shows["group"], "version": shows["version"], "kind": shows["kind"], "verbs": SUBRESOURCE_VERBS,
        }));
    }
    resources
}

/// Describes a resource in the aggregated discovery format.
fn aggregated_resource(definition: &Arc<Definition>, version: &str) -> Value {
    let names = definition.names();
    let scope = if definition.kind().namespaced() {
        "Namespaced"
    } else {
        "Cluster"
    };
    let parts = subresources(definition, version).into_iter();
    let parts = parts.map(
        |(part, shows)| json!({ "subresource": part, "responseKind": shows, "verbs": SUBRESOURCE_VERBS }),
    );
    json!({
        "resource": names.plural, "scope": scope, "singularResource": singular(names), "verbs": VERBS,
        "responseKind": { "group": definition.group(), "version": version, "kind": names.kind },
        "shortNames": names.short_names, "categories": names.categories, "subresources": Vec::from_iter(parts),
    })
}

#[cfg(test)]
mod tests {
    use proto::v1::CustomResourceDefinition;

    use super::*;

    #[test]
    fn stored_crd_does_not_hide_an_active_group() {
        let text = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: things.example.com}, \
                    spec: {group: example.com, scope: Cluster, names: {kind: Thing, plural: things}, \
                    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}";
        for (group, count) in [
            ("example.com", 1),
            ("resource.k8s.io", 1),
            ("certificates.k8s.io", 0),
        ] {
            let manifest = model::read::manifests("test.yaml", text.as_bytes())
                .unwrap()
                .remove(0);
            let mut crd = model::object::into::<CustomResourceDefinition>(manifest.object).unwrap();
            crd.metadata.as_mut().unwrap().name = format!("things.{group}");
            crd.spec.as_mut().unwrap().group = group.to_owned();
            let mut definitions = Definitions::default();
            definitions.insert_pending(model::object::from(crd));
            assert_eq!(groups(&definitions).len(), count, "{group}");
        }
    }
}
