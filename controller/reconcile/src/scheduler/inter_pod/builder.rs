//! Builds the inter-pod rules by counting the pods of matching classes per node.

use std::collections::{BTreeMap, HashMap, HashSet};

use state::State;
use state::fit::{AffinityTerm, NodeInfo, SpreadConstraint, taint};
use state::record::{Template, controller_ref};

use super::{Granularity, InterPodConstraints, Rule, RuleKind};
use crate::cache::affinity_index::AffinityIndex;
use crate::cache::pod_classes::{CountsByNode, FixedHasher, NodeCounts, PodClasses, PodShape};
use crate::scheduler::node_index::{NodeIndex, TopologyInfo};

/// The builder of the rules for one shape.
pub(super) struct RuleBuilder<'a, 'f> {
    state: &'a State,
    classes: &'a PodClasses,
    nodes: &'f mut NodeIndex,
    shape: &'a PodShape,
    constraints: InterPodConstraints<'a>,
}

impl<'a, 'f> RuleBuilder<'a, 'f> {
    pub(super) fn new(
        state: &'a State,
        classes: &'a PodClasses,
        node_index: &'f mut NodeIndex,
        shape: &'a PodShape,
    ) -> RuleBuilder<'a, 'f> {
        RuleBuilder {
            state,
            classes,
            nodes: node_index,
            shape,
            constraints: InterPodConstraints::default(),
        }
    }

