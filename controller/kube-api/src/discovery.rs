//! API discovery: groups, versions and resources, in the legacy and the aggregated format. Clients reject a kind that discovery does not
//! list.

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use model::Kind;
use model::crd::Definitions;
use model::kinds::horizontal_pod_autoscaler::LEGACY_API_VERSION;
use model::rules::CreatedBy;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::failure::{self, Failure};
use crate::path::Route;
use crate::query::Query;
use crate::review::REVIEWS;
use crate::subresource::SUBRESOURCES;
use crate::{crd, metrics, openapi, response};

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

/// Lets a client cache a response for a year, which kubectl does.
const CACHE_IMMUTABLE: &str = "private, max-age=31536000, immutable";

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
    query: &Query,
    headers: &HeaderMap<HeaderValue>,
    definitions: &Definitions,
) -> Result<Response<Body>, Failure> {
    if let Some(document) = crd::serve_discovery(place, definitions) {
        return Ok(document);
    }
    let known = |version: &String| versions().any(|own| own == version);
    let document = match place {
        Route::Core | Route::Groups => {
            let is_core = *place == Route::Core;
            if let Some((version, media_type)) = negotiate_aggregated_format(headers) {
                let mut all = aggregated_document(is_core, version);
                if !is_core {
                    crd::add_crd_groups(&mut all, definitions);
                }
                return Ok(response::with_content(
                    StatusCode::OK,
                    media_type,
                    all.to_string(),
                ));
            }
            match is_core {
                true => {
                    json!({ "kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [] })
                }
                false => {
                    let groups: Vec<Value> = groups()
                        .into_iter()
                        .filter(|name| !name.is_empty())
                        .map(group)
                        .collect();
                    let mut all = json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups });
                    crd::add_crd_groups(&mut all, definitions);
                    all
                }
            }
        }
        Route::Root => json!({ "paths": paths() }),
        Route::Group(name) if groups().contains(&name.as_str()) => {
            let mut group = group(name);
            (group["kind"], group["apiVersion"]) = ("APIGroup".into(), "v1".into());
            group
        }
        Route::Resources(version) if known(version) => legacy_resource_list(version),
        Route::OpenApiV2 => return Ok(openapi::serve_v2(headers)),
        Route::OpenApiV3Index => {
            let mut all = openapi::v3_index(versions());
            crd::add_crd_groups(&mut all, definitions);
            all
        }
        Route::OpenApiV3(version) if known(version) => {
            let text = openapi::v3_document(version).to_string();
            let mut document = response::compressed(headers, "application/json", text);
            // The URL contains a hash of the schema, so its content never changes.
            if query.text("hash") == openapi::schema_hash() {
                document
                    .headers_mut()
                    .insert(CACHE_CONTROL, HeaderValue::from_static(CACHE_IMMUTABLE));
            }
            return Ok(document);
        }
        _ => return Err(failure::path_not_found()),
    };
    Ok(response::json(StatusCode::OK, &document))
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
fn versions() -> impl Iterator<Item = &'static str> {
    let kinds = Kind::ALL.into_iter().filter(|kind| !kind.is_custom());
    let kinds = kinds.map(Kind::api_version);
    let mut versions: Vec<&str> = kinds
        .chain(REVIEWS.iter().map(|review| review.api_version))
        .chain([metrics::VERSION, LEGACY_API_VERSION])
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

/// Splits an `apiVersion` into group and version.
fn split_api_version(version: &str) -> (&str, &str) {
    version.split_once('/').unwrap_or(("", version))
}

fn groups() -> Vec<&'static str> {
    let mut groups: Vec<&str> = versions().map(|version| split_api_version(version).0).collect();
    groups.dedup();
    groups
}

fn group(name: &str) -> Value {
    let own = versions().filter(|version| split_api_version(version).0 == name);
    let own = own.map(|version| json!({ "groupVersion": version, "version": split_api_version(version).1 }));
    let own: Vec<Value> = own.collect();
    json!({ "name": name, "versions": own, "preferredVersion": own.last() })
}

fn verbs(kind: Kind) -> &'static [&'static str] {
    match kind.about().created_by {
        CreatedBy::Users => VERBS,
        CreatedBy::NodeJoin => WITHOUT_CREATE,
        CreatedBy::Cluster { .. } => READ_ONLY_VERBS,
    }
}

fn legacy_resource_list(version: &str) -> Value {
    let mut resources = Vec::new();
    for kind in response::kinds_in_version(version) {
        resources.push(json!({
            "name": kind.plural(), "singularName": kind.singular(), "namespaced": kind.namespaced(),
            "kind": kind.as_str(), "verbs": verbs(kind), "shortNames": kind.short_names(),
            "categories": kind.about().categories,
        }));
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
    for (kind, metrics_kind) in metrics_kinds(version) {
        resources.push(json!({
            "name": kind.plural(), "singularName": "", "namespaced": kind.namespaced(), "kind": metrics_kind,
            "verbs": metrics::VERBS,
        }));
    }
    json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": resources })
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
        let own = versions().filter(|version| split_api_version(version).0 == name);
        let own = own.map(|version| {
            json!({ "version": split_api_version(version).1, "freshness": "Current", "resources": aggregated_resources(version) })
        });
        let mut own = Vec::from_iter(own);
        own.reverse(); // clients prefer the first
        json!({ "metadata": { "name": name, "creationTimestamp": null }, "versions": own })
    });
    json!({
        "kind": "APIGroupDiscoveryList", "apiVersion": format!("apidiscovery.k8s.io/{form}"), "metadata": {},
        "items": Vec::from_iter(items),
    })
}

fn aggregated_resources(version: &str) -> Vec<Value> {
    let (group, number) = split_api_version(version);
    let of = |(group, version, kind): (&str, &str, &str)| json!({ "group": group, "version": version, "kind": kind });
    let scope = |namespaced: bool| if namespaced { "Namespaced" } else { "Cluster" };
    let mut resources: Vec<Value> = response::kinds_in_version(version)
        .map(|kind| {
            let own = (group, number, kind.as_str());
            let parts = SUBRESOURCES.iter().filter(|part| (part.applies_to)(kind));
            let parts = parts.map(|part| {
                json!({ "subresource": part.name, "responseKind": of(part.content_type.unwrap_or(own)), "verbs": part.verbs })
            });
            json!({
                "resource": kind.plural(), "responseKind": of(own), "scope": scope(kind.namespaced()),
                "singularResource": kind.singular(), "verbs": verbs(kind), "shortNames": kind.short_names(),
                "categories": kind.about().categories, "subresources": Vec::from_iter(parts),
            })
        })
        .collect();
    let reviews = REVIEWS.iter().filter(|review| review.api_version == version);
    resources.extend(reviews.map(|review| {
        json!({
            "resource": review.resource, "responseKind": of((group, number, review.kind)),
            "scope": scope(review.namespaced),
            "singularResource": review.kind.to_lowercase(), "verbs": ["create"],
        })
    }));
    resources.extend(metrics_kinds(version).map(|(kind, metrics_kind)| {
        json!({
            "resource": kind.plural(), "responseKind": of((group, number, metrics_kind)),
            "scope": scope(kind.namespaced()), "singularResource": "", "verbs": metrics::VERBS,
        })
    }));
    resources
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
    }

    #[test]
    fn legacy_and_aggregated_discovery_agree() {
        for (is_core, version) in versions().map(|version| (!version.contains('/'), version)) {
            let all = aggregated_document(is_core, "v2");
            let (group, number) = split_api_version(version);
            let items = all["items"].as_array().unwrap().iter();
            let mut item = items.filter(|item| item["metadata"]["name"] == group);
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
