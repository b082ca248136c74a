//! Inter-pod constraints: affinity, anti-affinity in both directions, and topology spread.
//!
//! Each rule counts pods per topology domain. The counts are built from the class sums when a template is scheduled, and updated with each
//! chosen node. So the result depends only on where the pods are.

mod count;

pub(crate) use count::concerns;

use std::collections::{BTreeMap, HashMap};

use smol_str::SmolStr;
use state::State;
use state::fit::{Pods, Slot, Spread};

use super::fleet::Fleet;
use crate::cache::classes::{Classes, Fixed, Shape};
use count::Count;

/// The cost of a node that lacks a spread constraint's label; higher than any number of pods.
const LAST: i64 = 1 << 32;

/// The inter-pod constraints of one template.
#[derive(Debug, Default)]
pub(crate) struct Bonds<'a> {
    rules: Vec<Rule<'a>>,
    /// No pod matches all required `podAffinity` terms, but these pods do themselves, so the first may run anywhere.
    is_first: bool,
}

/// The kind of a rule.
#[derive(Debug)]
enum Force<'a> {
    /// Required affinity.
    Near(&'a Pods),
    /// Required anti-affinity.
    Apart(&'a Pods),
    /// The required anti-affinity of existing pods, with the name of their owner.
    KeptAway(String),
    Spread(&'a Spread),
    /// Preferred affinity, with its weight.
    Liked(i64),
    /// Preferred anti-affinity, with its weight per pod.
    Disliked(i64),
}

/// How a rule is evaluated while pods are scheduled one by one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// Per node: a pod changes only the node that it gets.
    Node,
    /// Per node, and nodes with the fewest pods rank first, so that the search skips no node that becomes feasible later.
    Crowd,
    /// Per domain: a pod on one node changes other nodes.
    Group,
}

#[derive(Debug)]
struct Rule<'a> {
    force: Force<'a>,
    key: &'a str,
    /// The number of matching pods per domain.
    pods: HashMap<SmolStr, i64, Fixed>,
    /// The number of domains with each count.
    levels: BTreeMap<i64, usize>,
    /// The number of eligible domains.
    groups: usize,
    /// Every node is in a domain.
    has_all: bool,
    /// The pods being scheduled match the rule too.
    grows: bool,
    part: Part,
}

/// A node's cost under the preferred constraints; lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    pub(super) dislike: i64,
    /// The cost under `ScheduleAnyway` spread constraints.
    pub(super) uneven: i64,
}

