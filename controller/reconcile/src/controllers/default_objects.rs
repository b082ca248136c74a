//! Creates and updates the objects that every cluster has: namespaces, roles and classes. It also refreshes aggregated ClusterRoles.

use model::kinds::storage_class;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Precondition, Put};
use proto::v1::object::Object as Any;
use proto::v1::{ClusterRole, Object, PolicyRule};
use state::State;
use state::identity;
use state::key::ObjectKey;
use state::kinds::namespaces;
use state::rbac::aggregate::{aggregated_rules, is_outdated};
use state::rbac::defaults::{self, AUTOUPDATE};
use state::rbac::rules;
use state::record::Record;
use state::schema_level;

use super::{ReconcileContext, ReconcileResult, Step, expect_absent, expect_version};

/// The schema level that introduced these kinds.
const LEVEL: u32 = 3;

/// Returns the keys of all default objects, whether they exist or not.
pub(crate) fn keys(state: &State) -> impl Iterator<Item = ObjectKey> {
    let namespaces = namespaces::system_namespaces(state.level()).iter();
    let namespaces = namespaces.map(|name| ObjectKey::new(Kind::Namespace, "", name));
    namespaces.chain(objects(state, |_| true).filter_map(ObjectKey::from_object))
}

/// Returns the selected default objects that the cluster's schema level supports. The selection comes first, because computing an
/// object's level is expensive.
fn objects(state: &State, select: impl Fn(&&Object) -> bool) -> impl Iterator<Item = &'static Object> {
    let objects = match state.supports(Feature::AggregatedRoles) {
        true => defaults::objects(),
        false => defaults::unaggregated_objects(),
    };
    let level = state.level();
    objects
        .iter()
        .filter(move |object| select(object))
        .filter(move |object| defaults::exists_at_level(&object::meta(object).name, level))
        .filter(move |object| !Feature::ImpliedStorageClass.is_in(level) || !is_implied_class(object))
        .filter(move |object| schema_level::for_object(object) <= level)
}

fn is_implied_class(object: &Object) -> bool {
    object::kind(object) == Kind::StorageClass && object::meta(object).name == storage_class::IMPLIED_NAME
}

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let state = view.state;
    if state.settings().is_none() {
        return result;
    }
    let there = state.records().get(key);
    if key.kind == Kind::Namespace {
        let comes = namespaces::system_namespaces(state.level()).contains(&key.name());
        match there {
            None if comes => create_object(
                &mut result,
                state,
                namespaces::new_namespace(key.name()),
                "namespace",
            ),
            Some(record @ Record::Whole(there)) if !record.is_terminating() => {
                add_name_label(&mut result, key, there)
            }
            _ => {}
        }
        return result;
    }
    let is_it = |wanted: &&Object| {
        let meta = object::meta(wanted);
        object::try_kind(wanted) == Some(key.kind)
            && meta.name == key.name()
            && meta.namespace == key.namespace()
    };
    let wanted = objects(state, is_it).next();
    match (there, wanted) {
        (None, Some(wanted)) => create_object(&mut result, state, wanted.clone(), defaults::LABEL.1),
        (Some(Record::Whole(there)), Some(wanted)) => add_missing_defaults(&mut result, state, there, wanted),
        _ => {}
    }
    if result.steps.is_empty()
        && let Some(Record::Whole(object)) = there
        && state.supports(Feature::AggregatedRoles)
        && let Some(Any::ClusterRole(role)) = &object.object
        && is_outdated(state, role)
    {
        // Write the role back unchanged: the state machine fills in the aggregated rules.
        let seen = &object::meta(object).resource_version;
        result.put(key, seen, object.as_ref().clone());
    }
    result
}

/// Adds Kubernetes' name label to a namespace. A new cluster's namespaces lack it.
fn add_name_label(result: &mut ReconcileResult, key: &ObjectKey, there: &Object) {
    let meta = object::meta(there);
    let labels = namespaces::labels(meta);
    if labels != meta.labels {
        let mut named = there.clone();
        object::meta_mut(&mut named).labels = labels;
        result.put(key, &meta.resource_version, named);
    }
}

