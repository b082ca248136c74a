//! API discovery: groups, versions and resources, in the legacy and the aggregated format. Clients reject a kind that discovery does not
//! list.

use http::header::CACHE_CONTROL;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use model::Kind;
use model::custom::Definitions;
use model::kinds::horizontal_pod_autoscaler::OLDER_VERSION;
use model::rules::MadeBy;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::failure::{self, Failure};
use crate::part::PARTS;
use crate::place::Place;
use crate::query::Query;
use crate::review::REVIEWS;
use crate::{custom, metrics, openapi, shown};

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
const READING: &[&str] = &["get", "list", "watch"];

/// Lets a client cache a response for a year, which kubectl does.
const FOR_EVER: &str = "private, max-age=31536000, immutable";

/// Both versions of aggregated discovery have the same body (Kubernetes, staging/src/k8s.io/api/apidiscovery).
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

pub(crate) fn answer(
    place: &Place,
    query: &Query,
    headers: &HeaderMap<HeaderValue>,
    definitions: &Definitions,
) -> Result<Response<Body>, Failure> {
    if let Some(answer) = custom::answer(place, definitions) {
        return Ok(answer);
    }
    let known = |version: &String| versions().any(|own| own == version);
    let answer = match place {
        Place::Core | Place::Groups => {
            let is_core = *place == Place::Core;
            if let Some((version, media_type)) = aggregated(headers) {
                let mut all = everything(is_core, version);
                if !is_core {
                    custom::with_groups(&mut all, definitions);
                }
                return Ok(shown::response(StatusCode::OK, media_type, all.to_string()));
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
                    custom::with_groups(&mut all, definitions);
                    all
                }
            }
        }
        Place::Root => json!({ "paths": paths() }),
        Place::Group(name) if groups().contains(&name.as_str()) => {
            let mut group = group(name);
            (group["kind"], group["apiVersion"]) = ("APIGroup".into(), "v1".into());
            group
        }
        Place::Resources(version) if known(version) => resources(version),
        Place::OldSchema => return Ok(openapi::old(headers)),
        Place::Schemas => {
            let mut all = openapi::list(versions());
            custom::with_groups(&mut all, definitions);
            all
        }
        Place::Schema(version) if known(version) => {
            let text = openapi::of(version).to_string();
            let mut answer = shown::packed(headers, "application/json", text);
            // The URL contains a hash of the schema, so its content never changes.
            if query.text("hash") == openapi::sum() {
                answer
                    .headers_mut()
                    .insert(CACHE_CONTROL, HeaderValue::from_static(FOR_EVER));
            }
            return Ok(answer);
        }
        _ => return Err(failure::no_path()),
    };
    Ok(shown::json(StatusCode::OK, &answer))
}

