//! Rules that move with each pod: what the pods that are there make of a node for pods of one template, by affinity, anti-affinity, also
//! that of the others, and spread.
//!
//! Each is a count of pods by the value that nodes have of a label. It is made of the sums of classes when pods of a template are
//! placed, and goes on with each of them; so what is decided follows from who is where alone.

mod count;

pub(crate) use count::concerns;

use std::collections::{BTreeMap, HashMap};

use smol_str::SmolStr;

use super::Slot;
use super::fleet::Fleet;
use super::wishes::{Pods, Spread};
use crate::board::classes::{Classes, Fixed, Shape};
use crate::store::State;
use count::Count;

/// What is worse than any number of pods: a node without the label by which pods are to be spread.
const LAST: i64 = 1 << 32;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Bonds<'a> {
    rules: Vec<Rule<'a>>,
    /// No pod is there that all required terms of `podAffinity` mean, and the pods themselves are such: the first goes anywhere.
    is_first: bool,
}

/// What a rule asks for.
#[derive(Debug)]
enum Force<'a> {
    /// Such pods have to be there.
    Near(&'a Pods),
    /// None may be.
    Apart(&'a Pods),
    /// Pods that are there keep these away; what made them.
    KeptAway(String),
    Spread(&'a Spread),
    /// Rather where such pods are, by this weight.
    Liked(i64),
    /// Rather where they are not, by this weight for each.
    Disliked(i64),
}

/// By what a rule is judged while pods are placed one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// Each node by itself: nothing changes but where a pod is placed.
    Node,
    /// The same, and those with fewest go first: then none is passed by whose turn comes later.
    Crowd,
    /// A pod on one node changes others.
    Group,
}

#[derive(Debug)]
struct Rule<'a> {
    force: Force<'a>,
    key: &'a str,
    /// How many such pods there are, by the value that nodes have of the label.
    pods: HashMap<SmolStr, i64, Fixed>,
    /// How many values have so many.
    levels: BTreeMap<i64, usize>,
    /// How many values there are that count.
    groups: usize,
    /// Every node has one.
    has_all: bool,
    /// The pods that are placed are such pods too.
    grows: bool,
    part: Part,
}

/// How much less a node is liked than others, of what is preferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    pub(super) dislike: i64,
    /// Pods that are to be spread.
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

    /// Fewest pods of any value.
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

    /// So many pods more there would be than where there are fewest (Kubernetes, podtopologyspread, Filter).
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

    /// No value costs less.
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
    /// For pods of this shape. Who names a node gets it, whatever is there, as in Kubernetes.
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

    /// The first rule that keeps pods off a node as it is.
    pub(super) fn misfit(&self, node: &Slot) -> Option<usize> {
        let mut rules = self.rules.iter();
        rules.position(|rule| !rule.allows(node.label(rule.key), self.is_first))
    }

    /// Whether a node may take one, now or once others have more.
    pub(super) fn may_ever_allow(&self, node: &Slot) -> bool {
        let mut rules = self.rules.iter();
        rules.all(|rule| {
            let value = node.label(rule.key);
            let grows_even = matches!(rule.force, Force::Spread(_)) && rule.grows && value.is_some();
            grows_even || rule.allows(value, self.is_first)
        })
    }

    /// Values by which a node shares what becomes of others.
    pub(super) fn group(&self, node: &Slot) -> Vec<Option<SmolStr>> {
        let rules = self.rules.iter().filter(|rule| rule.part == Part::Group);
        rules.map(|rule| node.label(rule.key).map(SmolStr::new)).collect()
    }

    /// What nodes of such a group cost besides; none: they may take no pod now.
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

    /// How many pods count that are to be spread over single nodes.
    pub(super) fn crowd(&self, node: &Slot) -> i64 {
        let rule = self.rules.iter().find(|rule| rule.part == Part::Crowd);
        rule.map_or(0, |rule| rule.there(node.label(rule.key)))
    }

    /// Whether a node with so many may have one more.
    pub(super) fn allows_crowd(&self, crowd: i64) -> bool {
        let rule = self.rules.iter().find(|rule| rule.part == Part::Crowd);
        rule.is_none_or(|rule| match &rule.force {
            Force::Spread(spread) => rule.skew(spread, None) + crowd <= spread.max_skew,
            _ => true,
        })
    }

    /// What a node costs by itself.
    pub(super) fn cost(&self, node: &Slot) -> Cost {
        let rules = self.rules.iter().filter(|rule| rule.part != Part::Group);
        let costs = rules.map(|rule| rule.cost(node.label(rule.key)));
        costs.fold(Cost::default(), Cost::and)
    }

    /// No node has fewer, or costs less.
    pub(super) fn least(&self) -> (i64, Cost) {
        let crowd = self.rules.iter().find(|rule| rule.part == Part::Crowd);
        let costs = self.rules.iter().map(Rule::least_cost);
        (
            crowd.map_or(0, Rule::least),
            costs.fold(Cost::default(), Cost::and),
        )
    }

    /// A pod was placed on a node.
    pub(crate) fn placed(&mut self, node: &Slot) {
        self.is_first = false;
        for rule in self.rules.iter_mut().filter(|rule| rule.grows) {
            if let Some(value) = node.label(rule.key) {
                rule.add(value, 1);
            }
        }
    }

    /// What a rule has against nodes, and what would have to change on the nearest.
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
                    "with more pods {place} than maxSkew {} allows; nearest is {name}, where {excess} would have to go, or come where \
                     there are fewest",
                    spread.max_skew
                )
            }
            Force::Liked(_) | Force::Disliked(_) => String::new(),
        }
    }
}

/// Most nodes have a value of their own of this label.
const HOSTNAME: &str = "kubernetes.io/hostname";

impl std::fmt::Display for Pods {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        match &self.selector {
            None => f.write_str("of no labelSelector"),
            Some(selector) if selector.is_empty() => f.write_str("of any labels"),
            Some(selector) => write!(f, "{selector}"),
        }
    }
}