impl Cost {
    pub(super) fn and(self, other: Cost) -> Cost {
        Cost {
            dislike: self.dislike + other.dislike,
            uneven: self.uneven + other.uneven,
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
            && let Some(level) = self.levels.get_mut(there)
        {
            *level -= 1;
            if *level == 0 {
                self.levels.remove(there);
            }
        }
        *there += pods;
        *self.levels.entry(*there).or_default() += 1;
    }

    fn there(&self, value: Option<&str>) -> i64 {
        value.map_or(0, |value| self.pods.get(value).copied().unwrap_or(0))
    }

    /// Returns the lowest count of any domain.
    fn least(&self) -> i64 {
        match self.pods.len() < self.groups {
            true => 0,
            false => self.levels.keys().next().copied().unwrap_or(0),
        }
    }

    fn allows(&self, value: Option<&str>, is_first: bool) -> bool {
        match &self.force {
            Force::Near(_) => value.is_some() && (is_first || self.there(value) > 0),
            Force::Apart(_) | Force::KeptAway(_) => self.there(value) == 0,
            Force::Spread(spread) if spread.is_hard => {
                value.is_some() && self.skew(spread, value) <= spread.max_skew
            }
            Force::Spread(_) | Force::Liked(_) | Force::Disliked(_) => true,
        }
    }

    /// Returns the skew that one more pod in this domain would cause (Kubernetes, podtopologyspread, Filter).
    fn skew(&self, spread: &Spread, value: Option<&str>) -> i64 {
        let least = match self.groups < spread.min_domains {
            true => 0,
            false => self.least(),
        };
        self.there(value) + i64::from(self.grows) - least
    }

    fn cost(&self, value: Option<&str>) -> Cost {
        let mut cost = Cost::default();
        match &self.force {
            Force::Liked(weight) if self.there(value) > 0 => cost.dislike = -weight,
            Force::Disliked(weight) => cost.dislike = weight * self.there(value),
            Force::Spread(spread) if !spread.is_hard => {
                cost.uneven = value.map_or(LAST, |_| self.there(value));
            }
            _ => {}
        }
        cost
    }

    /// Returns a lower bound of the cost of any domain.
    fn least_cost(&self) -> Cost {
        let mut cost = Cost::default();
        match &self.force {
            Force::Liked(weight) if !self.pods.is_empty() => cost.dislike = -weight,
            Force::Disliked(weight) if self.has_all => cost.dislike = weight * self.least(),
            Force::Spread(spread) if !spread.is_hard => cost.uneven = self.least(),
            _ => {}
        }
        cost
    }
}

impl<'a> Bonds<'a> {
    /// Builds the constraints for pods of this shape. As in Kubernetes, a pod with `nodeName` ignores them.
    pub(crate) fn of(
        state: &'a State,
        classes: &'a Classes,
        fleet: &mut Fleet,
        shape: &'a Shape,
    ) -> Bonds<'a> {
        let named = shape
            .template
            .spec()
            .is_some_and(|spec| !spec.node_name.is_empty());
        match named {
            true => Bonds::default(),
            false => Count::new(state, classes, fleet, shape).all(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns the index of the first rule that rejects a node now.
    pub(super) fn misfit(&self, node: &Slot) -> Option<usize> {
        let mut rules = self.rules.iter();
        rules.position(|rule| !rule.allows(node.label(rule.key), self.is_first))
    }

    /// Whether a node is feasible now, or may become so when other domains get more pods.
    pub(super) fn may_ever_allow(&self, node: &Slot) -> bool {
        let mut rules = self.rules.iter();
        rules.all(|rule| {
            let value = node.label(rule.key);
            let grows_even = matches!(rule.force, Force::Spread(_)) && rule.grows && value.is_some();
            grows_even || rule.allows(value, self.is_first)
        })
    }

    /// Returns the node's domains for the rules that are evaluated per domain.
    pub(super) fn group(&self, node: &Slot) -> Vec<Option<SmolStr>> {
        let rules = self.rules.iter().filter(|rule| rule.part == Part::Group);
        rules.map(|rule| node.label(rule.key).map(SmolStr::new)).collect()
    }

    /// Returns the additional cost of these domains; `None` if they are not feasible now.
    pub(super) fn judge_group(&self, values: &[Option<SmolStr>]) -> Option<Cost> {
        let rules = self.rules.iter().filter(|rule| rule.part == Part::Group);
        let mut sum = Cost::default();
        for (rule, value) in rules.zip(values) {
            let value = value.as_deref();
            if !rule.allows(value, self.is_first) {
                return None;
            }
            sum = sum.and(rule.cost(value));
        }
        Some(sum)
    }

    /// Returns the node's count for the per-node spread constraint.
    pub(super) fn crowd(&self, node: &Slot) -> i64 {
        let rule = self.rules.iter().find(|rule| rule.part == Part::Crowd);
        rule.map_or(0, |rule| rule.there(node.label(rule.key)))
    }

    /// Whether a node with this count may get another pod.
    pub(super) fn allows_crowd(&self, crowd: i64) -> bool {
        let rule = self.rules.iter().find(|rule| rule.part == Part::Crowd);
        rule.is_none_or(|rule| match &rule.force {
            Force::Spread(spread) => rule.skew(spread, None) + crowd <= spread.max_skew,
            _ => true,
        })
    }

    /// Returns the cost under the rules that are evaluated per node.
    pub(super) fn cost(&self, node: &Slot) -> Cost {
        let rules = self.rules.iter().filter(|rule| rule.part != Part::Group);
        let costs = rules.map(|rule| rule.cost(node.label(rule.key)));
        costs.fold(Cost::default(), Cost::and)
    }

    /// Returns lower bounds for every node's spread count and cost.
    pub(super) fn least(&self) -> (i64, Cost) {
        let crowd = self.rules.iter().find(|rule| rule.part == Part::Crowd);
        let costs = self.rules.iter().map(Rule::least_cost);
        (
            crowd.map_or(0, Rule::least),
            costs.fold(Cost::default(), Cost::and),
        )
    }

    /// Counts a pod that was assigned to a node.
    pub(crate) fn placed(&mut self, node: &Slot) {
        self.is_first = false;
        for rule in self.rules.iter_mut().filter(|rule| rule.grows) {
            if let Some(value) = node.label(rule.key) {
                rule.add(value, 1);
            }
        }
    }

    /// Explains why a rule rejects these nodes, and the change that the closest one needs.
    pub(super) fn tell(&self, rule: usize, nodes: &[&Slot]) -> String {
        let rule = &self.rules[rule];
        let key = rule.key;
        let place = if key == HOSTNAME {
            "there".to_owned()
        } else {
            format!("in their {key}")
        };
        let with_label = nodes.iter().filter(|node| node.label(key).is_some());
        let nearest = with_label.min_by_key(|node| (rule.there(node.label(key)), node.name()));
        let Some(nearest) = nearest else {
            return format!("without the label {key}, which affinity or spread needs");
        };
        let (name, value) = (nearest.name(), nearest.label(key));
        let there = rule.there(value);
        match &rule.force {
            Force::Near(pods) => format!(
                "without pods {pods} {place}, as podAffinity asks; nearest is {name}, where one would have to run"
            ),
            Force::Apart(pods) => format!(
                "with pods {pods} {place}, against podAntiAffinity; nearest is {name}, where {there} would have to go"
            ),
            Force::KeptAway(whose) => format!(
                "with pods of {whose} {place}, whose podAntiAffinity keeps this one away; nearest is {name}, where {there} would have to go"
            ),
            Force::Spread(spread) => {
                let excess = rule.skew(spread, value) - spread.max_skew;
                format!(
                    "with more pods {place} than maxSkew {} allows; nearest is {name}, where {excess} would have to go, or be added to \
                     the emptiest domain",
                    spread.max_skew
                )
            }
            Force::Liked(_) | Force::Disliked(_) => String::new(),
        }
    }
}

/// The label that usually has a different value on each node.
const HOSTNAME: &str = "kubernetes.io/hostname";
