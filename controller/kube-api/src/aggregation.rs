//! Aggregated APIs: forwards their requests to the gRPC API's `Proxy` call, and adds their groups to discovery.

use std::cmp::Reverse;
use std::collections::HashMap;

use http::header::LOCATION;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use model::Kind;
use model::crd::sort_versions_by_priority;
use rpc::v1::{AggregatedApi, ListAggregatedApisRequest, ProxyStart};
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::Failure;
use crate::path::Route;
use crate::proxy::{self, exchange};
use crate::response;

/// Returns the group and the version of a path at or below `/apis/GROUP/VERSION`.
pub(crate) fn group_version(path: &str) -> Option<(&str, &str)> {
    let mut segments = path.strip_prefix("/apis/")?.split('/');
    Some((segments.next()?, segments.next()?))
}

/// Forwards a request to the server of its group version.
pub(crate) async fn serve(call: &RequestContext, request: Request<Body>) -> Result<Response<Body>, Failure> {
    let path = request.uri().path_and_query().map_or("", |path| path.as_str());
    let start = ProxyStart {
        kind: Kind::ApiService.as_str().to_owned(),
        path: path.to_owned(),
        ..ProxyStart::default()
    };
    match exchange::send(call, start, request).await {
        // A client would follow the redirect with its credentials (CVE-2022-3172).
        Ok(response) if response.status().is_redirection() && response.headers().contains_key(LOCATION) => {
            Err(Failure::new(
                StatusCode::BAD_GATEWAY,
                "InternalError",
                "the backend attempted to redirect this request, which is not permitted",
            ))
        }
        Ok(response) => Ok(response.map(exchange::into_body)),
        Err(status) => Ok(proxy::error_response(status)),
    }
}

/// Adds the aggregated APIs to the response for `/apis` or `/apis/GROUP`. Without any, and for other routes, it returns `local` unchanged.
pub(crate) async fn add_to_discovery(
    call: &RequestContext,
    route: &Route,
    local: Result<Response<Body>, Failure>,
) -> Result<Response<Body>, Failure> {
    let group = match route {
        Route::Groups => None,
        Route::Group(name) => Some(name),
        _ => return local,
    };
    let apis = AggregatedApis::fetch(call).await?;
    if !apis
        .0
        .iter()
        .any(|api| group.is_none_or(|name| *name == api.group))
    {
        return local;
    }
    let (mut response, mut document) = match local {
        Ok(response) => {
            let (head, body) = response.into_parts();
            let document = serde_json::from_slice(&body.collect().await?.to_bytes());
            let document =
                document.map_err(|cause| Status::internal(format!("discovery is not JSON: {cause}")))?;
            (Response::from_parts(head, Body::empty()), Some(document))
        }
        Err(failure) if failure.code() == StatusCode::NOT_FOUND => {
            (response::json(StatusCode::OK, &Value::Null), None)
        }
        Err(failure) => return Err(failure),
    };
    match group {
        Some(name) => document = apis.group(name, document),
        None => document
            .iter_mut()
            .for_each(|document| apis.add_to_groups(document)),
    }
    *response.body_mut() = Body::new(document.unwrap_or_default().to_string());
    Ok(response)
}

/// The aggregated APIs, in the order of discovery: groups by priority, and each group's preferred version first.
struct AggregatedApis(Vec<AggregatedApi>);

impl AggregatedApis {
    async fn fetch(call: &RequestContext) -> Result<Self, Failure> {
        let request = call.grpc_request(ListAggregatedApisRequest {});
        Ok(Self::sorted(
            call.api().list_aggregated_apis(request).await?.into_inner().apis,
        ))
    }

