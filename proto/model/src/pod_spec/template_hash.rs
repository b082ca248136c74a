//! The `pod-template-hash` label. Equal templates have equal hashes on every machine and in every release.

use proto::Message;
use proto::v1::PodTemplateSpec;

/// The label's key.
pub const LABEL: &str = "pod-template-hash";

/// Hashes a template. The hash label itself is excluded, so a template that is read back from a revision has the same hash. The spellings
/// are excluded, because they do not affect the pods.
pub fn compute(template: &PodTemplateSpec) -> String {
    let mut template = template.clone();
    let metadata = template.metadata.as_ref();
    if metadata.is_some_and(|metadata| metadata.labels.contains_key(LABEL)) {
        template.metadata.get_or_insert_default().labels.remove(LABEL);
    }
    if template.spec.as_ref().is_some_and(|it| !it.spellings.is_empty()) {
        template.spec.get_or_insert_default().spellings.clear();
    }
    // The encoding is deterministic: maps are BTreeMaps, and fields are written in field number order.
    let mut hash = fnv1a(&template.encode_to_vec());
    let mut text = String::with_capacity(10);
    for _ in 0..2 {
        let mut bytes = [0; crate::name::SUFFIX_LEN];
        for byte in &mut bytes {
            *byte = (hash % 27) as u8;
            hash /= 27;
        }
        text.push_str(&crate::name::suffix(bytes));
    }
    text
}

/// 64-bit FNV-1a. Unlike the standard library's hasher, its output is stable by definition.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Container, ObjectMeta, PodSpec, TemplateContent};

    #[test]
    fn the_hash_ignores_only_its_own_label_and_the_spellings() {
        let mut template = PodTemplateSpec::from(TemplateContent {
            metadata: Some(ObjectMeta::default()),
            spec: Some(PodSpec {
                containers: vec![Container {
                    name: "web".to_owned(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
        });
        let hash = compute(&template);
        assert_eq!(hash.len(), 10);
        template
            .metadata
            .get_or_insert_default()
            .labels
            .insert(LABEL.to_owned(), hash.clone());
        template.spec.get_or_insert_default().spellings = vec![Default::default()];
        assert_eq!(compute(&template), hash);
        template.spec.get_or_insert_default().hostname = "x".to_owned();
        assert_ne!(compute(&template), hash);
    }

    #[test]
    fn the_hash_is_the_same_in_every_version() {
        assert_eq!(compute(&PodTemplateSpec::default()), "s6vf8jvv2p");
    }
}
