//! Tests the ordering rules on a simulated StatefulSet whose pods are plain ordinals.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Pod {
    revision: usize,
    stage: Stage,
}

/// An event between two reconciles.
#[derive(Clone, Debug)]
enum Incident {
    /// The pod at this position advances to its next stage.
    Goes(usize),
    /// The pod at this position becomes unready or finishes.
    Falls(usize, Stage),
    Asks(Rules),
    /// The template changes. Pods of odd revisions never become ready.
    Template(usize),
}

fn any_rules() -> impl Strategy<Value = Rules> {
    (0..3_i32, 0..6_i32, any::<bool>(), 0..7_i32, 1..4_usize).prop_map(
        |(start, count, ordered, partition, unavailable_max)| {
            let end = start + count;
            Rules {
                wanted: start..end,
                ordered,
                updated: (start + partition).min(end)..end,
                unavailable_max,
            }
        },
    )
}

fn any_incident() -> impl Strategy<Value = Incident> {
    let falls = prop::sample::select(vec![Stage::Unready, Stage::Ended { due: false }]);
    prop_oneof![
        10 => (0..9_usize).prop_map(Incident::Goes),
        2 => (0..9_usize, falls).prop_map(|(place, stage)| Incident::Falls(place, stage)),
        1 => any_rules().prop_map(Incident::Asks),
        1 => (0..5_usize).prop_map(Incident::Template),
    ]
}

#[derive(Debug)]
struct World {
    rules: Rules,
    pods: BTreeMap<i32, Pod>,
    revision: usize,
}

impl World {
    fn seen(&self) -> BTreeMap<i32, Seen> {
        let seen = |pod: &Pod| Seen {
            stage: pod.stage,
            outdated: pod.revision != self.revision,
        };
        self.pods
            .iter()
            .map(|(ordinal, pod)| (*ordinal, seen(pod)))
            .collect()
    }

    /// Runs one reconcile and checks its invariants. Returns whether it did anything.
    fn turn(&mut self) -> bool {
        let next = self.rules.next(&self.seen());
        let available = |pods: &BTreeMap<i32, Pod>| {
            let wanted = pods.range(self.rules.wanted.clone());
            wanted.filter(|(_, pod)| pod.stage == Stage::Available).count()
        };
        let before = available(&self.pods);
        for ordinal in &next.made {
            let is_available = |ordinal| {
                self.pods
                    .get(&ordinal)
                    .is_some_and(|pod| pod.stage == Stage::Available)
            };
            let is_next = (self.rules.wanted.start..*ordinal).all(is_available);
            assert!(!self.rules.ordered || is_next, "{ordinal} is created too early");
        }
        for ordinal in &next.deleted {
            let pod = self.pods.get_mut(ordinal).expect("the pod exists");
            assert!(
                !matches!(pod.stage, Stage::Leaving),
                "{ordinal} is already terminating"
            );
            let is_wanted = pod.revision == self.revision && self.rules.wanted.contains(ordinal);
            let ended = matches!(pod.stage, Stage::Ended { .. });
            assert!(
                ended || !is_wanted,
                "{ordinal} is deleted although it is up to date"
            );
            pod.stage = Stage::Leaving;
        }
        let after = available(&self.pods);
        let least = self.rules.wanted.len().saturating_sub(self.rules.unavailable_max);
        assert!(after == before || after >= least, "{after} of at least {least}");
        for ordinal in &next.made {
            let pod = Pod {
                revision: self.revision,
                stage: Stage::Starting,
            };
            assert_eq!(self.pods.insert(*ordinal, pod), None, "two of {ordinal}");
        }
        next != Next::default()
    }

    fn goes(&mut self, place: usize) {
        let Some((ordinal, pod)) = self.pods.iter_mut().nth(place) else {
            return;
        };
        pod.stage = match pod.stage {
            Stage::Leaving => {
                let ordinal = *ordinal;
                self.pods.remove(&ordinal);
                return;
            }
            Stage::Ended { .. } => Stage::Ended { due: true },
            // Two surplus pods that never become ready halt an ordered scale-down for good, as in Kubernetes.
            Stage::Starting if pod.revision % 2 == 1 && self.rules.wanted.contains(ordinal) => {
                Stage::Starting
            }
            Stage::Starting | Stage::Unready => Stage::Ready,
            Stage::Ready | Stage::Available => Stage::Available,
        };
    }

