//! Inter-pod constraints: affinity, anti-affinity in both directions, and topology spread.
//!
//! Each rule counts pods per topology domain. The counts are built from the class sums when a template is scheduled, and updated with each
//! chosen node. So the result depends only on where the pods are.

mod builder;
mod preemption;

pub(crate) use builder::affects_constraints;

use std::collections::{BTreeMap, HashMap};

use smol_str::SmolStr;
use state::State;
use state::fit::{AffinityTerm, NodeInfo, SpreadConstraint};

use super::node_index::NodeIndex;
use crate::cache::pod_classes::{FixedHasher, PodClasses, PodShape};
use builder::RuleBuilder;

/// The cost of a node that lacks a spread constraint's label; higher than any number of pods.
const MISSING_LABEL_COST: i64 = 1 << 32;

/// The inter-pod constraints of one template.
#[derive(Debug, Default)]
pub(crate) struct InterPodConstraints<'a> {
    rules: Vec<Rule<'a>>,
    /// No existing pod matches all required `podAffinity` terms, but the pods being scheduled match them. The first of these pods may
    /// therefore run anywhere.
    is_first: bool,
}

/// The kind of a rule.
#[derive(Debug)]
enum RuleKind<'a> {
    /// Required affinity.
    Affinity(&'a AffinityTerm),
    /// Required anti-affinity.
    AntiAffinity(&'a AffinityTerm),
    /// The required anti-affinity of existing pods, with the name of their owner.
    ExistingAntiAffinity(String),
    /// Required anti-affinity, in either direction, with a pod of higher priority that waits for its nominated node.
    Nominated,
    Spread(&'a SpreadConstraint),
    /// Preferred affinity, with its weight.
    PreferredAffinity(i64),
    /// Preferred anti-affinity, with its weight per pod.
    PreferredAntiAffinity(i64),
}

/// Whether a rule is evaluated per node or per topology domain while the pods of a template are scheduled one by one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Granularity {
    /// Per node: placing a pod changes the rule's result only for the chosen node.
    Node,
    /// Per node, and nodes with the fewest pods rank first, so that the search skips no node that becomes feasible later.
    NodeSpread,
    /// Per domain: placing a pod on one node changes the rule's result for other nodes too.
    Domain,
}

#[derive(Debug)]
struct Rule<'a> {
    kind: RuleKind<'a>,
    key: &'a str,
    /// The number of matching pods per domain.
    pods: HashMap<SmolStr, i64, FixedHasher>,
    /// The number of domains with each count.
    histogram: BTreeMap<i64, usize>,
    /// The number of eligible domains.
    domains: usize,
    /// Every node is in a domain.
    has_all: bool,
    /// The pods being scheduled match the rule too.
    selects_self: bool,
    granularity: Granularity,
}

/// A node's cost under the preferred constraints; lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    pub(super) affinity: i64,
    /// The cost under `ScheduleAnyway` spread constraints.
    pub(super) spread: i64,
}

impl Cost {
    pub(super) fn plus(self, other: Cost) -> Cost {
        Cost {
            affinity: self.affinity + other.affinity,
            spread: self.spread + other.spread,
        }
    }
}

