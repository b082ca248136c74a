//! The RBAC permissions that API calls require. The table in `api::handlers` assigns them to the calls.
//!
//! A call that serves a request to the Kubernetes API needs the permission of that request instead: see [`for_kubernetes_request`].

mod apply;
mod kubernetes;

use admission::keys;
use model::selector::Fields;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{Object, ObjectMeta, PolicyRule};
use rpc::v1::{
    CreateServiceAccountTokenRequest, DeleteRequest, IssueCertificateRequest, PodRef, ScaleRequest,
    SetSchedulableRequest, open,
};
use state::State;
use state::rbac::defaults::BULKHEAD_GROUP;
use state::rbac::{self, Access, RbacUser};
use tonic::Status;

pub(crate) use apply::for_writes;
pub use apply::{for_apply, for_granted_permissions};
pub use kubernetes::for_kubernetes_request;

/// One authorization requirement of a call.
#[derive(Clone, Debug, PartialEq)]
pub struct Requirement {
    /// The index of the request item that it concerns.
    pub item: usize,
    /// The condition that the user must meet.
    pub kind: RequirementKind,
}

/// The conditions that RBAC can evaluate.
#[derive(Clone, Debug, PartialEq)]
pub enum RequirementKind {
    /// A permission.
    Permission(Access),
    /// Granting permissions: the caller must hold all of them in this namespace, or have the permission in `or`.
    Grant {
        /// Empty for the whole cluster.
        namespace: String,
        /// None: the role does not exist, so its future rules are unknown.
        rules: Option<Vec<PolicyRule>>,
        /// `escalate` or `bind` on the role.
        or: Access,
    },
}

pub(crate) fn require(item: usize, access: Access) -> Requirement {
    let what = RequirementKind::Permission(access);
    Requirement { item, kind: what }
}

fn require_one(access: Access) -> Vec<Requirement> {
    vec![require(0, access)]
}