/// Returns the aggregated format that the client prefers, if any.
fn aggregated(headers: &HeaderMap<HeaderValue>) -> Option<(&'static str, &'static str)> {
    shown::accepted(headers).iter().find_map(|parameters| {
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
        .chain([metrics::VERSION, OLDER_VERSION])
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
fn split(version: &str) -> (&str, &str) {
    version.split_once('/').unwrap_or(("", version))
}

fn groups() -> Vec<&'static str> {
    let mut groups: Vec<&str> = versions().map(|version| split(version).0).collect();
    groups.dedup();
    groups
}

fn group(name: &str) -> Value {
    let own = versions().filter(|version| split(version).0 == name);
    let own = own.map(|version| json!({ "groupVersion": version, "version": split(version).1 }));
    let own: Vec<Value> = own.collect();
    json!({ "name": name, "versions": own, "preferredVersion": own.last() })
}

fn verbs(kind: Kind) -> &'static [&'static str] {
    match kind.about().made_by {
        MadeBy::People => VERBS,
        MadeBy::Joining => WITHOUT_CREATE,
        MadeBy::Cluster { .. } => READING,
    }
}

fn resources(version: &str) -> Value {
    let mut resources = Vec::new();
    for kind in shown::kinds(version) {
        resources.push(json!({
            "name": kind.plural(), "singularName": kind.singular(), "namespaced": kind.namespaced(),
            "kind": kind.as_str(), "verbs": verbs(kind), "shortNames": kind.short_names(),
            "categories": kind.about().categories,
        }));
        for part in PARTS.iter().filter(|part| (part.of)(kind)) {
            let mut resource = json!({
                "name": format!("{}/{}", kind.plural(), part.name), "singularName": "",
                "namespaced": kind.namespaced(), "kind": kind.as_str(), "verbs": part.verbs,
            });
            if let Some((group, version, kind)) = part.shows {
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
    for (kind, called) in measured(version) {
        resources.push(json!({
            "name": kind.plural(), "singularName": "", "namespaced": kind.namespaced(), "kind": called,
            "verbs": metrics::VERBS,
        }));
    }
    json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": resources })
}

/// Returns the kinds for which this group version has metrics, with the kinds of those metrics.
fn measured(version: &str) -> impl Iterator<Item = (Kind, &'static str)> {
    let is_it = version == metrics::VERSION;
    metrics::MEASURED.into_iter().filter(move |_| is_it)
}

/// Builds the aggregated discovery document, for the core group or for all other groups.
fn everything(is_core: bool, form: &str) -> Value {
    let groups = groups().into_iter().filter(|name| name.is_empty() == is_core);
    let items = groups.map(|name| {
        let own = versions().filter(|version| split(version).0 == name);
        let own = own.map(|version| {
            json!({ "version": split(version).1, "freshness": "Current", "resources": all_at_once(version) })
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

fn all_at_once(version: &str) -> Vec<Value> {
    let (group, number) = split(version);
    let of = |(group, version, kind): (&str, &str, &str)| json!({ "group": group, "version": version, "kind": kind });
    let scope = |namespaced: bool| if namespaced { "Namespaced" } else { "Cluster" };
    let mut resources: Vec<Value> = shown::kinds(version)
        .map(|kind| {
            let own = (group, number, kind.as_str());
            let parts = PARTS.iter().filter(|part| (part.of)(kind));
            let parts = parts.map(|part| {
                json!({ "subresource": part.name, "responseKind": of(part.shows.unwrap_or(own)), "verbs": part.verbs })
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
    resources.extend(measured(version).map(|(kind, called)| {
        json!({
            "resource": kind.plural(), "responseKind": of((group, number, called)),
            "scope": scope(kind.namespaced()), "singularResource": "", "verbs": metrics::VERBS,
        })
    }));
    resources
}

#[cfg(test)]
mod tests {
    use http::header::ACCEPT;

    use super::*;

    fn named<'a>(list: &'a Value, key: &str, name: &str) -> &'a Value {
        let found = list.as_array().unwrap().iter().find(|item| item[key] == name);
        found.unwrap_or_else(|| panic!("no {name}"))
    }

    #[test]
    fn kubectl_finds_where_to_scale_evict_and_give_tokens() {
        let core = resources("v1");
        let eviction = named(&core["resources"], "name", "pods/eviction");
        assert_eq!(
            (&eviction["group"], &eviction["version"]),
            (&json!("policy"), &json!("v1"))
        );
        let token = named(&core["resources"], "name", "serviceaccounts/token");
        assert_eq!(token["group"], "authentication.k8s.io");
        let apps = resources("apps/v1");
        let scale = named(&apps["resources"], "name", "deployments/scale");
        assert_eq!(
            (&scale["group"], &scale["kind"]),
            (&json!("autoscaling"), &json!("Scale"))
        );
        let sets = named(&apps["resources"], "name", "replicasets");
        assert_eq!(
            sets["verbs"],
            json!(["get", "list", "watch"]),
            "only the cluster writes ReplicaSets"
        );
    }

    #[test]
    fn both_forms_tell_the_same() {
        for (is_core, version) in versions().map(|version| (!version.contains('/'), version)) {
            let all = everything(is_core, "v2");
            let (group, number) = split(version);
            let items = all["items"].as_array().unwrap().iter();
            let mut item = items.filter(|item| item["metadata"]["name"] == group);
            let versions = &item.next().unwrap()["versions"];
            let newer = &named(versions, "version", number)["resources"];
            let older = resources(version);
            let older = older["resources"].as_array().unwrap().iter();
            for resource in older.filter(|resource| !resource["name"].as_str().unwrap().contains('/')) {
                let name = resource["name"].as_str().unwrap();
                assert_eq!(
                    named(newer, "resource", name)["verbs"],
                    resource["verbs"],
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn the_answer_is_in_the_form_that_was_asked_for() {
        let ask = |accept: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            aggregated(&headers).map(|(version, _)| version)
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
