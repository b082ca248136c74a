//! The parsed affinity and topology spread constraints of a pod template.

use std::collections::BTreeMap;

use model::selector::{Labels, NodeMatcher};
use proto::v1::{LabelSelector, PodAffinityTerm, PodSpec, TopologySpreadConstraint, WeightedPodAffinityTerm};

use crate::kinds::namespaces;
use crate::store::State;

/// A template's scheduling constraints. Preferred terms have a weight.
#[derive(Debug, Default)]
pub struct SchedulingConstraints {
    /// The required node affinity terms; `None` allows all nodes.
    pub required_nodes: Option<Vec<NodeMatcher>>,
    pub(super) preferred_nodes: Vec<(i64, NodeMatcher)>,
    /// The required pod affinity terms.
    pub affinity: Vec<AffinityTerm>,
    /// The preferred pod affinity terms.
    pub preferred_affinity: Vec<(i64, AffinityTerm)>,
    /// The required pod anti-affinity terms. They also keep the selected pods away.
    pub anti_affinity: Vec<AffinityTerm>,
    /// The preferred pod anti-affinity terms.
    pub preferred_anti_affinity: Vec<(i64, AffinityTerm)>,
    /// The topology spread constraints.
    pub spread: Vec<SpreadConstraint>,
}

/// A pod affinity or anti-affinity term.
#[derive(Debug)]
pub struct AffinityTerm {
    /// The `topologyKey`: nodes with the same value of this label form one domain.
    pub key: String,
    /// `None` selects no pod.
    pub selector: Option<Labels>,
    /// If this and `namespace_selector` are empty, the term applies to the pod's own namespace.
    namespaces: Vec<String>,
    namespace_selector: Option<Labels>,
}

/// A topology spread constraint.
#[derive(Debug)]
pub struct SpreadConstraint {
    /// The largest allowed difference between the pod counts of two domains.
    pub max_skew: i64,
    /// The `topologyKey`.
    pub key: String,
    /// `DoNotSchedule`: a pod that would violate the constraint stays pending.
    pub is_hard: bool,
    /// `None` counts no pod.
    pub selector: Option<Labels>,
    /// With fewer domains than this, the minimum count is taken as 0.
    pub min_domains: usize,
    /// Only nodes that match the pod's node selector and affinity count.
    pub honors_node_affinity: bool,
    /// Only nodes whose taints the pod tolerates count.
    pub honors_taints: bool,
}

impl SchedulingConstraints {
    /// Returns `None` if the spec has no constraints, which is the common case. `own`: the pod's labels.
    pub(crate) fn parse(
        spec: &PodSpec,
        own: &BTreeMap<String, String>,
    ) -> Option<Box<SchedulingConstraints>> {
        if spec.affinity.is_none() && spec.topology_spread_constraints.is_empty() {
            return None;
        }
        let mut parsed = SchedulingConstraints::default();
        let affinity = spec.affinity.as_ref();
        if let Some(nodes) = affinity.and_then(|affinity| affinity.node_affinity.as_ref()) {
            let required = nodes.required_during_scheduling_ignored_during_execution.as_ref();
            // Stored specs are validated. A term that cannot be parsed matches nothing.
            parsed.required_nodes = required.map(|required| {
                let terms = required.node_selector_terms.iter();
                terms
                    .filter_map(|term| NodeMatcher::from_term(term).ok())
                    .collect()
            });
            let preferred = nodes.preferred_during_scheduling_ignored_during_execution.iter();
            let liked = preferred.filter_map(|one| {
                Some((
                    i64::from(one.weight),
                    NodeMatcher::from_term(one.preference.as_ref()?).ok()?,
                ))
            });
            parsed.preferred_nodes = liked.collect();
        }
        let all = |terms: &[PodAffinityTerm]| -> Vec<AffinityTerm> {
            terms.iter().map(|term| AffinityTerm::parse(term, own)).collect()
        };
        let weighted = |terms: &[WeightedPodAffinityTerm]| -> Vec<(i64, AffinityTerm)> {
            let terms = terms
                .iter()
                .filter_map(|one| Some((one.weight, one.pod_affinity_term.as_ref()?)));
            let terms = terms.map(|(weight, term)| (i64::from(weight), AffinityTerm::parse(term, own)));
            terms.collect()
        };
        if let Some(pods) = affinity.and_then(|affinity| affinity.pod_affinity.as_ref()) {
            parsed.affinity = all(&pods.required_during_scheduling_ignored_during_execution);
            parsed.preferred_affinity = weighted(&pods.preferred_during_scheduling_ignored_during_execution);
        }
        if let Some(pods) = affinity.and_then(|affinity| affinity.pod_anti_affinity.as_ref()) {
            parsed.anti_affinity = all(&pods.required_during_scheduling_ignored_during_execution);
            parsed.preferred_anti_affinity =
                weighted(&pods.preferred_during_scheduling_ignored_during_execution);
        }
        let constraints = spec.topology_spread_constraints.iter();
        parsed.spread = constraints.map(|one| SpreadConstraint::parse(one, own)).collect();
        Some(Box::new(parsed))
    }
}

