//! The permissions that an apply requires: those to write its objects, and those that its roles and bindings grant.

use admission::derive_uid;
use admission::request::stored_reply;
use model::{Kind, crd, default, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Key, Operation};
use proto::v1::{Object, PolicyRule};
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;
use state::State;
use state::rbac::{self, Access, defaults};

use super::{Requirement, RequirementKind, require};

/// The requirements of an apply before its roles and bindings are merged. `request` is the request ID.
pub fn for_apply(items: &[ApplyItem], request: &str, state: &State) -> Vec<Requirement> {
    let all: Vec<&Object> = items.iter().filter_map(|item| item.object.as_ref()).collect();
    let mut needs = for_writes(items, request, state);
    for (item, given) in items.iter().enumerate() {
        let object = given
            .object
            .as_ref()
            .filter(|object| rbac::grants_permissions(object));
        if let Some((object, kind)) = object.and_then(|object| Some((object, object::try_kind(object)?))) {
            let what = grant_requirement(&all, state, kind, &defaulted_key(kind, object), object);
            needs.extend(what.map(|what| Requirement { item, kind: what }));
        }
    }
    needs.sort_by_key(|need| need.item);
    needs
}

/// The permission to write each object. A retry of the request that created an object counts as a create again, as long as the state
/// remembers its reply.
pub(crate) fn for_writes(items: &[ApplyItem], request: &str, state: &State) -> Vec<Requirement> {
    let mut needs = Vec::with_capacity(items.len());
    for (item, given) in items.iter().enumerate() {
        let Some(object) = given.object.as_ref() else {
            continue;
        };
        let Some(kind) = object::try_kind(object) else {
            continue; // admission rejects an object without a kind
        };
        let key = defaulted_key(kind, object);
        let is_retried_create = || {
            !request.is_empty()
                && state.key_by_uid(&derive_uid(request, item)).as_ref() == Some(&key)
                && stored_reply(state, request).is_some()
        };
        let to = |verb| Access::for_object(verb, kind, &key.namespace, &key.name);
        // An unknown mode needs the permissions of an apply. Admission rejects it later.
        let mode = ApplyMode::parse(&given.mode).unwrap_or(ApplyMode::Apply);
        let subresource = match mode {
            ApplyMode::Status => Some(to("update").subresource("status")),
            ApplyMode::PatchStatus => Some(to("patch").subresource("status")),
            ApplyMode::Approval => Some(to("update").subresource("approval")),
            ApplyMode::PatchApproval => Some(to("patch").subresource("approval")),
            ApplyMode::Finalize => Some(to("update").subresource("finalize")),
            _ => None,
        };
        if let Some(access) = subresource {
            needs.push(require(item, access));
            continue;
        }
        let verb = match (mode, state.contains(&key)) {
            (_, false) | (ApplyMode::Create, _) => "create",
            (_, true) if is_retried_create() => "create",
            (ApplyMode::Replace, true) => "update",
            (_, true) => "patch",
        };
        needs.push(require(
            item,
            match mode {
                ApplyMode::Debug => to(verb).subresource("ephemeralcontainers"),
                ApplyMode::Resize => to(verb).subresource("resize"),
                ApplyMode::Replace | ApplyMode::Patch if given.scale => to(verb).subresource("scale"),
                _ => to(verb),
            },
        ));
    }
    needs
}

/// The permissions that the merged roles and bindings of an apply grant. A manifest may omit the role of a binding or the rules of a role,
/// which then keep their stored values.
pub fn for_granted_permissions(
    items: &[ApplyItem],
    operations: &[Operation],
    state: &State,
) -> Vec<Requirement> {
    let written = operations.iter().filter_map(|operation| {
        let object = match operation.operation.as_ref()? {
            Op::Put(put) => put.object.as_ref()?,
            Op::Apply(apply) => apply.object.as_ref()?,
            Op::Undo(undo) => undo.object.as_ref()?,
            _ => return None,
        };
        rbac::grants_permissions(object).then_some(object)
    });
    let written: Vec<&Object> = written.collect();
    let needs = written.iter().filter_map(|object| {
        let kind = object::try_kind(object)?;
        let key = defaulted_key(kind, object);
        let is_it = |item: &ApplyItem| {
            let item = item.object.as_ref();
            item.is_some_and(|item| object::try_kind(item) == Some(kind) && defaulted_key(kind, item) == key)
        };
        let what = grant_requirement(&written, state, kind, &key, object)?;
        // A generated name matches no item.
        let item = items.iter().position(is_it).unwrap_or_default();
        Some(Requirement { item, kind: what })
    });
    needs.collect()
}

