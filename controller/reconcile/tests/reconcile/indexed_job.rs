//! Indexed Jobs, success policies and pod failure policies.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use model::indexes::Indexes;
use model::{Kind, object};
use proptest::prelude::*;
use proto::node::v1::item;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Command, PodStatusUpdate, StatusBatch};
use proto::v1::{
    ContainerState, ContainerStateTerminated, ContainerStatus, Job, JobSpec, JobStatus, LabelSelector,
    NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicySpec, Pod, PodFailurePolicy,
    PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyOnPodConditionsPattern, PodFailurePolicyRule,
    PodStatus, SuccessPolicy, SuccessPolicyRule,
};
use reconcile::{Board, Lease, World};
use state::view::View;
use state::{SCHEMA_LEVEL, State};

use crate::budget::evict;
use crate::job::{active, any_fate, begun, change, delete_pod, end, happen, holding, say, status};
use crate::support::*;

/// The label and annotation with a pod's completion index.
const INDEX: &str = "batch.kubernetes.io/job-completion-index";

fn parts(completions: i32, parallelism: i32) -> JobSpec {
    JobSpec {
        completion_mode: "Indexed".to_owned(),
        completions: Some(completions),
        parallelism: Some(parallelism),
        ..JobSpec::default()
    }
}

fn index(pod: &Pod) -> i32 {
    pod.metadata.as_ref().unwrap().labels[INDEX].parse().unwrap()
}

fn indexes(pods: &[Pod]) -> Vec<i32> {
    let mut indexes: Vec<i32> = pods.iter().map(index).collect();
    indexes.sort_unstable();
    indexes
}

#[test]
fn each_pod_knows_its_part_and_the_lowest_come_first() {
    let mut leader = begun(parts(5, 2));
    let pods = active(&leader);
    assert_eq!(indexes(&pods), [0, 1]);
    let pod = pods.iter().find(|pod| index(pod) == 1).unwrap();
    let (meta, spec) = (pod.metadata.as_ref().unwrap(), pod.spec.as_ref().unwrap());
    assert!(meta.name.starts_with("a-1-"));
    assert_eq!(
        (spec.hostname.as_str(), meta.annotations[INDEX].as_str()),
        ("a-1", "1")
    );
    assert_eq!(spec.containers[0].env[0].name, "JOB_COMPLETION_INDEX");
    // The index survives a snapshot.
    let copy = State::decode(leader.state.encode()).unwrap();
    assert_eq!(get_pod(&copy, &meta.name), *pod);
    end(&mut leader, pod, "Succeeded");
    leader.rest();
    assert_eq!(indexes(&active(&leader)), [0, 2]);
    assert_eq!(status(&leader).completed_indexes, "1");
    for _ in 0..4 {
        let pod = active(&leader).remove(0);
        end(&mut leader, &pod, "Succeeded");
        leader.rest();
    }
    assert_eq!(
        (
            status(&leader).completed_indexes.as_str(),
            status(&leader).succeeded
        ),
        ("0-4", 5)
    );
    assert_eq!(holding(&leader)[1], "Complete CompletionsReached");
}