    pub(super) fn build(mut self) -> InterPodConstraints<'a> {
        self.add_existing_anti_affinity();
        let Some(parsed) = &self.shape.template.constraints else {
            return self.constraints;
        };
        self.add_affinity(&parsed.affinity);
        for pods in &parsed.anti_affinity {
            self.add_term(RuleKind::AntiAffinity(pods), pods);
        }
        for (weight, pods) in &parsed.preferred_affinity {
            self.add_term(RuleKind::PreferredAffinity(*weight), pods);
        }
        for (weight, pods) in &parsed.preferred_anti_affinity {
            self.add_term(RuleKind::PreferredAntiAffinity(*weight), pods);
        }
        let (hard, soft): (Vec<_>, Vec<_>) = parsed.spread.iter().partition(|one| one.is_hard);
        self.add_spread(&hard);
        soft.iter().for_each(|one| self.add_spread(&[*one]));
        self.constraints
    }

    fn namespace_and_template(&self) -> (&'a str, &'a Template) {
        (&self.shape.namespace, &self.shape.template)
    }

    fn affinity_index(&self) -> &'a AffinityIndex {
        self.classes.affinity_index()
    }

    /// Returns the nodes of each class that a term selects.
    fn selected_classes(&self, pods: &'a AffinityTerm) -> Vec<(&'a PodShape, &'a CountsByNode)> {
        let (own, _) = self.namespace_and_template();
        let Some(selector) = &pods.selector else {
            return Vec::new();
        };
        let namespaces = pods.namespaces(self.state, own).into_iter();
        let keys = namespaces.flat_map(|namespace| self.affinity_index().matching(namespace, selector));
        let found = keys.filter_map(|key| Some((&key.shape, &self.classes.get(key)?.on_node)));
        found.filter(|(_, on_node)| !on_node.is_empty()).collect()
    }

    fn selects_self(&self, pods: &AffinityTerm) -> bool {
        let (own, template) = self.namespace_and_template();
        pods.selects(self.state, own, own, template.labels())
    }

    /// Creates a rule with empty counts. `key` is its topology key, and `grows` is true if the pods being scheduled match the rule too.
    fn new_rule(&mut self, force: RuleKind<'a>, key: &'a str, grows: bool) -> Rule<'a> {
        let grouping = self.nodes.topologies(&[key]);
        let TopologyInfo {
            domains: groups,
            is_by_node,
            has_all,
        } = grouping[0];
        let is_near = matches!(force, RuleKind::Affinity(_)); // the first pod's node affects all nodes
        Rule {
            kind: force,
            key,
            pods: HashMap::default(),
            histogram: BTreeMap::new(),
            domains: groups,
            has_all,
            selects_self: grows,
            granularity: if grows && (is_near || !is_by_node) {
                Granularity::Domain
            } else {
                Granularity::Node
            },
        }
    }

    fn count_pods(
        &self,
        rule: &mut Rule,
        on_node: &CountsByNode,
        counts: impl Fn(&NodeInfo, NodeCounts) -> u32,
    ) {
        for (node, here) in self.nodes.join_by_name(on_node) {
            let pods = i64::from(counts(node, *here));
            if let Some(value) = node.label(rule.key).filter(|_| pods > 0) {
                rule.add(value, pods);
            }
        }
    }

    fn add_term(&mut self, force: RuleKind<'a>, pods: &'a AffinityTerm) {
        let grows = self.selects_self(pods);
        let mut rule = self.new_rule(force, &pods.key, grows);
        for (_, on_node) in self.selected_classes(pods) {
            self.count_pods(&mut rule, on_node, |_, here| here.running);
        }
        self.constraints.rules.push(rule);
    }

    /// Counts only the pods that match all terms (Kubernetes, interpodaffinity, `updateWithAffinityTerms`).
    fn add_affinity(&mut self, terms: &'a [AffinityTerm]) {
        let Some(first) = terms.first() else { return };
        let (own, _) = self.namespace_and_template();
        let mut selected = self.selected_classes(first);
        selected.retain(|(shape, _)| {
            let labels = shape.template.labels();
            let mut terms = terms.iter();
            terms.all(|term| term.selects(self.state, own, &shape.namespace, labels))
        });
        let grows = terms.iter().all(|term| self.selects_self(term));
        let mut is_anywhere = false;
        for term in terms {
            let mut rule = self.new_rule(RuleKind::Affinity(term), &term.key, grows);
            for (_, on_node) in &selected {
                self.count_pods(&mut rule, on_node, |_, here| here.running);
            }
            is_anywhere |= !rule.pods.is_empty();
            self.constraints.rules.push(rule);
        }
        self.constraints.is_first = grows && !is_anywhere;
    }

    /// Adds the required anti-affinity of existing pods. The template's own rules already cover pods of the same template.
    fn add_existing_anti_affinity(&mut self) {
        let (own, template) = self.namespace_and_template();
        let mut rules: BTreeMap<&str, Rule> = BTreeMap::new();
        for key in self
            .affinity_index()
            .anti_affinity_candidates(own, template.labels())
        {
            let theirs = &key.shape;
            let Some(class) = self.classes.get(key).filter(|_| theirs != self.shape) else {
                continue;
            };
            let terms = theirs
                .template
                .constraints
                .iter()
                .flat_map(|parsed| &parsed.anti_affinity);
            for term in terms {
                let means = term.selects(self.state, &theirs.namespace, own, template.labels());
                if !means || class.on_node.is_empty() {
                    continue;
                }
                let whose = owner_name(theirs);
                let mut rule = match rules.remove(term.key.as_str()) {
                    Some(rule) => rule,
                    None => self.new_rule(RuleKind::ExistingAntiAffinity(whose.clone()), &term.key, false),
                };
                // Report the smallest name, so that the message does not depend on the iteration order.
                if let RuleKind::ExistingAntiAffinity(reported) = &mut rule.kind
                    && whose < *reported
                {
                    *reported = whose;
                }
                self.count_pods(&mut rule, &class.on_node, |_, here| here.running);
                rules.insert(&term.key, rule);
            }
        }
        self.constraints.rules.extend(rules.into_values());
    }

    /// Adds the rules for topology spread constraints. With several constraints, only nodes that have all of their topology keys count.
    fn add_spread(&mut self, constraints: &[&'a SpreadConstraint]) {
        let (_, template) = self.namespace_and_template();
        let keys: Vec<&str> = constraints.iter().map(|one| one.key.as_str()).collect();
        if keys.is_empty() {
            return;
        }
        let groupings = self.nodes.topologies(&keys);
        let is_restricted = template.spec().is_some_and(|spec| !spec.node_selector.is_empty())
            || template
                .constraints
                .as_ref()
                .is_some_and(|parsed| parsed.required_nodes.is_some());
        let mut has_crowd = false;
        for (one, grouping) in constraints.iter().zip(groupings) {
            let counts = |node: &NodeInfo| {
                node.has_labels(&keys)
                    && (!one.honors_node_affinity || node.matches_node_selector(template))
                    && (!one.honors_taints || taint::counts_for_spread(node, template))
            };
            let selector = one.selector.as_ref();
            let grows = selector.is_some_and(|selector| selector.matches(template.labels()));
            let mut rule = self.new_rule(RuleKind::Spread(one), &one.key, grows);
            rule.domains = match one.honors_taints || (one.honors_node_affinity && is_restricted) {
                false => grouping.domains,
                true => {
                    let nodes = self.nodes.iter().filter(|(_, node)| counts(node));
                    let values = nodes.filter_map(|(_, node)| node.label(&one.key));
                    values.collect::<HashSet<_, FixedHasher>>().len()
                }
            };
            if grows && one.is_hard && grouping.is_by_node {
                rule.granularity = if has_crowd {
                    Granularity::Domain
                } else {
                    Granularity::NodeSpread
                };
                has_crowd = true;
            }
            let (own, _) = self.namespace_and_template();
            let selected = selector
                .into_iter()
                .flat_map(|selector| self.affinity_index().matching(own, selector));
            for class in selected.filter_map(|key| self.classes.get(key)) {
                self.count_pods(&mut rule, &class.on_node, |node, here| match counts(node) {
                    true => here.active,
                    false => 0,
                });
            }
            self.constraints.rules.push(rule);
        }
    }
}

/// Whether binding or removing pods of `others` affects the constraints of pending pods.
pub(crate) fn affects_constraints(state: &State, others: &PodShape, waiting: &PodShape) -> bool {
    let means = |one: &PodShape, pods: &AffinityTerm, other: &PodShape| {
        pods.selects(state, &one.namespace, &other.namespace, other.template.labels())
    };
    let is_spread = |spread: &SpreadConstraint| {
        let selector = spread.selector.as_ref();
        waiting.namespace == others.namespace
            && selector.is_some_and(|selector| selector.matches(others.template.labels()))
    };
    waiting.template.constraints.as_ref().is_some_and(|parsed| {
        let mut pods = parsed.affinity.iter().chain(&parsed.anti_affinity);
        pods.any(|pods| means(waiting, pods, others)) || parsed.spread.iter().any(is_spread)
    }) || others.template.constraints.as_ref().is_some_and(|parsed| {
        let mut apart = parsed.anti_affinity.iter();
        apart.any(|pods| means(others, pods, waiting))
    })
}

/// Names the owner of a shape's pods, for messages.
fn owner_name(shape: &PodShape) -> String {
    match controller_ref(shape.template.owners()) {
        Some(owner) => format!("{}/{}", owner.kind, owner.name),
        None => "others".to_owned(),
    }
}
