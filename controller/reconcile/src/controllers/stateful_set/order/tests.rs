//! Tests the ordering rules on a simulated StatefulSet whose pods are plain ordinals.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Pod {
    revision: usize,
    stage: PodStage,
}

/// An event between two reconciles.
#[derive(Clone, Debug)]
enum Incident {
    /// The pod at this position advances to its next stage.
    Advance(usize),
    /// The pod at this position becomes unready or finishes.
    Fail(usize, PodStage),
    SetRules(OrderingRules),
    /// The template changes. Pods of odd revisions never become ready.
    Template(usize),
}

fn any_rules() -> impl Strategy<Value = OrderingRules> {
    (0..3_i32, 0..6_i32, any::<bool>(), 0..7_i32, 1..4_usize).prop_map(
        |(start, count, ordered, partition, unavailable_max)| {
            let end = start + count;
            OrderingRules {
                wanted: start..end,
                ordered,
                updated: (start + partition).min(end)..end,
                unavailable_max,
            }
        },
    )
}

fn any_incident() -> impl Strategy<Value = Incident> {
    let falls = prop::sample::select(vec![PodStage::Unready, PodStage::Finished { due: false }]);
    prop_oneof![
        10 => (0..9_usize).prop_map(Incident::Advance),
        2 => (0..9_usize, falls).prop_map(|(place, stage)| Incident::Fail(place, stage)),
        1 => any_rules().prop_map(Incident::SetRules),
        1 => (0..5_usize).prop_map(Incident::Template),
    ]
}

#[derive(Debug)]
struct SimulatedSet {
    rules: OrderingRules,
    pods: BTreeMap<i32, Pod>,
    revision: usize,
}

impl SimulatedSet {
    fn observed(&self) -> BTreeMap<i32, ObservedPod> {
        let seen = |pod: &Pod| ObservedPod {
            stage: pod.stage,
            outdated: pod.revision != self.revision,
        };
        self.pods
            .iter()
            .map(|(ordinal, pod)| (*ordinal, seen(pod)))
            .collect()
    }

    /// Runs one reconcile and checks its invariants. Returns whether it did anything.
    fn reconcile_once(&mut self) -> bool {
        let next = self.rules.plan(&self.observed());
        let available = |pods: &BTreeMap<i32, Pod>| {
            let wanted = pods.range(self.rules.wanted.clone());
            wanted.filter(|(_, pod)| pod.stage == PodStage::Available).count()
        };
        let before = available(&self.pods);
        for ordinal in &next.created {
            let is_available = |ordinal| {
                self.pods
                    .get(&ordinal)
                    .is_some_and(|pod| pod.stage == PodStage::Available)
            };
            let is_next = (self.rules.wanted.start..*ordinal).all(is_available);
            assert!(!self.rules.ordered || is_next, "{ordinal} is created too early");
        }
        for ordinal in &next.deleted {
            let pod = self.pods.get_mut(ordinal).expect("the pod exists");
            assert!(
                !matches!(pod.stage, PodStage::Terminating),
                "{ordinal} is already terminating"
            );
            let is_wanted = pod.revision == self.revision && self.rules.wanted.contains(ordinal);
            let ended = matches!(pod.stage, PodStage::Finished { .. });
            assert!(
                ended || !is_wanted,
                "{ordinal} is deleted although it is up to date"
            );
            pod.stage = PodStage::Terminating;
        }
        let after = available(&self.pods);
        let least = self.rules.wanted.len().saturating_sub(self.rules.unavailable_max);
        assert!(after == before || after >= least, "{after} of at least {least}");
        for ordinal in &next.created {
            let pod = Pod {
                revision: self.revision,
                stage: PodStage::Starting,
            };
            assert_eq!(self.pods.insert(*ordinal, pod), None, "two of {ordinal}");
        }
        next != OrdinalPlan::default()
    }

    fn advance(&mut self, place: usize) {
        let Some((ordinal, pod)) = self.pods.iter_mut().nth(place) else {
            return;
        };
        pod.stage = match pod.stage {
            PodStage::Terminating => {
                let ordinal = *ordinal;
                self.pods.remove(&ordinal);
                return;
            }
            PodStage::Finished { .. } => PodStage::Finished { due: true },
            // Two surplus pods that never become ready halt an ordered scale-down for good, as in Kubernetes.
            PodStage::Starting if pod.revision % 2 == 1 && self.rules.wanted.contains(ordinal) => {
                PodStage::Starting
            }
            PodStage::Starting | PodStage::Unready => PodStage::Ready,
            PodStage::Ready | PodStage::Available => PodStage::Available,
        };
    }

