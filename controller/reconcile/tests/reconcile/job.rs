//! Jobs: each pod is counted once, and a Job finishes only when none of its pods runs.

use std::collections::BTreeSet;

use model::kinds::job::GIVEN_UP;
use model::{Kind, object};
use proptest::prelude::*;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CreatePods, DeleteOp, NewPod};
use proto::v1::{ContainerStatus, Job, JobSpec, JobStatus, Pod, PodStatus};

use crate::board::Leader;
use crate::support::*;
use crate::volumes::node_says;

pub(crate) fn status(leader: &Leader) -> JobStatus {
    let job = object::into::<Job>(get(&leader.state, "Job", "a")).unwrap();
    job.status.unwrap()
}

/// Returns the type and reason of each true condition.
pub(crate) fn holding(leader: &Leader) -> Vec<String> {
    let conditions = status(leader).conditions.into_iter();
    let holding = conditions.filter(|it| it.status == "True");
    holding.map(|it| format!("{} {}", it.r#type, it.reason)).collect()
}

fn counts(leader: &Leader) -> (i32, i32, i32) {
    let status = status(leader);
    (status.active, status.succeeded, status.failed)
}

/// Returns the pods that are neither finished nor terminating.
pub(crate) fn active(leader: &Leader) -> Vec<Pod> {
    let pods = leader
        .state
        .list(Kind::Pod, None, None)
        .filter_map(object::into::<Pod>);
    let is_active = |pod: &Pod| {
        let phase = &pod.status.as_ref().unwrap().phase;
        let is_going = pod.metadata.as_ref().unwrap().deletion_timestamp.is_some();
        !is_going && !["Succeeded", "Failed"].contains(&phase.as_str())
    };
    pods.filter(is_active).collect()
}

pub(crate) fn say(leader: &mut Leader, pod: &Pod, status: Option<PodStatus>) {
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

pub(crate) fn end(leader: &mut Leader, pod: &Pod, phase: &str) {
    let status = PodStatus {
        phase: phase.to_owned(),
        ..running(false)
    };
    say(leader, pod, Some(status));
}

pub(crate) fn delete_pod(leader: &mut Leader, pod: &Pod) {
    let key = object::key(&object::from(pod.clone()));
    leader.run(vec![Op::Delete(DeleteOp {
        key: Some(key),
        ..DeleteOp::default()
    })]);
}

/// Creates a cluster with a Job `a` whose first pods are bound.
pub(crate) fn begun(spec: JobSpec) -> Leader {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    change(&mut leader, spec);
    for _ in 0..10 {
        leader.turn();
    }
    leader
}

pub(crate) fn change(leader: &mut Leader, spec: JobSpec) {
    assert!(leader.run(vec![put(object::from(job("a", spec)))]));
}

fn some_of(parallelism: i32, completions: Option<i32>) -> JobSpec {
    JobSpec {
        parallelism: Some(parallelism),
        completions,
        ..JobSpec::default()
    }
}

#[test]
fn it_is_complete_when_enough_pods_have_succeeded() {
    let mut leader = begun(some_of(2, Some(3)));
    assert_eq!(counts(&leader), (2, 0, 0));
    for (succeeded, left) in [(1, 2), (2, 1)] {
        let pod = active(&leader).remove(0);
        end(&mut leader, &pod, "Succeeded");
        leader.rest();
        assert_eq!(counts(&leader), (left, succeeded, 0));
        assert_eq!(holding(&leader), [""; 0]);
    }
    let pod = active(&leader).remove(0);
    assert_eq!(
        pod.metadata.as_ref().unwrap().labels["batch.kubernetes.io/job-name"],
        "a"
    );
    end(&mut leader, &pod, "Succeeded");
    leader.rest();
    assert_eq!(
        holding(&leader),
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
fn of_a_queue_nobody_is_made_once_one_has_succeeded() {
    let mut leader = begun(some_of(3, None));
    let pods = active(&leader);
    end(&mut leader, &pods[0], "Succeeded");
    leader.rest();
    end(&mut leader, &pods[1], "Failed");
    leader.rest();
    assert_eq!((counts(&leader), holding(&leader).len()), ((1, 1, 1), 0));
    end(&mut leader, &pods[2], "Succeeded");
    leader.rest();
    assert_eq!((counts(&leader), holding(&leader).len()), ((0, 2, 1), 2));
}

#[test]
fn each_try_waits_longer_and_after_the_last_it_has_failed() {
    let mut leader = begun(JobSpec {
        backoff_limit: Some(2),
        ..some_of(1, Some(1))
    });
    for wait in [10_000, 20_000] {
        let failed = leader.now;
        let pod = active(&leader).remove(0);
        end(&mut leader, &pod, "Failed");
        leader.rest();
        let next = active(&leader)
            .remove(0)
            .metadata
            .unwrap()
            .creation_timestamp
            .unwrap();
        let waited = next.seconds * 1000 - failed;
        assert!((wait - 1_000..wait + 2_000).contains(&waited), "{waited}");
    }
    let pod = active(&leader).remove(0);
    end(&mut leader, &pod, "Failed");
    leader.rest();
    assert_eq!(counts(&leader), (0, 0, 3));
    assert_eq!(
        holding(&leader),
        [
            "FailureTarget BackoffLimitExceeded",
            "Failed BackoffLimitExceeded"
        ]
    );
    assert!(status(&leader).completion_time.is_none());
}

#[test]
fn it_has_failed_only_when_its_last_pod_has_ended() {
    let mut leader = begun(JobSpec {
        backoff_limit: Some(0),
        ..some_of(2, Some(2))
    });
    let pods = active(&leader);
    end(&mut leader, &pods[0], "Failed");
    leader.rest();
    assert_eq!(holding(&leader), ["FailureTarget BackoffLimitExceeded"]);
    assert_eq!((counts(&leader), status(&leader).terminating), ((0, 0, 2), 1));
    say(&mut leader, &pods[1], None);
    leader.rest();
    assert_eq!(holding(&leader).len(), 2);
    assert_eq!(counts(&leader), (0, 0, 2));
}

#[test]
fn containers_that_are_started_again_too_often_end_it() {
    let mut spec = JobSpec {
        backoff_limit: Some(2),
        ..some_of(1, Some(1))
    };
    let mut template = job("a", spec.clone()).spec.unwrap().template.unwrap();
    "OnFailure".clone_into(&mut template.spec.as_mut().unwrap().restart_policy);
    spec.template = Some(template);
    let mut leader = begun(spec);
    let pod = active(&leader).remove(0);
    for (restart_count, left) in [(1, 1), (2, 0)] {
        let one = ContainerStatus {
            restart_count,
            ..ContainerStatus::default()
        };
        say(
            &mut leader,
            &pod,
            Some(PodStatus {
                container_statuses: vec![one],
                ..running(false)
            }),
        );
        leader.rest();
        assert_eq!(counts(&leader).0, left, "{restart_count}");
    }
}

#[test]
fn pods_of_a_failed_job_end_and_stay_where_agents_know_how() {
    let mut spec = JobSpec {
        backoff_limit: Some(0),
        ..some_of(2, Some(2))
    };
    let mut template = job("a", spec.clone()).spec.unwrap().template.unwrap();
    "OnFailure".clone_into(&mut template.spec.as_mut().unwrap().restart_policy);
    spec.template = Some(template);
    let mut leader = begun(spec);
    let pods = active(&leader);
    let node = |pod: &Pod| pod.spec.as_ref().unwrap().node_name.clone();
    assert_ne!(node(&pods[0]), node(&pods[1]));
    let today = node_says(leader.now, &node(&pods[0]), |_| {});
    assert!(leader.apply(&today));
    let restarted = ContainerStatus {
        restart_count: 1,
        ..ContainerStatus::default()
    };
    let status = PodStatus {
        container_statuses: vec![restarted],
        ..running(false)
    };
    say(&mut leader, &pods[0], Some(status));
    leader.rest();
    let left = active(&leader);
    let [kept] = &left[..] else { panic!("{left:?}") };
    assert_eq!(
        kept.metadata.as_ref().unwrap().uid,
        pods[0].metadata.as_ref().unwrap().uid
    );
    let conditions = &kept.status.as_ref().unwrap().conditions;
    let told = conditions.iter().find(|it| it.r#type == GIVEN_UP).unwrap();
    assert_eq!((&*told.status, &*told.reason), ("True", "BackoffLimitExceeded"));

    end(&mut leader, kept, "Failed");
    say(&mut leader, &pods[1], None);
    leader.rest();
    assert_eq!(counts(&leader), (0, 0, 2), "each counts once");
    assert_eq!(holding(&leader).last().unwrap(), "Failed BackoffLimitExceeded");
    assert_eq!(
        leader.state.count(Kind::Pod),
        1,
        "finished pods stay for their logs"
    );
}

#[test]
fn it_has_its_time_and_stays_as_long_as_it_says() {
    let mut leader = begun(JobSpec {
        active_deadline_seconds: Some(60),
        ..some_of(1, Some(1))
    });
    let began = leader.now;
    let pod = active(&leader).remove(0);
    leader.rest();
    assert!(leader.now - began >= 60_000);
    say(&mut leader, &pod, None);
    leader.rest();
    assert_eq!(
        holding(&leader),
        ["FailureTarget DeadlineExceeded", "Failed DeadlineExceeded"]
    );
    change(
        &mut leader,
        JobSpec {
            ttl_seconds_after_finished: Some(0),
            ..some_of(1, Some(1))
        },
    );
    leader.rest();
    assert_eq!(leader.state.count(Kind::Job), 0);
}

#[test]
fn while_it_is_suspended_it_has_no_pods_and_counts_none() {
    let mut leader = begun(some_of(2, Some(2)));
    let pods = active(&leader);
    let began = status(&leader).start_time;
    change(
        &mut leader,
        JobSpec {
            suspend: true,
            ..some_of(2, Some(2))
        },
    );
    leader.rest();
    assert_eq!(
        (counts(&leader), holding(&leader)),
        ((0, 0, 0), vec!["Suspended JobSuspended".to_owned()])
    );
    for pod in &pods {
        end(&mut leader, pod, "Failed");
        say(&mut leader, pod, None);
    }
    leader.now += 5_000;
    change(&mut leader, some_of(2, Some(2)));
    leader.rest();
    assert_eq!((counts(&leader), holding(&leader).len()), ((2, 0, 0), 0));
    assert_ne!(status(&leader).start_time, began);
}

#[test]
fn a_leader_that_comes_late_makes_no_pod_too_many() {
    let mut leader = begun(some_of(1, Some(1)));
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
    let pod = active(&leader).remove(0);
    end(&mut leader, &pod, "Succeeded");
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
pub(crate) enum Fate {
    Ends(usize, &'static str),
    Gone(usize),
    Deleted(usize),
    Silence(bool),
    Turns(usize),
    Wait(i64),
}

pub(crate) fn any_fate() -> impl Strategy<Value = Fate> {
    let phase = prop::sample::select(vec!["Running", "Succeeded", "Failed"]);
    prop_oneof![
        4 => (0..9_usize, phase).prop_map(|(pod, phase)| Fate::Ends(pod, phase)),
        2 => (0..9_usize).prop_map(Fate::Gone),
        2 => (0..9_usize).prop_map(Fate::Deleted),
        1 => any::<bool>().prop_map(Fate::Silence),
        6 => (1..4_usize).prop_map(Fate::Turns),
        2 => (1..60_000_i64).prop_map(Fate::Wait),
    ]
}

/// Applies an event.
pub(crate) fn happen(leader: &mut Leader, fate: &Fate) {
    let pods = leader.state.list(Kind::Pod, None, None);
    let pods: Vec<Pod> = pods.filter_map(object::into::<Pod>).collect();
    let pod = |number: usize| pods.get(number % pods.len().max(1));
    match *fate {
        Fate::Ends(number, phase) => pod(number).into_iter().for_each(|pod| end(leader, pod, phase)),
        Fate::Gone(number) => pod(number).into_iter().for_each(|pod| say(leader, pod, None)),
        Fate::Deleted(number) => pod(number).into_iter().for_each(|pod| delete_pod(leader, pod)),
        Fate::Silence(true) => {
            leader.silent.insert("n1".to_owned(), leader.now);
        }
        Fate::Silence(false) => {
            leader.silent.remove("n1");
        }
        Fate::Turns(count) => (0..count).for_each(|_| {
            leader.turn();
        }),
        Fate::Wait(time) => leader.now += time,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn each_pod_counts_once_however_it_ends(fates in prop::collection::vec(any_fate(), 1..80), waits in any::<bool>()) {
        let policy = if waits { "Failed" } else { "" };
        let mut leader = begun(JobSpec {
            backoff_limit: Some(1000),
            pod_replacement_policy: policy.to_owned(),
            ..some_of(3, Some(1000))
        });
        let mut made = BTreeSet::new();
        for fate in &fates {
            happen(&mut leader, fate);
            let pods = leader.state.list(Kind::Pod, None, None);
            made.extend(pods.map(|pod| object::meta(&pod).uid.clone()));
            let (status, active) = (status(&leader), active(&leader).len());
            let counted = usize::try_from(status.succeeded + status.failed).unwrap();
            let going = if waits { unfinished(&leader) - active } else { 0 };
            prop_assert_eq!(counted + active + going, made.len());
            prop_assert!(active + going <= 3);
            prop_assert!(active <= 3);
        }
    }
}

#[test]
fn one_with_a_selector_of_its_own_takes_the_pods_that_are_there() {
    let labels = std::collections::BTreeMap::from([("work".to_owned(), "a".to_owned())]);
    let mut spec = job("a", some_of(1, Some(1))).spec.unwrap();
    spec.manual_selector = true;
    spec.selector.get_or_insert_default().match_labels = labels.clone();
    let template = spec.template.as_mut().unwrap();
    template.metadata.get_or_insert_default().labels = labels.clone();
    let mut there = pod("there");
    there.metadata.as_mut().unwrap().labels = labels;
    there.spec = template.spec.clone();
    let mut leader = Leader::with_nodes(&["n1"]);
    assert!(leader.run(vec![put(object::from(there))]));
    leader.rest();
    change(&mut leader, spec);
    leader.rest();
    assert_eq!(active(&leader), [get_pod(&leader.state, "there")]);
    let pod = active(&leader).remove(0);
    end(&mut leader, &pod, "Succeeded");
    leader.rest();
    assert_eq!(counts(&leader), (0, 1, 0));
}
