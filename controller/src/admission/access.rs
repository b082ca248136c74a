//! The RBAC permissions that each API call requires.
//!
//! | call | required permissions |
//! |---|---|
//! | Apply | `create` or `patch` on each object (`update` in mode REPLACE); `patch` on `pods/ephemeralcontainers` in mode DEBUG and on `pods/resize` in mode RESIZE; `update` on `namespaces/finalize` in mode FINALIZE; `delete` on pruned objects; for roles and bindings, every permission that they grant |
//! | Undo | `get`, and the permissions for applying the earlier revision |
//! | Get, Why, History | `get` |
//! | List, Watch | `list`, `watch`; for Secrets also `get`, because the response contains their values |
//! | Top | `list` on pods or nodes |
//! | Delete | `delete` on each object |
//! | Evict | `create` on `pods/eviction`, or `delete` on the pod |
//! | RecordEvent | `create` or `patch` on `events` in either API group; the caller must be a ServiceAccount |
//! | Scale | `get` on the object, and `update` or `patch` on its `scale` |
//! | SetSchedulable, Rollback | `patch` |
//! | Logs, Describe | `get` on `pods/log` |
//! | Exec | `create` on `pods/exec` or `pods/attach` |
//! | Inspect | `get` on the pod |
//! | ImportImage, ListImages | `create`, `list` on `images.bulkhead.io` |
//! | CreateToken, ListTokens, RevokeToken | `create` (the resource name is the token's role), `list`, `delete` on `tokens.bulkhead.io` |
//! | CreateServiceAccountToken | `create` on `serviceaccounts/token` |
//! | Members, RemoveMember | `list`, `delete` on `members.bulkhead.io` |
//! | Backup, Restore | all permissions, because a backup exposes all Secrets and a restore replaces all roles |
//! | IssueCertificate | `create` on `certificates.bulkhead.io`, and `impersonate` on the user and each group |
//! | RenewCertificate | none if the expiry stays the same; `renew` on `certificates.bulkhead.io` to extend it |
//! | RotateCa | all permissions, because the CA's key controls the whole cluster |
//! | RevokeCertificates, ListRevocations | `delete` (the resource name is the identity), `list` on `certificates.bulkhead.io` |
//! | ReviewAccess, ReviewRules | none for the caller itself; otherwise `create` on `subjectaccessreviews`, or `impersonate` on the user and each group |
//! | ReviewToken | `create` on `tokenreviews` |
//! | Version, WhoAmI | none |

use model::selector::Fields;
use model::{Kind, default, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Key, Operation};
use proto::v1::{Object, ObjectMeta, PolicyRule};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{
    ApplyItem, CreateServiceAccountTokenRequest, CreateTokenRequest, DeleteRequest, IssueCertificateRequest,
    PodRef, RollbackRequest, ScaleRequest, SetSchedulableRequest, open,
};
use state::State;
use state::rbac::defaults::{self, OWN_GROUP};
use state::rbac::{self, Access, Who};
use tonic::Status;

use super::request::answered;
use super::{keys, made_uid};

/// One authorization requirement of a call.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Need {
    /// The index of the request item that it concerns.
    pub(crate) item: usize,
    pub(crate) what: What,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum What {
    /// A permission.
    Right(Access),
    /// Granting permissions: the caller must hold all of them in this namespace, or have the permission in `or`.
    Give {
        namespace: String,
        /// None: the role does not exist, so its future rules are unknown.
        rules: Option<Vec<PolicyRule>>,
        /// `escalate` or `bind` on the role.
        or: Access,
    },
}

fn right(item: usize, access: Access) -> Need {
    let what = What::Right(access);
    Need { item, what }
}

fn one(access: Access) -> Vec<Need> {
    vec![right(0, access)]
}

/// A permission on a resource that only Bulkhead has.
fn own(verb: &str, resource: &str, name: &str) -> Access {
    Access {
        verb: verb.to_owned(),
        group: OWN_GROUP.to_owned(),
        resource: resource.to_owned(),
        namespace: String::new(),
        name: name.to_owned(),
    }
}

