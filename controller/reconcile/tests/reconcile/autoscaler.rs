//! HorizontalPodAutoscalers in a simulated cluster under changing load.

mod adapters;

use model::kinds::horizontal_pod_autoscaler::cpu_metric;
use model::{Kind, object};
use proptest::prelude::*;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Apply, Command};
use proto::v1::{
    Condition, CrossVersionObjectReference, Deployment, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, Pod,
};
use reconcile::autoscaler::{self, Autoscalers, ContainerUsage, Measurements, PodUsages};
use state::rbac::RbacUser;
use state::{SCHEMA_LEVEL, warnings};

use crate::disruption_budget::run_agents;
use crate::incremental::Leader;
use crate::support::*;

/// A pod's CPU request, in microseconds per second.
const REQUEST: u64 = 100_000;

struct Fixture {
    leader: Leader,
    autoscalers: Autoscalers,
    /// The number of applied decisions.
    written: usize,
}

fn autoscaler(name: &str, target: &str, least: i32, most: i32) -> HorizontalPodAutoscaler {
    HorizontalPodAutoscaler {
        metadata: Some(meta_with_other_uid(name)),
        spec: Some(HorizontalPodAutoscalerSpec {
            scale_target_ref: Some(CrossVersionObjectReference {
                api_version: "apps/v1".to_owned(),
                kind: "Deployment".to_owned(),
                name: target.to_owned(),
            }),
            min_replicas: Some(least),
            max_replicas: most,
            metrics: vec![cpu_metric(50)],
            ..HorizontalPodAutoscalerSpec::default()
        }),
        ..HorizontalPodAutoscaler::default()
    }
}

impl Fixture {
    fn new(replicas: i32, request: &[(&str, &str)]) -> Fixture {
        let mut leader = Leader::with_nodes(&["n1", "n2", "n3", "n4", "n5"]);
        let mut web = deployment("web", replicas, "web:1");
        let template = web.spec.as_mut().unwrap().template.as_mut().unwrap();
        template.spec = Some(pod_spec("web:1", request));
        leader.run(vec![
            put(object::from(web)),
            put(object::from(autoscaler("web", "web", 2, 20))),
        ]);
        leader.converge();
        run_agents(&mut leader);
        Fixture {
            leader,
            autoscalers: Autoscalers::default(),
            written: 0,
        }
    }

    /// Advances 15 seconds in which the running pods share this load. Returns the resulting replica count.
    fn run_period(&mut self, load: u64) -> i32 {
        self.leader.now += 15_000;
        let wanted = autoscaler::needed_metrics(&self.leader.state).pods;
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
        let usage = ContainerUsage {
            container: "main".to_owned(),
            cpu: each,
            memory: 1 << 20,
        };
        let usages = pods.into_iter().map(|uid| (uid, vec![usage.clone()]));
        self.decide(&usages.collect());
        run_agents(&mut self.leader);
        self.replicas()
    }

    fn decide(&mut self, usages: &PodUsages) {
        self.decide_with(&Measurements {
            usages: usages.clone(),
            ..Measurements::default()
        });
    }