/// Creates an object. Its uid derives from `owner` and the revision, so a recreated object gets a new one.
pub(super) fn create_object(result: &mut ReconcileResult, state: &State, mut wanted: Object, owner: &str) {
    let key = object::key(&wanted);
    let revision = state.revision().to_string();
    let parts = [owner, &key.kind, &key.namespace, &key.name, &revision];
    object::meta_mut(&mut wanted).uid = identity::uid(&parts);
    put_with_level(result, expect_absent(key), wanted);
}

/// Adds the rules and subjects of a newer version, unless the object has opted out of updates. Users' additions stay.
fn add_missing_defaults(result: &mut ReconcileResult, state: &State, there: &Object, wanted: &Object) {
    let annotations = &object::meta(there).annotations;
    if annotations.get(AUTOUPDATE).is_some_and(|value| value == "false") {
        return;
    }
    let mut completed = there.clone();
    match (&mut completed.object, &wanted.object) {
        (Some(Any::ClusterRole(there)), Some(Any::ClusterRole(_))) if there.aggregation_rule.is_some() => {}
        (Some(Any::ClusterRole(there)), Some(Any::ClusterRole(wanted)))
            if wanted.aggregation_rule.is_some() =>
        {
            if migrate_user_rules(result, state, there, wanted) {
                return;
            }
            there.aggregation_rule.clone_from(&wanted.aggregation_rule);
            let labels = wanted.metadata.as_ref().map(|meta| meta.labels.clone());
            let meta = there.metadata.get_or_insert_default();
            meta.labels.extend(labels.unwrap_or_default());
        }
        (Some(Any::ClusterRole(there)), Some(Any::ClusterRole(wanted))) => {
            let missing = wanted.rules.iter().filter(|rule| !there.rules.contains(rule));
            let missing: Vec<_> = missing.cloned().collect();
            there.rules.extend(missing);
        }
        (Some(Any::ClusterRoleBinding(there)), Some(Any::ClusterRoleBinding(wanted))) => {
            let missing = wanted.subjects.iter().filter(|one| !there.subjects.contains(one));
            let missing: Vec<_> = missing.cloned().collect();
            there.subjects.extend(missing);
        }
        _ => {}
    }
    if completed != *there {
        put_with_level(result, expect_unchanged(there), completed);
    }
}

/// Prepares a role that an older version created for aggregation, which overwrites its rules. The rules that users added are copied to its
/// `system:aggregate-to-*` source role. Returns whether that is still in progress.
fn migrate_user_rules(
    result: &mut ReconcileResult,
    state: &State,
    there: &ClusterRole,
    wanted: &ClusterRole,
) -> bool {
    let name = wanted.metadata.as_ref().map_or("", |meta| &meta.name);
    let part_key = ObjectKey::new(Kind::ClusterRole, "", &defaults::aggregate_source_name(name));
    let Some(Record::Whole(part)) = state.records().get(&part_key) else {
        return true; // the source role must be created first
    };
    let coming = aggregated_rules(state, wanted).unwrap_or_default();
    // Include the source role's own rules: if it has lost its label, they would otherwise be added again and again.
    let known: [&[PolicyRule]; 3] = [&coming, &wanted.rules, rules(part).unwrap_or_default()];
    let kept = there
        .rules
        .iter()
        .filter(|rule| !known.iter().any(|rules| rules.contains(rule)));
    let kept: Vec<PolicyRule> = kept.cloned().collect();
    if kept.is_empty() {
        return false;
    }
    let seen = expect_unchanged(part);
    let mut part = part.as_ref().clone();
    if let Some(Any::ClusterRole(part)) = &mut part.object {
        part.rules.extend(kept);
    }
    result.changed.push(part_key);
    put_with_level(result, seen, part);
    true
}

fn expect_unchanged(object: &Object) -> Precondition {
    let meta = object::meta(object);
    let key = ObjectKey::new(object::kind(object), &meta.namespace, &meta.name);
    expect_version(&key, &meta.resource_version)
}

/// Writes an object with a schema level, so that older members do not apply it and drop unknown fields.
fn put_with_level(result: &mut ReconcileResult, precondition: Precondition, object: Object) {
    result.steps.push(Step {
        preconditions: vec![precondition],
        operations: vec![Op::Put(Box::new(Put { object: Some(object) }))],
        events: Vec::new(),
        level: LEVEL,
    });
}
