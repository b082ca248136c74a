//! What a template asks of where its pods go, read once: affinity and spread.

use std::collections::BTreeMap;

use model::selector::{Labels, Nodes};
use proto::v1::{LabelSelector, PodAffinityTerm, PodSpec, TopologySpreadConstraint, WeightedPodAffinityTerm};

use crate::namespaces;
use crate::store::State;

/// See the module. What is only preferred has its weight.
#[derive(Debug, Default)]
pub struct Wishes {
    /// The only nodes that they may go to; none: all.
    pub nodes: Option<Vec<Nodes>>,
    pub(super) liked: Vec<(i64, Nodes)>,
    /// Pods that have to be near.
    pub near: Vec<Pods>,
    pub liked_near: Vec<(i64, Pods)>,
    /// Pods that must not be near, and are kept away.
    pub apart: Vec<Pods>,
    pub liked_apart: Vec<(i64, Pods)>,
    pub spread: Vec<Spread>,
}

/// Pods, and how near is beside them.
#[derive(Debug)]
pub struct Pods {
    /// The label of nodes that says how near: those with the same value are one place.
    pub key: String,
    /// None: no pod.
    pub selector: Option<Labels>,
    /// With neither of these two only those of the own namespace are meant.
    namespaces: Vec<String>,
    namespace_selector: Option<Labels>,
}

/// How evenly pods are spread.
#[derive(Debug)]
pub struct Spread {
    pub max_skew: i64,
    pub key: String,
    /// Whoever fits nowhere waits.
    pub is_hard: bool,
    /// None: no pod is counted.
    pub selector: Option<Labels>,
    pub min_domains: usize,
    /// Only nodes count to which selector and affinity let the pod go.
    pub honors_nodes: bool,
    /// Only nodes count whose taints it tolerates.
    pub honors_taints: bool,
}

impl Wishes {
    /// None where nothing is asked for, as of nearly all. `own`: the labels of the pods.
    pub(crate) fn of(spec: &PodSpec, own: &BTreeMap<String, String>) -> Option<Box<Wishes>> {
        if spec.affinity.is_none() && spec.topology_spread_constraints.is_empty() {
            return None;
        }
        let mut wishes = Wishes::default();
        let affinity = spec.affinity.as_ref();
        if let Some(nodes) = affinity.and_then(|affinity| affinity.node_affinity.as_ref()) {
            let required = nodes.required_during_scheduling_ignored_during_execution.as_ref();
            // What was stored has been checked: a term that can't be read means nothing.
            wishes.nodes = required.map(|required| {
                let terms = required.node_selector_terms.iter();
                terms.filter_map(|term| Nodes::of(term).ok()).collect()
            });
            let preferred = nodes.preferred_during_scheduling_ignored_during_execution.iter();
            let liked = preferred
                .filter_map(|one| Some((i64::from(one.weight), Nodes::of(one.preference.as_ref()?).ok()?)));
            wishes.liked = liked.collect();
        }
        let all = |terms: &[PodAffinityTerm]| -> Vec<Pods> {
            terms.iter().map(|term| Pods::of(term, own)).collect()
        };
        let weighted = |terms: &[WeightedPodAffinityTerm]| -> Vec<(i64, Pods)> {
            let terms = terms
                .iter()
                .filter_map(|one| Some((one.weight, one.pod_affinity_term.as_ref()?)));
            let terms = terms.map(|(weight, term)| (i64::from(weight), Pods::of(term, own)));
            terms.collect()
        };
        if let Some(pods) = affinity.and_then(|affinity| affinity.pod_affinity.as_ref()) {
            wishes.near = all(&pods.required_during_scheduling_ignored_during_execution);
            wishes.liked_near = weighted(&pods.preferred_during_scheduling_ignored_during_execution);
        }
        if let Some(pods) = affinity.and_then(|affinity| affinity.pod_anti_affinity.as_ref()) {
            wishes.apart = all(&pods.required_during_scheduling_ignored_during_execution);
            wishes.liked_apart = weighted(&pods.preferred_during_scheduling_ignored_during_execution);
        }
        let constraints = spec.topology_spread_constraints.iter();
        wishes.spread = constraints.map(|one| Spread::of(one, own)).collect();
        Some(Box::new(wishes))
    }
}

/// Pods with these labels that have, or lack, the own values of others. A label that the pod does not have asks for nothing, as in
/// Kubernetes.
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

impl Pods {
    fn of(term: &PodAffinityTerm, own: &BTreeMap<String, String>) -> Pods {
        Pods {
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

    /// Only those of the namespace of who asks.
    pub fn is_own(&self) -> bool {
        self.namespaces.is_empty() && self.namespace_selector.is_none()
    }

    /// A label that each of them has.
    pub fn certain(&self) -> Option<(&str, &str)> {
        self.selector.as_ref()?.certain().next()
    }

    /// Whether pods of a namespace with these labels are meant by a pod of the namespace `own`.
    pub fn means(
        &self,
        state: &State,
        own: &str,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        let selector = self.selector.as_ref();
        selector.is_some_and(|selector| selector.matches(labels)) && self.is_within(state, own, namespace)
    }

    fn is_within(&self, state: &State, own: &str, namespace: &str) -> bool {
        if self.is_own() {
            return own == namespace;
        }
        let selector = self.namespace_selector.as_ref();
        self.namespaces.iter().any(|name| name == namespace)
            || selector.is_some_and(|selector| {
                let there = state.namespace(namespace).and_then(|it| it.metadata.as_ref());
                there.is_some_and(|there| selector.matches(&namespaces::labels(there)))
            })
    }

    /// The namespaces in which there may be some.
    pub fn namespaces<'a>(&'a self, state: &'a State, own: &'a str) -> Vec<&'a str> {
        match (&self.namespace_selector, self.is_own()) {
            (_, true) => vec![own],
            (None, false) => self.namespaces.iter().map(String::as_str).collect(),
            (Some(_), false) => {
                let all = state.entries(model::Kind::Namespace, None, None);
                let all = all.map(|(key, _)| key.name());
                all.filter(|name| self.is_within(state, own, name)).collect()
            }
        }
    }
}

impl Spread {
    fn of(one: &TopologySpreadConstraint, own: &BTreeMap<String, String>) -> Spread {
        Spread {
            max_skew: i64::from(one.max_skew),
            key: one.topology_key.clone(),
            is_hard: one.when_unsatisfiable != "ScheduleAnyway",
            selector: selector(one.label_selector.as_ref(), own, &one.match_label_keys, &[]),
            min_domains: one
                .min_domains
                .map_or(1, |count| usize::try_from(count).unwrap_or(1)),
            honors_nodes: one.node_affinity_policy != "Ignore",
            honors_taints: one.node_taints_policy == "Honor",
        }
    }
}

impl std::fmt::Display for Pods {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        match &self.selector {
            None => f.write_str("of no labelSelector"),
            Some(selector) if selector.is_empty() => f.write_str("of any labels"),
            Some(selector) => write!(f, "{selector}"),
        }
    }
}
