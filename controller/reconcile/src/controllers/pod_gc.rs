//! Deletes finished pods above the cluster's threshold (Kubernetes, pkg/controller/podgc/gc_controller.go, gcTerminated).
//!
//! A Job counts a pod in the command that finishes it, so deleting the pod later changes no count.

use state::key::ObjectKey;

use super::{Look, View, delete};

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    if view.surplus_pods.contains(key)
        && let Some(record) = view.state.records().get(key)
    {
        look.alone(delete(key, record.uid(), "Background"), Vec::new());
    }
    look
}
