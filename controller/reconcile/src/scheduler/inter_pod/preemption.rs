//! Evaluates inter-pod constraints without the victims of a preemption, and with the pods that wait for their nominated nodes.

use state::State;
use state::fit::{AffinityTerm, NodeInfo};

use super::{Granularity, InterPodConstraints, Rule, RuleKind};
use crate::cache::pod_classes::PodShape;

impl<'a> InterPodConstraints<'a> {
    /// Keeps pods of `shape` out of the domains in which they would conflict with a nominated pod. Otherwise the replacement of one victim
    /// could return while another victim terminates, and the preemption would never finish.
    pub(crate) fn avoid_nominated(
        &mut self,
        state: &State,
        shape: &'a PodShape,
        nominated: &'a PodShape,
        node: &NodeInfo,
    ) {
        let terms = repelling_terms(state, shape, nominated)
            .into_iter()
            .chain(repelling_terms(state, nominated, shape));
        for term in terms {
            let Some(domain) = node.label(&term.key) else {
                continue;
            };
            let mut rule = Rule {
                kind: RuleKind::Nominated,
                key: &term.key,
                pods: Default::default(),
                histogram: Default::default(),
                domains: 0,
                has_all: false,
                selects_self: false,
                granularity: Granularity::Node,
            };
            rule.add(domain, 1);
            self.rules.push(rule);
        }
    }

    /// Whether a node violates no rule except anti-affinity, which a preemption may resolve.
    pub(in crate::scheduler) fn allows_preemption(&self, node: &NodeInfo) -> bool {
        self.rules
            .iter()
            .all(|rule| rule.is_anti_affinity() || rule.allows(node.label(rule.key), self.is_first))
    }

    /// Whether anti-affinity forbids pods of `shape` on a node because of its pod `other`.
    pub(in crate::scheduler) fn conflicts_with(
        &self,
        state: &State,
        shape: &PodShape,
        node: &NodeInfo,
        other: &PodShape,
    ) -> bool {
        let mut rules = self
            .rules
            .iter()
            .filter(|rule| rule.is_anti_affinity() && rule.count_in(node.label(rule.key)) > 0);
        rules.any(|rule| rule.contribution(state, shape, other) > 0)
    }

    /// Whether a node is feasible after the termination of these pods on it.
    pub(in crate::scheduler) fn allows_without(
        &self,
        state: &State,
        shape: &PodShape,
        node: &NodeInfo,
        pods: &[PodShape],
    ) -> bool {
        self.rules.iter().all(|rule| {
            let domain = node.label(rule.key);
            let removed: i64 = pods.iter().map(|pod| rule.contribution(state, shape, pod)).sum();
            if removed == 0 || domain.is_none() {
                return rule.allows(domain, self.is_first);
            }
            let has_others = rule.count_in(domain) > removed;
            match rule.is_anti_affinity() {
                true => !has_others,
                // Without any other match, a pod that matches its own affinity may run anywhere.
                false => has_others || (rule.selects_self && rule.pods.len() == 1),
            }
        })
    }
}

impl Rule<'_> {
    fn is_anti_affinity(&self) -> bool {
        matches!(
            self.kind,
            RuleKind::AntiAffinity(_) | RuleKind::ExistingAntiAffinity(_)
        )
    }

    /// Returns the amount that the builder has counted for one pod of `other`, if the rule is a required affinity or anti-affinity.
    fn contribution(&self, state: &State, shape: &PodShape, other: &PodShape) -> i64 {
        let selects = |term: &AffinityTerm| {
            term.selects(state, &shape.namespace, &other.namespace, other.template.labels())
        };
        match &self.kind {
            RuleKind::Affinity(_) => i64::from(
                shape
                    .template
                    .constraints
                    .iter()
                    .flat_map(|it| &it.affinity)
                    .all(selects),
            ),
            RuleKind::AntiAffinity(term) => i64::from(selects(term)),
            RuleKind::ExistingAntiAffinity(_) if other != shape => repelling_terms(state, other, shape)
                .iter()
                .map(|term| i64::from(term.key == self.key))
                .sum(),
            _ => 0,
        }
    }
}

/// Returns the required anti-affinity terms of `owner` that select `other`.
fn repelling_terms<'a>(state: &State, owner: &'a PodShape, other: &PodShape) -> Vec<&'a AffinityTerm> {
    let terms = owner.template.constraints.iter().flat_map(|it| &it.anti_affinity);
    terms
        .filter(|term| term.selects(state, &owner.namespace, &other.namespace, other.template.labels()))
        .collect()
}