    fn sorted(apis: Vec<AggregatedApi>) -> Self {
        let mut versions: Vec<&str> = apis.iter().map(|api| api.version.as_str()).collect();
        sort_versions_by_priority(&mut versions);
        let rank = |api: &AggregatedApi| {
            let of_group = apis.iter().filter(|other| other.group == api.group);
            (
                Reverse(of_group.map(|other| other.group_priority).max()),
                api.group.clone(),
                Reverse(api.version_priority),
                versions.iter().position(|version| *version == api.version),
            )
        };
        let ranks: Vec<_> = apis.iter().map(rank).collect();
        let mut ranked: Vec<_> = ranks.into_iter().zip(apis).collect();
        ranked.sort_by(|(one, _), (other, _)| one.cmp(other));
        Self(ranked.into_iter().map(|(_, api)| api).collect())
    }

    /// Adds the APIs to an APIGroupList or an APIGroupDiscoveryList. An API replaces a listed version of the same name.
    fn add_to_groups(&self, document: &mut Value) {
        for api in &self.0 {
            if let Some(Value::Array(groups)) = document.get_mut("groups") {
                let group = find_or_append(groups, "/name", &api.group, || json!({ "name": api.group }));
                add_to_legacy_group(group, api);
            }
            if let Some(Value::Array(groups)) = document.get_mut("items") {
                let new = || json!({ "metadata": { "name": api.group, "creationTimestamp": null } });
                set_version(
                    find_or_append(groups, "/metadata/name", &api.group, new),
                    discovery_version(api),
                );
            }
        }
    }

    /// Returns the APIGroup of this name, starting from the built-in or custom one, or `None` if there is neither.
    fn group(&self, name: &str, mut group: Option<Value>) -> Option<Value> {
        for api in self.0.iter().filter(|api| api.group == name) {
            let new = || json!({ "kind": "APIGroup", "apiVersion": "v1", "name": name });
            add_to_legacy_group(group.get_or_insert_with(new), api);
        }
        group
    }
}

fn find_or_append<'a>(
    items: &'a mut Vec<Value>,
    key: &str,
    name: &str,
    new: impl FnOnce() -> Value,
) -> &'a mut Value {
    let found = items
        .iter()
        .position(|item| item.pointer(key).is_some_and(|known| known == name));
    let index = found.unwrap_or_else(|| {
        items.push(new());
        items.len() - 1
    });
    &mut items[index]
}

fn set_version(group: &mut Value, version: Value) {
    let mut versions = match group["versions"].take() {
        Value::Array(versions) => versions,
        _ => Vec::new(),
    };
    let name = version["version"].as_str().unwrap_or_default().to_owned();
    *find_or_append(&mut versions, "/version", &name, Value::default) = version;
    group["versions"] = versions.into();
}

fn add_to_legacy_group(group: &mut Value, api: &AggregatedApi) {
    let version = json!({ "groupVersion": format!("{}/{}", api.group, api.version), "version": api.version });
    if group["preferredVersion"].is_null() {
        group["preferredVersion"] = version.clone();
    }
    set_version(group, version);
}