pub(crate) fn object(verb: &str, key: Option<&Key>) -> Result<Vec<Need>, Status> {
    let (kind, key) = keys::key(key)?;
    Ok(one(Access::to(verb, kind, &key.namespace, &key.name)))
}

/// The requirements of a list or a watch.
pub(crate) fn many(verb: &str, kind: &str, namespace: &str, fields: &str) -> Result<Vec<Need>, Status> {
    let kind = keys::kind(kind)?;
    // As in Kubernetes, selecting one object by name needs permission only for that object. An invalid selector is rejected later, with
    // its reason.
    let fields = Fields::parse(fields).unwrap_or_default();
    let name = fields.name().unwrap_or_default();
    let mut needs = one(Access::to(verb, kind, namespace, name));
    if kind == Kind::Secret {
        needs.push(right(0, Access::to("get", kind, namespace, name)));
    }
    Ok(needs)
}

/// The requirements of an apply before its roles and bindings are merged. `request` is the request ID.
pub(crate) fn apply(items: &[ApplyItem], request: &str, state: &State) -> Vec<Need> {
    let all: Vec<&Object> = items.iter().filter_map(|item| item.object.as_ref()).collect();
    let mut needs = writes(items, request, state);
    for (item, given) in items.iter().enumerate() {
        let object = given.object.as_ref().filter(|object| rbac::grants(object));
        if let Some((object, kind)) = object.and_then(|object| Some((object, object::try_kind(object)?))) {
            let what = give(&all, state, kind, &key_of(kind, object), object);
            needs.extend(what.map(|what| Need { item, what }));
        }
    }
    needs.sort_by_key(|need| need.item);
    needs
}

/// The permission to write each object. A retry of the request that created an object counts as a create again, as long as the state
/// remembers its reply.
pub(crate) fn writes(items: &[ApplyItem], request: &str, state: &State) -> Vec<Need> {
    let mut needs = Vec::with_capacity(items.len());
    for (item, given) in items.iter().enumerate() {
        let Some(object) = given.object.as_ref() else {
            continue;
        };
        let Some(kind) = object::try_kind(object) else {
            continue; // admission rejects an object without a kind
        };
        let key = key_of(kind, object);
        let made_before = || {
            !request.is_empty()
                && state.key_by_uid(&made_uid(request, item)).as_ref() == Some(&key)
                && answered(state, request).is_some()
        };
        let to = |verb| Access::to(verb, kind, &key.namespace, &key.name);
        // An unknown mode needs the permissions of an apply. Admission rejects it later.
        let mode = ApplyMode::parse(&given.mode).unwrap_or(ApplyMode::Apply);
        let subresource = match mode {
            ApplyMode::Status => Some(to("update").part("status")),
            ApplyMode::PatchStatus => Some(to("patch").part("status")),
            ApplyMode::Finalize => Some(to("update").part("finalize")),
            _ => None,
        };
        if let Some(access) = subresource {
            needs.push(right(item, access));
            continue;
        }
        let verb = match (mode, state.contains(&key)) {
            (_, false) | (ApplyMode::Create, _) => "create",
            (_, true) if made_before() => "create",
            (ApplyMode::Replace, true) => "update",
            (_, true) => "patch",
        };
        needs.push(right(
            item,
            match mode {
                ApplyMode::Debug => to(verb).part("ephemeralcontainers"),
                ApplyMode::Resize => to(verb).part("resize"),
                _ => to(verb),
            },
        ));
    }
    needs
}

/// The permissions that the merged roles and bindings of an apply grant. A manifest may omit the role of a binding or the rules of a role,
/// which then keep their stored values.
pub(crate) fn given(items: &[ApplyItem], operations: &[Operation], state: &State) -> Vec<Need> {
    let written = operations.iter().filter_map(|operation| {
        let object = match operation.operation.as_ref()? {
            Op::Put(put) => put.object.as_ref()?,
            Op::Apply(apply) => apply.object.as_ref()?,
            Op::Undo(undo) => undo.object.as_ref()?,
            _ => return None,
        };
        rbac::grants(object).then_some(object)
    });
    let written: Vec<&Object> = written.collect();
    let needs = written.iter().filter_map(|object| {
        let kind = object::try_kind(object)?;
        let key = key_of(kind, object);
        let is_it = |item: &ApplyItem| {
            let item = item.object.as_ref();
            item.is_some_and(|item| object::try_kind(item) == Some(kind) && key_of(kind, item) == key)
        };
        let what = give(&written, state, kind, &key, object)?;
        // A generated name matches no item.
        let item = items.iter().position(is_it).unwrap_or_default();
        Some(Need { item, what })
    });
    needs.collect()
}