impl Rule<'_> {
    fn add(&mut self, value: &str, pods: i64) {
        let there = match self.pods.get_mut(value) {
            Some(there) => there,
            None => self.pods.entry(value.into()).or_default(),
        };
        if *there > 0
            && let Some(level) = self.histogram.get_mut(there)
        {
            *level -= 1;
            if *level == 0 {
                self.histogram.remove(there);
            }
        }
        *there += pods;
        *self.histogram.entry(*there).or_default() += 1;
    }

    fn count_in(&self, value: Option<&str>) -> i64 {
        value.map_or(0, |value| self.pods.get(value).copied().unwrap_or(0))
    }

    /// Returns the lowest count of any domain.
    fn min_count(&self) -> i64 {
        match self.pods.len() < self.domains {
            true => 0,
            false => self.histogram.keys().next().copied().unwrap_or(0),
        }
    }

    fn allows(&self, value: Option<&str>, is_first: bool) -> bool {
        match &self.kind {
            RuleKind::Affinity(_) => value.is_some() && (is_first || self.count_in(value) > 0),
            RuleKind::AntiAffinity(_) | RuleKind::ExistingAntiAffinity(_) | RuleKind::Nominated => {
                self.count_in(value) == 0
            }
            RuleKind::Spread(spread) if spread.is_hard => {
                value.is_some() && self.skew(spread, value) <= spread.max_skew
            }
            RuleKind::Spread(_) | RuleKind::PreferredAffinity(_) | RuleKind::PreferredAntiAffinity(_) => true,
        }
    }

    /// Returns the skew that one more pod in this domain would cause (Kubernetes, podtopologyspread, Filter).
    fn skew(&self, spread: &SpreadConstraint, value: Option<&str>) -> i64 {
        let least = match self.domains < spread.min_domains {
            true => 0,
            false => self.min_count(),
        };
        self.count_in(value) + i64::from(self.selects_self) - least
    }

    fn cost(&self, value: Option<&str>) -> Cost {
        let mut cost = Cost::default();
        match &self.kind {
            RuleKind::PreferredAffinity(weight) if self.count_in(value) > 0 => cost.affinity = -weight,
            RuleKind::PreferredAntiAffinity(weight) => cost.affinity = weight * self.count_in(value),
            RuleKind::Spread(spread) if !spread.is_hard => {
                cost.spread = value.map_or(MISSING_LABEL_COST, |_| self.count_in(value));
            }
            _ => {}
        }
        cost
    }

    /// Returns a lower bound of the cost of any domain.
    fn least_cost(&self) -> Cost {
        let mut cost = Cost::default();
        match &self.kind {
            RuleKind::PreferredAffinity(weight) if !self.pods.is_empty() => cost.affinity = -weight,
            RuleKind::PreferredAntiAffinity(weight) if self.has_all => {
                cost.affinity = weight * self.min_count()
            }
            RuleKind::Spread(spread) if !spread.is_hard => cost.spread = self.min_count(),
            _ => {}
        }
        cost
    }
}

impl<'a> InterPodConstraints<'a> {
    /// Builds the constraints for pods of this shape. As in Kubernetes, a pod with `nodeName` ignores them.
    pub(crate) fn build(
        state: &'a State,
        classes: &'a PodClasses,
        node_index: &mut NodeIndex,
        shape: &'a PodShape,
    ) -> InterPodConstraints<'a> {
        let named = shape
            .template
            .spec()
            .is_some_and(|spec| !spec.node_name.is_empty());
        match named {
            true => InterPodConstraints::default(),
            false => RuleBuilder::new(state, classes, node_index, shape).build(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns the index of the first rule that rejects a node now.
    pub(super) fn first_violation(&self, node: &NodeInfo) -> Option<usize> {
        let mut rules = self.rules.iter();
        rules.position(|rule| !rule.allows(node.label(rule.key), self.is_first))
    }

    /// Whether a node is feasible now, or may become so when other domains get more pods.
    pub(super) fn may_ever_allow(&self, node: &NodeInfo) -> bool {
        let mut rules = self.rules.iter();
        rules.all(|rule| {
            let value = node.label(rule.key);
            let grows_even = matches!(rule.kind, RuleKind::Spread(_)) && rule.selects_self && value.is_some();
            grows_even || rule.allows(value, self.is_first)
        })
    }

    /// Returns the node's domains for the rules that are evaluated per domain.
    pub(super) fn domains_of(&self, node: &NodeInfo) -> Vec<Option<SmolStr>> {
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.granularity == Granularity::Domain);
        rules.map(|rule| node.label(rule.key).map(SmolStr::new)).collect()
    }

    /// Returns the additional cost of these domains; `None` if they are not feasible now.
    pub(super) fn domain_cost(&self, values: &[Option<SmolStr>]) -> Option<Cost> {
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.granularity == Granularity::Domain);
        let mut sum = Cost::default();
        for (rule, value) in rules.zip(values) {
            let value = value.as_deref();
            if !rule.allows(value, self.is_first) {
                return None;
            }
            sum = sum.plus(rule.cost(value));
        }
        Some(sum)
    }

