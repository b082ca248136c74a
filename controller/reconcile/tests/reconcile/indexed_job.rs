//! Indexed Jobs, success policies and pod failure policies.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use model::kinds::job::indexes::Indexes;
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
use reconcile::{Lease, NodeLiveness, Reconciler};
use state::node_view::NodeView;
use state::{SCHEMA_LEVEL, State};

use crate::disruption_budget::evict;
use crate::job::{
    active_pods, any_pod_event, apply_pod_event, delete_pod, finish_pod, leader_with_job, put_job,
    report_pod, status, true_conditions,
};
use crate::support::*;

/// The label and annotation with a pod's completion index.
const INDEX: &str = "batch.kubernetes.io/job-completion-index";

fn indexed_spec(completions: i32, parallelism: i32) -> JobSpec {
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
fn pods_get_their_index_and_the_lowest_start_first() {
    let mut leader = leader_with_job(indexed_spec(5, 2));
    let pods = active_pods(&leader);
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
    finish_pod(&mut leader, pod, "Succeeded");
    leader.converge();
    assert_eq!(indexes(&active_pods(&leader)), [0, 2]);
    assert_eq!(status(&leader).completed_indexes, "1");
    for _ in 0..4 {
        let pod = active_pods(&leader).remove(0);
        finish_pod(&mut leader, &pod, "Succeeded");
        leader.converge();
    }
    assert_eq!(
        (
            status(&leader).completed_indexes.as_str(),
            status(&leader).succeeded
        ),
        ("0-4", 5)
    );
    assert_eq!(true_conditions(&leader)[1], "Complete CompletionsReached");
}

/// Simulates four large nodes. Each pod finishes as soon as it is bound, with the phase that `fate` returns for its index.
fn run_to_completion(state: &mut State, fate: impl Fn(i32) -> &'static str, parallelism: usize) {
    let nodes = ["n1", "n2", "n3", "n4"];
    for node in nodes {
        assert_applied(&state.apply(&join(0, node)));
        assert_applied(&state.apply(&node_status(0, node, &[("pods", "110")])));
    }
    let mut reconciler = Reconciler::from_state(state);
    reconciler.update_liveness(NodeLiveness {
        leases: nodes.map(|node| (node.to_owned(), Lease::Live)).into(),
        ..NodeLiveness::default()
    });
    let follow = |state: &mut State, reconciler: &mut Reconciler, command: &Command| {
        let outcome = state.apply(command);
        outcome
            .changes
            .iter()
            .for_each(|change| reconciler.observe(change));
        outcome.is_applied()
    };
    let mut now = 1_000_000;
    for _ in 0..10_000 {
        let batches = reconciler.next_batches(state, now);
        if !batches.is_empty() {
            for batch in &batches {
                if !follow(state, &mut reconciler, &batch.command) {
                    reconciler.record_failure(batch, now);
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
            assert!(follow(state, &mut reconciler, &command(now, Body::Status(batch))));
        } else if let Some(due) = reconciler.next_due() {
            now = due.max(now + 1);
        } else {
            return;
        }
    }
    panic!("the Job never finishes");
}

#[test]
fn failed_indexes_do_not_stop_the_other_indexes() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let spec = JobSpec {
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(1),
        ..indexed_spec(1000, 100)
    };
    run(&mut state, 1_000, vec![put(object::from(job("a", spec)))]);
    let fate = |index: i32| if index % 10 == 3 { "Failed" } else { "Succeeded" };
    run_to_completion(&mut state, fate, 100);
    let status = object::into::<Job>(get(&state, "Job", "a"))
        .unwrap()
        .status
        .unwrap();
    let given_up = Indexes::parse_or_empty(&status.failed_indexes);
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
fn pods_have_the_failure_count_of_their_index() {
    let mut leader = leader_with_job(JobSpec {
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(1),
        ..indexed_spec(3, 2)
    });
    for pod in active_pods(&leader) {
        finish_pod(
            &mut leader,
            &pod,
            if index(&pod) == 0 { "Failed" } else { "Succeeded" },
        );
    }
    leader.now += 60_000;
    leader.converge();
    let pods = active_pods(&leader);
    let counts = pods.iter().map(|pod| {
        let annotations = &pod.metadata.as_ref().unwrap().annotations;
        (
            index(pod),
            annotations["batch.kubernetes.io/job-index-failure-count"].as_str(),
        )
    });
    assert_eq!(Vec::from_iter(counts), [(0, "1"), (2, "0")]);
}

#[test]
fn clients_see_zero_ready_pods_once_a_job_is_observed() {
    let spec = JobSpec {
        suspend: true,
        ..indexed_spec(1, 1)
    };
    let new = model::client_view::to_json(&object::from(job("a", spec.clone())));
    assert_eq!(new["status"].to_string(), "{}");
    let observed = model::client_view::to_json(&get(&leader_with_job(spec).state, "Job", "a"));
    assert!(
        observed["status"]["ready"] == 0 && observed["status"]["terminating"] == 0,
        "{observed}"
    );
}

#[test]
fn max_failed_indexes_terminates_the_job() {
    let mut leader = leader_with_job(JobSpec {
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(0),
        max_failed_indexes: Some(0),
        ..indexed_spec(3, 2)
    });
    let pod = active_pods(&leader).remove(0);
    finish_pod(&mut leader, &pod, "Failed");
    leader.converge();
    assert_eq!(
        true_conditions(&leader),
        ["FailureTarget MaxFailedIndexesExceeded"]
    );
    assert_eq!((status(&leader).active, status(&leader).terminating), (0, 1));
}

#[test]
fn success_policy_terminates_the_remaining_pods() {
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
        let mut leader = leader_with_job(JobSpec {
            success_policy: Some(SuccessPolicy { rules: vec![rule] }),
            ..indexed_spec(4, 3)
        });
        for index_done in done {
            let pods = active_pods(&leader);
            let pod = pods.iter().find(|pod| index(pod) == *index_done).unwrap();
            finish_pod(&mut leader, pod, "Succeeded");
            leader.run_turn();
        }
        leader.converge();
        let conditions = true_conditions(&leader);
        assert_eq!(
            conditions
                .first()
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
fn first_matching_failure_rule_applies() {
    let rules = || vec![rule("Ignore", &[7], ""), rule("FailJob", &[7, 42], "")];
    for (code, failures, reason) in [
        (7, 0, None),
        (42, 1, Some("PodFailurePolicy")),
        (1, 1, Some("BackoffLimitExceeded")),
    ] {
        let mut leader = leader_with_job(with_policy(rules()));
        let pod = active_pods(&leader).remove(0);
        report_pod(&mut leader, &pod, failed(code));
        leader.converge();
        assert_eq!(status(&leader).failed, failures, "{code}");
        let target = status(&leader).conditions.into_iter().next();
        assert_eq!(target.as_ref().map(|it| it.reason.as_str()), reason, "{code}");
        assert_eq!(
            active_pods(&leader).len(),
            usize::from(reason.is_none()),
            "{code}"
        );
        assert!(code != 42 || target.unwrap().message.contains("exit code 42"));
    }
}

#[test]
fn ignore_rule_retries_after_eviction_or_node_loss() {
    let mut leader = leader_with_job(with_policy(vec![rule("Ignore", &[], "DisruptionTarget")]));
    let pod = active_pods(&leader).remove(0);
    leader.run(vec![evict(&pod.metadata.as_ref().unwrap().name)]);
    leader.converge();
    assert_eq!(
        active_pods(&leader).len(),
        0,
        "the next one waits until this one has ended"
    );
    report_pod(&mut leader, &pod, failed(137));
    leader.converge();
    let pod = active_pods(&leader).remove(0);
    let node = pod.spec.as_ref().unwrap().node_name.clone();
    leader.lost_nodes.insert(node, leader.now);
    leader.converge();
    assert_eq!((active_pods(&leader).len(), status(&leader).failed), (1, 0));
    let pod = active_pods(&leader).remove(0);
    delete_pod(&mut leader, &pod);
    report_pod(&mut leader, &pod, None);
    leader.converge();
    assert_eq!(status(&leader).failed, 1, "a user's deletion is no disruption");
}

#[test]
fn network_policy_can_select_one_index() {
    let mut leader = leader_with_job(indexed_spec(3, 3));
    for pod in active_pods(&leader) {
        let status = PodStatus {
            pod_ip: format!("10.244.0.{}", 10 + index(&pod)),
            ..running(true)
        };
        report_pod(&mut leader, &pod, Some(status));
    }
    let second = LabelSelector {
        match_labels: [(INDEX.to_owned(), "1".to_owned())].into(),
        ..LabelSelector::default()
    };
    leader.run(vec![put(object::from(NetworkPolicy {
        metadata: Some(meta_with_other_uid("a")),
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
    let view = NodeView::from_state(&leader.state);
    let meant = view.items().all().filter_map(|item| match &item.item {
        Some(item::Item::Selected(pods)) => Some(pods.addresses.clone()),
        _ => None,
    });
    let meant = meant.flatten().map(Ipv4Addr::from_bits);
    assert_eq!(meant.collect::<Vec<_>>(), [Ipv4Addr::new(10, 244, 0, 11)]);
}

#[test]
fn discarded_pod_is_not_counted_when_evicted() {
    let mut leader = leader_with_job(JobSpec {
        success_policy: Some(SuccessPolicy {
            rules: vec![SuccessPolicyRule {
                succeeded_indexes: "0".to_owned(),
                succeeded_count: None,
            }],
        }),
        pod_replacement_policy: "Failed".to_owned(),
        ..indexed_spec(2, 2)
    });
    let pods = active_pods(&leader);
    let of = |part: i32| pods.iter().find(|pod| index(pod) == part).unwrap();
    finish_pod(&mut leader, of(0), "Succeeded");
    leader.converge();
    assert_eq!(active_pods(&leader).len(), 0);
    assert!(leader.run(vec![evict(&of(1).metadata.as_ref().unwrap().name)]));
    report_pod(&mut leader, of(1), failed(143));
    leader.converge();
    assert_eq!(status(&leader).failed, 0);
    assert_eq!(true_conditions(&leader)[1], "Complete SuccessPolicy");
}

#[test]
fn scaling_down_deletes_the_removed_indexes() {
    let mut leader = leader_with_job(indexed_spec(5, 5));
    let pods = active_pods(&leader);
    for done in [0, 4] {
        let pod = pods.iter().find(|pod| index(pod) == done).unwrap();
        finish_pod(&mut leader, pod, "Succeeded");
    }
    leader.converge();
    put_job(&mut leader, indexed_spec(3, 3));
    leader.converge();
    assert_eq!(indexes(&active_pods(&leader)), [1, 2]);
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
    fn no_index_has_two_pods_or_completes_twice(
        fates in prop::collection::vec(any_pod_event(), 1..80),
        limit in prop::option::of(0..3_i32),
        waits in any::<bool>(),
    ) {
        let mut leader = leader_with_job(JobSpec {
            backoff_limit: Some(1000),
            backoff_limit_per_index: limit,
            pod_replacement_policy: if waits { "Failed".to_owned() } else { String::new() },
            ..indexed_spec(6, 3)
        });
        let mut last = JobStatus::default();
        for fate in &fates {
            apply_pod_event(&mut leader, fate);
            let mut there: BTreeMap<i32, usize> = BTreeMap::new();
            let pods = leader.state.list(Kind::Pod, None, None).filter_map(object::into::<Pod>);
            for pod in pods {
                let is_terminating = pod.metadata.as_ref().unwrap().deletion_timestamp.is_some();
                let has_ended = ["Succeeded", "Failed"].contains(&&*pod.status.as_ref().unwrap().phase);
                *there.entry(index(&pod)).or_default() += usize::from(!has_ended && (waits || !is_terminating));
            }
            prop_assert!(there.values().all(|count| *count <= 1), "{there:?}");
            prop_assert!(there.values().sum::<usize>() <= 3);
            let status = status(&leader);
            let done = Indexes::parse_or_empty(&status.completed_indexes);
            prop_assert_eq!(done.count(), status.succeeded);
            prop_assert!(status.succeeded >= last.succeeded && status.failed >= last.failed);
            let given_up = Indexes::parse_or_empty(&status.failed_indexes);
            prop_assert!((0..6).all(|index| !(done.contains(index) && given_up.contains(index))));
            last = status;
        }
    }
}