/// Simulates four large nodes. Each pod finishes as soon as it is bound, with the phase that `fate` returns for its index.
fn work(state: &mut State, fate: impl Fn(i32) -> &'static str, parallelism: usize) {
    let nodes = ["n1", "n2", "n3", "n4"];
    for node in nodes {
        applied(&state.apply(&join(0, node)));
        applied(&state.apply(&node_status(0, node, &[("pods", "110")])));
    }
    let mut board = Board::of(state);
    board.hear(World {
        leases: nodes.map(|node| (node.to_owned(), Lease::Live)).into(),
        ..World::default()
    });
    let follow = |state: &mut State, board: &mut Board, command: &Command| {
        let outcome = state.apply(command);
        outcome.changes.iter().for_each(|change| board.follow(change));
        outcome.applied()
    };
    let mut now = 1_000_000;
    for _ in 0..10_000 {
        let batches = board.next(state, now);
        if !batches.is_empty() {
            for batch in &batches {
                if !follow(state, &mut board, &batch.command) {
                    board.refused(batch, now);
                }
            }
            continue;
        }
        let pods = state.list(Kind::Pod, None, None).filter_map(object::into::<Pod>);
        let runs = |pod: &Pod| pod.status.as_ref().unwrap().phase == "Pending";
        let updates: Vec<PodStatusUpdate> = pods
            .filter(runs)
            .map(|pod| PodStatusUpdate {
                uid: pod.metadata.as_ref().unwrap().uid.clone(),
                node: pod.spec.as_ref().unwrap().node_name.clone(),
                status: Some(PodStatus {
                    phase: fate(index(&pod)).to_owned(),
                    ..PodStatus::default()
                }),
                gone: false,
            })
            .collect();
        assert!(updates.len() <= parallelism);
        if !updates.is_empty() {
            let batch = StatusBatch {
                pods: updates,
                ..StatusBatch::default()
            };
            assert!(follow(state, &mut board, &command(now, Body::Status(batch))));
        } else if let Some(due) = board.due() {
            now = due.max(now + 1);
        } else {
            return;
        }
    }
    panic!("the Job never finishes");
}

