//! Jobs: each pod is counted once, and a Job finishes only when none of its pods runs.

use std::collections::BTreeSet;

use model::kinds::job::GIVEN_UP;
use model::{Kind, object};
use proptest::prelude::*;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CreatePods, DeleteOp, NewPod};
use proto::v1::{ContainerStatus, Job, JobSpec, JobStatus, Pod, PodStatus};

use crate::incremental::Leader;
use crate::support::*;
use crate::volumes::node_report;

pub(crate) fn status(leader: &Leader) -> JobStatus {
    let job = object::into::<Job>(get(&leader.state, "Job", "a")).unwrap();
    job.status.unwrap()
}

/// Returns the type and reason of each true condition.
pub(crate) fn true_conditions(leader: &Leader) -> Vec<String> {
    let conditions = status(leader).conditions.into_iter();
    let holding = conditions.filter(|it| it.status == "True");
    holding.map(|it| format!("{} {}", it.r#type, it.reason)).collect()
}

fn counts(leader: &Leader) -> (i32, i32, i32) {
    let status = status(leader);
    (status.active, status.succeeded, status.failed)
}

/// Returns the pods that are neither finished nor terminating.
pub(crate) fn active_pods(leader: &Leader) -> Vec<Pod> {
    let pods = leader
        .state
        .list(Kind::Pod, None, None)
        .filter_map(object::into::<Pod>);
    let is_active = |pod: &Pod| {
        let phase = &pod.status.as_ref().unwrap().phase;
        let is_terminating = pod.metadata.as_ref().unwrap().deletion_timestamp.is_some();
        !is_terminating && !["Succeeded", "Failed"].contains(&phase.as_str())
    };
    pods.filter(is_active).collect()
}

pub(crate) fn report_pod(leader: &mut Leader, pod: &Pod, status: Option<PodStatus>) {
    let (meta, spec) = (pod.metadata.as_ref().unwrap(), pod.spec.as_ref().unwrap());
    let is_gone = status.is_none();
    leader.apply(&report_by_uid(
        leader.now,
        &meta.uid,
        &spec.node_name,
        status,
        is_gone,
    ));
}

pub(crate) fn finish_pod(leader: &mut Leader, pod: &Pod, phase: &str) {
    let status = PodStatus {
        phase: phase.to_owned(),
        ..running(false)
    };
    report_pod(leader, pod, Some(status));
}

pub(crate) fn delete_pod(leader: &mut Leader, pod: &Pod) {
    let key = object::key(&object::from(pod.clone()));
    leader.run(vec![Op::Delete(DeleteOp {
        key: Some(key),
        ..DeleteOp::default()
    })]);
}

/// Creates a cluster with a Job `a` whose first pods are bound.
pub(crate) fn leader_with_job(spec: JobSpec) -> Leader {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    put_job(&mut leader, spec);
    for _ in 0..10 {
        leader.run_turn();
    }
    leader
}

pub(crate) fn put_job(leader: &mut Leader, spec: JobSpec) {
    assert!(leader.run(vec![put(object::from(job("a", spec)))]));
}

fn job_spec(parallelism: i32, completions: Option<i32>) -> JobSpec {
    JobSpec {
        parallelism: Some(parallelism),
        completions,
        ..JobSpec::default()
    }
}

#[test]
fn job_completes_when_enough_pods_succeed() {
    let mut leader = leader_with_job(job_spec(2, Some(3)));
    assert_eq!(counts(&leader), (2, 0, 0));
    for (succeeded, left) in [(1, 2), (2, 1)] {
        let pod = active_pods(&leader).remove(0);
        finish_pod(&mut leader, &pod, "Succeeded");
        leader.converge();
        assert_eq!(counts(&leader), (left, succeeded, 0));
        assert_eq!(true_conditions(&leader), [""; 0]);
    }
    let pod = active_pods(&leader).remove(0);
    assert_eq!(
        pod.metadata.as_ref().unwrap().labels["batch.kubernetes.io/job-name"],
        "a"
    );
    finish_pod(&mut leader, &pod, "Succeeded");
    leader.converge();
    assert_eq!(
        true_conditions(&leader),
        [
            "SuccessCriteriaMet CompletionsReached",
            "Complete CompletionsReached"
        ]
    );
    assert!(status(&leader).completion_time.is_some());
    assert_eq!(
        leader.state.count(Kind::Pod),
        3,
        "finished pods stay for their logs"
    );
}

#[test]
fn work_queue_creates_no_pod_after_a_success() {
    let mut leader = leader_with_job(job_spec(3, None));
    let pods = active_pods(&leader);
    finish_pod(&mut leader, &pods[0], "Succeeded");
    leader.converge();
    finish_pod(&mut leader, &pods[1], "Failed");
    leader.converge();
    assert_eq!((counts(&leader), true_conditions(&leader).len()), ((1, 1, 1), 0));
    finish_pod(&mut leader, &pods[2], "Succeeded");
    leader.converge();
    assert_eq!((counts(&leader), true_conditions(&leader).len()), ((0, 2, 1), 2));
}

#[test]
fn failures_back_off_until_the_backoff_limit() {
    let mut leader = leader_with_job(JobSpec {
        backoff_limit: Some(2),
        ..job_spec(1, Some(1))
    });
    for wait in [10_000, 20_000] {
        let failed = leader.now;
        let pod = active_pods(&leader).remove(0);
        finish_pod(&mut leader, &pod, "Failed");
        leader.converge();
        let next = active_pods(&leader)
            .remove(0)
            .metadata
            .unwrap()
            .creation_timestamp
            .unwrap();
        let waited = next.seconds * 1000 - failed;
        assert!((wait - 1_000..wait + 2_000).contains(&waited), "{waited}");
    }
    let pod = active_pods(&leader).remove(0);
    finish_pod(&mut leader, &pod, "Failed");
    leader.converge();
    assert_eq!(counts(&leader), (0, 0, 3));
    assert_eq!(
        true_conditions(&leader),
        [
            "FailureTarget BackoffLimitExceeded",
            "Failed BackoffLimitExceeded"
        ]
    );
    assert!(status(&leader).completion_time.is_none());
}

#[test]
fn job_fails_only_after_its_last_pod_has_stopped() {
    let mut leader = leader_with_job(JobSpec {
        backoff_limit: Some(0),
        ..job_spec(2, Some(2))
    });
    let pods = active_pods(&leader);
    finish_pod(&mut leader, &pods[0], "Failed");
    leader.converge();
    assert_eq!(true_conditions(&leader), ["FailureTarget BackoffLimitExceeded"]);
    assert_eq!((counts(&leader), status(&leader).terminating), ((0, 0, 2), 1));
    report_pod(&mut leader, &pods[1], None);
    leader.converge();
    assert_eq!(true_conditions(&leader).len(), 2);
    assert_eq!(counts(&leader), (0, 0, 2));
}

#[test]
fn container_restarts_count_towards_the_backoff_limit() {
    let mut spec = JobSpec {
        backoff_limit: Some(2),
        ..job_spec(1, Some(1))
    };
    let mut template = job("a", spec.clone()).spec.unwrap().template.unwrap();
    "OnFailure".clone_into(&mut template.spec.as_mut().unwrap().restart_policy);
    spec.template = Some(template);
    let mut leader = leader_with_job(spec);
    let pod = active_pods(&leader).remove(0);
    for (restart_count, left) in [(1, 1), (2, 0)] {
        let one = ContainerStatus {
            restart_count,
            ..ContainerStatus::default()
        };
        report_pod(
            &mut leader,
            &pod,
            Some(PodStatus {
                container_statuses: vec![one],
                ..running(false)
            }),
        );
        leader.converge();
        assert_eq!(counts(&leader).0, left, "{restart_count}");
    }
}

#[test]
fn failed_jobs_pods_are_kept_if_the_agent_supports_it() {
    let mut spec = JobSpec {
        backoff_limit: Some(0),
        ..job_spec(2, Some(2))
    };
    let mut template = job("a", spec.clone()).spec.unwrap().template.unwrap();
    "OnFailure".clone_into(&mut template.spec.as_mut().unwrap().restart_policy);
    spec.template = Some(template);
    let mut leader = leader_with_job(spec);
    let pods = active_pods(&leader);
    let node = |pod: &Pod| pod.spec.as_ref().unwrap().node_name.clone();
    assert_ne!(node(&pods[0]), node(&pods[1]));
    let today = node_report(leader.now, &node(&pods[0]), |_| {});
    assert!(leader.apply(&today));
    let restarted = ContainerStatus {
        restart_count: 1,
        ..ContainerStatus::default()
    };
    let status = PodStatus {
        container_statuses: vec![restarted],
        ..running(false)
    };
    report_pod(&mut leader, &pods[0], Some(status));
    leader.converge();
    let left = active_pods(&leader);
    let [kept] = &left[..] else { panic!("{left:?}") };
    assert_eq!(
        kept.metadata.as_ref().unwrap().uid,
        pods[0].metadata.as_ref().unwrap().uid
    );
    let conditions = &kept.status.as_ref().unwrap().conditions;
    let condition = conditions.iter().find(|it| it.r#type == GIVEN_UP).unwrap();
    assert_eq!(
        (&*condition.status, &*condition.reason),
        ("True", "BackoffLimitExceeded")
    );

    finish_pod(&mut leader, kept, "Failed");
    report_pod(&mut leader, &pods[1], None);
    leader.converge();
    assert_eq!(counts(&leader), (0, 0, 2), "each counts once");
    assert_eq!(
        true_conditions(&leader).last().unwrap(),
        "Failed BackoffLimitExceeded"
    );
    assert_eq!(
        leader.state.count(Kind::Pod),
        1,
        "finished pods stay for their logs"
    );
}

#[test]
fn active_deadline_and_ttl_are_enforced() {
    let mut leader = leader_with_job(JobSpec {
        active_deadline_seconds: Some(60),
        ..job_spec(1, Some(1))
    });
    let began = leader.now;
    let pod = active_pods(&leader).remove(0);
    leader.converge();
    assert!(leader.now - began >= 60_000);
    report_pod(&mut leader, &pod, None);
    leader.converge();
    assert_eq!(
        true_conditions(&leader),
        ["FailureTarget DeadlineExceeded", "Failed DeadlineExceeded"]
    );
    put_job(
        &mut leader,
        JobSpec {
            ttl_seconds_after_finished: Some(0),
            ..job_spec(1, Some(1))
        },
    );
    leader.converge();
    assert_eq!(leader.state.count(Kind::Job), 0);
}

#[test]
fn job_of_another_controller_gets_no_pods_and_no_counts() {
    let external = JobSpec {
        managed_by: "example.com/other".to_owned(),
        ..job_spec(1, Some(1))
    };
    assert_eq!(leader_with_job(external.clone()).state.count(Kind::Pod), 0);
    // The built-in controller creates the pod here, in place of the other controller.
    let mut leader = leader_with_job(job_spec(1, Some(1)));
    put_job(&mut leader, external);
    let (before, pod) = (status(&leader), active_pods(&leader).remove(0));
    finish_pod(&mut leader, &pod, "Succeeded");
    leader.converge();
    assert_eq!(status(&leader), before);
}

#[test]
fn suspended_job_has_no_pods_and_counts_none() {
    let mut leader = leader_with_job(job_spec(2, Some(2)));
    let pods = active_pods(&leader);
    let began = status(&leader).start_time;
    put_job(
        &mut leader,
        JobSpec {
            suspend: true,
            ..job_spec(2, Some(2))
        },
    );
    leader.converge();
    assert_eq!(
        (counts(&leader), true_conditions(&leader)),
        ((0, 0, 0), vec!["Suspended JobSuspended".to_owned()])
    );
    assert_eq!(status(&leader).start_time, None);
    for pod in &pods {
        finish_pod(&mut leader, pod, "Failed");
        report_pod(&mut leader, pod, None);
    }
    leader.now += 5_000;
    put_job(&mut leader, job_spec(2, Some(2)));
    leader.converge();
    assert_eq!((counts(&leader), true_conditions(&leader).len()), ((2, 0, 0), 0));
    assert_ne!(status(&leader).start_time, began);
}

#[test]
fn late_create_of_an_old_leader_is_rejected() {
    let mut leader = leader_with_job(job_spec(1, Some(1)));
    let create = |name: &str| {
        Op::CreatePods(Box::new(CreatePods {
            owner: Some(key("Job", "a")),
            uid: uid("a"),
            pods: vec![NewPod {
                name: name.to_owned(),
                uid: uid(name),
                ..Default::default()
            }],
            ..Default::default()
        }))
    };
    assert!(!leader.run(vec![create("late")]), "one runs");
    let pod = active_pods(&leader).remove(0);
    finish_pod(&mut leader, &pod, "Succeeded");
    assert!(!leader.run(vec![create("late")]), "none is needed any more");
}

/// Counts the unfinished pods, including terminating ones.
fn unfinished(leader: &Leader) -> usize {
    let pods = leader
        .state
        .list(Kind::Pod, None, None)
        .filter_map(object::into::<Pod>);
    let has_ended = |pod: &Pod| ["Succeeded", "Failed"].contains(&&*pod.status.as_ref().unwrap().phase);
    pods.filter(|pod| !has_ended(pod)).count()
}

/// A random event for a Job's pods.
#[derive(Clone, Debug)]
pub(crate) enum PodEvent {
    Report(usize, &'static str),
    CleanedUp(usize),
    Deleted(usize),
    NodeLost(bool),
    Turns(usize),
    Wait(i64),
}

pub(crate) fn any_pod_event() -> impl Strategy<Value = PodEvent> {
    let phase = prop::sample::select(vec!["Running", "Succeeded", "Failed"]);
    prop_oneof![
        4 => (0..9_usize, phase).prop_map(|(pod, phase)| PodEvent::Report(pod, phase)),
        2 => (0..9_usize).prop_map(PodEvent::CleanedUp),
        2 => (0..9_usize).prop_map(PodEvent::Deleted),
        1 => any::<bool>().prop_map(PodEvent::NodeLost),
        6 => (1..4_usize).prop_map(PodEvent::Turns),
        2 => (1..60_000_i64).prop_map(PodEvent::Wait),
    ]
}

/// Applies an event.
pub(crate) fn apply_pod_event(leader: &mut Leader, fate: &PodEvent) {
    let pods = leader.state.list(Kind::Pod, None, None);
    let pods: Vec<Pod> = pods.filter_map(object::into::<Pod>).collect();
    let pod = |number: usize| pods.get(number % pods.len().max(1));
    match *fate {
        PodEvent::Report(number, phase) => pod(number)
            .into_iter()
            .for_each(|pod| finish_pod(leader, pod, phase)),
        PodEvent::CleanedUp(number) => pod(number)
            .into_iter()
            .for_each(|pod| report_pod(leader, pod, None)),
        PodEvent::Deleted(number) => pod(number).into_iter().for_each(|pod| delete_pod(leader, pod)),
        PodEvent::NodeLost(true) => {
            leader.lost_nodes.insert("n1".to_owned(), leader.now);
        }
        PodEvent::NodeLost(false) => {
            leader.lost_nodes.remove("n1");
        }
        PodEvent::Turns(count) => (0..count).for_each(|_| {
            leader.run_turn();
        }),
        PodEvent::Wait(time) => leader.now += time,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn each_pod_is_counted_exactly_once(fates in prop::collection::vec(any_pod_event(), 1..80), waits in any::<bool>()) {
        let policy = if waits { "Failed" } else { "" };
        let mut leader = leader_with_job(JobSpec {
            backoff_limit: Some(1000),
            pod_replacement_policy: policy.to_owned(),
            ..job_spec(3, Some(1000))
        });
        let mut created = BTreeSet::new();
        for fate in &fates {
            apply_pod_event(&mut leader, fate);
            let pods = leader.state.list(Kind::Pod, None, None);
            created.extend(pods.map(|pod| object::meta(&pod).uid.clone()));
            let (status, active) = (status(&leader), active_pods(&leader).len());
            let counted = usize::try_from(status.succeeded + status.failed).unwrap();
            let terminating = if waits { unfinished(&leader) - active } else { 0 };
            prop_assert_eq!(counted + active + terminating, created.len());
            prop_assert!(active + terminating <= 3);
            prop_assert!(active <= 3);
        }
    }
}

#[test]
fn manual_selector_adopts_existing_pods() {
    let labels = std::collections::BTreeMap::from([("work".to_owned(), "a".to_owned())]);
    let mut spec = job("a", job_spec(1, Some(1))).spec.unwrap();
    spec.manual_selector = true;
    spec.selector.get_or_insert_default().match_labels = labels.clone();
    let template = spec.template.as_mut().unwrap();
    template.metadata.get_or_insert_default().labels = labels.clone();
    let mut there = pod("there");
    there.metadata.as_mut().unwrap().labels = labels;
    there.spec = template.spec.clone();
    let mut leader = Leader::with_nodes(&["n1"]);
    assert!(leader.run(vec![put(object::from(there))]));
    leader.converge();
    put_job(&mut leader, spec);
    leader.converge();
    assert_eq!(active_pods(&leader), [get_pod(&leader.state, "there")]);
    let pod = active_pods(&leader).remove(0);
    finish_pod(&mut leader, &pod, "Succeeded");
    leader.converge();
    assert_eq!(counts(&leader), (0, 1, 0));
}
