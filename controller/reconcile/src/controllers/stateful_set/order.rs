//! Decides which pods of a StatefulSet to create and delete next. Pure, and works on ordinals.
//!
//! The order follows Kubernetes (pkg/controller/statefulset/stateful_set_control.go, updateStatefulSet), with these differences:
//! * An outdated pod that was never ready is replaced out of turn. A fixed template therefore repairs a rollout that a broken template
//!   has stopped; in Kubernetes the user has to delete the pod (kubernetes#67250).
//! * A finished pod is deleted out of turn, because nothing runs in it.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::controllers::OPERATIONS_MAX;

/// The lifecycle stage of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PodStage {
    /// Its deletion has been requested.
    Terminating,
    /// It has finished; `due`: its replacement may be created.
    Finished { due: bool },
    /// It has not been ready yet.
    Starting,
    /// It was ready before, so it may hold data or a vote that the other pods need.
    Unready,
    /// It is ready but not yet available.
    Ready,
    /// It has been ready for `minReadySeconds` and, if a Service selects it, every node routes to it.
    Available,
}

/// The facts about a pod that decide the order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ObservedPod {
    pub(super) stage: PodStage,
    /// It does not have the update revision.
    pub(super) outdated: bool,
}

/// The parts of the spec that decide the order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OrderingRules {
    /// The ordinals that should exist.
    pub(super) wanted: Range<i32>,
    /// The policy is `OrderedReady`.
    pub(super) ordered: bool,
    /// The ordinals that a rolling update covers.
    pub(super) updated: Range<i32>,
    /// The `maxUnavailable` of a rolling update.
    pub(super) unavailable_max: usize,
}

/// The ordinals of the pods to create and to delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OrdinalPlan {
    pub(super) created: Vec<i32>,
    pub(super) deleted: Vec<i32>,
}

impl OrderingRules {
    pub(super) fn plan(&self, pods: &BTreeMap<i32, ObservedPod>) -> OrdinalPlan {
        let is_finished = |ordinal: &i32, pod: &ObservedPod| match pod.stage {
            PodStage::Finished { due } => due || !self.wanted.contains(ordinal),
            _ => false,
        };
        let finished = pods
            .iter()
            .rev()
            .filter(|(ordinal, pod)| is_finished(ordinal, pod));
        let mut deleted: Vec<i32> = finished.map(|(ordinal, _)| *ordinal).collect();
        let wanted = pods.range(self.wanted.clone());
        let available = wanted.filter(|(_, pod)| pod.stage == PodStage::Available).count();
        let unavailable = self.wanted.len() - available;
        deleted.extend(self.never_ready(pods));
        if !self.ordered {
            deleted.extend(
                self.surplus(pods)
                    .filter(|(_, stage)| is_running(*stage))
                    .map(|(ordinal, _)| ordinal),
            );
            deleted.extend(self.rollout(pods, unavailable));
        } else if unavailable == 0 {
            // Scaling down takes precedence over a rollout.
            match self.surplus(pods).next() {
                Some(_) => deleted.extend(self.next_surplus(pods)),
                None => deleted.extend(self.rollout(pods, unavailable)),
            }
        }
        OrdinalPlan {
            created: self.missing(pods),
            deleted,
        }
    }

    /// Returns the pods outside the wanted ordinals, the highest first.
    fn surplus(&self, pods: &BTreeMap<i32, ObservedPod>) -> impl Iterator<Item = (i32, PodStage)> {
        let surplus = pods
            .iter()
            .rev()
            .filter(|(ordinal, _)| !self.wanted.contains(ordinal));
        surplus.map(|(ordinal, pod)| (*ordinal, pod.stage))
    }

    /// Returns the highest surplus pod if it is available, or if it is the only unready one (Kubernetes, `processCondemned`).
    fn next_surplus(&self, pods: &BTreeMap<i32, ObservedPod>) -> Option<i32> {
        if self
            .surplus(pods)
            .any(|(_, stage)| stage == PodStage::Terminating)
        {
            return None;
        }
        let is_unready = |stage| matches!(stage, PodStage::Starting | PodStage::Unready);
        let mut running = self.surplus(pods).filter(|(_, stage)| is_running(*stage));
        let (highest, stage) = running.next()?;
        let is_only_unready = is_unready(stage) && !running.any(|(_, lower)| is_unready(lower));
        (stage == PodStage::Available || is_only_unready).then_some(highest)
    }

    /// Returns the outdated pods that were never ready and are replaced now.
    fn never_ready(&self, pods: &BTreeMap<i32, ObservedPod>) -> impl Iterator<Item = i32> {
        let terminating = pods
            .values()
            .filter(|pod| pod.stage == PodStage::Terminating)
            .count();
        let limit = match self.ordered {
            true => self.unavailable_max.saturating_sub(terminating),
            false => usize::MAX,
        };
        let updated = pods.range(self.updated.clone()).rev();
        let never_ready = updated.filter(|(_, pod)| pod.outdated && pod.stage == PodStage::Starting);
        never_ready.map(|(ordinal, _)| *ordinal).take(limit)
    }

    /// Returns the outdated pods whose turn has come, from the highest ordinal down.
    fn rollout(&self, pods: &BTreeMap<i32, ObservedPod>, unavailable: usize) -> Vec<i32> {
        let mut budget = self.unavailable_max.saturating_sub(unavailable);
        let mut deleted = Vec::new();
        // Higher ordinals that are being replaced, or are not available for another reason.
        let mut in_progress = 0;
        let mut previous = self.updated.end;
        for (&ordinal, pod) in pods.range(self.updated.clone()).rev() {
            in_progress += (ordinal + 1..previous).len(); // missing pods
            previous = ordinal;
            if in_progress >= self.unavailable_max {
                break;
            }
            match (pod.stage, pod.outdated) {
                (PodStage::Available, false) => continue,
                (PodStage::Available, true) if budget == 0 => break,
                (PodStage::Available, true) => {
                    budget -= 1;
                    deleted.push(ordinal);
                }
                // An unready pod is unavailable already, so deleting it uses no budget.
                (PodStage::Unready, true) => deleted.push(ordinal),
                _ => {}
            }
            in_progress += 1;
        }
        deleted
    }

    fn missing(&self, pods: &BTreeMap<i32, ObservedPod>) -> Vec<i32> {
        let mut missing = Vec::new();
        for ordinal in self.wanted.clone() {
            match pods.get(&ordinal) {
                Some(pod) if self.ordered && pod.stage != PodStage::Available => break,
                Some(_) => {}
                None => missing.push(ordinal),
            }
            if missing.len() == if self.ordered { 1 } else { OPERATIONS_MAX } {
                break;
            }
        }
        missing
    }
}

fn is_running(stage: PodStage) -> bool {
    !matches!(stage, PodStage::Terminating | PodStage::Finished { .. })
}

#[cfg(test)]
mod tests;