/// Returns the key of an object, with the default namespace if the manifest has none.
fn key_of(kind: Kind, object: &Object) -> Key {
    let meta = object::meta(object);
    let namespace = match meta.namespace.as_str() {
        "" => default::NAMESPACE,
        namespace => namespace,
    };
    object::key_of(kind, namespace, &meta.name)
}

/// Returns the permissions that a role or binding would grant, considering the objects written with it. None: it grants nothing new.
fn give(with: &[&Object], state: &State, kind: Kind, key: &Key, object: &Object) -> Option<What> {
    let live = state.get(key);
    // The stored object has defaults, so compare with defaults.
    let mut object = object.clone();
    default::object(&mut object);
    if let Some(rules) = rbac::rules(&object) {
        return Some(What::Give {
            namespace: key.namespace.clone(),
            rules: Some(given_by_role(&object, rules, live.as_ref())?),
            or: Access::to("escalate", kind, &key.namespace, &key.name),
        });
    }
    let (role, subjects) = rbac::binding(&object)?; // validation rejects a binding without a role
    let before = live.as_ref().and_then(rbac::binding);
    let same_role = |other: &proto::v1::RoleRef| other.kind == role.kind && other.name == role.name;
    if before.is_some_and(|(other, before)| same_role(other) && before == subjects) {
        return None;
    }
    let role_kind = match role.kind.as_str() {
        "Role" => Kind::Role,
        _ => Kind::ClusterRole,
    };
    let role_key = object::key_of(role_kind, &key.namespace, &role.name);
    // The same request may also write the role.
    let coming = with
        .iter()
        .find(|other| object::try_kind(other) == Some(role_kind) && key_of(role_kind, other) == role_key);
    // An aggregated ClusterRole keeps its aggregated rules, whatever the request contains.
    let rules = match coming.filter(|role| rbac::aggregation_rule(role).is_none()) {
        Some(role) => rbac::rules(role),
        None => rbac::rules_of(state, &key.namespace, role),
    };
    let rules = rules.map(<[_]>::to_vec);
    Some(What::Give {
        namespace: key.namespace.clone(),
        rules,
        or: Access::to("bind", role_kind, &key.namespace, &role.name),
    })
}

/// Returns the rules that a change of a role grants to its subjects, or to those of a role that aggregates it. None: it grants nothing new.
fn given_by_role(role: &Object, rules: &[PolicyRule], live: Option<&Object>) -> Option<Vec<PolicyRule>> {
    let before = live.and_then(rbac::rules);
    let gathers = rbac::aggregation_rule(role);
    if gathers.is_some() && live.and_then(rbac::aggregation_rule) != gathers {
        return Some(defaults::everything()); // as in Kubernetes: aggregation can add any rule
    }
    // The rules in the manifest of an aggregated role are not written.
    let rules: &[PolicyRule] = if gathers.is_some() { &[] } else { rules };
    let labels = |role: &Object| object::meta(role).labels.clone();
    let selected = object::try_kind(role) == Some(Kind::ClusterRole);
    let relabelled = selected && live.is_some_and(|live| labels(live) != labels(role));
    match before {
        Some(before) if before == rules && !relabelled => None,
        // A manifest with only labels leaves the rules unchanged.
        Some(before) if relabelled && rules.is_empty() => Some(before.to_vec()),
        _ => Some(rules.to_vec()),
    }
}