    fn apply_incident(&mut self, incident: &Incident) {
        match incident {
            Incident::Advance(place) => self.advance(*place),
            Incident::Fail(place, stage) => {
                if let Some(pod) = self.pods.values_mut().nth(*place)
                    && !matches!(pod.stage, PodStage::Terminating)
                {
                    pod.stage = *stage;
                }
            }
            Incident::SetRules(rules) => self.rules = rules.clone(),
            Incident::Template(revision) => self.revision = *revision,
        }
    }
}

proptest! {
    /// After any history, a working template without a partition reaches all pods.
    #[test]
    fn fixed_template_repairs_any_rollout(
        rules in any_rules(),
        incidents in prop::collection::vec(any_incident(), 0..80),
    ) {
        let mut world = SimulatedSet { rules, pods: BTreeMap::new(), revision: 0 };
        for incident in &incidents {
            world.apply_incident(incident);
            world.reconcile_once();
        }
        world.revision = 10;
        world.rules.updated = world.rules.wanted.clone();
        for _ in 0..200 {
            let before = world.pods.clone();
            let moved = world.reconcile_once();
            (0..world.pods.len()).rev().for_each(|place| world.advance(place));
            if !moved && world.pods == before {
                break;
            }
        }
        let all: Vec<(i32, Pod)> = world.pods.into_iter().collect();
        let good = Pod { revision: 10, stage: PodStage::Available };
        let wanted: Vec<(i32, Pod)> = world.rules.wanted.map(|ordinal| (ordinal, good)).collect();
        prop_assert_eq!(all, wanted);
    }
}

fn observed_pod(stage: PodStage, outdated: bool) -> ObservedPod {
    ObservedPod { stage, outdated }
}

fn rules(count: i32, partition: i32) -> OrderingRules {
    OrderingRules {
        wanted: 0..count,
        ordered: true,
        updated: partition..count,
        unavailable_max: 1,
    }
}

#[test]
fn rollout_replaces_out_of_turn_only_pods_that_were_never_ready() {
    use PodStage::{Available, Starting, Unready};
    let pods = |last| {
        BTreeMap::from([
            (0, observed_pod(Available, true)),
            (1, observed_pod(Available, true)),
            (2, last),
        ])
    };
    let next = |pods, partition| rules(3, partition).plan(&pods).deleted;
    assert_eq!(next(pods(observed_pod(Starting, true)), 0), [2]);
    assert_eq!(
        next(pods(observed_pod(Unready, true)), 0),
        [0; 0],
        "it was ready before"
    );
    assert_eq!(
        next(pods(observed_pod(Starting, true)), 3),
        [0; 0],
        "it is below the partition"
    );
    assert_eq!(
        next(pods(observed_pod(Starting, false)), 0),
        [0; 0],
        "it is up to date"
    );
    assert_eq!(next(pods(observed_pod(Available, false)), 0), [1]);
    let all_starting = (0..3).map(|ordinal| (ordinal, observed_pod(Starting, true)));
    assert_eq!(next(all_starting.collect(), 0), [2], "one at a time");
}

#[test]
fn parallel_rollout_replaces_unready_pods_one_at_a_time_from_the_highest() {
    use PodStage::{Available, Starting, Unready};
    let parallel = OrderingRules {
        ordered: false,
        ..rules(3, 0)
    };
    let old = observed_pod(Unready, true);
    let next = |last| {
        parallel
            .plan(&BTreeMap::from([(0, old), (1, old), (2, last)]))
            .deleted
    };
    assert_eq!(next(old), [2]);
    assert_eq!(next(observed_pod(Starting, false)), [0; 0]);
    assert_eq!(next(observed_pod(Available, false)), [1]);
}

/// Kubernetes, pkg/controller/statefulset/stateful_set_control.go, processReplica and processCondemned.
#[test]
fn ordered_scale_down_deletes_one_pod_at_a_time_and_halts_at_a_lower_unready_pod() {
    use PodStage::{Available, Terminating, Unready};
    let next = |stages: [PodStage; 4]| {
        let pods = (0..)
            .zip(stages)
            .map(|(ordinal, stage)| (ordinal, observed_pod(stage, true)));
        rules(1, 0).plan(&pods.collect()).deleted
    };
    assert_eq!(next([Available; 4]), [3], "the rollout waits for the scale-down");
    assert_eq!(next([Available, Available, Available, Terminating]), [0; 0]);
    assert_eq!(next([Available, Available, Available, Unready]), [3]);
    assert_eq!(next([Available, Unready, Available, Available]), [3]);
    assert_eq!(next([Available, Unready, Available, Unready]), [0; 0]);
    assert_eq!(next([Unready, Available, Available, Available]), [0; 0]);
    assert_eq!(next([Unready; 4]), [0; 0]);
}
