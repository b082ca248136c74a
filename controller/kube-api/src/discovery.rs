//! API discovery: groups, versions and resources, in the legacy and the aggregated format. Clients reject a kind that discovery does not
//! list.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use model::Kind;
use model::crd::{Definitions, sort_versions_by_priority};
use model::rules::CreatedBy;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tonic::body::Body;

use crate::failure::{self, Failure};
use crate::path::Route;
use crate::review::REVIEWS;
use crate::subresource::SUBRESOURCES;
use crate::versions::{self, split as split_api_version};
use crate::{crd, metrics, response};

/// The groups by descending priority (Kubernetes, pkg/controlplane/apiserver/aggregator.go). If several groups have a resource name,
/// kubectl uses the first. Other groups follow in alphabetical order.
const GROUP_ORDER: [&str; 21] = [
    "",
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];

/// The verbs of kinds that users write.
pub(crate) const VERBS: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];
/// The verbs of kinds that the cluster creates and users may change.
const WITHOUT_CREATE: &[&str] = VERBS.split_at(1).1;
/// The verbs of kinds that only the cluster writes.
const READ_ONLY_VERBS: &[&str] = &["get", "list", "watch"];

/// The versions and media types of aggregated discovery. Both versions have the same body (Kubernetes,
/// staging/src/k8s.io/api/apidiscovery).
const AGGREGATED: [(&str, &str); 2] = [
    (
        "v2",
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
    ),
    (
        "v2beta1",
        "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
    ),
];

pub(crate) fn serve(
    place: &Route,
    headers: &HeaderMap<HeaderValue>,
    definitions: &Definitions,
) -> Result<Response<Body>, Failure> {
    if let Some(document) = crd::serve_discovery(place, definitions) {
        return Ok(document);
    }
    let known = |version: &String| versions().any(|own| own == version);
    let document = match place {
        Route::Core => match negotiate_aggregated_format(headers) {
            Some((version, media_type)) => {
                let document = aggregated_document(true, version);
                return Ok(response::with_content(
                    StatusCode::OK,
                    media_type,
                    document.to_string(),
                ));
            }
            None => json!({ "kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [] }),
        },
        Route::Groups => {
            let (document, media_type) = groups_document(headers, definitions);
            return Ok(response::with_content(
                StatusCode::OK,
                media_type,
                document.to_string(),
            ));
        }
        Route::Root => json!({ "paths": paths() }),
        Route::Group(name) if groups().contains(&name.as_str()) => {
            let mut group = group(name);
            (group["kind"], group["apiVersion"]) = ("APIGroup".into(), "v1".into());
            group
        }
        Route::Resources(version) if known(version) => legacy_resource_list(version),
        _ => return Err(failure::path_not_found()),
    };
    Ok(response::json(StatusCode::OK, &document))
}

/// Returns the document at `/apis` in the format that the client prefers, and its media type.
pub(crate) fn groups_document(
    headers: &HeaderMap<HeaderValue>,
    definitions: &Definitions,
) -> (Value, &'static str) {
    let (mut document, media_type) = match negotiate_aggregated_format(headers) {
        Some((version, media_type)) => (aggregated_document(false, version), media_type),
        None => {
            let groups = Vec::from_iter(groups().into_iter().filter(|name| !name.is_empty()).map(group));
            (
                json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups }),
                "application/json",
            )
        }
    };
    crd::add_crd_groups(&mut document, definitions);
    (document, media_type)
}

/// Identifies the version in which a resource is stored, for storage migrators (apiserver/pkg/endpoints/discovery/storageversionhash.go).
pub(crate) fn storage_version_hash(group: &str, version: &str, kind: &str) -> String {
    STANDARD.encode(&Sha256::digest(format!("{group}/{version}/{kind}"))[..8])
}

/// Removes the optional lists of a resource that are empty, as Kubernetes does.
pub(crate) fn without_empty_lists(mut resource: Value) -> Value {
    if let Value::Object(fields) = &mut resource {
        fields.retain(|_, value| value.as_array().is_none_or(|items| !items.is_empty()));
    }
    resource
}

/// Returns the aggregated format that the client prefers, if any.
fn negotiate_aggregated_format(headers: &HeaderMap<HeaderValue>) -> Option<(&'static str, &'static str)> {
    response::parse_accept(headers).iter().find_map(|parameters| {
        let value = |name: &str| {
            let found = parameters.iter().find(|(known, _)| known == name);
            found.map(|(_, value)| value.as_str())
        };
        let is_list = value("as") == Some("APIGroupDiscoveryList");
        let mut known = AGGREGATED.into_iter().filter(|_| is_list);
        known.find(|(version, _)| value("v") == Some(version))
    })
}

