//! The index of admission policies, and the copies of the state that admission reads.

use std::sync::Arc;

use model::admission_policy::Policies;
use model::object;
use proto::v1::Object;

use crate::key::ObjectKey;
use crate::record::Record;
use crate::store::State;

/// Updates the index after an object was created, changed or removed.
pub(crate) fn update_index(policies: &mut Policies, key: &ObjectKey, new: Option<&Record>) {
    let object = match new {
        Some(Record::Whole(object)) => Some(object),
        _ => None,
    };
    policies.put(key.kind, key.name(), object);
}

impl State {
    /// Returns all admission policies and their bindings.
    pub fn admission_policies(&self) -> &Policies {
        &self.indices.admission_policies
    }

    /// Returns a copy of the state that contains `object`, which must not be a pod. The object is not validated and gets no new revision, so
    /// the copy is only for admission to read.
    #[must_use]
    pub fn with_object(mut self, object: Object) -> State {
        let meta = object::meta(&object);
        let key = ObjectKey::new(object::kind(&object), &meta.namespace, &meta.name);
        self.replace_record(&key, Some(Record::Whole(Arc::new(object))));
        self
    }
}
