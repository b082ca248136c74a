//! Label indices for inter-pod affinity. They find matching classes by a required label, without a scan of all classes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::BuildHasher;
use std::sync::Arc;

use model::selector::Labels;
use smol_str::SmolStr;
use state::fit::Pods;

use super::classes::{ClassKey, Fixed};

type Keys = HashSet<Arc<ClassKey>, Fixed>;
/// Keyed by a hash of namespace and label, so each hit must still be matched against the selector.
type Index = HashMap<u64, Keys, Fixed>;
type Label<'a> = (&'a str, &'a str);

/// The indices for affinity and anti-affinity.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Relations {
    /// Classes by namespace, and by each of their labels.
    labelled: Index,
    /// Classes with anti-affinity, by a label that their selector requires.
    wary: Index,
}

/// The namespace key of terms that may select pods in any namespace.
const ANYWHERE: &str = "";

fn mark(namespace: &str, label: Option<Label>) -> u64 {
    Fixed::default().hash_one((namespace, label))
}

/// Returns a class's keys in `labelled`.
fn labels_of(key: &ClassKey) -> impl Iterator<Item = u64> {
    let namespace = key.shape.namespace.as_ref();
    let labels = key.shape.template.labels().iter();
    let labels = labels.map(move |(key, value)| mark(namespace, Some((key.as_str(), value.as_str()))));
    labels.chain([mark(namespace, None)])
}

/// Returns a class's keys in `wary`.
fn wary_of(key: &ClassKey) -> impl Iterator<Item = u64> {
    let wishes = key.shape.template.wishes.iter();
    let terms = wishes.flat_map(|wishes| &wishes.apart);
    terms.map(|term: &Pods| {
        let namespace: &str = if term.is_own() {
            &key.shape.namespace
        } else {
            ANYWHERE
        };
        mark(namespace, term.certain())
    })
}

impl Relations {
    pub(super) fn enter(&mut self, key: &Arc<ClassKey>) {
        for mark in labels_of(key) {
            self.labelled.entry(mark).or_default().insert(key.clone());
        }
        for mark in wary_of(key) {
            self.wary.entry(mark).or_default().insert(key.clone());
        }
    }

    pub(super) fn leave(&mut self, key: &ClassKey) {
        labels_of(key).for_each(|mark| remove(&mut self.labelled, mark, key));
        wary_of(key).for_each(|mark| remove(&mut self.wary, mark, key));
    }

    /// Returns the classes of a namespace that match a selector, unordered.
    pub(crate) fn meant<'a>(
        &'a self,
        namespace: &str,
        selector: &'a Labels,
    ) -> impl Iterator<Item = &'a ClassKey> + use<'a> {
        let labels = selector.certain().map(Some).chain([None]);
        let found = labels.map(|label| self.labelled.get(&mark(namespace, label)));
        // If no class has a required label, no class matches.
        let least = found.min_by_key(|keys| keys.map_or(0, HashSet::len)).flatten();
        let near = least.into_iter().flatten().map(|key| &**key);
        let namespace: SmolStr = namespace.into();
        near.filter(move |key| {
            key.shape.namespace == namespace && selector.matches(key.shape.template.labels())
        })
    }

    /// Returns the classes whose anti-affinity may select pods with these labels, unordered and without duplicates.
    pub(crate) fn wary_of(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<&ClassKey> {
        if self.wary.is_empty() {
            return Vec::new();
        }
        let labels = labels
            .iter()
            .map(|(key, value)| Some((key.as_str(), value.as_str())));
        let mut found = HashSet::<&ClassKey, Fixed>::default();
        for label in labels.chain([None]) {
            for namespace in [namespace, ANYWHERE] {
                let keys = self.wary.get(&mark(namespace, label)).into_iter().flatten();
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
    use crate::cache::classes::{Manager, Shape};
    use proto::v1::{ObjectMeta, PodTemplate, PodTemplateSpec};
    use state::record::Template;

    #[test]
    fn who_is_meant_is_found_and_forgotten() {
        let class = |namespace: &str, labels: &[Label]| {
            let labels = labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            let metadata = Some(ObjectMeta {
                labels: labels.collect(),
                ..ObjectMeta::default()
            });
            Arc::new(ClassKey {
                manager: Manager::Nobody(namespace.into()),
                shape: Shape {
                    namespace: namespace.into(),
                    template: Arc::new(Template::new(PodTemplateSpec::from(PodTemplate {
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
        let mut relations = Relations::default();
        classes.iter().for_each(|class| relations.enter(class));
        let meant = |relations: &Relations, selector: &str| {
            relations.meant("a", &Labels::parse(selector).unwrap()).count()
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
        relations.leave(&classes[0]);
        assert_eq!(meant(&relations, "app=web"), 1);
        classes[1..].iter().for_each(|class| relations.leave(class));
        assert_eq!(relations, Relations::default());
    }
}
