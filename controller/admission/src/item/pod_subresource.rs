//! Writes to the pod subresources that have their own permission: `pods/resize` and `pods/ephemeralcontainers`.

use proto::v1::Pod;

/// Returns a changed field that needs the permission to update the whole pod, if any.
pub(super) fn find_forbidden_change(stored: &Pod, wanted: &Pod) -> Option<&'static str> {
    let images = |pod: &Pod| -> Vec<String> {
        let all = pod
            .spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().chain(&spec.containers));
        all.map(|container| container.image.clone()).collect()
    };
    let [before, after] = [stored, wanted].map(|pod| pod.spec.clone().unwrap_or_default());
    let [old, new] = [stored, wanted].map(|pod| pod.metadata.clone().unwrap_or_default());
    let others = [
        ("spec", images(stored) != images(wanted)),
        ("spec.tolerations", before.tolerations != after.tolerations),
        (
            "spec.activeDeadlineSeconds",
            before.active_deadline_seconds != after.active_deadline_seconds,
        ),
        (
            "spec.schedulingGates",
            before.scheduling_gates != after.scheduling_gates,
        ),
        ("spec.nodeSelector", before.node_selector != after.node_selector),
        ("spec.affinity", before.affinity != after.affinity),
        ("metadata.labels", old.labels != new.labels),
        ("metadata.annotations", old.annotations != new.annotations),
        ("metadata.finalizers", old.finalizers != new.finalizers),
        (
            "metadata.ownerReferences",
            old.owner_references != new.owner_references,
        ),
    ];
    others
        .into_iter()
        .find_map(|(path, differs)| differs.then_some(path))
}