    fn happen(&mut self, incident: &Incident) {
        match incident {
            Incident::Goes(place) => self.goes(*place),
            Incident::Falls(place, stage) => {
                if let Some(pod) = self.pods.values_mut().nth(*place)
                    && !matches!(pod.stage, Stage::Leaving)
                {
                    pod.stage = *stage;
                }
            }
            Incident::Asks(rules) => self.rules = rules.clone(),
            Incident::Template(revision) => self.revision = *revision,
        }
    }
}

proptest! {
    /// After any history, a working template without a partition reaches all pods.
    #[test]
    fn a_mended_template_mends_everything(
        rules in any_rules(),
        incidents in prop::collection::vec(any_incident(), 0..80),
    ) {
        let mut world = World { rules, pods: BTreeMap::new(), revision: 0 };
        for incident in &incidents {
            world.happen(incident);
            world.turn();
        }
        world.revision = 10;
        world.rules.updated = world.rules.wanted.clone();
        for _ in 0..200 {
            let before = world.pods.clone();
            let moved = world.turn();
            (0..world.pods.len()).rev().for_each(|place| world.goes(place));
            if !moved && world.pods == before {
                break;
            }
        }
        let all: Vec<(i32, Pod)> = world.pods.into_iter().collect();
        let good = Pod { revision: 10, stage: Stage::Available };
        let wanted: Vec<(i32, Pod)> = world.rules.wanted.map(|ordinal| (ordinal, good)).collect();
        prop_assert_eq!(all, wanted);
    }
}

fn seen(stage: Stage, outdated: bool) -> Seen {
    Seen { stage, outdated }
}

fn rules(count: i32, partition: i32) -> Rules {
    Rules {
        wanted: 0..count,
        ordered: true,
        updated: partition..count,
        unavailable_max: 1,
    }
}

#[test]
fn rollout_replaces_out_of_turn_only_pods_that_were_never_ready() {
    use Stage::{Available, Starting, Unready};
    let pods = |last| BTreeMap::from([(0, seen(Available, true)), (1, seen(Available, true)), (2, last)]);
    let next = |pods, partition| rules(3, partition).next(&pods).deleted;
    assert_eq!(next(pods(seen(Starting, true)), 0), [2]);
    assert_eq!(next(pods(seen(Unready, true)), 0), [0; 0], "it was ready before");
    assert_eq!(
        next(pods(seen(Starting, true)), 3),
        [0; 0],
        "it is below the partition"
    );
    assert_eq!(next(pods(seen(Starting, false)), 0), [0; 0], "it is up to date");
    assert_eq!(next(pods(seen(Available, false)), 0), [1]);
    let all_starting = (0..3).map(|ordinal| (ordinal, seen(Starting, true)));
    assert_eq!(next(all_starting.collect(), 0), [2], "one at a time");
}

#[test]
fn parallel_rollout_replaces_unready_pods_one_at_a_time_from_the_highest() {
    use Stage::{Available, Starting, Unready};
    let parallel = Rules {
        ordered: false,
        ..rules(3, 0)
    };
    let old = seen(Unready, true);
    let next = |last| {
        parallel
            .next(&BTreeMap::from([(0, old), (1, old), (2, last)]))
            .deleted
    };
    assert_eq!(next(old), [2]);
    assert_eq!(next(seen(Starting, false)), [0; 0]);
    assert_eq!(next(seen(Available, false)), [1]);
}

/// Kubernetes, pkg/controller/statefulset/stateful_set_control.go, processReplica and processCondemned.
#[test]
fn ordered_scale_down_deletes_one_pod_at_a_time_and_halts_at_a_lower_unready_pod() {
    use Stage::{Available, Leaving, Unready};
    let next = |stages: [Stage; 4]| {
        let pods = (0..)
            .zip(stages)
            .map(|(ordinal, stage)| (ordinal, seen(stage, true)));
        rules(1, 0).next(&pods.collect()).deleted
    };
    assert_eq!(next([Available; 4]), [3], "the rollout waits for the scale-down");
    assert_eq!(next([Available, Available, Available, Leaving]), [0; 0]);
    assert_eq!(next([Available, Available, Available, Unready]), [3]);
    assert_eq!(next([Available, Unready, Available, Available]), [3]);
    assert_eq!(next([Available, Unready, Available, Unready]), [0; 0]);
    assert_eq!(next([Unready, Available, Available, Available]), [0; 0]);
    assert_eq!(next([Unready; 4]), [0; 0]);
}
