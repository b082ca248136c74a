//! Authentication and authorization reviews. Clients POST these objects, and they are never stored.

use http::{Response, StatusCode};
use model::admission::UserInfo;
use model::validate::FieldError;
use proto::v1::PolicyRule;
use rpc::v1::{ReviewAccessRequest, ReviewRulesRequest, ReviewTokenRequest, WhoAmIResponse};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::response::{self, ResponseFormat};

/// One review resource.
#[derive(Debug, PartialEq)]
pub(crate) struct Review {
    pub(crate) api_version: &'static str,
    pub(crate) resource: &'static str,
    pub(crate) kind: &'static str,
    /// Whether the review is posted to a namespace and limited to it.
    pub(crate) namespaced: bool,
    review_type: ReviewType,
}

impl Review {
    fn invalid(&self, path: &str, message: &str) -> Failure {
        let (group, _) = crate::versions::split(self.api_version);
        failure::invalid_object(group, self.kind, "", &[FieldError::new(path, message)])
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ReviewType {
    /// SelfSubjectReview.
    SelfSubject,
    /// SelfSubjectAccessReview.
    SelfAccess,
    /// SubjectAccessReview and LocalSubjectAccessReview.
    SubjectAccess,
    /// SelfSubjectRulesReview.
    Rules,
    /// TokenReview.
    Token,
}

const AUTHENTICATION: &str = "authentication.k8s.io/v1";
const AUTHORIZATION: &str = "authorization.k8s.io/v1";

const fn review(
    api_version: &'static str,
    resource: &'static str,
    kind: &'static str,
    namespaced: bool,
    asks: ReviewType,
) -> Review {
    Review {
        api_version,
        resource,
        kind,
        namespaced,
        review_type: asks,
    }
}

pub(crate) const REVIEWS: &[Review] = &[
    review(
        AUTHENTICATION,
        "selfsubjectreviews",
        "SelfSubjectReview",
        false,
        ReviewType::SelfSubject,
    ),
    review(
        AUTHENTICATION,
        "tokenreviews",
        "TokenReview",
        false,
        ReviewType::Token,
    ),
    review(
        AUTHORIZATION,
        "localsubjectaccessreviews",
        "LocalSubjectAccessReview",
        true,
        ReviewType::SubjectAccess,
    ),
    review(
        AUTHORIZATION,
        "selfsubjectaccessreviews",
        "SelfSubjectAccessReview",
        false,
        ReviewType::SelfAccess,
    ),
    review(
        AUTHORIZATION,
        "selfsubjectrulesreviews",
        "SelfSubjectRulesReview",
        false,
        ReviewType::Rules,
    ),
    review(
        AUTHORIZATION,
        "subjectaccessreviews",
        "SubjectAccessReview",
        false,
        ReviewType::SubjectAccess,
    ),
];

/// The reviews that every authenticated user may create, regardless of RBAC.
const PUBLIC_REVIEWS: [(&str, &[&str]); 2] = [
    ("authentication.k8s.io", &["selfsubjectreviews"]),
    (
        "authorization.k8s.io",
        &["selfsubjectaccessreviews", "selfsubjectrulesreviews"],
    ),
];
/// Discovery and health paths. Every authenticated user may read them, and they accept no writes.
const PUBLIC_PATHS: [&str; 10] = [
    "/api",
    "/api/*",
    "/apis",
    "/apis/*",
    "/healthz",
    "/livez",
    "/openapi",
    "/openapi/*",
    "/readyz",
    "/version",
];

/// Returns the token audiences in the spec of a request.
pub(crate) fn audiences(spec: &Value) -> Result<Vec<String>, Failure> {
    let parsed: Result<Option<Vec<String>>, _> = serde_json::from_value(spec["audiences"].clone());
    let parsed = parsed.map_err(|_| failure::invalid("spec.audiences: must be a list of strings"))?;
    Ok(parsed.unwrap_or_default())
}

/// kubectl 1.26 and 1.27 send `auth whoami` to these versions. Discovery does not list them.
const LEGACY_VERSIONS: [&str; 2] = ["authentication.k8s.io/v1alpha1", "authentication.k8s.io/v1beta1"];

pub(crate) fn find(api_version: &str, resource: &str) -> Option<&'static Review> {
    if LEGACY_VERSIONS.contains(&api_version) {
        return find(AUTHENTICATION, resource).filter(|review| review.review_type == ReviewType::SelfSubject);
    }
    let mut reviews = REVIEWS.iter();
    reviews.find(|review| review.api_version == api_version && review.resource == resource)
}

pub(crate) async fn serve(
    call: &RequestContext,
    review: &Review,
    namespace: &str,
    body: &Value,
    who: &WhoAmIResponse,
) -> Result<Response<Body>, Failure> {
    if review.namespaced == namespace.is_empty() {
        return Err(failure::path_not_found());
    }
    if matches!(call.format, ResponseFormat::Table(_)) {
        return Err(failure::not_acceptable(format!(
            "the resource {} does not support being converted to a Table",
            review.resource
        )));
    }
    let spec = &body["spec"];
    let status = match review.review_type {
        ReviewType::SelfSubject => {
            let user = UserInfo {
                username: who.name.clone(),
                uid: who.uid.clone(),
                groups: who.groups.clone(),
                extra: who.extra.clone(),
            };
            json!({ "userInfo": user.to_json() })
        }
        ReviewType::SelfAccess => review_access(call, review, spec, ("", Vec::new())).await?,
        ReviewType::SubjectAccess => {
            let requested = spec["resourceAttributes"]["namespace"]
                .as_str()
                .unwrap_or_default();
            if review.namespaced && requested != namespace {
                return Err(failure::bad_request(format!(
                    "spec.resourceAttributes.namespace must be {namespace}, as in the path, is `{requested}`"
                )));
            }
            let groups = spec["groups"].as_array().into_iter().flatten();
            let groups = groups.filter_map(|group| group.as_str().map(str::to_owned));
            let user = spec["user"].as_str().unwrap_or_default();
            let subject = (user, Vec::from_iter(groups));
            if subject.0.is_empty() && subject.1.is_empty() {
                return Err(review.invalid("spec.user", "user or groups are required"));
            }
            review_access(call, review, spec, subject).await?
        }
        ReviewType::Rules => review_rules(call, spec).await?,
        ReviewType::Token => review_token(call, spec).await?,
    };
    let requested_version = body["apiVersion"]
        .as_str()
        .filter(|version| LEGACY_VERSIONS.contains(version));
    let answered = json!({
        "kind": review.kind, "apiVersion": requested_version.unwrap_or(review.api_version), "metadata": { "creationTimestamp": null },
        "spec": spec, "status": status,
    });
    Ok(response::json(StatusCode::CREATED, &answered))
}

async fn review_access(
    call: &RequestContext,
    review: &Review,
    spec: &Value,
    (user, groups): (&str, Vec<String>),
) -> Result<Value, Failure> {
    let requested = &spec["resourceAttributes"];
    if !requested.is_object() {
        let path = &spec["nonResourceAttributes"];
        if !path.is_object() {
            return Err(review.invalid(
                "spec.resourceAttributes",
                "resourceAttributes or nonResourceAttributes are required",
            ));
        }
        return review_non_resource_access(call, path, user, groups).await;
    }
    let text = |name: &str| requested[name].as_str().unwrap_or_default().to_owned();
    let own = (user, groups.as_slice()) == ("", &[]);
    let for_all = |(group, resources): &(&str, &[&str])| {
        *group == text("group") && resources.contains(&text("resource").as_str())
    };
    if own && text("verb") == "create" && text("subresource").is_empty() && PUBLIC_REVIEWS.iter().any(for_all)
    {
        return Ok(json!({ "allowed": true, "reason": "every authenticated user may create this review" }));
    }
    let resource = match (text("resource"), text("subresource")) {
        (resource, part) if part.is_empty() => resource,
        (resource, part) => format!("{resource}/{part}"),
    };
    let request = ReviewAccessRequest {
        verb: text("verb"),
        group: text("group"),
        resource,
        namespace: text("namespace"),
        name: text("name"),
        user: user.to_owned(),
        groups,
    };
    let response = call
        .api()
        .review_access(call.grpc_request(request))
        .await?
        .into_inner();
    Ok(json!({ "allowed": response.allowed, "reason": response.reason }))
}

async fn review_non_resource_access(
    call: &RequestContext,
    requested: &Value,
    user: &str,
    groups: Vec<String>,
) -> Result<Value, Failure> {
    let text = |name: &str| requested[name].as_str().unwrap_or_default();
    let (verb, path) = (text("verb"), text("path"));
    if matches!(verb, "get" | "head") && matches_any_path(path, PUBLIC_PATHS) {
        return Ok(
            json!({ "allowed": true, "reason": "every authenticated user may read discovery and health paths" }),
        );
    }
    let request = ReviewRulesRequest {
        namespace: String::new(),
        user: user.to_owned(),
        groups,
    };
    let rules = call
        .api()
        .review_rules(call.grpc_request(request))
        .await?
        .into_inner()
        .rules;
    let allowed = rules.iter().any(|rule| {
        let paths = rule.non_resource_ur_ls.iter().map(String::as_str);
        rule.verbs.iter().any(|own| own == "*" || own == verb) && matches_any_path(path, paths)
    });
    let reason = if allowed {
        "a role allows it"
    } else {
        "no role allows it"
    };
    Ok(json!({ "allowed": allowed, "reason": reason }))
}

/// Returns whether a path is in the list. A trailing `*` matches any suffix.
fn matches_any_path<'a>(path: &str, paths: impl IntoIterator<Item = &'a str>) -> bool {
    paths.into_iter().any(|known| match known.strip_suffix('*') {
        Some(beginning) => path.starts_with(beginning),
        None => path.trim_end_matches('/') == known,
    })
}

