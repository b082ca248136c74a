//! Deletes the custom resources of a terminating CustomResourceDefinition, then removes the definition.

use proto::state::v1::Remove;
use proto::state::v1::operation::Operation as Op;
use state::key::ObjectKey;

use super::{OPERATIONS_MAX, ReconcileContext, ReconcileResult, delete};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let state = view.state;
    let Some(record) = state.records().get(key).filter(|record| record.is_terminating()) else {
        return result;
    };
    if state.custom_resources_of(key.name()).next().is_none() {
        if record.finalizers().is_empty() && !state.has_uncollected_dependents(key.name()) {
            let remove = Remove {
                key: Some(key.to_proto()),
                uid: record.uid().to_owned(),
            };
            result.add_operation(Op::Remove(remove), Vec::new());
        }
        return result;
    }
    let staying = state
        .custom_resources_of(key.name())
        .filter(|(_, record)| !record.is_terminating());
    for (key, record) in staying.take(OPERATIONS_MAX) {
        result.changed.push(key.clone());
        result.add_operation(delete(key, record.uid(), "Background"), Vec::new());
    }
    result
}