/// A permission on a resource that is not a stored kind.
fn resource_access(verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> Access {
    Access {
        verb: verb.to_owned(),
        group: group.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

/// A permission on a resource that only Bulkhead has.
fn bulkhead_access(verb: &str, resource: &str, name: &str) -> Access {
    resource_access(verb, BULKHEAD_GROUP, resource, "", name)
}

fn review_access(group: &str, resource: &str, namespace: &str) -> Access {
    resource_access("create", group, resource, namespace, "")
}

/// The requirements of a call on one object.
pub fn for_object(verb: &str, key: Option<&Key>) -> Result<Vec<Requirement>, Status> {
    let (kind, key) = keys::parse_key(key)?;
    Ok(require_one(Access::for_object(
        verb,
        kind,
        &key.namespace,
        &key.name,
    )))
}

/// The requirements of a list or a watch.
pub fn for_collection(
    verb: &str,
    kind: &str,
    namespace: &str,
    fields: &str,
) -> Result<Vec<Requirement>, Status> {
    let kind = keys::parse_kind(kind)?;
    // As in Kubernetes, selecting one object by name needs permission only for that object. An invalid selector is rejected later, with
    // its reason.
    let fields = Fields::parse(fields).unwrap_or_default();
    let name = fields.name().unwrap_or_default();
    Ok(require_one(Access::for_object(verb, kind, namespace, name)))
}

/// Returns whether the call only renews Leases. Leader election does that every few seconds, which would flood the audit log.
pub fn only_renews_leases(needs: &[Requirement]) -> bool {
    let (group, resource) = (Kind::Lease.group(), Kind::Lease.plural());
    let mut needs = needs.iter().peekable();
    needs.peek().is_some()
        && needs.all(|need| {
            let RequirementKind::Permission(access) = &need.kind else {
                return false;
            };
            let is_lease = access.group == group && access.resource == resource;
            is_lease && matches!(access.verb.as_str(), "update" | "patch")
        })
}

/// A deletion needs `delete` on each target.
pub fn for_delete(request: &DeleteRequest) -> Vec<Requirement> {
    let targets = request.targets.iter().enumerate();
    let needs = targets.filter_map(|(item, target)| {
        let (kind, key) = keys::parse_key(target.key.as_ref()).ok()?; // admission rejects an invalid key
        Some(require(
            item,
            Access::for_object("delete", kind, &key.namespace, &key.name),
        ))
    });
    needs.collect()
}

pub(crate) fn for_pruned_objects<'a>(objects: impl Iterator<Item = &'a Object>) -> Vec<Requirement> {
    let needs = objects.filter_map(|object| {
        let kind = object::try_kind(object)?;
        let key = apply::defaulted_key(kind, object);
        Some(require(
            0,
            Access::for_object("delete", kind, &key.namespace, &key.name),
        ))
    });
    needs.collect()
}

/// The requirements of binding a pod to a node.
pub fn for_bind(pod: Option<&Key>) -> Result<Vec<Requirement>, Status> {
    let (kind, key) = keys::parse_key(pod)?;
    let access = Access::for_object("create", kind, &key.namespace, &key.name);
    Ok(require_one(access.subresource("binding")))
}

/// The requirements of an eviction. The permission to delete a pod also allows evicting it, which is the weaker operation.
pub fn for_evict(state: &State, who: &RbacUser, pod: Option<&Key>) -> Result<Vec<Requirement>, Status> {
    let (kind, key) = keys::parse_key(pod)?;
    let to = |verb| Access::for_object(verb, kind, &key.namespace, &key.name);
    Ok(require_one(match rbac::authorize(state, who, &to("delete")) {
        Some(_) => to("delete"),
        None => to("create").subresource("eviction"),
    }))
}

/// The requirements for writing an Event. Either of Kubernetes' two API groups for Events is sufficient, because a role names only the
/// group that its client writes to.
pub fn for_event(state: &State, who: &RbacUser, verb: &str, event: &ObjectMeta) -> Vec<Requirement> {
    let older = Access::for_object(verb, Kind::Event, &event.namespace, &event.name);
    let newer = Access {
        group: "events.k8s.io".to_owned(),
        ..older.clone()
    };
    require_one(match rbac::authorize(state, who, &newer) {
        Some(_) => newer,
        None => older,
    })
}

/// The requirements of a scale call. `kubectl scale` uses the verb `patch` and autoscalers use `update`. Both have the same effect, so
/// either verb is sufficient.
pub fn for_scale(state: &State, who: &RbacUser, request: &ScaleRequest) -> Result<Vec<Requirement>, Status> {
    let (kind, key) = keys::parse_key(request.key.as_ref())?;
    let to = |verb| Access::for_object(verb, kind, &key.namespace, &key.name);
    let change = match rbac::authorize(state, who, &to("patch").subresource("scale")) {
        Some(_) => to("patch"),
        None => to("update"),
    };
    Ok(vec![
        require(0, to("get")),
        require(0, change.subresource("scale")),
    ])
}

/// A cordon needs `patch` on each node.
pub fn for_set_schedulable(request: &SetSchedulableRequest) -> Vec<Requirement> {
    let nodes = request.nodes.iter().enumerate();
    let needs = nodes.map(|(item, name)| require(item, Access::for_object("patch", Kind::Node, "", name)));
    needs.collect()
}

/// The logs of a rollout need `get` on the workload, and on `pods/log` in its namespace.
pub fn for_rollout_logs(key: Option<&Key>) -> Result<Vec<Requirement>, Status> {
    let (kind, key) = keys::parse_key(key)?;
    let workload = Access::for_object("get", kind, &key.namespace, &key.name);
    let logs = Access::for_object("get", Kind::Pod, &key.namespace, "").subresource("log");
    Ok(vec![require(0, workload), require(0, logs)])
}

/// Request metrics need `get` on the Ingress or route; without a name, `list`.
pub fn for_route_metrics(request: &rpc::v1::RouteMetricsRequest) -> Result<Vec<Requirement>, Status> {
    if !matches!(request.kind.as_str(), "Ingress" | "HTTPRoute" | "GRPCRoute") {
        return Err(Status::invalid_argument(
            "only Ingress, HTTPRoute and GRPCRoute have request metrics",
        ));
    }
    if request.namespace.is_empty() && !request.name.is_empty() {
        return Err(Status::invalid_argument("a name needs a namespace"));
    }
    Ok(require_one(route_metrics_access(request)))
}

fn route_metrics_access(request: &rpc::v1::RouteMetricsRequest) -> Access {
    let verb = if request.name.is_empty() { "list" } else { "get" };
    let mut access = Access::for_object(verb, Kind::Ingress, &request.namespace, &request.name);
    if request.kind != Kind::Ingress.as_str() {
        "gateway.networking.k8s.io".clone_into(&mut access.group);
        access.resource = format!("{}s", request.kind.to_ascii_lowercase());
    }
    access
}

/// The permission for a call that a pod's node executes.
fn node_call_access(call: &open::Call, namespace: &str, name: &str) -> Access {
    let to = |verb| Access::for_object(verb, Kind::Pod, namespace, name);
    match call {
        open::Call::Exec(start) if start.attach => to("create").subresource("attach"),
        open::Call::Exec(_) => to("create").subresource("exec"),
        open::Call::PortForward(_) => to("create").subresource("portforward"),
        open::Call::Dial(_) => to("get").subresource("proxy"),
        open::Call::Scrape(scrape) => {
            Access::for_object("get", Kind::Node, "", &scrape.node).subresource("proxy")
        }
        open::Call::Diagnose(request) if request.with_output => to("get").subresource("log"),
        open::Call::Inspect(_) | open::Call::UsageHistory(_) | open::Call::Diagnose(_) => to("get"),
        open::Call::Logs(_) | open::Call::Describe(_) => to("get").subresource("log"),
        open::Call::ImportImage(_) => bulkhead_access("create", "images", ""),
        open::Call::ListImages(_) => bulkhead_access("list", "images", ""),
        open::Call::RouteMetrics(request) => route_metrics_access(request),
        open::Call::SendVolume(_) | open::Call::ReceiveVolume(_) => {
            Access::for_object("update", Kind::PersistentVolume, "", "")
        }
        open::Call::ImportVolume(volume) => {
            let (namespace, claim) = volume.claim.split_once('/').unwrap_or_default();
            Access::for_object("update", Kind::PersistentVolumeClaim, namespace, claim)
        }
        // Only the leader sends this call, as an administrator.
        open::Call::CanaryTraffic(_) => bulkhead_access("*", "*", ""),
        open::Call::BackupJob(_) => Access::everything(),
    }
}

/// The requirements of a call that a pod's node executes.
pub fn for_pod_call(call: &open::Call, reference: Option<&PodRef>) -> Result<Vec<Requirement>, Status> {
    let reference =
        reference.ok_or_else(|| Status::invalid_argument("the request does not specify a pod"))?;
    let key = object::make_key(Kind::Pod, &reference.namespace, &reference.name);
    let (_, key) = keys::parse_key(Some(&key))?;
    Ok(require_one(node_call_access(call, &key.namespace, &key.name)))
}

/// The permission for a call that another member forwards. None: the pod does not exist.
pub fn forwarded_call_access(state: &State, call: &open::Call, pod_uid: &str) -> Option<Access> {
    if matches!(
        call,
        open::Call::ImportImage(_)
            | open::Call::ListImages(_)
            | open::Call::SendVolume(_)
            | open::Call::ReceiveVolume(_)
            | open::Call::ImportVolume(_)
            | open::Call::Scrape(_)
            | open::Call::RouteMetrics(_)
            | open::Call::BackupJob(_)
    ) {
        return Some(node_call_access(call, "", ""));
    }
    let key = state.key_by_uid(pod_uid)?;
    (key.kind == Kind::Pod.as_str()).then(|| node_call_access(call, &key.namespace, &key.name))
}

/// Writing to a claim's volume otherwise takes a pod, so an import needs the permission to create one.
pub fn for_volume_import(namespace: &str, claim: &str) -> Result<Vec<Requirement>, Status> {
    let key = object::make_key(Kind::PersistentVolumeClaim, namespace, claim);
    let (kind, key) = keys::parse_key(Some(&key))?;
    Ok(vec![
        require(0, Access::for_object("update", kind, &key.namespace, &key.name)),
        require(0, Access::for_object("create", Kind::Pod, &key.namespace, "")),
    ])
}

/// A ServiceAccount token needs `create` on `serviceaccounts/token`.
pub fn for_account_token(request: &CreateServiceAccountTokenRequest) -> Result<Vec<Requirement>, Status> {
    let (_, key) = keys::parse_key(Some(&account_key(request)))?;
    let account = Access::for_object("create", Kind::ServiceAccount, &key.namespace, &key.name);
    Ok(require_one(account.subresource("token")))
}

/// Returns the key of the ServiceAccount in a token request.
pub fn account_key(request: &CreateServiceAccountTokenRequest) -> Key {
    object::make_key(Kind::ServiceAccount, &request.namespace, &request.name)
}

/// The requirements of a call on a resource of the API group `bulkhead.io`.
pub fn for_bulkhead_resource(verb: &str, resource: &str, name: &str) -> Vec<Requirement> {
    require_one(bulkhead_access(verb, resource, name))
}

/// The permission that only administrators have.
pub fn all_permissions() -> Vec<Requirement> {
    require_one(Access::everything())
}

/// A certificate needs `create` on `certificates.bulkhead.io`, and `impersonate` on its user and each group.
pub fn for_issue_certificate(request: &IssueCertificateRequest) -> Vec<Requirement> {
    let mut needs = require_one(bulkhead_access("create", "certificates", &request.name));
    needs.extend(for_impersonation(&request.name, &request.groups));
    needs
}

/// A permission on the certificates of a user.
pub fn certificate_access(verb: &str, identity: &str) -> Access {
    bulkhead_access(verb, "certificates", identity)
}

/// The requirements of an access review for this user and these groups; if both are empty, the review is about the caller. The caller needs
/// Kubernetes' permission to create the review, or the permission to impersonate the subject.
pub fn for_access_review(
    state: &State,
    who: &RbacUser,
    (user, groups): (&str, &[String]),
    namespace: &str,
) -> Vec<Requirement> {
    if user.is_empty() && groups.is_empty() {
        return Vec::new();
    }
    let anywhere = review_access("authorization.k8s.io", "subjectaccessreviews", "");
    let there = review_access("authorization.k8s.io", "localsubjectaccessreviews", namespace);
    // A local review is always about one namespace.
    let mut rights = std::iter::once(anywhere).chain((!namespace.is_empty()).then_some(there));
    match rights.find(|access| rbac::authorize(state, who, access).is_some()) {
        Some(access) => require_one(access),
        None => for_impersonation(user, groups),
    }
}

/// A token review needs `create` on `tokenreviews`.
pub fn for_token_review() -> Vec<Requirement> {
    require_one(review_access("authentication.k8s.io", "tokenreviews", ""))
}

/// The requirement for giving an impersonated user this uid.
pub fn for_impersonated_uid(uid: &str) -> Requirement {
    let access = resource_access("impersonate", "authentication.k8s.io", "uids", "", uid);
    require(0, access)
}

/// The requirements for impersonating a user and groups. As in Kubernetes, users and groups are resources whose only verb is `impersonate`.
pub fn for_impersonation(user: &str, groups: &[String]) -> Vec<Requirement> {
    let to = |resource: &str, namespace: &str, name: &str| {
        require(0, resource_access("impersonate", "", resource, namespace, name))
    };
    let mut needs = match rbac::parse_account_user(user) {
        Some((namespace, name)) => vec![to("serviceaccounts", namespace, name)],
        None => vec![to("users", "", user)],
    };
    needs.extend(groups.iter().map(|group| to("groups", "", group)));
    needs
}