/// Returns the caller's rules, as `kubectl auth can-i --list` shows them.
async fn review_rules(call: &RequestContext, spec: &Value) -> Result<Value, Failure> {
    let namespace = spec["namespace"].as_str().unwrap_or_default();
    if namespace.is_empty() {
        return Err(failure::bad_request(
            "spec.namespace is required: rules are evaluated for one namespace",
        ));
    }
    let request = ReviewRulesRequest {
        namespace: namespace.to_owned(),
        ..ReviewRulesRequest::default()
    };
    let response = call
        .api()
        .review_rules(call.grpc_request(request))
        .await?
        .into_inner();
    let for_all = PUBLIC_REVIEWS.map(
        |(group, resources)| json!({ "verbs": ["create"], "apiGroups": [group], "resources": resources }),
    );
    let resources = response
        .rules
        .iter()
        .filter(|rule| !rule.resources.is_empty())
        .map(resource_rule);
    let paths = response
        .rules
        .iter()
        .filter(|rule| !rule.non_resource_ur_ls.is_empty());
    let paths = paths.map(|rule| json!({ "verbs": rule.verbs, "nonResourceURLs": rule.non_resource_ur_ls }));
    Ok(json!({
        "resourceRules": resources.chain(for_all).collect::<Vec<_>>(),
        "nonResourceRules": paths.chain([json!({ "verbs": ["get"], "nonResourceURLs": PUBLIC_PATHS })]).collect::<Vec<_>>(),
        "incomplete": false,
    }))
}

