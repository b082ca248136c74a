//! `metadata.generation` of the kinds that have no status. Operators ignore an update of such an object unless its generation has changed.

use model::{Kind, object};
use proto::v1::Object;

use crate::schema_level::GENERATION_WITHOUT_STATUS;

/// The kinds without a status whose registry strategy in Kubernetes counts generations.
const KINDS: [Kind; 10] = [
    Kind::EndpointSlice,
    Kind::IngressClass,
    Kind::MutatingAdmissionPolicy,
    Kind::MutatingAdmissionPolicyBinding,
    Kind::MutatingWebhookConfiguration,
    Kind::NetworkPolicy,
    Kind::PodTemplate,
    Kind::PriorityClass,
    Kind::ValidatingAdmissionPolicyBinding,
    Kind::ValidatingWebhookConfiguration,
];

fn is_counted(kind: Kind, level: u32) -> bool {
    level >= GENERATION_WITHOUT_STATUS && KINDS.contains(&kind)
}

/// Returns the generation of a new object.
pub(super) fn initial(kind: Kind, level: u32) -> i32 {
    i32::from(kind.has_status() || is_counted(kind, level))
}

/// Whether an update starts a new generation of such a kind: it changes more than the metadata.
pub(super) fn content_changed(new: &Object, old: &Object, level: u32) -> bool {
    let kind = object::kind(new);
    // As in Kubernetes, a PriorityClass stays at its first generation, and the labels of an EndpointSlice count as content.
    if !is_counted(kind, level) || kind == Kind::PriorityClass {
        return false;
    }
    let mut content = new.clone();
    let meta = object::meta_mut(&mut content);
    let labels = std::mem::replace(meta, object::meta(old).clone()).labels;
    content != *old || kind == Kind::EndpointSlice && labels != object::meta(old).labels
}