/// Returns each `apiVersion` once.
pub(crate) fn versions() -> impl Iterator<Item = &'static str> {
    let kinds = Kind::ALL.into_iter().filter(|kind| !kind.is_custom());
    let kinds = kinds.flat_map(|kind| [kind.api_version()].into_iter().chain(versions::other(kind)));
    let mut versions: Vec<&str> = kinds
        .chain(REVIEWS.iter().map(|review| review.api_version))
        .chain([metrics::VERSION])
        .collect();
    versions.sort_unstable();
    versions.dedup();
    versions.into_iter()
}

fn paths() -> Vec<String> {
    let own = [
        "/api",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/openapi/v2",
        "/openapi/v3",
        "/readyz",
        "/version",
    ];
    let versions = versions().map(|version| match version.contains('/') {
        true => format!("/apis/{version}"),
        false => format!("/api/{version}"),
    });
    let mut paths: Vec<String> = own.map(str::to_owned).into_iter().chain(versions).collect();
    paths.sort_unstable();
    paths
}

fn groups() -> Vec<&'static str> {
    let mut groups: Vec<&str> = versions().map(|version| split_api_version(version).0).collect();
    groups.dedup();
    groups.sort_by_key(|name| {
        GROUP_ORDER
            .iter()
            .position(|known| known == name)
            .unwrap_or(usize::MAX)
    });
    groups
}

/// Returns the versions of a group, the preferred one first, each with its `apiVersion`.
fn group_versions(name: &str) -> Vec<(&'static str, String)> {
    let own = versions()
        .map(split_api_version)
        .filter(|(group, _)| *group == name);
    let mut own = Vec::from_iter(own.map(|(_, version)| version));
    sort_versions_by_priority(&mut own);
    let api_version = |version| format!("{name}/{version}").trim_start_matches('/').to_owned();
    own.into_iter()
        .map(|version| (version, api_version(version)))
        .collect()
}

fn group(name: &str) -> Value {
    let own = group_versions(name).into_iter();
    let own = Vec::from_iter(
        own.map(|(version, api_version)| json!({ "groupVersion": api_version, "version": version })),
    );
    json!({ "name": name, "versions": own, "preferredVersion": own.first() })
}

fn verbs(kind: Kind) -> &'static [&'static str] {
    match kind.about().created_by {
        // Events are written with a call of their own, because they bypass Raft.
        _ if kind == Kind::Event => VERBS,
        CreatedBy::Users => VERBS,
        CreatedBy::NodeJoin => WITHOUT_CREATE,
        CreatedBy::Cluster { .. } => READ_ONLY_VERBS,
    }
}

fn legacy_resource_list(version: &str) -> Value {
    let mut resources = Vec::new();
    for kind in response::kinds_in_version(version) {
        let (group, stored_version) = split_api_version(kind.api_version());
        resources.push(without_empty_lists(json!({
            "name": kind.plural(), "singularName": kind.singular(), "namespaced": kind.namespaced(),
            "kind": kind.as_str(), "verbs": verbs(kind), "shortNames": kind.short_names(),
            "categories": kind.about().categories, "storageVersionHash": storage_version_hash(group, stored_version, kind.as_str()),
        })));
        for part in SUBRESOURCES.iter().filter(|part| (part.applies_to)(kind)) {
            let mut resource = json!({
                "name": format!("{}/{}", kind.plural(), part.name), "singularName": "",
                "namespaced": kind.namespaced(), "kind": kind.as_str(), "verbs": part.verbs,
            });
            if let Some((group, version, kind)) = part.content_type {
                resource["kind"] = kind.into();
                if !group.is_empty() {
                    (resource["group"], resource["version"]) = (group.into(), version.into());
                }
            }
            resources.push(resource);
        }
    }
    for review in REVIEWS.iter().filter(|review| review.api_version == version) {
        resources.push(json!({
            "name": review.resource, "singularName": review.kind.to_lowercase(), "namespaced": review.namespaced,
            "kind": review.kind, "verbs": ["create"],
        }));
    }
    if version == "v1" {
        resources.push(json!({
            "name": "bindings", "singularName": "binding", "namespaced": true, "kind": "Binding", "verbs": ["create"],
        }));
        resources.push(json!({
            "name": "componentstatuses", "singularName": "componentstatus", "namespaced": false, "kind": "ComponentStatus",
            "verbs": ["get", "list"], "shortNames": ["cs"],
        }));
    }
    for (kind, metrics_kind) in metrics_kinds(version) {
        resources.push(json!({
            "name": kind.plural(), "singularName": "", "namespaced": kind.namespaced(), "kind": metrics_kind,
            "verbs": metrics::VERBS,
        }));
    }
    resources.sort_by(|one, other| one["name"].as_str().cmp(&other["name"].as_str()));
    match version {
        "v1" => json!({ "kind": "APIResourceList", "groupVersion": version, "resources": resources }),
        _ => {
            json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": resources })
        }
    }
}

/// Returns the kinds for which this group version has metrics, with the kinds of those metrics.
fn metrics_kinds(version: &str) -> impl Iterator<Item = (Kind, &'static str)> {
    let is_it = version == metrics::VERSION;
    metrics::METRICS_KINDS.into_iter().filter(move |_| is_it)
}

