//! HorizontalPodAutoscalers in a simulated cluster under changing load.

use model::kinds::horizontal_pod_autoscaler::cpu;
use model::{Kind, object};
use proptest::prelude::*;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Apply, Command};
use proto::v1::{
    Condition, CrossVersionObjectReference, Deployment, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, Pod,
};
use reconcile::autoscaler::{self, Autoscalers, Figure, Figures};
use state::{SCHEMA_LEVEL, advice, rbac::Who};

use crate::board::Leader;
use crate::budget::start;
use crate::support::*;

/// A pod's CPU request, in microseconds per second.
const REQUEST: u64 = 100_000;

struct Ground {
    leader: Leader,
    autoscalers: Autoscalers,
    /// The number of applied decisions.
    written: usize,
}

fn autoscaler(name: &str, target: &str, least: i32, most: i32) -> HorizontalPodAutoscaler {
    HorizontalPodAutoscaler {
        metadata: Some(beside(name)),
        spec: Some(HorizontalPodAutoscalerSpec {
            scale_target_ref: Some(CrossVersionObjectReference {
                api_version: "apps/v1".to_owned(),
                kind: "Deployment".to_owned(),
                name: target.to_owned(),
            }),
            min_replicas: Some(least),
            max_replicas: most,
            metrics: vec![cpu(50)],
            ..HorizontalPodAutoscalerSpec::default()
        }),
        ..HorizontalPodAutoscaler::default()
    }
}

impl Ground {
    fn new(replicas: i32, request: &[(&str, &str)]) -> Ground {
        let mut leader = Leader::with_nodes(&["n1", "n2", "n3", "n4", "n5"]);
        let mut web = deployment("web", replicas, "web:1");
        let template = web.spec.as_mut().unwrap().template.as_mut().unwrap();
        template.spec = Some(pod_spec("web:1", request));
        leader.run(vec![
            put(object::from(web)),
            put(object::from(autoscaler("web", "web", 2, 20))),
        ]);
        leader.rest();
        start(&mut leader);
        Ground {
            leader,
            autoscalers: Autoscalers::default(),
            written: 0,
        }
    }

    /// Advances 15 seconds in which the running pods share this load. Returns the resulting replica count.
    fn turn(&mut self, load: u64) -> i32 {
        self.leader.now += 15_000;
        let wanted = autoscaler::measured(&self.leader.state);
        let pods = self.leader.state.list(Kind::Pod, None, None);
        let pods: Vec<String> = pods
            .filter_map(object::into::<Pod>)
            .filter(|pod| {
                pod.status
                    .as_ref()
                    .is_some_and(|status| status.phase == "Running")
            })
            .map(|pod| pod.metadata.unwrap().uid)
            .filter(|uid| wanted.contains(uid))
            .collect();
        let each = load / (pods.len() as u64).max(1);
        let figure = Figure {
            container: "main".to_owned(),
            cpu: each,
            memory: 1 << 20,
        };
        let figures = pods.into_iter().map(|uid| (uid, vec![figure.clone()]));
        self.decide(&figures.collect());
        start(&mut self.leader);
        self.replicas()
    }

    fn decide(&mut self, figures: &Figures) {
        let now = self.leader.now;
        for decision in self.autoscalers.decide(&self.leader.state, figures, now) {
            let command = Command {
                level: SCHEMA_LEVEL,
                ..command(now, Body::Transaction(decision.transaction.clone()))
            };
            assert!(self.leader.apply(&command), "{decision:?}");
            self.autoscalers.done(&decision, now);
            self.written += 1;
        }
    }

    fn replicas(&self) -> i32 {
        let web: Deployment = object::into(get(&self.leader.state, "Deployment", "web")).unwrap();
        web.spec.unwrap().replicas.unwrap()
    }

    fn status(&self, name: &str) -> HorizontalPodAutoscalerStatus {
        let found = get(&self.leader.state, "HorizontalPodAutoscaler", name);
        let found: HorizontalPodAutoscaler = object::into(found).unwrap();
        found.status.unwrap()
    }
}