    fn decide_with(&mut self, measurements: &Measurements) {
        let now = self.leader.now;
        for decision in self.autoscalers.decide(&self.leader.state, measurements, now) {
            let command = Command {
                level: SCHEMA_LEVEL,
                ..command(now, Body::Transaction(decision.transaction.clone()))
            };
            assert!(self.leader.apply(&command), "{decision:?}");
            self.autoscalers.record_applied(&decision, now);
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

fn find_condition<'a>(status: &'a HorizontalPodAutoscalerStatus, kind: &str) -> &'a Condition {
    let mut all = status.conditions.iter();
    all.find(|condition| condition.r#type == kind).unwrap()
}

#[test]
fn scales_up_at_once_and_down_after_five_minutes() {
    let mut fixture = Fixture::new(2, &[("cpu", "100m")]);
    // Half of two pods' requests, which is the target.
    let calm = REQUEST;
    for _ in 0..4 {
        assert_eq!(fixture.run_period(calm), 2);
    }
    assert_eq!(
        fixture.run_period(6 * calm),
        6,
        "four more in the first fifteen seconds"
    );
    let after: Vec<i32> = (0..8).map(|_| fixture.run_period(6 * calm)).collect();
    assert_eq!(after.last(), Some(&12), "{after:?}");
    assert!(after.is_sorted(), "{after:?}");
    let status = fixture.status("web");
    assert_eq!(find_condition(&status, "ScalingActive").status, "True");
    let row = object::table_row(&get(&fixture.leader.state, "HorizontalPodAutoscaler", "web"), 0);
    assert_eq!(row[1].text, "Deployment/web");
    assert_eq!(row[2].text, "cpu: 50%/50%");
    for turn in 0..18 {
        assert_eq!(fixture.run_period(calm), 12, "after {turn}");
    }
    let low: Vec<i32> = (0..6).map(|_| fixture.run_period(calm)).collect();
    assert_eq!(low.last(), Some(&2), "{low:?}");
}

#[test]
fn small_metric_changes_are_rarely_written() {
    let mut fixture = Fixture::new(4, &[("cpu", "100m")]);
    for _ in 0..10 {
        fixture.run_period(2 * REQUEST);
    }
    let before = fixture.written;
    for turn in 0..40 {
        fixture.run_period(2 * REQUEST + turn % 2 * 5_000);
    }
    assert_eq!(fixture.written, before, "it moves by less than a twentieth");
    for turn in 0..40 {
        fixture.run_period(2 * REQUEST + turn % 2 * 18_000);
    }
    let told = fixture.written - before;
    assert!(told <= 10, "{told} in ten minutes");
}

/// Returns the replica count that four pods scale to. `percents` is the CPU utilization of some; the others have no metrics.
fn replicas_from_four(percents: &[u64], also_by_memory: bool) -> i32 {
    let mut fixture = Fixture::new(4, &[("cpu", "100m")]);
    for _ in 0..4 {
        fixture.run_period(2 * REQUEST);
    }
    if also_by_memory {
        let (mut both, mut memory) = (autoscaler("web", "web", 2, 20), cpu_metric(50));
        "memory".clone_into(&mut memory.resource.as_mut().unwrap().name);
        both.spec.as_mut().unwrap().metrics.push(memory);
        assert!(fixture.leader.run(vec![put(object::from(both))]));
    }
    let pods = fixture.leader.state.list(Kind::Pod, None, None);
    let usages = pods.zip(percents).map(|(pod, percent)| {
        let usage = ContainerUsage {
            container: "main".to_owned(),
            cpu: REQUEST * percent / 100,
            memory: 1 << 20,
        };
        (object::meta(&pod).uid.clone(), vec![usage])
    });
    let usages = usages.collect();
    // Run for longer than the scale-down stabilization window.
    let mut counts = (0..24).map(|_| {
        fixture.leader.now += 15_000;
        fixture.decide(&usages);
        fixture.replicas()
    });
    counts.find(|count| *count != 4).unwrap_or(4)
}

#[test]
fn missing_metrics_dampen_scaling() {
    assert_eq!(
        [
            replicas_from_four(&[54; 4], false),
            replicas_from_four(&[56; 4], false)
        ],
        [4, 5]
    );
    assert_eq!(replicas_from_four(&[70; 3], false), 4, "the fourth uses nothing");
    assert_eq!(
        replicas_from_four(&[10; 3], false),
        3,
        "it uses all that it requests"
    );
    assert_eq!(
        replicas_from_four(&[20; 2], false),
        4,
        "and that is no reason to grow"
    );
    // The pods request no memory, so that metric fails.
    assert_eq!(
        [
            replicas_from_four(&[10; 4], true),
            replicas_from_four(&[75; 4], true)
        ],
        [4, 6]
    );
}

#[test]
fn missing_requests_stop_scaling_with_a_reason() {
    let mut fixture = Fixture::new(3, &[]);
    for _ in 0..4 {
        assert_eq!(fixture.run_period(50 * REQUEST), 3);
    }
    let status = fixture.status("web");
    let active = find_condition(&status, "ScalingActive");
    assert_eq!(
        (active.status.as_str(), active.reason.as_str()),
        ("False", "FailedGetResourceMetric")
    );
    assert!(active.message.contains("requests no cpu"), "{}", active.message);
    let row = object::table_row(&get(&fixture.leader.state, "HorizontalPodAutoscaler", "web"), 0);
    assert_eq!(row[2].text, "cpu: <unknown>/50%");
}

#[test]
fn replica_bounds_apply_and_zero_disables_scaling() {
    let mut fixture = Fixture::new(1, &[("cpu", "100m")]);
    assert_eq!(fixture.run_period(0), 2, "minReplicas");
    fixture
        .leader
        .run(vec![put(object::from(autoscaler("web", "web", 1, 2)))]);
    for _ in 0..4 {
        assert_eq!(fixture.run_period(50 * REQUEST), 2, "maxReplicas");
    }
    assert_eq!(
        find_condition(&fixture.status("web"), "ScalingLimited").reason,
        "TooManyReplicas"
    );
    fixture
        .leader
        .run(vec![put(object::from(deployment("web", 0, "web:1")))]);
    fixture.leader.converge();
    assert_eq!(fixture.run_period(0), 0);
    assert_eq!(
        find_condition(&fixture.status("web"), "ScalingActive").reason,
        "ScalingDisabled"
    );
}

#[test]
fn two_autoscalers_on_one_target_do_not_scale() {
    let mut fixture = Fixture::new(3, &[("cpu", "100m")]);
    fixture
        .leader
        .run(vec![put(object::from(autoscaler("other", "web", 5, 9)))]);
    assert_eq!(fixture.run_period(50 * REQUEST), 3);
    assert_eq!(
        find_condition(&fixture.status("other"), "ScalingActive").reason,
        "AmbiguousSelector"
    );
    fixture
        .leader
        .run(vec![put(object::from(autoscaler("other", "gone", 5, 9)))]);
    fixture.run_period(0);
    assert_eq!(
        find_condition(&fixture.status("other"), "AbleToScale").reason,
        "FailedGetScale"
    );
}

#[test]
fn manifest_with_replicas_gets_a_warning() {
    let mut fixture = Fixture::new(3, &[("cpu", "100m")]);
    let web = object::from(deployment("web", 3, "web:1"));
    let who = RbacUser::authenticated("", &[]);
    let told = |fixture: &Fixture, object| -> Vec<String> {
        let advice = warnings::for_applied(&fixture.leader.state, &who, &[Some(object)]).into_iter();
        advice.map(|advice| advice.path).collect()
    };
    assert_eq!(
        told(&fixture, &web),
        Vec::<String>::new(),
        "no applied configuration sets replicas"
    );
    fixture.leader.run(vec![Op::Apply(Box::new(Apply {
        object: Some(web.clone()),
        manager: "ctl".to_owned(),
        said: Some(web.clone()),
    }))]);
    assert_eq!(told(&fixture, &web), ["spec.replicas"]);
    let autoscaler = object::from(autoscaler("web", "web", 2, 9));
    assert_eq!(told(&fixture, &autoscaler), ["spec.scaleTargetRef"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn steady_load_converges_to_enough_pods(first in 1_i32..12, load in 1_u64..1_500_000) {
        let mut fixture = Fixture::new(first, &[("cpu", "100m")]);
        for _ in 0..45 {
            fixture.run_period(load);
        }
        let replicas = fixture.replicas();
        for _ in 0..8 {
            prop_assert_eq!(fixture.run_period(load), replicas);
        }
        prop_assert!((2..=20).contains(&replicas));
        // The usage is within 10 % of the target, unless `maxReplicas` limits the count.
        let each = load / u64::try_from(replicas).unwrap();
        prop_assert!(each <= REQUEST * 11 / 20 || replicas == 20, "{} use {}", replicas, each);
    }
}

#[test]
fn admitted_count_applies_unless_the_target_was_scaled_during_the_review() {
    let webhook = "{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {name: w, uid: w}, \
        webhooks: [{name: w.example.com, clientConfig: {url: 'https://w.invalid'}, sideEffects: None, admissionReviewVersions: [v1], \
        rules: [{operations: [UPDATE], apiGroups: [apps], apiVersions: [v1], resources: [deployments/scale]}]}]}";
    for (meanwhile, expected) in [(2, 3), (7, 7)] {
        let mut fixture = Fixture::new(2, &[("cpu", "100m")]);
        fixture
            .leader
            .run(vec![put(testkit_state::parse_all(webhook).remove(0))]);
        for _ in 0..8 {
            assert_eq!(fixture.run_period(10 * REQUEST), 2);
        }
        let reviews = fixture.autoscalers.take_reviews();
        assert_eq!(reviews.len(), 1);
        fixture
            .leader
            .run(vec![put(object::from(deployment("web", meanwhile, "web:2")))]);
        let now = fixture.leader.now;
        if let Some(decision) =
            fixture
                .autoscalers
                .finish_review(&fixture.leader.state, &reviews[0], &Ok(3), now)
        {
            assert!(
                fixture
                    .leader
                    .apply(&command(now, Body::Transaction(decision.transaction)))
            );
        }
        assert_eq!(fixture.replicas(), expected);
    }
}