/// Builds the aggregated discovery document, for the core group or for all other groups.
fn aggregated_document(is_core: bool, form: &str) -> Value {
    let groups = groups().into_iter().filter(|name| name.is_empty() == is_core);
    let items = groups.map(|name| {
        let own = group_versions(name).into_iter().map(|(version, api_version)| {
            json!({ "version": version, "freshness": "Current", "resources": aggregated_resources(&api_version) })
        });
        let metadata = if is_core { json!({}) } else { json!({ "name": name }) };
        json!({ "metadata": metadata, "versions": Vec::from_iter(own) })
    });
    json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": format!("apidiscovery.k8s.io/{form}"), "metadata": {},
        "items": Vec::from_iter(items),
    })
}

/// Converts the legacy resource list, in which each subresource follows its resource (apiserver/pkg/endpoints/installer.go,
/// `ConvertGroupVersionIntoToDiscovery`).
fn aggregated_resources(version: &str) -> Vec<Value> {
    let mut resources: Vec<Value> = Vec::new();
    let list = legacy_resource_list(version);
    for legacy in list["resources"].as_array().into_iter().flatten() {
        let text = |name: &str| legacy[name].as_str().unwrap_or_default();
        // An empty group and version mean those of the document.
        let kind = json!({ "group": text("group"), "version": text("version"), "kind": text("kind") });
        let list = |name: &str| legacy.get(name).cloned().unwrap_or(json!([]));
        let parent = resources
            .last_mut()
            .and_then(|parent| parent["subresources"].as_array_mut());
        match (text("name").split_once('/'), parent) {
            (Some((_, name)), Some(subresources)) => {
                subresources.push(json!({ "subresource": name, "responseKind": kind, "verbs": list("verbs") }));
            }
            _ => resources.push(json!({
                "resource": text("name"), "responseKind": kind,
                "scope": if legacy["namespaced"] == true { "Namespaced" } else { "Cluster" },
                "singularResource": text("singularName"), "verbs": list("verbs"), "shortNames": list("shortNames"),
                "categories": list("categories"), "subresources": [],
            })),
        }
    }
    resources.into_iter().map(without_empty_lists).collect()
}

#[cfg(test)]
mod tests {
    use http::header::ACCEPT;

    use super::*;

    fn find_by_key<'a>(list: &'a Value, key: &str, name: &str) -> &'a Value {
        let found = list.as_array().unwrap().iter().find(|item| item[key] == name);
        found.unwrap_or_else(|| panic!("no {name}"))
    }

    #[test]
    fn discovery_lists_scale_eviction_and_token_subresources() {
        let core = legacy_resource_list("v1");
        let eviction = find_by_key(&core["resources"], "name", "pods/eviction");
        assert_eq!(
            (&eviction["group"], &eviction["version"]),
            (&json!("policy"), &json!("v1"))
        );
        let token = find_by_key(&core["resources"], "name", "serviceaccounts/token");
        assert_eq!(token["group"], "authentication.k8s.io");
        let apps = legacy_resource_list("apps/v1");
        let scale = find_by_key(&apps["resources"], "name", "deployments/scale");
        assert_eq!(
            (&scale["group"], &scale["kind"]),
            (&json!("autoscaling"), &json!("Scale"))
        );
        let sets = find_by_key(&apps["resources"], "name", "replicasets");
        let deployments = find_by_key(&apps["resources"], "name", "deployments");
        assert_eq!(sets["verbs"], deployments["verbs"]);
        assert_eq!(deployments["storageVersionHash"], "8aSe+NMegvE=");
    }

    #[test]
    fn legacy_and_aggregated_discovery_agree() {
        for (is_core, version) in versions().map(|version| (!version.contains('/'), version)) {
            let all = aggregated_document(is_core, "v2");
            let (group, number) = split_api_version(version);
            let items = all["items"].as_array().unwrap().iter();
            let mut item =
                items.filter(|item| item["metadata"]["name"].as_str().unwrap_or_default() == group);
            let versions = &item.next().unwrap()["versions"];
            let newer = &find_by_key(versions, "version", number)["resources"];
            let older = legacy_resource_list(version);
            let older = older["resources"].as_array().unwrap().iter();
            for resource in older.filter(|resource| !resource["name"].as_str().unwrap().contains('/')) {
                let name = resource["name"].as_str().unwrap();
                assert_eq!(
                    find_by_key(newer, "resource", name)["verbs"],
                    resource["verbs"],
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn accept_header_selects_the_discovery_format() {
        let ask = |accept: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            negotiate_aggregated_format(&headers).map(|(version, _)| version)
        };
        let kubectl = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
                       application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
        assert_eq!(ask(kubectl), Some("v2"));
        assert_eq!(
            ask("application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList"),
            Some("v2beta1")
        );
        assert_eq!(ask("application/json"), None);
    }
}
