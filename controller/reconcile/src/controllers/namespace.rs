//! Creates the `default` ServiceAccount of a namespace, and empties a terminating namespace.
//!
//! Pods are deleted first, and other objects only after the last pod is removed (KEP-5080, OrderedNamespaceDeletion). A pod thus
//! keeps its NetworkPolicies, Secrets and permissions until it has stopped.

use model::kinds::namespace::foreign_finalizers;
use model::{Kind, default, object};
use proto::state::v1::Remove;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Namespace, NamespaceStatus, ObjectMeta, ServiceAccount};
use state::State;
use state::conditions;
use state::key::ObjectKey;
use state::record::Record;

use super::{Look, OPERATIONS_MAX, View, default_objects, delete, set_status};

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    match view.state.records().get(key) {
        None => {}
        Some(record) if record.deleting() => terminate(&mut look, view.state, key, record),
        Some(record) => create_account(&mut look, view.state, key.name(), record),
    }
    look
}

fn create_account(look: &mut Look, state: &State, name: &str, record: &Record) {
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
    default_objects::make(look, state, object::from(account), record.uid());
}

fn terminate(look: &mut Look, state: &State, key: &ObjectKey, record: &Record) {
    let (name, Some(namespace)) = (key.name(), record.namespace()) else {
        return;
    };
    let has_finalizers = !record.finalizers().is_empty() || foreign_finalizers(namespace).next().is_some();
    if !has_finalizers && state.content(name).next().is_none() {
        let remove = Remove {
            key: Some(key.to_proto()),
            uid: record.uid().to_owned(),
        };
        return look.alone(Op::Remove(remove), Vec::new());
    }
    report(look, state, name, namespace, record.uid());
    let has_pods = state.entries(Kind::Pod, Some(name), None).next().is_some();
    let due = state
        .content(name)
        .filter(|(key, record)| !record.deleting() && (key.kind == Kind::Pod || !has_pods));
    for (key, record) in due.take(OPERATIONS_MAX) {
        look.changed.push(key.clone());
        look.alone(delete(key, record.uid(), "Background"), Vec::new());
    }
}

/// Updates the conditions that list the remaining objects and finalizers.
fn report(look: &mut Look, state: &State, name: &str, namespace: &Namespace, uid: &str) {
    let current = namespace
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let mut changed = state.remaining(name).conditions();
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
    look.alone(set_status(object::from(update), Vec::new()), Vec::new());
}
