//! Creates the `default` ServiceAccount of a namespace, and empties a terminating namespace.
//!
//! Pods are deleted first, and other objects only after the last pod is removed (KEP-5080, OrderedNamespaceDeletion). A pod thus
//! keeps its NetworkPolicies, Secrets and permissions until it has stopped.
//!
//! The content stays for the namespace's `deletionGracePeriodSeconds`, in which `kubectl delete -f` can still delete it one by one.

use model::kinds::namespace::foreign_finalizers;
use model::{Kind, default, object};
use proto::state::v1::Remove;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Namespace, NamespaceStatus, ObjectMeta, ServiceAccount};
use state::State;
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::{Record, millis};

use super::{OPERATIONS_MAX, ReconcileContext, ReconcileResult, default_objects, delete, set_status};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    match view.state.records().get(key) {
        None => {}
        Some(record) if record.is_terminating() => terminate(&mut result, view, key, record),
        Some(record) => create_account(&mut result, view.state, key.name(), record),
    }
    result
}

fn create_account(result: &mut ReconcileResult, state: &State, name: &str, record: &Record) {
    if state.has_record(Kind::ServiceAccount, name, default::SERVICE_ACCOUNT) || state.settings().is_none() {
        return;
    }
    let account = ServiceAccount {
        metadata: Some(ObjectMeta {
            name: default::SERVICE_ACCOUNT.to_owned(),
            namespace: name.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    default_objects::create_object(result, state, object::from(account), record.uid());
}

fn terminate(result: &mut ReconcileResult, view: &ReconcileContext, key: &ObjectKey, record: &Record) {
    let state = view.state;
    let (name, Some(namespace)) = (key.name(), record.namespace()) else {
        return;
    };
    if let Some(end) = grace_period_end(namespace, view.now) {
        return result.requeue(Some(end));
    }
    let has_finalizers = !record.finalizers().is_empty() || foreign_finalizers(namespace).next().is_some();
    if !has_finalizers && state.namespace_content(name).next().is_none() {
        let remove = Remove {
            key: Some(key.to_proto()),
            uid: record.uid().to_owned(),
        };
        return result.add_operation(Op::Remove(remove), Vec::new());
    }
    report_remaining(result, state, name, namespace, record.uid());
    let has_pods = state.entries(Kind::Pod, Some(name), None).next().is_some();
    let due = state
        .namespace_content(name)
        .filter(|(key, record)| !record.is_terminating() && (key.kind == Kind::Pod || !has_pods));
    for (key, record) in due.take(OPERATIONS_MAX) {
        result.changed.push(key.clone());
        result.add_operation(delete(key, record.uid(), "Background"), Vec::new());
    }
}

/// Returns the end of the grace period while it lasts. A deletion time far in the future comes from a wrong clock, and is not waited for.
fn grace_period_end(namespace: &Namespace, now: i64) -> Option<i64> {
    let meta = namespace.metadata.as_ref()?;
    let grace = i64::from(meta.deletion_grace_period_seconds?) * 1000;
    let start = millis(meta.deletion_timestamp.as_ref());
    (start.abs_diff(now) < grace.unsigned_abs()).then(|| start.saturating_add(grace))
}

/// Updates the conditions that list the remaining objects and finalizers.
fn report_remaining(
    result: &mut ReconcileResult,
    state: &State,
    name: &str,
    namespace: &Namespace,
    uid: &str,
) {
    let current = namespace
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let mut changed = state.remaining_content(name).conditions();
    changed.retain(|wanted| {
        conditions::get(current, &wanted.r#type).is_none_or(|current| current.message != wanted.message)
    });
    if changed.is_empty() {
        return;
    }
    let update = Namespace {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            uid: uid.to_owned(),
            ..Default::default()
        }),
        status: Some(NamespaceStatus {
            conditions: changed,
            ..Default::default()
        }),
        ..Default::default()
    };
    result.add_operation(set_status(object::from(update), Vec::new()), Vec::new());
}