/// Extends a selector with `matchLabelKeys` and `mismatchLabelKeys`. As in Kubernetes, a key that the pod lacks is ignored.
fn selector(
    selector: Option<&LabelSelector>,
    own: &BTreeMap<String, String>,
    same: &[String],
    others: &[String],
) -> Option<Labels> {
    let mut labels = Labels::from_selector(selector?).ok()?;
    for (keys, is_same) in [(same, true), (others, false)] {
        for (key, value) in keys.iter().filter_map(|key| own.get_key_value(key)) {
            labels = labels.and(key, value, is_same);
        }
    }
    Some(labels)
}

impl AffinityTerm {
    fn parse(term: &PodAffinityTerm, own: &BTreeMap<String, String>) -> AffinityTerm {
        AffinityTerm {
            key: term.topology_key.clone(),
            selector: selector(
                term.label_selector.as_ref(),
                own,
                &term.match_label_keys,
                &term.mismatch_label_keys,
            ),
            namespaces: term.namespaces.clone(),
            namespace_selector: term
                .namespace_selector
                .as_ref()
                .and_then(|selector| Labels::from_selector(selector).ok()),
        }
    }

    /// Whether the term applies only to the pod's own namespace.
    pub fn is_same_namespace(&self) -> bool {
        self.namespaces.is_empty() && self.namespace_selector.is_none()
    }

    /// Returns a label that every selected pod has.
    pub fn required_label(&self) -> Option<(&str, &str)> {
        self.selector.as_ref()?.required_labels().next()
    }

    /// Whether this term, of a pod in the namespace `own`, selects pods with this namespace and these labels.
    pub fn selects(
        &self,
        state: &State,
        own: &str,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        let selector = self.selector.as_ref();
        selector.is_some_and(|selector| selector.matches(labels))
            && self.selects_namespace(state, own, namespace)
    }

    fn selects_namespace(&self, state: &State, own: &str, namespace: &str) -> bool {
        if self.is_same_namespace() {
            return own == namespace;
        }
        let selector = self.namespace_selector.as_ref();
        self.namespaces.iter().any(|name| name == namespace)
            || selector.is_some_and(|selector| {
                let there = state.namespace(namespace).and_then(|it| it.metadata.as_ref());
                there.is_some_and(|there| selector.matches(&namespaces::labels(there)))
            })
    }

    /// Returns the namespaces that the term applies to.
    pub fn namespaces<'a>(&'a self, state: &'a State, own: &'a str) -> Vec<&'a str> {
        match (&self.namespace_selector, self.is_same_namespace()) {
            (_, true) => vec![own],
            (None, false) => self.namespaces.iter().map(String::as_str).collect(),
            (Some(_), false) => {
                let all = state.entries(model::Kind::Namespace, None, None);
                let all = all.map(|(key, _)| key.name());
                all.filter(|name| self.selects_namespace(state, own, name))
                    .collect()
            }
        }
    }
}

impl SpreadConstraint {
    fn parse(one: &TopologySpreadConstraint, own: &BTreeMap<String, String>) -> SpreadConstraint {
        SpreadConstraint {
            max_skew: i64::from(one.max_skew),
            key: one.topology_key.clone(),
            is_hard: one.when_unsatisfiable != "ScheduleAnyway",
            selector: selector(one.label_selector.as_ref(), own, &one.match_label_keys, &[]),
            min_domains: one
                .min_domains
                .map_or(1, |count| usize::try_from(count).unwrap_or(1)),
            honors_node_affinity: one.node_affinity_policy != "Ignore",
            honors_taints: one.node_taints_policy == "Honor",
        }
    }
}

impl std::fmt::Display for AffinityTerm {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        match &self.selector {
            None => f.write_str("of no labelSelector"),
            Some(selector) if selector.is_empty() => f.write_str("of any labels"),
            Some(selector) => write!(f, "{selector}"),
        }
    }
}
