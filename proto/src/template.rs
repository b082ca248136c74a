//! A pod template that the clones of a workload share.
//!
//! The template is most of a Deployment or ReplicaSet and rarely changes. Every status update clones the object, while watches and the
//! history keep the previous version.

use crate::Shared;
use crate::v1::{ObjectMeta, PodSpec};

/// The `PodTemplateSpec` message of `schema/pod.proto`. It dereferences to a [`TemplateContent`], which is copied on write.
pub type PodTemplateSpec = Shared<TemplateContent>;

/// The metadata and spec of a workload's pods.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TemplateContent {
    /// Labels and annotations of the pods.
    #[prost(message, optional, tag = "1")]
    pub metadata: Option<ObjectMeta>,
    /// The spec of the pods.
    #[prost(message, optional, tag = "2")]
    pub spec: Option<PodSpec>,
}

impl From<PodTemplateSpec> for TemplateContent {
    fn from(shared: PodTemplateSpec) -> Self {
        shared.into_inner()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_memory_until_modified() {
        let one = PodTemplateSpec::default();
        let mut other = one.clone();
        assert!(std::ptr::eq(&*one, &*other));
        other.spec = Some(PodSpec::default());
        assert_eq!((one.spec.is_some(), other.spec.is_some()), (false, true));
        assert_ne!(one, other);
    }

    /// This type is hand-written, so a field that is added only to the schema would be dropped.
    #[test]
    fn hand_written_type_matches_the_schema() {
        let files: prost_types::FileDescriptorSet = prost::Message::decode(crate::DESCRIPTORS).unwrap();
        let mut messages = files.file.iter().flat_map(|file| &file.message_type);
        let message = messages.find(|it| it.name() == "PodTemplateSpec").unwrap();
        let fields = message.field.iter();
        let fields: Vec<_> = fields.map(|it| (it.number(), it.type_name())).collect();
        assert_eq!(
            fields,
            [(1, ".bulkhead.v1.ObjectMeta"), (2, ".bulkhead.v1.PodSpec")]
        );
    }
}
