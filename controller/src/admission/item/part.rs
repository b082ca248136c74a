//! Writes to a part of a pod, which has a right of its own: `pods/resize`, `pods/ephemeralcontainers`.

use proto::v1::Pod;

/// Where a pod differs in what an update may change, and so is not for who may only write a part of it.
pub(super) fn beside(there: &Pod, wanted: &Pod) -> Option<&'static str> {
    let images = |pod: &Pod| -> Vec<String> {
        let all = pod
            .spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().chain(&spec.containers));
        all.map(|container| container.image.clone()).collect()
    };
    let [before, after] = [there, wanted].map(|pod| pod.spec.clone().unwrap_or_default());
    let [old, new] = [there, wanted].map(|pod| pod.metadata.clone().unwrap_or_default());
    let others = [
        ("spec", images(there) != images(wanted)),
        ("spec.tolerations", before.tolerations != after.tolerations),
        (
            "spec.activeDeadlineSeconds",
            before.active_deadline_seconds != after.active_deadline_seconds,
        ),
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
