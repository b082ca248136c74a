//! Builds transactions. Every [`Write`] has a precondition, so a decision that is based on an old state has no effect.

use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Operation, Precondition, Put, SetStatus, Transaction};
use proto::v1::Object;

/// One write, and the version of the object that it is based on. Writes are collected into a [`Transaction`].
pub struct Write {
    precondition: Precondition,
    operation: Op,
}

impl Write {
    /// Requires the resourceVersion of `object`. An object without one must not exist.
    pub fn new(object: Object, operation: impl FnOnce(Object) -> Op) -> Self {
        let expect = Some(match object::meta(&object).resource_version.as_str() {
            "" => Expect::Absent(true),
            version => Expect::ResourceVersion(version.to_owned()),
        });
        let key = Some(object::key(&object));
        Self {
            precondition: Precondition { key, expect },
            operation: operation(object),
        }
    }

    /// Creates or replaces an object, which must have a uid.
    pub fn put(object: Object) -> Self {
        Self::new(object, |it| Op::Put(Box::new(Put { object: Some(it) })))
    }

    /// Replaces the status of a stored object. The write omits the spec, which would count towards the size limit of a status.
    pub fn status(changed: Object) -> Self {
        Self::new(changed, |changed| {
            Op::SetStatus(Box::new(SetStatus {
                object: Some(model::rollout::status_update(&changed)),
                remove_conditions: Vec::new(),
            }))
        })
    }

    /// Deletes a stored object.
    pub fn delete(stored: Object) -> Self {
        Self::new(stored, |stored| {
            Op::Delete(DeleteOp {
                key: Some(object::key(&stored)),
                ..DeleteOp::default()
            })
        })
    }

    /// Deletes a stored object even if it has changed, but not a later object with the same name.
    pub fn delete_any_version(stored: Object) -> Self {
        let uid = object::meta(&stored).uid.clone();
        let mut write = Self::delete(stored);
        write.precondition.expect = Some(Expect::Uid(uid));
        write
    }

    /// Returns a transaction without preconditions, for operations that identify their objects by uid.
    pub fn unconditional(operations: impl IntoIterator<Item = Op>) -> Transaction {
        let operations = operations.into_iter().map(|it| Operation { operation: Some(it) });
        Transaction {
            operations: operations.collect(),
            ..Transaction::default()
        }
    }

    /// Appends the write to a transaction.
    pub fn add_to(self, transaction: &mut Transaction) {
        transaction.preconditions.push(self.precondition);
        let operation = Some(self.operation);
        transaction.operations.push(Operation { operation });
    }
}

impl FromIterator<Write> for Transaction {
    fn from_iter<I: IntoIterator<Item = Write>>(writes: I) -> Self {
        let mut transaction = Self::default();
        for write in writes {
            write.add_to(&mut transaction);
        }
        // Consecutive writes of one object, such as its creation and its status, share a precondition.
        transaction.preconditions.dedup();
        transaction
    }
}

impl From<Write> for Transaction {
    fn from(write: Write) -> Self {
        Self::from_iter([write])
    }
}
