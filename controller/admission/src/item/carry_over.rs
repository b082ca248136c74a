//! Fields that a write takes from the stored object instead of from the request.

use model::object;
use proto::v1::Object;
use proto::v1::object::Object as Any;

/// Copies the fields that a replacement omits from the stored object. The state itself keeps the cluster's own labels and
/// annotations. An undo, a Kubernetes PUT and a write with a resourceVersion are complete: omitting the owners there releases the object.
pub(super) fn copy_omitted_fields(object: &mut Object, live: &Object, is_complete: bool) {
    let owners = &object::meta(live).owner_references;
    let meta = object::meta_mut(object);
    if meta.owner_references.is_empty() && meta.resource_version.is_empty() && !is_complete {
        meta.owner_references.clone_from(owners);
    }
    if let (Some(Any::Node(new)), Some(Any::Node(old))) = (&mut object.object, &live.object) {
        let Some(old) = &old.spec else { return };
        let new = new.spec.get_or_insert_default();
        if new.pod_cidr.is_empty() {
            new.pod_cidr.clone_from(&old.pod_cidr);
        }
    }
    if let (Some(Any::Pod(new)), Some(Any::Pod(old))) = (&mut object.object, &live.object)
        && let (Some(new), Some(old)) = (&mut new.spec, &old.spec)
    {
        if new.ephemeral_containers.is_empty() {
            new.ephemeral_containers.clone_from(&old.ephemeral_containers);
        }
        // The priority fields are immutable: omitted values are copied, and validation rejects different ones.
        if new.priority_class_name.is_empty() {
            new.priority_class_name.clone_from(&old.priority_class_name);
        }
        if new.priority == 0 {
            new.priority = old.priority;
        }
        if new.preemption_policy.is_empty() {
            new.preemption_policy.clone_from(&old.preemption_policy);
        }
    }
}

/// Clears the fields that the cluster sets. They were validated, and the state sets them again.
pub(super) fn clear_server_set_fields(object: &mut Object) {
    object::clear_status(object);
    let meta = object::meta_mut(object);
    meta.uid.clear();
    meta.resource_version.clear();
    meta.generation = 0;
    meta.creation_timestamp = None;
    meta.deletion_timestamp = None;
    meta.deletion_grace_period_seconds = None;
}