/// Returns whether the call only renews Leases. Leader election does that every few seconds, which would flood the audit log.
pub(crate) fn renews(needs: &[Need]) -> bool {
    let (group, resource) = (Kind::Lease.group(), Kind::Lease.plural());
    let mut needs = needs.iter().peekable();
    needs.peek().is_some()
        && needs.all(|need| {
            let What::Right(access) = &need.what else {
                return false;
            };
            let is_lease = access.group == group && access.resource == resource;
            is_lease && matches!(access.verb.as_str(), "update" | "patch")
        })
}

pub(crate) fn delete(request: &DeleteRequest) -> Vec<Need> {
    let targets = request.targets.iter().enumerate();
    let needs = targets.filter_map(|(item, target)| {
        let (kind, key) = keys::key(target.key.as_ref()).ok()?; // admission rejects an invalid key
        Some(right(item, Access::to("delete", kind, &key.namespace, &key.name)))
    });
    needs.collect()
}

pub(crate) fn deletes<'a>(objects: impl Iterator<Item = &'a Object>) -> Vec<Need> {
    let needs = objects.filter_map(|object| {
        let kind = object::try_kind(object)?;
        let key = key_of(kind, object);
        Some(right(0, Access::to("delete", kind, &key.namespace, &key.name)))
    });
    needs.collect()
}

/// The permission to delete a pod also allows the weaker eviction.
pub(crate) fn evict(state: &State, who: &Who, pod: Option<&Key>) -> Result<Vec<Need>, Status> {
    let (kind, key) = keys::key(pod)?;
    let to = |verb| Access::to(verb, kind, &key.namespace, &key.name);
    Ok(one(match rbac::allows(state, who, &to("delete")) {
        Some(_) => to("delete"),
        None => to("create").part("eviction"),
    }))
}

/// Kubernetes serves Events in two API groups, and a role names only the group that its client writes to.
pub(crate) fn event(state: &State, who: &Who, verb: &str, event: &ObjectMeta) -> Vec<Need> {
    let older = Access::to(verb, Kind::Event, &event.namespace, &event.name);
    let newer = Access {
        group: "events.k8s.io".to_owned(),
        ..older.clone()
    };
    one(match rbac::allows(state, who, &newer) {
        Some(_) => newer,
        None => older,
    })
}

/// `kubectl scale` patches and autoscalers update. Both have the same effect, so either verb is sufficient.
pub(crate) fn scale(state: &State, who: &Who, request: &ScaleRequest) -> Result<Vec<Need>, Status> {
    let (kind, key) = keys::key(request.key.as_ref())?;
    let to = |verb| Access::to(verb, kind, &key.namespace, &key.name);
    let change = match rbac::allows(state, who, &to("patch").part("scale")) {
        Some(_) => to("patch"),
        None => to("update"),
    };
    Ok(vec![right(0, to("get")), right(0, change.part("scale"))])
}

pub(crate) fn set_schedulable(request: &SetSchedulableRequest) -> Vec<Need> {
    let nodes = request.nodes.iter().enumerate();
    let needs = nodes.map(|(item, name)| right(item, Access::to("patch", Kind::Node, "", name)));
    needs.collect()
}

pub(crate) fn rollback(request: &RollbackRequest) -> Result<Vec<Need>, Status> {
    object("patch", request.key.as_ref())
}

/// The permission for a call that a pod's node executes.
fn pod(call: &open::Call, namespace: &str, name: &str) -> Access {
    let to = |verb| Access::to(verb, Kind::Pod, namespace, name);
    match call {
        open::Call::Exec(start) if start.attach => to("create").part("attach"),
        open::Call::Exec(_) => to("create").part("exec"),
        open::Call::PortForward(_) => to("create").part("portforward"),
        open::Call::Inspect(_) => to("get"),
        open::Call::Logs(_) | open::Call::Describe(_) => to("get").part("log"),
        open::Call::ImportImage(_) => own("create", "images", ""),
        open::Call::ListImages(_) => own("list", "images", ""),
    }
}

pub(crate) fn of_pod(call: &open::Call, reference: Option<&PodRef>) -> Result<Vec<Need>, Status> {
    let reference =
        reference.ok_or_else(|| Status::invalid_argument("the request does not specify a pod"))?;
    let key = object::key_of(Kind::Pod, &reference.namespace, &reference.name);
    let (_, key) = keys::key(Some(&key))?;
    Ok(one(pod(call, &key.namespace, &key.name)))
}

