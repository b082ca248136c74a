//! Reads about the cluster and the user.

use client::cluster::Cluster;
use client::custom;
use futures_util::future::try_join_all;
use model::{Kind, crd};
use rpc::v1::{Measured, Member, MembersRequest, ReviewAccessRequest, TopRequest, WhoAmIRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use super::to_cores;
use crate::error::{ApiError, ErrorCode};
use crate::resource::{self, Resource};

/// Permissions in one call. Each is a concurrent API call.
const PERMISSIONS_MAX: usize = 32;

pub(super) async fn session(cluster: &Cluster, namespace: &str) -> Result<Value, ApiError> {
    let user = cluster
        .call(WhoAmIRequest {}, async |mut api, request| {
            api.who_am_i(request).await
        })
        .await?;
    Ok(json!({
        "context": cluster.context,
        "namespace": namespace,
        "user": user.name,
        "groups": user.groups,
        "version": env!("CARGO_PKG_VERSION"),
    }))
}

pub(super) async fn resources(cluster: &Cluster) -> Result<Value, ApiError> {
    let describe = |kind: Kind| {
        json!({
            "resource": kind.plural(),
            "kind": kind.as_str(),
            "group": kind.group(),
            "plural": kind.plural(),
            "shortNames": kind.short_names(),
            "namespaced": kind.namespaced(),
            "custom": kind.is_custom(),
            "writable": kind.user_writable(),
            "scalable": kind.has_replicas(),
            "rollsOut": kind.rolls_out(),
        })
    };
    let mut all: Vec<Value> = resource::built_in_kinds().map(describe).collect();
    for definition in custom::list_definitions(cluster).await?.established() {
        let (mut custom, names) = (describe(definition.kind()), definition.names());
        custom["resource"] = definition.name().into();
        custom["kind"] = json!(names.kind);
        custom["group"] = definition.group().into();
        custom["plural"] = json!(names.plural);
        custom["shortNames"] = json!(names.short_names);
        all.push(custom);
    }
    Ok(all.into())
}

#[derive(Deserialize)]
pub(super) struct Permissions {
    permissions: Vec<Permission>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Permission {
    verb: String,
    resource: String,
    namespace: String,
    name: String,
}

pub(super) async fn can_i(
    cluster: &Cluster,
    Permissions { permissions }: Permissions,
) -> Result<Value, ApiError> {
    if permissions.len() > PERMISSIONS_MAX {
        let message = format!("one call can check at most {PERMISSIONS_MAX} permissions");
        return Err(ApiError::new(ErrorCode::Limit, message));
    }
    let reviews = permissions.into_iter().map(|permission| {
        cluster.call(to_review(permission), async |mut api, request| {
            api.review_access(request).await
        })
    });
    Ok(try_join_all(reviews)
        .await?
        .into_iter()
        .map(|review| review.allowed)
        .collect())
}

fn to_review(permission: Permission) -> ReviewAccessRequest {
    let slash = permission.resource.find('/').unwrap_or(permission.resource.len());
    let (id, subresource) = permission.resource.split_at(slash);
    let kind = resource::find_built_in(id);
    let (plural, group) = kind.map_or_else(|| crd::split_plural_and_group(id), |kind| (id, kind.group()));
    ReviewAccessRequest {
        verb: permission.verb,
        group: group.to_owned(),
        resource: format!("{plural}{subresource}"),
        namespace: if kind.is_none_or(Kind::namespaced) {
            permission.namespace
        } else {
            String::new()
        },
        name: permission.name,
        ..ReviewAccessRequest::default()
    }
}

pub(super) async fn members(cluster: &Cluster) -> Result<Value, ApiError> {
    let response = cluster
        .call(MembersRequest {}, async |mut api, request| {
            api.members(request).await
        })
        .await?;
    let leader = response.members.iter().find(|member| member.role == "leader");
    let describe = |member: &Member| {
        let leader = leader.filter(|_| member.role != "unreachable");
        json!({
            "name": member.name,
            "address": member.address,
            "role": member.role,
            "term": member.term,
            "appliedIndex": member.applied_index,
            "lag": leader.map(|leader| leader.applied_index.saturating_sub(member.applied_index)),
            "nearlyFull": member.nearly_full,
            "schemaLevel": member.schema_level,
        })
    };
    let members: Value = response.members.iter().map(describe).collect();
    Ok(json!({ "clusterId": response.cluster_id, "schemaLevel": response.schema_level, "members": members }))
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct UsageQuery {
    resource: String,
    namespace: String,
    labels: String,
}

pub(super) async fn usage(cluster: &Cluster, query: UsageQuery) -> Result<Value, ApiError> {
    let query = Resource::find(cluster, &query.resource)
        .await?
        .query(&query.namespace, &query.labels, "");
    let request = TopRequest {
        kind: query.kind,
        namespace: query.namespace,
        label_selector: query.labels,
        name: String::new(),
    };
    let response = cluster
        .call(request, async |mut api, request| api.top(request).await)
        .await?;
    let total = |item: &Measured| {
        let cpu = to_cores(item.containers.iter().map(|container| container.cpu).sum());
        let memory: u64 = item.containers.iter().map(|container| container.memory).sum();
        json!({ "namespace": item.namespace, "name": item.name, "cpu": cpu, "memory": memory })
    };
    Ok(response.items.iter().map(total).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_ids_become_rbac_resources() {
        for (id, expected) in [
            ("pods/exec", ("", "pods/exec", "shop")),
            ("deployments/scale", ("apps", "deployments/scale", "shop")),
            ("nodes", ("", "nodes", "")),
            ("widgets.example.com", ("example.com", "widgets", "shop")),
        ] {
            let review = to_review(Permission {
                resource: id.to_owned(),
                namespace: "shop".to_owned(),
                ..Permission::default()
            });
            assert_eq!((&*review.group, &*review.resource, &*review.namespace), expected);
        }
    }
}