fn said<'a>(status: &'a HorizontalPodAutoscalerStatus, kind: &str) -> &'a Condition {
    let mut all = status.conditions.iter();
    all.find(|condition| condition.r#type == kind).unwrap()
}

#[test]
fn pods_follow_the_load_up_at_once_and_down_after_five_minutes() {
    let mut ground = Ground::new(2, &[("cpu", "100m")]);
    // Half of two pods' requests, which is the target.
    let calm = REQUEST;
    for _ in 0..4 {
        assert_eq!(ground.turn(calm), 2);
    }
    assert_eq!(ground.turn(6 * calm), 6, "four more in the first fifteen seconds");
    let after: Vec<i32> = (0..8).map(|_| ground.turn(6 * calm)).collect();
    assert_eq!(after.last(), Some(&12), "{after:?}");
    assert!(after.is_sorted(), "{after:?}");
    let status = ground.status("web");
    assert_eq!(said(&status, "ScalingActive").status, "True");
    let row = object::row(&get(&ground.leader.state, "HorizontalPodAutoscaler", "web"), 0);
    assert_eq!(row[1].text, "Deployment/web");
    assert_eq!(row[2].text, "cpu: 50%/50%");
    for turn in 0..18 {
        assert_eq!(ground.turn(calm), 12, "after {turn}");
    }
    let low: Vec<i32> = (0..6).map(|_| ground.turn(calm)).collect();
    assert_eq!(low.last(), Some(&2), "{low:?}");
}

#[test]
fn what_pods_use_is_not_written_into_the_log_again_and_again() {
    let mut ground = Ground::new(4, &[("cpu", "100m")]);
    for _ in 0..10 {
        ground.turn(2 * REQUEST);
    }
    let before = ground.written;
    for turn in 0..40 {
        ground.turn(2 * REQUEST + turn % 2 * 5_000);
    }
    assert_eq!(ground.written, before, "it moves by less than a twentieth");
    for turn in 0..40 {
        ground.turn(2 * REQUEST + turn % 2 * 18_000);
    }
    let told = ground.written - before;
    assert!(told <= 10, "{told} in ten minutes");
}

/// Returns the replica count that four pods scale to. `percents` is the CPU utilization of some; the others have no metrics.
fn from_four(percents: &[u64], also_by_memory: bool) -> i32 {
    let mut ground = Ground::new(4, &[("cpu", "100m")]);
    for _ in 0..4 {
        ground.turn(2 * REQUEST);
    }
    if also_by_memory {
        let (mut both, mut memory) = (autoscaler("web", "web", 2, 20), cpu(50));
        "memory".clone_into(&mut memory.resource.as_mut().unwrap().name);
        both.spec.as_mut().unwrap().metrics.push(memory);
        assert!(ground.leader.run(vec![put(object::from(both))]));
    }
    let pods = ground.leader.state.list(Kind::Pod, None, None);
    let figures = pods.zip(percents).map(|(pod, percent)| {
        let figure = Figure {
            container: "main".to_owned(),
            cpu: REQUEST * percent / 100,
            memory: 1 << 20,
        };
        (object::meta(&pod).uid.clone(), vec![figure])
    });
    let figures = figures.collect();
    // Run for longer than the scale-down stabilization window.
    let mut counts = (0..24).map(|_| {
        ground.leader.now += 15_000;
        ground.decide(&figures);
        ground.replicas()
    });
    counts.find(|count| *count != 4).unwrap_or(4)
}

#[test]
fn what_is_not_known_counts_against_a_change() {
    assert_eq!([from_four(&[54; 4], false), from_four(&[56; 4], false)], [4, 5]);
    assert_eq!(from_four(&[70; 3], false), 4, "the fourth uses nothing");
    assert_eq!(from_four(&[10; 3], false), 3, "it uses all that it requests");
    assert_eq!(from_four(&[20; 2], false), 4, "and that is no reason to grow");
    // The pods request no memory, so that metric fails.
    assert_eq!([from_four(&[10; 4], true), from_four(&[75; 4], true)], [4, 6]);
}

