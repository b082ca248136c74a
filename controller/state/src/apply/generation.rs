//! The changes besides those of the stored spec that raise `metadata.generation`. Operators ignore an update unless the generation has changed.

use model::{Kind, object};
use proto::Feature;
use proto::v1::{Object, ObjectMeta};

use crate::REVISION_ANNOTATION;

/// The kinds without a status whose registry strategy in Kubernetes counts generations.
const KINDS: [Kind; 12] = [
    Kind::DeviceClass,
    Kind::EndpointSlice,
    Kind::IngressClass,
    Kind::MutatingAdmissionPolicy,
    Kind::MutatingAdmissionPolicyBinding,
    Kind::MutatingWebhookConfiguration,
    Kind::NetworkPolicy,
    Kind::PodTemplate,
    Kind::PriorityClass,
    Kind::ResourceSlice,
    Kind::ValidatingAdmissionPolicyBinding,
    Kind::ValidatingWebhookConfiguration,
];

fn is_counted(kind: Kind, level: u32) -> bool {
    Feature::GenerationWithoutStatus.is_in(level) && KINDS.contains(&kind)
}

/// Returns the generation of a new object.
pub(super) fn initial(kind: Kind, level: u32) -> i32 {
    i32::from(kind.has_status() || is_counted(kind, level))
}

/// Whether an update starts a new generation, although the stored spec is unchanged.
pub(super) fn content_changed(new: &Object, old: &Object, level: u32) -> bool {
    let kind = object::kind(new);
    // As in Kubernetes, a PriorityClass stays at its first generation.
    if kind == Kind::PriorityClass {
        return false;
    }
    if Feature::GenerationAsInKubernetes.is_in(level)
        && metadata_counts(kind, object::meta(new), object::meta(old))
    {
        return true;
    }
    // As in Kubernetes, a CSIDriver has no generation until its spec changes.
    (is_counted(kind, level) || kind == Kind::CsiDriver) && differs_outside_metadata(kind, new, old)
}

/// Whether a change of the metadata starts a new generation. Clients see the spellings as part of the spec. The annotations of a Deployment
/// count too (Kubernetes, pkg/registry/apps/deployment, `PrepareForUpdate`), except for the revision, which its controller writes.
fn metadata_counts(kind: Kind, new: &ObjectMeta, old: &ObjectMeta) -> bool {
    let [annotations, before] = [new, old].map(|meta| {
        meta.annotations
            .iter()
            .filter(|(key, _)| *key != REVISION_ANNOTATION)
    });
    old.generation > 0 && new.spellings != old.spellings || kind == Kind::Deployment && annotations.ne(before)
}

/// As in Kubernetes, the labels of an EndpointSlice count as content.
fn differs_outside_metadata(kind: Kind, new: &Object, old: &Object) -> bool {
    let mut content = new.clone();
    let meta = object::meta_mut(&mut content);
    let labels = std::mem::replace(meta, object::meta(old).clone()).labels;
    content != *old || kind == Kind::EndpointSlice && labels != object::meta(old).labels
}