    /// Returns the number of matching pods on a node for the spread constraint whose domains are single nodes; 0 without such a constraint.
    pub(super) fn spread_count(&self, node: &NodeInfo) -> i64 {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.granularity == Granularity::NodeSpread);
        rule.map_or(0, |rule| rule.count_in(node.label(rule.key)))
    }

    /// Whether a node with this [`Self::spread_count`] may get another pod without exceeding `maxSkew`.
    pub(super) fn allows_spread_count(&self, crowd: i64) -> bool {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.granularity == Granularity::NodeSpread);
        rule.is_none_or(|rule| match &rule.kind {
            RuleKind::Spread(spread) => rule.skew(spread, None) + crowd <= spread.max_skew,
            _ => true,
        })
    }

    /// Returns the cost under the rules that are evaluated per node.
    pub(super) fn cost(&self, node: &NodeInfo) -> Cost {
        let rules = self
            .rules
            .iter()
            .filter(|rule| rule.granularity != Granularity::Domain);
        let costs = rules.map(|rule| rule.cost(node.label(rule.key)));
        costs.fold(Cost::default(), Cost::plus)
    }

    /// Returns lower bounds for every node's spread count and cost.
    pub(super) fn lower_bounds(&self) -> (i64, Cost) {
        let crowd = self
            .rules
            .iter()
            .find(|rule| rule.granularity == Granularity::NodeSpread);
        let costs = self.rules.iter().map(Rule::least_cost);
        (
            crowd.map_or(0, Rule::min_count),
            costs.fold(Cost::default(), Cost::plus),
        )
    }

    /// Counts a pod that was assigned to a node.
    pub(crate) fn record_placement(&mut self, node: &NodeInfo) {
        self.is_first = false;
        for rule in self.rules.iter_mut().filter(|rule| rule.selects_self) {
            if let Some(value) = node.label(rule.key) {
                rule.add(value, 1);
            }
        }
    }

    /// Explains why a rule rejects these nodes, and what would have to change for the node that is closest to satisfying it.
    pub(super) fn describe_violation(&self, rule: usize, nodes: &[&NodeInfo]) -> String {
        let rule = &self.rules[rule];
        let key = rule.key;
        let place = if key == HOSTNAME {
            "there".to_owned()
        } else {
            format!("in their {key}")
        };
        let with_label = nodes.iter().filter(|node| node.label(key).is_some());
        let nearest = with_label.min_by_key(|node| (rule.count_in(node.label(key)), node.name()));
        let Some(nearest) = nearest else {
            return format!("without the label {key}, which affinity or spread needs");
        };
        let (name, value) = (nearest.name(), nearest.label(key));
        let there = rule.count_in(value);
        match &rule.kind {
            RuleKind::Affinity(pods) => format!(
                "without pods {pods} {place}, as podAffinity asks; nearest is {name}, where one would have to run"
            ),
            RuleKind::AntiAffinity(pods) => format!(
                "with pods {pods} {place}, against podAntiAffinity; nearest is {name}, where {there} would have to go"
            ),
            RuleKind::ExistingAntiAffinity(whose) => format!(
                "with pods of {whose} {place}, whose podAntiAffinity keeps this one away; nearest is {name}, where {there} would have to go"
            ),
            RuleKind::Nominated => {
                format!("with a nominated pod of higher priority {place}, against podAntiAffinity")
            }
            RuleKind::Spread(spread) => {
                let excess = rule.skew(spread, value) - spread.max_skew;
                format!(
                    "with more pods {place} than maxSkew {} allows; nearest is {name}, where {excess} would have to go, or be added to \
                     the emptiest domain",
                    spread.max_skew
                )
            }
            RuleKind::PreferredAffinity(_) | RuleKind::PreferredAntiAffinity(_) => String::new(),
        }
    }
}

/// The label that usually has a different value on each node.
const HOSTNAME: &str = "kubernetes.io/hostname";