/// Converts a server's APIResourceList to an APIVersionDiscovery (apiserver, pkg/endpoints/installer.go, `ConvertGroupVersionIntoToDiscovery`).
/// Only values of the expected types are copied, because one malformed entry would make clients reject the discovery of all groups.
fn discovery_version(api: &AggregatedApi) -> Value {
    let list: Value = serde_json::from_slice(&api.resources).unwrap_or_default();
    let listed: &[Value] = match &list["resources"] {
        Value::Array(listed) => listed,
        Value::Null if list["kind"] == "APIResourceList" => &[], // Go encodes an empty list as null
        _ => return json!({ "version": api.version, "freshness": "Stale" }),
    };
    let mut resources: Vec<Value> = Vec::new();
    let mut positions = HashMap::new();
    for entry in listed {
        let text = |name: &str| entry[name].as_str().filter(|text| !text.is_empty());
        let texts = |name: &str| {
            Vec::from_iter(
                entry[name]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(Value::as_str),
            )
        };
        let Some(name) = text("name") else { continue };
        let (parent, subresource) = name.split_once('/').unwrap_or((name, ""));
        let kind = json!({
            "group": text("group").unwrap_or(&api.group), "version": text("version").unwrap_or(&api.version),
            "kind": text("kind").unwrap_or_default(),
        });
        // A metrics adapter lists subresources without their parents. Clients skip a parent with an empty kind.
        let position = *positions.entry(parent).or_insert_with(|| {
            let scope = if entry["namespaced"] == true {
                "Namespaced"
            } else {
                "Cluster"
            };
            resources.push(json!({
                "resource": parent, "scope": scope, "singularResource": "", "verbs": [], "subresources": [],
                "responseKind": { "group": "", "version": "", "kind": "" },
            }));
            resources.len() - 1
        });
        let resource = &mut resources[position];
        if subresource.is_empty() {
            resource["responseKind"] = kind;
            resource["singularResource"] = text("singularName").unwrap_or_default().into();
            for list in ["verbs", "shortNames", "categories"] {
                resource[list] = texts(list).into();
            }
        } else if let Value::Array(subresources) = &mut resource["subresources"] {
            subresources
                .push(json!({ "subresource": subresource, "responseKind": kind, "verbs": texts("verbs") }));
        }
    }
    json!({ "version": api.version, "freshness": "Current", "resources": resources })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api(group: &str, version: &str, priorities: (i32, i32), resources: &str) -> AggregatedApi {
        AggregatedApi {
            group: group.to_owned(),
            version: version.to_owned(),
            group_priority: priorities.0,
            version_priority: priorities.1,
            resources: resources.into(),
        }
    }

    #[test]
    fn groups_and_versions_are_ordered_by_priority() {
        let apis = AggregatedApis::sorted(vec![
            api("a.io", "v1", (10, 1), ""),
            api("b.io", "v1beta1", (5, 1), ""),
            api("b.io", "v1", (20, 1), ""),
            api("b.io", "v1alpha1", (5, 2), ""),
        ]);
        let mut document = json!({ "groups": [{ "name": "apps" }] });
        apis.add_to_groups(&mut document);
        let names = |list: &Value, key: &str| {
            Value::from_iter(list.as_array().unwrap().iter().map(|item| item[key].clone()))
        };
        assert_eq!(
            names(&document["groups"], "name"),
            json!(["apps", "b.io", "a.io"])
        );
        let group = apis.group("b.io", None).unwrap();
        assert_eq!(
            names(&group["versions"], "version"),
            json!(["v1alpha1", "v1", "v1beta1"])
        );
        assert_eq!(group["preferredVersion"]["groupVersion"], "b.io/v1alpha1");
        assert_eq!(apis.group("c.io", None), None);
    }

    #[test]
    fn unavailable_or_malformed_api_replaces_the_built_in_version_as_stale() {
        for resources in ["", "<html>", r#"{"resources":7}"#] {
            let apis = AggregatedApis::sorted(vec![api("metrics.k8s.io", "v1beta1", (1, 1), resources)]);
            let built_in = json!({ "version": "v1beta1", "freshness": "Current" });
            let mut document =
                json!({ "items": [{ "metadata": { "name": "metrics.k8s.io" }, "versions": [built_in] }] });
            apis.add_to_groups(&mut document);
            assert_eq!(
                document["items"][0]["versions"],
                json!([{ "version": "v1beta1", "freshness": "Stale" }])
            );
        }
    }

    #[test]
    fn subresources_are_nested_and_values_of_wrong_types_are_dropped() {
        let resources = json!({ "resources": [
            { "name": "carts/status", "namespaced": true, "kind": "Cart", "verbs": ["get"] },
            { "name": "carts", "namespaced": true, "kind": "Cart", "verbs": ["list", 7], "shortNames": "c" },
            { "name": 7 },
        ] });
        let version = discovery_version(&api("shop.io", "v1", (1, 1), &resources.to_string()));
        let kind = json!({ "group": "shop.io", "version": "v1", "kind": "Cart" });
        let expected = json!([{
            "resource": "carts", "scope": "Namespaced", "singularResource": "", "responseKind": kind,
            "verbs": ["list"], "shortNames": [], "categories": [],
            "subresources": [{ "subresource": "status", "responseKind": kind, "verbs": ["get"] }],
        }]);
        assert_eq!(version["resources"], expected);
    }
}
