//! Finished pods: the garbage collector's threshold, and the changes that agents receive.

use std::collections::BTreeMap;

use model::Kind;
use model::object::{self, from};
use proto::state::v1::operation::Operation as Op;
use proto::v1::{JobSpec, PodStatus};
use state::{PodVersions, State};

use crate::incremental::Leader;
use crate::job::{active_pods, finish_pod, leader_with_job, status, true_conditions};
use crate::support::*;

fn finished(phase: &str, reason: &str) -> PodStatus {
    PodStatus {
        phase: phase.to_owned(),
        reason: reason.to_owned(),
        ..running(false)
    }
}

fn names(state: &State) -> Vec<String> {
    let pods = state.list(Kind::Pod, None, None);
    pods.map(|pod| object::meta(&pod).name.clone()).collect()
}

#[test]
fn pod_gc_deletes_evicted_then_oldest_pods_above_the_threshold() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.set_terminated_pod_gc_threshold(0);
    for (name, status) in [
        ("running", running(true)),
        ("old", finished("Succeeded", "")),
        ("new", finished("Failed", "")),
        ("evicted", finished("Failed", "Evicted")),
    ] {
        leader.now += 1000;
        leader.run(vec![put(from(pod(name)))]);
        leader.converge();
        leader.apply(&report(leader.now, name, "n1", status));
    }
    let mut left = |threshold| {
        leader.set_terminated_pod_gc_threshold(threshold);
        leader.converge();
        names(&leader.state).join(" ")
    };
    assert_eq!(left(0), "evicted new old running");
    assert_eq!(left(2), "new old running");
    assert_eq!(left(1), "new running");
}

#[test]
fn pod_gc_changes_no_count_of_a_job() {
    for (mode, policy) in [("NonIndexed", "TerminatingOrFailed"), ("Indexed", "Failed")] {
        let mut leader = leader_with_job(JobSpec {
            completions: Some(6),
            parallelism: Some(2),
            completion_mode: mode.to_owned(),
            pod_replacement_policy: policy.to_owned(),
            ..JobSpec::default()
        });
        leader.set_terminated_pod_gc_threshold(1);
        for phase in ["Failed"].into_iter().chain(["Succeeded"; 6]) {
            let pod = active_pods(&leader).remove(0);
            finish_pod(&mut leader, &pod, phase);
            leader.converge();
            assert_eq!(leader.state.count(Kind::Pod), active_pods(&leader).len() + 1);
        }
        assert_eq!((status(&leader).succeeded, status(&leader).failed), (6, 1));
        assert!(true_conditions(&leader).contains(&"Complete CompletionsReached".to_owned()));
    }
}

#[test]
fn pod_versions_report_exactly_the_changes_among_many_finished_pods() {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    let write =
        |state: &mut State, operations: Vec<Op>| assert_applied(&state.apply(&transaction(0, operations)));
    let all = |state: &State| -> BTreeMap<String, u64> {
        let versions = state.pod_versions_on("n1");
        versions.map(|(uid, version)| (uid.to_owned(), version)).collect()
    };
    let (mut before, mut known) = (PodVersions::default(), BTreeMap::new());
    // Scatters the names over the tree, which grows to three levels.
    let name = |number: u32| format!("p{}", number * 7919 % 1000);
    for number in 0..450 {
        write(
            &mut state,
            vec![put(from(pod(&name(number)))), bind(&name(number), "n1")],
        );
        if number >= 2 {
            assert_applied(&state.apply(&report(0, &name(number - 2), "n1", finished("Succeeded", ""))));
        }
        if number % 10 == 9 {
            let mut relabelled = get(&state, "Pod", &name(number - 5));
            object::meta_mut(&mut relabelled).labels = [("seen".to_owned(), "yes".to_owned())].into();
            write(
                &mut state,
                vec![put(relabelled), delete("Pod", &name(number / 2))],
            );
        }
        let current = state.pod_versions("n1");
        for (uid, version) in current.changes_since(&before) {
            let old = match version {
                Some(version) => known.insert(uid.to_owned(), version),
                None => known.remove(uid),
            };
            assert_ne!(old, version, "{uid} did not change");
        }
        if number % 50 == 49 {
            assert_eq!(known, all(&state));
        }
        before = current;
    }
    state::invariant::check(&state).unwrap();
}
