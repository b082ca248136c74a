//! Deletes the custom resources of a terminating CustomResourceDefinition, then removes the definition.

use proto::state::v1::Remove;
use proto::state::v1::operation::Operation as Op;
use state::key::ObjectKey;

use super::{Look, OPERATIONS_MAX, View, delete};

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let state = view.state;
    let Some(record) = state.records().get(key).filter(|record| record.deleting()) else {
        return look;
    };
    if state.objects_of(key.name()).next().is_none() {
        if record.finalizers().is_empty() {
            let remove = Remove {
                key: Some(key.to_proto()),
                uid: record.uid().to_owned(),
            };
            look.alone(Op::Remove(remove), Vec::new());
        }
        return look;
    }
    let staying = state
        .objects_of(key.name())
        .filter(|(_, record)| !record.deleting());
    for (key, record) in staying.take(OPERATIONS_MAX) {
        look.changed.push(key.clone());
        look.alone(delete(key, record.uid(), "Background"), Vec::new());
    }
    look
}
