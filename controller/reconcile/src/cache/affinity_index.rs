//! Label indices for inter-pod affinity. They find matching classes by a required label, without a scan of all classes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::BuildHasher;
use std::sync::Arc;

use model::selector::Labels;
use smol_str::SmolStr;
use state::fit::AffinityTerm;

use super::pod_classes::{ClassKey, FixedHasher};

type Keys = HashSet<Arc<ClassKey>, FixedHasher>;
/// Keyed by a hash of namespace and label, so each hit must still be matched against the selector.
type Index = HashMap<u64, Keys, FixedHasher>;
type Label<'a> = (&'a str, &'a str);

/// The indices for affinity and anti-affinity.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct AffinityIndex {
    /// Classes by namespace, and by each of their labels.
    by_label: Index,
    /// Classes with anti-affinity, by a label that their selector requires.
    anti_affinity: Index,
}

/// The namespace key of terms that may select pods in any namespace.
const ANYWHERE: &str = "";

fn index_key(namespace: &str, label: Option<Label>) -> u64 {
    FixedHasher::default().hash_one((namespace, label))
}

/// Returns a class's keys in `by_label`.
fn label_keys(key: &ClassKey) -> impl Iterator<Item = u64> {
    let namespace = key.shape.namespace.as_ref();
    let labels = key.shape.template.labels().iter();
    let labels = labels.map(move |(key, value)| index_key(namespace, Some((key.as_str(), value.as_str()))));
    labels.chain([index_key(namespace, None)])
}

/// Returns a class's keys in `anti_affinity`.
fn anti_affinity_keys(key: &ClassKey) -> impl Iterator<Item = u64> {
    let wishes = key.shape.template.constraints.iter();
    let terms = wishes.flat_map(|wishes| &wishes.anti_affinity);
    terms.map(|term: &AffinityTerm| {
        let namespace: &str = if term.is_same_namespace() {
            &key.shape.namespace
        } else {
            ANYWHERE
        };
        index_key(namespace, term.required_label())
    })
}

impl AffinityIndex {
    pub(super) fn add_class(&mut self, key: &Arc<ClassKey>) {
        for mark in label_keys(key) {
            self.by_label.entry(mark).or_default().insert(key.clone());
        }
        for mark in anti_affinity_keys(key) {
            self.anti_affinity.entry(mark).or_default().insert(key.clone());
        }
    }

    pub(super) fn remove_class(&mut self, key: &ClassKey) {
        label_keys(key).for_each(|mark| remove(&mut self.by_label, mark, key));
        anti_affinity_keys(key).for_each(|mark| remove(&mut self.anti_affinity, mark, key));
    }

    /// Returns the classes of a namespace that match a selector, unordered.
    pub(crate) fn matching<'a>(
        &'a self,
        namespace: &str,
        selector: &'a Labels,
    ) -> impl Iterator<Item = &'a ClassKey> + use<'a> {
        let labels = selector.required_labels().map(Some).chain([None]);
        let found = labels.map(|label| self.by_label.get(&index_key(namespace, label)));
        // Scan the smallest candidate set. If one required label has no entry, no class matches.
        let least = found.min_by_key(|keys| keys.map_or(0, HashSet::len)).flatten();
        let near = least.into_iter().flatten().map(|key| &**key);
        let namespace: SmolStr = namespace.into();
        near.filter(move |key| {
            key.shape.namespace == namespace && selector.matches(key.shape.template.labels())
        })
    }

    /// Returns the classes whose anti-affinity may select pods with these labels, unordered and without duplicates.
    pub(crate) fn anti_affinity_candidates(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> Vec<&ClassKey> {
        if self.anti_affinity.is_empty() {
            return Vec::new();
        }
        let labels = labels
            .iter()
            .map(|(key, value)| Some((key.as_str(), value.as_str())));
        let mut found = HashSet::<&ClassKey, FixedHasher>::default();
        for label in labels.chain([None]) {
            for namespace in [namespace, ANYWHERE] {
                let keys = self
                    .anti_affinity
                    .get(&index_key(namespace, label))
                    .into_iter()
                    .flatten();
                found.extend(keys.map(|key| &**key));
            }
        }
        found.into_iter().collect()
    }
}

fn remove(index: &mut Index, mark: u64, key: &ClassKey) {
    if let Some(keys) = index.get_mut(&mark) {
        keys.remove(key);
        if keys.is_empty() {
            index.remove(&mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::pod_classes::{PodOwner, PodShape};
    use proto::v1::{ObjectMeta, PodTemplateSpec, TemplateContent};
    use state::record::Template;

    #[test]
    fn index_finds_matching_classes_until_removed() {
        let class = |namespace: &str, labels: &[Label]| {
            let labels = labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            let metadata = Some(ObjectMeta {
                labels: labels.collect(),
                ..ObjectMeta::default()
            });
            Arc::new(ClassKey {
                owner: PodOwner::Unowned(namespace.into()),
                shape: PodShape {
                    namespace: namespace.into(),
                    template: Arc::new(Template::new(PodTemplateSpec::from(TemplateContent {
                        metadata,
                        spec: None,
                    }))),
                    pinned: None,
                },
            })
        };
        let classes = [
            class("a", &[("app", "web"), ("tier", "1")]),
            class("a", &[("app", "web")]),
            class("a", &[]),
            class("b", &[("app", "web")]),
        ];
        let mut relations = AffinityIndex::default();
        classes.iter().for_each(|class| relations.add_class(class));
        let meant = |relations: &AffinityIndex, selector: &str| {
            relations.matching("a", &Labels::parse(selector).unwrap()).count()
        };
        for (selector, count) in [
            ("app=web", 2),
            ("app=web,tier=1", 1),
            ("app=db", 0),
            ("!tier", 2),
            ("", 3),
        ] {
            assert_eq!(meant(&relations, selector), count, "{selector}");
        }
        relations.remove_class(&classes[0]);
        assert_eq!(meant(&relations, "app=web"), 1);
        classes[1..]
            .iter()
            .for_each(|class| relations.remove_class(class));
        assert_eq!(relations, AffinityIndex::default());
    }
}