fn resource_rule(rule: &PolicyRule) -> Value {
    let mut shown = json!({ "verbs": rule.verbs, "apiGroups": rule.api_groups, "resources": rule.resources });
    if !rule.resource_names.is_empty() {
        shown["resourceNames"] = json!(rule.resource_names);
    }
    shown
}

/// Serves a TokenReview, with which a service authenticates a ServiceAccount token.
async fn review_token(call: &RequestContext, spec: &Value) -> Result<Value, Failure> {
    let token = spec["token"].as_str().unwrap_or_default();
    if token.is_empty() {
        return Err(failure::bad_request("spec.token is required"));
    }
    let request = ReviewTokenRequest {
        token: token.to_owned(),
        audiences: audiences(spec)?,
    };
    let response = call
        .api()
        .review_token(call.grpc_request(request))
        .await?
        .into_inner();
    if !response.refused.is_empty() {
        return Ok(json!({ "user": {}, "error": response.refused }));
    }
    let mut user = json!({ "username": response.name, "uid": response.uid, "groups": response.groups });
    for (key, value) in response.extra {
        user["extra"][key] = json!([value]);
    }
    Ok(json!({ "authenticated": true, "audiences": response.audiences, "user": user }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_paths_include_their_subpaths() {
        for (path, known) in [
            ("/version", true),
            ("/version/", true),
            ("/apis/apps/v1", true),
            ("/logs", false),
            ("/metrics", false),
            ("", false),
        ] {
            assert_eq!(matches_any_path(path, PUBLIC_PATHS), known, "{path}");
        }
    }
}
