//! Builds the inter-pod rules by counting the pods of matching classes per node.

use std::collections::{BTreeMap, HashMap, HashSet};

use state::State;
use state::fit::{Pods, Slot, Spread, taint};
use state::record::{Template, controller};

use super::super::fleet::{Fleet, Grouping};
use super::{Bonds, Force, Part, Rule};
use crate::cache::classes::{Classes, Fixed, Here, OnNode, Shape};
use crate::cache::relations::Relations;

/// The builder of the rules for one shape.
pub(super) struct Count<'a, 'f> {
    state: &'a State,
    classes: &'a Classes,
    fleet: &'f mut Fleet,
    shape: &'a Shape,
    bonds: Bonds<'a>,
}

impl<'a, 'f> Count<'a, 'f> {
    pub(super) fn new(
        state: &'a State,
        classes: &'a Classes,
        fleet: &'f mut Fleet,
        shape: &'a Shape,
    ) -> Count<'a, 'f> {
        Count {
            state,
            classes,
            fleet,
            shape,
            bonds: Bonds::default(),
        }
    }

    pub(super) fn all(mut self) -> Bonds<'a> {
        self.kept_away();
        let Some(wishes) = &self.shape.template.wishes else {
            return self.bonds;
        };
        self.near(&wishes.near);
        for pods in &wishes.apart {
            self.pods(Force::Apart(pods), pods);
        }
        for (weight, pods) in &wishes.liked_near {
            self.pods(Force::Liked(*weight), pods);
        }
        for (weight, pods) in &wishes.liked_apart {
            self.pods(Force::Disliked(*weight), pods);
        }
        let (hard, soft): (Vec<_>, Vec<_>) = wishes.spread.iter().partition(|one| one.is_hard);
        self.spread(&hard);
        soft.iter().for_each(|one| self.spread(&[*one]));
        self.bonds
    }

    fn own(&self) -> (&'a str, &'a Template) {
        (&self.shape.namespace, &self.shape.template)
    }

    fn relations(&self) -> &'a Relations {
        self.classes.relations()
    }

    /// Returns the nodes of each class that a term selects.
    fn meant(&self, pods: &'a Pods) -> Vec<(&'a Shape, &'a OnNode)> {
        let (own, _) = self.own();
        let Some(selector) = &pods.selector else {
            return Vec::new();
        };
        let namespaces = pods.namespaces(self.state, own).into_iter();
        let keys = namespaces.flat_map(|namespace| self.relations().meant(namespace, selector));
        let found = keys.filter_map(|key| Some((&key.shape, &self.classes.get(key)?.on_node)));
        found.filter(|(_, on_node)| !on_node.is_empty()).collect()
    }

    fn means_itself(&self, pods: &Pods) -> bool {
        let (own, template) = self.own();
        pods.means(self.state, own, own, template.labels())
    }

    /// Creates a rule with empty counts.
    fn rule(&mut self, force: Force<'a>, key: &'a str, grows: bool) -> Rule<'a> {
        let grouping = self.fleet.groupings(&[key]);
        let Grouping {
            groups,
            is_by_node,
            has_all,
        } = grouping[0];
        let is_near = matches!(force, Force::Near(_)); // the first pod's node affects all nodes
        Rule {
            force,
            key,
            pods: HashMap::default(),
            levels: BTreeMap::new(),
            groups,
            has_all,
            grows,
            part: if grows && (is_near || !is_by_node) {
                Part::Group
            } else {
                Part::Node
            },
        }
    }

    fn count(&self, rule: &mut Rule, on_node: &OnNode, counts: impl Fn(&Slot, Here) -> u32) {
        for (node, here) in self.fleet.with(on_node) {
            let pods = i64::from(counts(node, *here));
            if let Some(value) = node.label(rule.key).filter(|_| pods > 0) {
                rule.add(value, pods);
            }
        }
    }

    fn pods(&mut self, force: Force<'a>, pods: &'a Pods) {
        let grows = self.means_itself(pods);
        let mut rule = self.rule(force, &pods.key, grows);
        for (_, on_node) in self.meant(pods) {
            self.count(&mut rule, on_node, |_, here| here.running);
        }
        self.bonds.rules.push(rule);
    }

    /// Counts only the pods that match all terms (Kubernetes, interpodaffinity, `updateWithAffinityTerms`).
    fn near(&mut self, terms: &'a [Pods]) {
        let Some(first) = terms.first() else { return };
        let (own, _) = self.own();
        let mut meant = self.meant(first);
        meant.retain(|(shape, _)| {
            let labels = shape.template.labels();
            let mut terms = terms.iter();
            terms.all(|term| term.means(self.state, own, &shape.namespace, labels))
        });
        let grows = terms.iter().all(|term| self.means_itself(term));
        let mut is_anywhere = false;
        for term in terms {
            let mut rule = self.rule(Force::Near(term), &term.key, grows);
            for (_, on_node) in &meant {
                self.count(&mut rule, on_node, |_, here| here.running);
            }
            is_anywhere |= !rule.pods.is_empty();
            self.bonds.rules.push(rule);
        }
        self.bonds.is_first = grows && !is_anywhere;
    }

    /// Adds the required anti-affinity of existing pods. The template's own rules already cover pods of the same template.
    fn kept_away(&mut self) {
        let (own, template) = self.own();
        let mut rules: BTreeMap<&str, Rule> = BTreeMap::new();
        for key in self.relations().wary_of(own, template.labels()) {
            let theirs = &key.shape;
            let Some(class) = self.classes.get(key).filter(|_| theirs != self.shape) else {
                continue;
            };
            let terms = theirs.template.wishes.iter().flat_map(|wishes| &wishes.apart);
            for term in terms {
                let means = term.means(self.state, &theirs.namespace, own, template.labels());
                if !means || class.on_node.is_empty() {
                    continue;
                }
                let whose = whose(theirs);
                let mut rule = match rules.remove(term.key.as_str()) {
                    Some(rule) => rule,
                    None => self.rule(Force::KeptAway(whose.clone()), &term.key, false),
                };
                // Report the smallest name, so that the message does not depend on the iteration order.
                if let Force::KeptAway(told) = &mut rule.force
                    && whose < *told
                {
                    *told = whose;
                }
                self.count(&mut rule, &class.on_node, |_, here| here.running);
                rules.insert(&term.key, rule);
            }
        }
        self.bonds.rules.extend(rules.into_values());
    }

    /// With several constraints, only nodes that have all of their labels count.
    fn spread(&mut self, constraints: &[&'a Spread]) {
        let (_, template) = self.own();
        let keys: Vec<&str> = constraints.iter().map(|one| one.key.as_str()).collect();
        if keys.is_empty() {
            return;
        }
        let groupings = self.fleet.groupings(&keys);
        let is_restricted = template.spec().is_some_and(|spec| !spec.node_selector.is_empty())
            || template
                .wishes
                .as_ref()
                .is_some_and(|wishes| wishes.nodes.is_some());
        let mut has_crowd = false;
        for (one, grouping) in constraints.iter().zip(groupings) {
            let counts = |node: &Slot| {
                node.has_labels(&keys)
                    && (!one.honors_nodes || node.is_within(template))
                    && (!one.honors_taints || taint::misfit(node, template).is_none())
            };
            let selector = one.selector.as_ref();
            let grows = selector.is_some_and(|selector| selector.matches(template.labels()));
            let mut rule = self.rule(Force::Spread(one), &one.key, grows);
            rule.groups = match one.honors_taints || (one.honors_nodes && is_restricted) {
                false => grouping.groups,
                true => {
                    let nodes = self.fleet.iter().filter(|(_, node)| counts(node));
                    let values = nodes.filter_map(|(_, node)| node.label(&one.key));
                    values.collect::<HashSet<_, Fixed>>().len()
                }
            };
            if grows && one.is_hard && grouping.is_by_node {
                rule.part = if has_crowd { Part::Group } else { Part::Crowd };
                has_crowd = true;
            }
            let (own, _) = self.own();
            let meant = selector
                .into_iter()
                .flat_map(|selector| self.relations().meant(own, selector));
            for class in meant.filter_map(|key| self.classes.get(key)) {
                self.count(&mut rule, &class.on_node, |node, here| match counts(node) {
                    true => here.active,
                    false => 0,
                });
            }
            self.bonds.rules.push(rule);
        }
    }
}

/// Whether binding or removing pods of `others` affects the constraints of pending pods.
pub(crate) fn concerns(state: &State, others: &Shape, waiting: &Shape) -> bool {
    let means = |one: &Shape, pods: &Pods, other: &Shape| {
        pods.means(state, &one.namespace, &other.namespace, other.template.labels())
    };
    let is_spread = |spread: &Spread| {
        let selector = spread.selector.as_ref();
        waiting.namespace == others.namespace
            && selector.is_some_and(|selector| selector.matches(others.template.labels()))
    };
    waiting.template.wishes.as_ref().is_some_and(|wishes| {
        let mut pods = wishes.near.iter().chain(&wishes.apart);
        pods.any(|pods| means(waiting, pods, others)) || wishes.spread.iter().any(is_spread)
    }) || others.template.wishes.as_ref().is_some_and(|wishes| {
        let mut apart = wishes.apart.iter();
        apart.any(|pods| means(others, pods, waiting))
    })
}

/// Names the owner of a shape's pods, for messages.
fn whose(shape: &Shape) -> String {
    match controller(shape.template.owners()) {
        Some(owner) => format!("{}/{}", owner.kind, owner.name),
        None => "others".to_owned(),
    }
}