#[test]
fn without_requests_nothing_is_scaled_and_the_reason_is_told() {
    let mut ground = Ground::new(3, &[]);
    for _ in 0..4 {
        assert_eq!(ground.turn(50 * REQUEST), 3);
    }
    let status = ground.status("web");
    let active = said(&status, "ScalingActive");
    assert_eq!(
        (active.status.as_str(), active.reason.as_str()),
        ("False", "FailedGetResourceMetric")
    );
    assert!(active.message.contains("requests no cpu"), "{}", active.message);
    let row = object::row(&get(&ground.leader.state, "HorizontalPodAutoscaler", "web"), 0);
    assert_eq!(row[2].text, "cpu: <unknown>/50%");
}

#[test]
fn bounds_hold_whatever_is_measured_and_zero_switches_it_off() {
    let mut ground = Ground::new(1, &[("cpu", "100m")]);
    assert_eq!(ground.turn(0), 2, "minReplicas");
    ground
        .leader
        .run(vec![put(object::from(autoscaler("web", "web", 1, 2)))]);
    for _ in 0..4 {
        assert_eq!(ground.turn(50 * REQUEST), 2, "maxReplicas");
    }
    assert_eq!(
        said(&ground.status("web"), "ScalingLimited").reason,
        "TooManyReplicas"
    );
    ground
        .leader
        .run(vec![put(object::from(deployment("web", 0, "web:1")))]);
    ground.leader.rest();
    assert_eq!(ground.turn(0), 0);
    assert_eq!(
        said(&ground.status("web"), "ScalingActive").reason,
        "ScalingDisabled"
    );
}

#[test]
fn of_two_autoscalers_of_one_deployment_none_scales_it() {
    let mut ground = Ground::new(3, &[("cpu", "100m")]);
    ground
        .leader
        .run(vec![put(object::from(autoscaler("other", "web", 5, 9)))]);
    assert_eq!(ground.turn(50 * REQUEST), 3);
    assert_eq!(
        said(&ground.status("other"), "ScalingActive").reason,
        "AmbiguousSelector"
    );
    ground
        .leader
        .run(vec![put(object::from(autoscaler("other", "gone", 5, 9)))]);
    ground.turn(0);
    assert_eq!(
        said(&ground.status("other"), "AbleToScale").reason,
        "FailedGetScale"
    );
}

#[test]
fn who_says_replicas_in_the_manifest_is_told_that_they_are_set_back() {
    let mut ground = Ground::new(3, &[("cpu", "100m")]);
    let web = object::from(deployment("web", 3, "web:1"));
    let who = Who::authenticated("", &[]);
    let told = |ground: &Ground, object| -> Vec<String> {
        let advice = advice::on(&ground.leader.state, &who, &[Some(object)]).into_iter();
        advice.map(|advice| advice.path).collect()
    };
    assert_eq!(
        told(&ground, &web),
        Vec::<String>::new(),
        "no applied configuration sets replicas"
    );
    ground.leader.run(vec![Op::Apply(Box::new(Apply {
        object: Some(web.clone()),
        manager: "ctl".to_owned(),
        said: Some(web.clone()),
    }))]);
    assert_eq!(told(&ground, &web), ["spec.replicas"]);
    let autoscaler = object::from(autoscaler("web", "web", 2, 9));
    assert_eq!(told(&ground, &autoscaler), ["spec.scaleTargetRef"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn under_a_steady_load_it_comes_to_rest_with_enough_pods(first in 1_i32..12, load in 1_u64..1_500_000) {
        let mut ground = Ground::new(first, &[("cpu", "100m")]);
        for _ in 0..45 {
            ground.turn(load);
        }
        let replicas = ground.replicas();
        for _ in 0..8 {
            prop_assert_eq!(ground.turn(load), replicas);
        }
        prop_assert!((2..=20).contains(&replicas));
        // The usage is within 10 % of the target, unless `maxReplicas` limits the count.
        let each = load / u64::try_from(replicas).unwrap();
        prop_assert!(each <= REQUEST * 11 / 20 || replicas == 20, "{} use {}", replicas, each);
    }
}
