//! PodDisruptionBudgets: their counts, and that concurrent evictions never violate one.

use std::collections::BTreeMap;

use model::object::{self, from};
use model::{Kind, selector::Labels};
use proptest::prelude::*;
use proto::state::v1::Evict;
use proto::state::v1::operation::Operation as Op;
use proto::v1::int_or_string::Value;
use proto::v1::{
    IntOrString, LabelSelector, Pod, PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus,
    PodStatus,
};
use state::{SCHEMA_LEVEL, State};

use crate::incremental::Leader;
use crate::support::*;

/// A budget's `minAvailable` or `maxUnavailable`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BudgetLimit {
    MinAvailable(&'static str),
    MaxUnavailable(&'static str),
}

/// Builds a budget for the pods with this `app` label, or for all pods if it is empty.
pub(crate) fn budget(name: &str, app: &str, bound: BudgetLimit) -> PodDisruptionBudget {
    let share = |text: &str| {
        let number = text.parse().map(Value::Number);
        Some(IntOrString {
            value: Some(number.unwrap_or_else(|_| Value::Text(text.to_owned()))),
        })
    };
    let labels = (!app.is_empty()).then(|| ("app".to_owned(), app.to_owned()));
    let (min_available, max_unavailable) = match bound {
        BudgetLimit::MinAvailable(least) => (share(least), None),
        BudgetLimit::MaxUnavailable(most) => (None, share(most)),
    };
    PodDisruptionBudget {
        metadata: Some(meta_with_other_uid(name)),
        spec: Some(PodDisruptionBudgetSpec {
            selector: Some(LabelSelector {
                match_labels: labels.into_iter().collect(),
                ..LabelSelector::default()
            }),
            min_available,
            max_unavailable,
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}

pub(crate) fn evict(pod: &str) -> Op {
    Op::Evict(Evict {
        pod: Some(key("Pod", pod)),
        ..Evict::default()
    })
}

fn status(leader: &Leader, name: &str) -> PodDisruptionBudgetStatus {
    let budget: PodDisruptionBudget = object::into(get(&leader.state, "PodDisruptionBudget", name)).unwrap();
    budget.status.unwrap()
}

/// Returns the names of the pods that are not terminating.
fn active_pod_names(state: &State) -> Vec<String> {
    let pods = state.list(Kind::Pod, None, None);
    pods.filter(|pod| object::meta(pod).deletion_timestamp.is_none())
        .map(|pod| object::meta(&pod).name.clone())
        .collect()
}

/// Creates a cluster with a Deployment `web` whose pods are ready.
fn leader_with_ready_pods(replicas: i32) -> Leader {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.run(vec![put(from(deployment("web", replicas, "web:1")))]);
    leader.converge();
    run_agents(&mut leader);
    leader
}

/// Simulates the agents: pods become ready, and terminating pods are cleaned up.
pub(crate) fn run_agents(leader: &mut Leader) {
    let pods = leader.state.list(Kind::Pod, None, None);
    let pods: Vec<Pod> = pods.filter_map(object::into::<Pod>).collect();
    for pod in pods {
        let (meta, node) = (pod.metadata.unwrap(), pod.spec.unwrap().node_name);
        let is_terminating = meta.deletion_timestamp.is_some();
        let status = (!is_terminating).then(|| running(true));
        leader.apply(&report_by_uid(
            leader.now,
            &meta.uid,
            &node,
            status,
            is_terminating,
        ));
    }
    leader.converge();
}

#[test]
fn second_eviction_waits_for_a_ready_replacement() {
    let mut leader = leader_with_ready_pods(3);
    leader.run(vec![put(from(budget(
        "web",
        "web",
        BudgetLimit::MaxUnavailable("1"),
    )))]);
    leader.converge();
    let budget_status = status(&leader, "web");
    let counts = (
        budget_status.disruptions_allowed,
        budget_status.current_healthy,
        budget_status.desired_healthy,
        budget_status.expected_pods,
    );
    assert_eq!(counts, (1, 3, 2, 3));
    let pods = active_pod_names(&leader.state);
    assert!(leader.run(vec![evict(&pods[0])]));
    let target = get_pod(&leader.state, &pods[0]).status.unwrap().conditions;
    assert!(
        target
            .iter()
            .any(|it| it.r#type == "DisruptionTarget" && it.status == "True")
    );
    let outcome = leader
        .state
        .apply(&transaction(leader.now, vec![evict(&pods[1])]));
    let (reason, message) = expect_rejection(&outcome);
    assert_eq!(reason, "Conflict");
    assert!(
        message.contains("poddisruptionbudget/web") && message.contains("maxUnavailable: 1"),
        "{message}"
    );
    leader.converge();
    assert_eq!(status(&leader, "web").conditions[0].reason, "InsufficientPods");
    run_agents(&mut leader);
    assert!(leader.run(vec![evict(&pods[1])]));
    assert!(
        leader.run(vec![evict(&pods[1])]),
        "evicting a terminating pod succeeds"
    );
}

#[test]
fn agent_report_keeps_the_disruption_target_condition() {
    let mut leader = leader_with_ready_pods(1);
    let name = active_pod_names(&leader.state).remove(0);
    leader.run(vec![evict(&name)]);
    let pod = get_pod(&leader.state, &name);
    let ended = PodStatus {
        phase: "Failed".to_owned(),
        ..running(false)
    };
    let (meta, spec) = (pod.metadata.unwrap(), pod.spec.unwrap());
    leader.apply(&report_by_uid(
        leader.now,
        &meta.uid,
        &spec.node_name,
        Some(ended),
        false,
    ));
    let status = get_pod(&leader.state, &name).status.unwrap();
    assert_eq!(status.phase, "Failed");
    assert!(status.conditions.iter().any(|it| it.r#type == "DisruptionTarget"));
}

#[test]
fn unsatisfiable_budget_is_reported_as_permanent() {
    for (bound, never) in [
        (BudgetLimit::MinAvailable("2"), true),
        (BudgetLimit::MinAvailable("100%"), true),
        (BudgetLimit::MaxUnavailable("0"), true),
        (BudgetLimit::MinAvailable("1"), false),
        (BudgetLimit::MinAvailable("51%"), true),
        (BudgetLimit::MaxUnavailable("1%"), false),
    ] {
        let mut leader = leader_with_ready_pods(2);
        leader.run(vec![put(from(budget("web", "web", bound)))]);
        let pod = active_pod_names(&leader.state).remove(0);
        let kept = leader.state.eviction_blocker(&key("Pod", &pod));
        assert_eq!(
            kept.map(|kept| kept.is_permanent),
            never.then_some(true),
            "{bound:?}"
        );
    }
}

#[test]
fn unready_pod_eviction_follows_the_unhealthy_pod_policy() {
    let mut leader = leader_with_ready_pods(3);
    let crashing = active_pod_names(&leader.state).remove(0);
    let pod = get_pod(&leader.state, &crashing);
    let (meta, spec) = (pod.metadata.unwrap(), pod.spec.unwrap());
    leader.apply(&report_by_uid(
        leader.now,
        &meta.uid,
        &spec.node_name,
        Some(running(false)),
        false,
    ));
    for (least, policy, is_allowed) in [("2", "", true), ("3", "", false), ("3", "AlwaysAllow", true)] {
        let mut budget = budget("web", "web", BudgetLimit::MinAvailable(least));
        policy.clone_into(&mut budget.spec.as_mut().unwrap().unhealthy_pod_eviction_policy);
        leader.run(vec![put(from(budget))]);
        let kept = leader.state.eviction_blocker(&key("Pod", &crashing));
        assert_eq!(kept.is_none(), is_allowed, "{least} {policy}");
        assert!(kept.is_none_or(|kept| kept.message.contains("unhealthyPodEvictionPolicy")));
    }
}

/// An event during a drain.
#[derive(Clone, Debug)]
enum Step {
    Evict(usize),
    Report(usize, &'static str, bool),
    Gone(usize),
    Delete(usize),
    Create(usize, usize),
    Budget(usize, usize, BudgetLimit),
}

const APPS: [&str; 3] = ["", "a", "b"];

fn any_step() -> impl Strategy<Value = Step> {
    let phase = prop::sample::select(vec!["Pending", "Running", "Running", "Running", "Failed"]);
    let share = || prop::sample::select(vec!["0", "1", "2", "3", "30%", "50%", "100%"]);
    let bound = prop_oneof![
        share().prop_map(BudgetLimit::MinAvailable),
        share().prop_map(BudgetLimit::MaxUnavailable)
    ];
    prop_oneof![
        6 => (0..8_usize).prop_map(Step::Evict),
        6 => (0..8_usize, phase, prop::bool::weighted(0.8))
            .prop_map(|(pod, phase, ready)| Step::Report(pod, phase, ready)),
        1 => (0..8_usize).prop_map(Step::Gone),
        1 => (0..8_usize).prop_map(Step::Delete),
        3 => (0..8_usize, 1..3_usize).prop_map(|(pod, app)| Step::Create(pod, app)),
        1 => (0..2_usize, 0..3_usize, bound).prop_map(|(name, app, bound)| Step::Budget(name, app, bound)),
    ]
}

/// Returns the healthy and the desired count of each budget that selects a pod, by a full scan.
fn reference_counts(state: &State, pod: &Pod) -> Vec<(i32, i32)> {
    let pods = state.list(Kind::Pod, None, None);
    let pods: Vec<Pod> = pods.filter_map(object::into::<Pod>).collect();
    let budgets = state.list(Kind::PodDisruptionBudget, None, None);
    let specs = budgets.filter_map(|budget| object::into::<PodDisruptionBudget>(budget)?.spec);
    let counted = specs.filter_map(|spec| {
        let selector = Labels::from_selector(&spec.selector.unwrap()).unwrap();
        let is_meant = |pod: &&Pod| selector.matches(&pod.metadata.as_ref().unwrap().labels);
        is_meant(&pod).then_some(())?;
        let there = pods
            .iter()
            .filter(is_meant)
            .filter(|pod| !has_phase(pod, &["Succeeded", "Failed"]));
        let healthy = there.clone().filter(|pod| is_healthy(pod)).count() as i32;
        let there = there.count() as i32;
        let of = |bound: IntOrString| match bound.value.unwrap() {
            Value::Number(number) => number,
            Value::Text(text) => {
                let percent: i32 = text.trim_end_matches('%').parse().unwrap();
                (there * percent + 99) / 100
            }
        };
        let desired = match (spec.min_available, spec.max_unavailable) {
            (Some(least), _) => of(least),
            (_, most) => there - of(most.unwrap()),
        };
        Some((healthy, desired.max(0)))
    });
    counted.collect()
}

fn has_phase(pod: &Pod, phases: &[&str]) -> bool {
    phases.contains(&pod.status.as_ref().unwrap().phase.as_str())
}

fn is_healthy(pod: &Pod) -> bool {
    let conditions = &pod.status.as_ref().unwrap().conditions;
    let is_ready = conditions
        .iter()
        .any(|it| it.r#type == "Ready" && it.status == "True");
    let runs = !has_phase(pod, &["Succeeded", "Failed"]);
    runs && is_ready && pod.metadata.as_ref().unwrap().deletion_timestamp.is_none()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn concurrent_evictions_never_violate_a_budget(steps in prop::collection::vec(any_step(), 1..80)) {
        let mut state = cluster();
        raise_level(&mut state, SCHEMA_LEVEL);
        assert_applied(&state.apply(&join(0, "n1")));
        make_ready(&mut state, "n1");
        let mut uids: BTreeMap<String, usize> = BTreeMap::new();
        for (now, step) in (1_000..).zip(steps) {
            let name = |pod: usize| format!("p{pod}");
            let uid_of = |state: &State, pod: usize| {
                let pod = state.get(&key("Pod", &name(pod)))?;
                Some(object::meta(&pod).uid.clone())
            };
            match step {
                Step::Create(number, app) => {
                    if state.contains(&key("Pod", &name(number))) {
                        continue;
                    }
                    let mut pod = pod(&name(number));
                    let meta = pod.metadata.as_mut().unwrap();
                    meta.labels.insert("app".to_owned(), APPS[app].to_owned());
                    let made = uids.entry(name(number)).or_default();
                    *made += 1;
                    meta.uid = format!("{}-{made}", name(number));
                    let bind = Op::Bind(proto::state::v1::Bind {
                        pod: Some(key("Pod", &name(number))),
                        node: "n1".to_owned(),
                        ..Default::default()
                    });
                    run(&mut state, now, vec![put(from(pod)), bind]);
                }
                Step::Report(pod, phase, ready) => {
                    let status = PodStatus { phase: phase.to_owned(), ..running(ready && phase == "Running") };
                    if let Some(uid) = uid_of(&state, pod) {
                        assert_applied(&state.apply(&report_by_uid(now, &uid, "n1", Some(status), false)));
                    }
                }
                Step::Gone(pod) => {
                    if let Some(uid) = uid_of(&state, pod) {
                        assert_applied(&state.apply(&report_by_uid(now, &uid, "n1", None, true)));
                    }
                }
                Step::Delete(pod) => {
                    state.apply(&transaction(now, vec![delete("Pod", &name(pod))]));
                }
                Step::Budget(number, app, bound) => {
                    run(&mut state, now, vec![put(from(budget(["x", "y"][number], APPS[app], bound)))]);
                }
                Step::Evict(number) => {
                    let Some(pod) = state.get(&key("Pod", &name(number))).and_then(object::into::<Pod>) else {
                        continue;
                    };
                    let budgets = reference_counts(&state, &pod);
                    let outcome = state.apply(&transaction(now, vec![evict(&name(number))]));
                    let is_idle = pod.metadata.as_ref().unwrap().deletion_timestamp.is_some()
                        || !has_phase(&pod, &["Running"]);
                    let is_allowed = budgets.iter().all(|(healthy, desired)| match is_healthy(&pod) {
                        true => healthy > desired,
                        false => is_idle || healthy >= desired,
                    });
                    prop_assert_eq!(outcome.is_applied(), is_allowed, "{:?} {:?}", budgets, outcome.reply);
                }
            }
            state::invariant::check(&state).unwrap();
        }
    }
}