/// Returns the key of an object, with the default namespace if the manifest has none.
pub(super) fn defaulted_key(kind: Kind, object: &Object) -> Key {
    let meta = object::meta(object);
    let namespace = match meta.namespace.as_str() {
        "" => default::NAMESPACE,
        namespace => namespace,
    };
    // The CRD, which selects the RBAC resource, is a part of the name.
    if kind.is_custom() && meta.name.is_empty() {
        let (definition, _) = crd::split_name(&meta.generate_name);
        return object::make_key(kind, namespace, &crd::name(definition, ""));
    }
    object::make_key(kind, namespace, &meta.name)
}

/// Returns the permissions that a role or binding would grant, considering the objects written with it. None: it grants nothing new.
fn grant_requirement(
    with: &[&Object],
    state: &State,
    kind: Kind,
    key: &Key,
    object: &Object,
) -> Option<RequirementKind> {
    let live = state.get(key);
    // The stored object has defaults, so compare with defaults.
    let mut object = object.clone();
    default::apply_defaults(&mut object);
    if let Some(rules) = rbac::rules(&object) {
        return Some(RequirementKind::Grant {
            namespace: key.namespace.clone(),
            rules: Some(newly_granted_rules(&object, rules, live.as_ref())?),
            or: Access::for_object("escalate", kind, &key.namespace, &key.name),
        });
    }
    let (role, subjects) = rbac::binding_parts(&object)?; // validation rejects a binding without a role
    let before = live.as_ref().and_then(rbac::binding_parts);
    let same_role = |other: &proto::v1::RoleRef| other.kind == role.kind && other.name == role.name;
    if before.is_some_and(|(other, before)| same_role(other) && before == subjects) {
        return None;
    }
    let role_kind = match role.kind.as_str() {
        "Role" => Kind::Role,
        _ => Kind::ClusterRole,
    };
    let role_key = object::make_key(role_kind, &key.namespace, &role.name);
    // The same request may also write the role.
    let coming = with.iter().find(|other| {
        object::try_kind(other) == Some(role_kind) && defaulted_key(role_kind, other) == role_key
    });
    // An aggregated ClusterRole keeps its aggregated rules, whatever the request contains.
    let rules = match coming.filter(|role| rbac::aggregation_rule(role).is_none()) {
        Some(role) => rbac::rules(role),
        None => rbac::resolve_role_rules(state, &key.namespace, role),
    };
    let rules = rules.map(<[_]>::to_vec);
    Some(RequirementKind::Grant {
        namespace: key.namespace.clone(),
        rules,
        or: Access::for_object("bind", role_kind, &key.namespace, &role.name),
    })
}

/// Returns the rules that a change of a role grants to its subjects, or to those of a role that aggregates it. None: it grants nothing new.
fn newly_granted_rules(
    role: &Object,
    rules: &[PolicyRule],
    live: Option<&Object>,
) -> Option<Vec<PolicyRule>> {
    let before = live.and_then(rbac::rules);
    let aggregation_rule = rbac::aggregation_rule(role);
    if aggregation_rule.is_some() && live.and_then(rbac::aggregation_rule) != aggregation_rule {
        return Some(defaults::allow_all_rules()); // as in Kubernetes: aggregation can add any rule
    }
    // The rules in the manifest of an aggregated role are not written.
    let rules: &[PolicyRule] = if aggregation_rule.is_some() { &[] } else { rules };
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
