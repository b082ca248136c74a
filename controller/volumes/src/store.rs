//! Builds the writes of the leader. Each has a precondition, so it cannot affect a later object with the same name.

use model::object::{self, Typed};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Operation, Precondition, Put, SetStatus, Transaction};
use proto::v1::Object;
use state::State;
use state::key::ObjectKey;

/// Adds the replacement of a stored object's status to a transaction.
pub(crate) fn set_status(transaction: &mut Transaction, changed: &Object) {
    // A write whose reply was lost may still be applied. The version prevents it from reverting a later status, and the reverse.
    let expect = Expect::ResourceVersion(object::meta(changed).resource_version.clone());
    add(transaction, changed, expect, status_write(changed));
}

/// Returns a transaction that creates an object together with its status.
pub(crate) fn create_with_status(new: &Object) -> Transaction {
    let mut transaction = create(new);
    let operation = Some(status_write(new));
    transaction.operations.push(Operation { operation });
    transaction
}

fn status_write(changed: &Object) -> Op {
    let meta = object::meta(changed);
    let mut written = object::with_key(object::kind(changed), &meta.namespace, &meta.name);
    object::meta_mut(&mut written).uid.clone_from(&meta.uid);
    object::copy_status(&mut written, changed);
    Op::SetStatus(Box::new(SetStatus {
        object: Some(written),
        remove_conditions: Vec::new(),
    }))
}

/// Returns a transaction that creates an object.
pub(crate) fn create(new: &Object) -> Transaction {
    let mut transaction = Transaction::default();
    let write = Op::Put(Box::new(Put {
        object: Some(new.clone()),
    }));
    add(&mut transaction, new, Expect::Absent(true), write);
    transaction
}

/// Returns a transaction that deletes an object.
pub(crate) fn delete(stored: &Object) -> Transaction {
    let mut transaction = Transaction::default();
    let write = Op::Delete(DeleteOp {
        key: Some(object::key(stored)),
        ..DeleteOp::default()
    });
    let expect = Expect::Uid(object::meta(stored).uid.clone());
    add(&mut transaction, stored, expect, write);
    transaction
}

/// Returns a transaction with these operations and no precondition.
pub(crate) fn transaction(operations: impl IntoIterator<Item = Op>) -> Transaction {
    let operations = operations.into_iter().map(|operation| Operation {
        operation: Some(operation),
    });
    Transaction {
        operations: operations.collect(),
        ..Transaction::default()
    }
}

/// Returns the stored object of type `T` with this namespace and name.
pub(crate) fn find<'a, T: Typed>(state: &'a State, namespace: &str, name: &str) -> Option<&'a T> {
    let key = ObjectKey::new(T::KIND, namespace, name);
    state.records().get(&key)?.typed()
}

fn add(transaction: &mut Transaction, target: &Object, expect: Expect, operation: Op) {
    transaction.preconditions.push(Precondition {
        key: Some(object::key(target)),
        expect: Some(expect),
    });
    let operation = Some(operation);
    transaction.operations.push(Operation { operation });
}