#[test]
fn of_a_thousand_parts_those_that_fail_are_given_up_and_all_others_are_done() {
    let mut state = cluster();
    raise(&mut state, SCHEMA_LEVEL);
    let spec = JobSpec {
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(1),
        ..parts(1000, 100)
    };
    run(&mut state, 1_000, vec![put(object::from(job("a", spec)))]);
    let fate = |index: i32| if index % 10 == 3 { "Failed" } else { "Succeeded" };
    work(&mut state, fate, 100);
    let status = object::into::<Job>(get(&state, "Job", "a"))
        .unwrap()
        .status
        .unwrap();
    let given_up = Indexes::of(&status.failed_indexes);
    assert!((0..1000).all(|index| given_up.contains(index) == (index % 10 == 3)));
    assert!(status.completed_indexes.starts_with("0-2,4-12,14-22,"));
    // Each failed index was tried twice.
    assert_eq!((status.succeeded, status.failed, status.active), (900, 200, 0));
    let last = status.conditions.last().unwrap();
    assert_eq!(
        (last.r#type.as_str(), last.reason.as_str()),
        ("Failed", "FailedIndexes")
    );
}

#[test]
fn too_many_indexes_that_were_given_up_end_the_others() {
    let mut leader = begun(JobSpec {
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(0),
        max_failed_indexes: Some(0),
        ..parts(3, 2)
    });
    let pod = active(&leader).remove(0);
    end(&mut leader, &pod, "Failed");
    leader.rest();
    assert_eq!(holding(&leader), ["FailureTarget MaxFailedIndexesExceeded"]);
    assert_eq!((status(&leader).active, status(&leader).terminating), (0, 1));
}

#[test]
fn a_success_policy_ends_what_is_no_longer_needed() {
    let rule = |indexes: &str, count| SuccessPolicyRule {
        succeeded_indexes: indexes.to_owned(),
        succeeded_count: count,
    };
    for (rule, done, is_enough) in [
        (rule("", Some(2)), &[2, 0][..], true),
        (rule("0", None), &[1], false),
        (rule("0", None), &[0], true),
        (rule("0-1", Some(1)), &[1], true),
        (rule("0-1", None), &[1], false),
    ] {
        let mut leader = begun(JobSpec {
            success_policy: Some(SuccessPolicy { rules: vec![rule] }),
            ..parts(4, 3)
        });
        for index_done in done {
            let pods = active(&leader);
            let pod = pods.iter().find(|pod| index(pod) == *index_done).unwrap();
            end(&mut leader, pod, "Succeeded");
            leader.turn();
        }
        leader.rest();
        let told = holding(&leader);
        assert_eq!(
            told.first()
                .is_some_and(|it| it == "SuccessCriteriaMet SuccessPolicy"),
            is_enough
        );
        assert_eq!(status(&leader).failed, 0);
    }
}

fn rule(action: &str, codes: &[i32], condition: &str) -> PodFailurePolicyRule {
    PodFailurePolicyRule {
        action: action.to_owned(),
        on_exit_codes: (!codes.is_empty()).then(|| PodFailurePolicyOnExitCodesRequirement {
            operator: "In".to_owned(),
            values: codes.to_vec(),
            ..Default::default()
        }),
        on_pod_conditions: (!condition.is_empty())
            .then(|| PodFailurePolicyOnPodConditionsPattern {
                r#type: condition.to_owned(),
                ..Default::default()
            })
            .into_iter()
            .collect(),
    }
}

fn with_policy(rules: Vec<PodFailurePolicyRule>) -> JobSpec {
    JobSpec {
        parallelism: Some(1),
        completions: Some(1),
        backoff_limit: Some(0),
        pod_failure_policy: Some(PodFailurePolicy { rules }),
        ..JobSpec::default()
    }
}

fn failed(exit_code: i32) -> Option<PodStatus> {
    Some(PodStatus {
        phase: "Failed".to_owned(),
        container_statuses: vec![ContainerStatus {
            name: "main".to_owned(),
            state: Some(ContainerState {
                terminated: Some(ContainerStateTerminated {
                    exit_code,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        }],
        ..PodStatus::default()
    })
}

#[test]
fn the_first_rule_that_fits_decides_what_a_failure_means() {
    let rules = || vec![rule("Ignore", &[7], ""), rule("FailJob", &[7, 42], "")];
    for (code, failures, reason) in [
        (7, 0, None),
        (42, 1, Some("PodFailurePolicy")),
        (1, 1, Some("BackoffLimitExceeded")),
    ] {
        let mut leader = begun(with_policy(rules()));
        let pod = active(&leader).remove(0);
        say(&mut leader, &pod, failed(code));
        leader.rest();
        assert_eq!(status(&leader).failed, failures, "{code}");
        let target = status(&leader).conditions.into_iter().next();
        assert_eq!(target.as_ref().map(|it| it.reason.as_str()), reason, "{code}");
        assert_eq!(active(&leader).len(), usize::from(reason.is_none()), "{code}");
        assert!(code != 42 || target.unwrap().message.contains("exit code 42"));
    }
}

#[test]
fn who_ignores_disruptions_is_tried_again_when_evicted_or_when_a_node_is_lost() {
    let mut leader = begun(with_policy(vec![rule("Ignore", &[], "DisruptionTarget")]));
    let pod = active(&leader).remove(0);
    leader.run(vec![evict(&pod.metadata.as_ref().unwrap().name)]);
    leader.rest();
    assert_eq!(
        active(&leader).len(),
        0,
        "the next one waits until this one has ended"
    );
    say(&mut leader, &pod, failed(137));
    leader.rest();
    let pod = active(&leader).remove(0);
    let node = pod.spec.as_ref().unwrap().node_name.clone();
    leader.silent.insert(node, leader.now);
    leader.rest();
    assert_eq!((active(&leader).len(), status(&leader).failed), (1, 0));
    let pod = active(&leader).remove(0);
    delete_pod(&mut leader, &pod);
    say(&mut leader, &pod, None);
    leader.rest();
    assert_eq!(status(&leader).failed, 1, "a user's deletion is no disruption");
}

#[test]
fn a_policy_means_the_pod_of_one_part_alone() {
    let mut leader = begun(parts(3, 3));
    for pod in active(&leader) {
        let status = PodStatus {
            pod_ip: format!("10.244.0.{}", 10 + index(&pod)),
            ..running(true)
        };
        say(&mut leader, &pod, Some(status));
    }
    let second = LabelSelector {
        match_labels: [(INDEX.to_owned(), "1".to_owned())].into(),
        ..LabelSelector::default()
    };
    leader.run(vec![put(object::from(NetworkPolicy {
        metadata: Some(beside("a")),
        spec: Some(NetworkPolicySpec {
            ingress: vec![NetworkPolicyIngressRule {
                from: vec![NetworkPolicyPeer {
                    pod_selector: Some(second),
                    ..NetworkPolicyPeer::default()
                }],
                ..NetworkPolicyIngressRule::default()
            }],
            policy_types: vec!["Ingress".to_owned()],
            ..NetworkPolicySpec::default()
        }),
        ..NetworkPolicy::default()
    }))]);
    let view = View::of(&leader.state);
    let meant = view.items().all().filter_map(|item| match &item.item {
        Some(item::Item::Selected(pods)) => Some(pods.addresses.clone()),
        _ => None,
    });
    let meant = meant.flatten().map(Ipv4Addr::from_bits);
    assert_eq!(meant.collect::<Vec<_>>(), [Ipv4Addr::new(10, 244, 0, 11)]);
}

#[test]
fn who_is_no_longer_needed_counts_for_nothing_though_its_node_is_emptied() {
    let mut leader = begun(JobSpec {
        success_policy: Some(SuccessPolicy {
            rules: vec![SuccessPolicyRule {
                succeeded_indexes: "0".to_owned(),
                succeeded_count: None,
            }],
        }),
        pod_replacement_policy: "Failed".to_owned(),
        ..parts(2, 2)
    });
    let pods = active(&leader);
    let of = |part: i32| pods.iter().find(|pod| index(pod) == part).unwrap();
    end(&mut leader, of(0), "Succeeded");
    leader.rest();
    assert_eq!(active(&leader).len(), 0);
    assert!(leader.run(vec![evict(&of(1).metadata.as_ref().unwrap().name)]));
    say(&mut leader, of(1), failed(143));
    leader.rest();
    assert_eq!(status(&leader).failed, 0);
    assert_eq!(holding(&leader)[1], "Complete SuccessPolicy");
}

#[test]
fn one_that_shrinks_ends_the_parts_that_it_no_longer_has() {
    let mut leader = begun(parts(5, 5));
    let pods = active(&leader);
    for done in [0, 4] {
        let pod = pods.iter().find(|pod| index(pod) == done).unwrap();
        end(&mut leader, pod, "Succeeded");
    }
    leader.rest();
    change(&mut leader, parts(3, 3));
    leader.rest();
    assert_eq!(indexes(&active(&leader)), [1, 2]);
    assert_eq!(
        (
            status(&leader).completed_indexes.as_str(),
            status(&leader).succeeded
        ),
        ("0", 1)
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_index_has_two_pods_at_a_time_or_is_done_twice(
        fates in prop::collection::vec(any_fate(), 1..80),
        limit in prop::option::of(0..3_i32),
        waits in any::<bool>(),
    ) {
        let mut leader = begun(JobSpec {
            backoff_limit: Some(1000),
            backoff_limit_per_index: limit,
            pod_replacement_policy: if waits { "Failed".to_owned() } else { String::new() },
            ..parts(6, 3)
        });
        let mut last = JobStatus::default();
        for fate in &fates {
            happen(&mut leader, fate);
            let mut there: BTreeMap<i32, usize> = BTreeMap::new();
            let pods = leader.state.list(Kind::Pod, None, None).filter_map(object::into::<Pod>);
            for pod in pods {
                let is_going = pod.metadata.as_ref().unwrap().deletion_timestamp.is_some();
                let has_ended = ["Succeeded", "Failed"].contains(&&*pod.status.as_ref().unwrap().phase);
                *there.entry(index(&pod)).or_default() += usize::from(!has_ended && (waits || !is_going));
            }
            prop_assert!(there.values().all(|count| *count <= 1), "{there:?}");
            prop_assert!(there.values().sum::<usize>() <= 3);
            let status = status(&leader);
            let done = Indexes::of(&status.completed_indexes);
            prop_assert_eq!(done.count(), status.succeeded);
            prop_assert!(status.succeeded >= last.succeeded && status.failed >= last.failed);
            let given_up = Indexes::of(&status.failed_indexes);
            prop_assert!((0..6).all(|index| !(done.contains(index) && given_up.contains(index))));
            last = status;
        }
    }
}