/// The permission for a call that another member forwards. None: the pod does not exist.
pub(crate) fn passed_on(state: &State, call: &open::Call, pod_uid: &str) -> Option<Access> {
    if matches!(call, open::Call::ImportImage(_) | open::Call::ListImages(_)) {
        return Some(pod(call, "", ""));
    }
    let key = state.key_by_uid(pod_uid)?;
    (key.kind == Kind::Pod.as_str()).then(|| pod(call, &key.namespace, &key.name))
}

pub(crate) fn images(verb: &str) -> Vec<Need> {
    one(own(verb, "images", ""))
}

pub(crate) fn create_token(request: &CreateTokenRequest) -> Vec<Need> {
    one(own("create", "tokens", &request.role))
}

pub(crate) fn tokens(verb: &str, id: &str) -> Vec<Need> {
    one(own(verb, "tokens", id))
}

pub(crate) fn account_token(request: &CreateServiceAccountTokenRequest) -> Result<Vec<Need>, Status> {
    let (_, key) = keys::key(Some(&account_key(request)))?;
    let account = Access::to("create", Kind::ServiceAccount, &key.namespace, &key.name);
    Ok(one(account.part("token")))
}

/// Returns the key of the ServiceAccount in a token request.
pub(crate) fn account_key(request: &CreateServiceAccountTokenRequest) -> Key {
    object::key_of(Kind::ServiceAccount, &request.namespace, &request.name)
}

pub(crate) fn members(verb: &str, name: &str) -> Vec<Need> {
    one(own(verb, "members", name))
}

/// The permission that only administrators have.
pub(crate) fn everything() -> Vec<Need> {
    one(Access::everything())
}

pub(crate) fn issue(request: &IssueCertificateRequest) -> Vec<Need> {
    let mut needs = one(own("create", "certificates", &request.name));
    needs.extend(impersonate(&request.name, &request.groups));
    needs
}

pub(crate) fn certificates(verb: &str, identity: &str) -> Vec<Need> {
    one(certificate(verb, identity))
}

/// A permission on the certificates of a user.
pub(crate) fn certificate(verb: &str, identity: &str) -> Access {
    own(verb, "certificates", identity)
}

/// The requirements of an access review for this user and these groups; if both are empty, the review is about the caller. The caller needs
/// Kubernetes' permission to create the review, or the permission to impersonate the subject.
pub(crate) fn review(
    state: &State,
    who: &Who,
    (user, groups): (&str, &[String]),
    namespace: &str,
) -> Vec<Need> {
    if user.is_empty() && groups.is_empty() {
        return Vec::new();
    }
    let anywhere = of_reviews("authorization.k8s.io", "subjectaccessreviews", "");
    let there = of_reviews("authorization.k8s.io", "localsubjectaccessreviews", namespace);
    let mut rights = [anywhere, there].into_iter();
    match rights.find(|access| rbac::allows(state, who, access).is_some()) {
        Some(access) => one(access),
        None => impersonate(user, groups),
    }
}

pub(crate) fn review_token() -> Vec<Need> {
    one(of_reviews("authentication.k8s.io", "tokenreviews", ""))
}

fn of_reviews(group: &str, resource: &str, namespace: &str) -> Access {
    Access {
        verb: "create".to_owned(),
        group: group.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        name: String::new(),
    }
}

/// As in Kubernetes, users and groups are resources whose only verb is `impersonate`.
pub(crate) fn impersonate(user: &str, groups: &[String]) -> Vec<Need> {
    let to = |resource: &str, namespace: &str, name: &str| {
        right(
            0,
            Access {
                verb: "impersonate".to_owned(),
                group: String::new(),
                resource: resource.to_owned(),
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            },
        )
    };
    let mut needs = match rbac::account_of(user) {
        Some((namespace, name)) => vec![to("serviceaccounts", namespace, name)],
        None => vec![to("users", "", user)],
    };
    needs.extend(groups.iter().map(|group| to("groups", "", group)));
    needs
}
