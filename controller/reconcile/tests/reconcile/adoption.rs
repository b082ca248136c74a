//! Every workload kind adopts orphans that match its selector and releases pods that do not, as in Kubernetes' e2e tests
//! (test/e2e/apps, "should adopt matching orphans and release non-matching pods").

use model::Kind;
use model::object::{self, from};
use proto::v1::{JobSpec, Object, ObjectMeta};

use crate::daemon_set::daemon_set_variant;
use crate::incremental::Leader;
use crate::job::{active_pods, finish_pod, status};
use crate::replication_controller::controller;
use crate::support::*;
use crate::volumes::node_report;

fn job_of_mode(mode: &str) -> Object {
    let spec = JobSpec {
        completions: Some(1),
        completion_mode: mode.to_owned(),
        ..JobSpec::default()
    };
    from(job("a", spec))
}

fn workloads() -> [Object; 6] {
    [
        job_of_mode("NonIndexed"),
        job_of_mode("Indexed"),
        from(stateful_set("a", 1, "db:1")),
        from(deployment("a", 1, "web:1")),
        from(daemon_set_variant("agent:1", 0)),
        from(controller("a", 1, "web:1")),
    ]
}

/// Runs a workload and edits the metadata of its pod. Returns the leader, and that metadata before the edit and in the end.
fn edit_pod(workload: Object, edit: impl Fn(&mut ObjectMeta)) -> (Leader, ObjectMeta, ObjectMeta) {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.apply(&node_report(leader.now, "n1", |_| {}));
    assert!(leader.run(vec![put(workload)]));
    leader.converge();
    let mut pod = from(active_pods(&leader).remove(0));
    let before = object::meta(&pod).clone();
    edit(object::meta_mut(&mut pod));
    assert!(leader.run(vec![put(pod)]));
    leader.converge();
    let after = get_pod(&leader.state, &before.name).metadata.unwrap();
    (leader, before, after)
}

#[test]
fn workload_readopts_a_pod_that_lost_its_owner() {
    for workload in workloads() {
        let kind = object::kind(&workload);
        let (mut leader, before, after) = edit_pod(workload, |meta| meta.owner_references.clear());
        assert_eq!(after.owner_references, before.owner_references, "{kind:?}");
        assert_eq!(leader.state.count(Kind::Pod), 1, "{kind:?}");
        if kind == Kind::Job {
            let pod = active_pods(&leader).remove(0);
            finish_pod(&mut leader, &pod, "Succeeded");
            assert_eq!((status(&leader).succeeded, status(&leader).failed), (1, 0));
        }
    }
}

#[test]
fn workload_releases_a_pod_that_no_longer_matches() {
    for workload in workloads() {
        let kind = object::kind(&workload);
        let (leader, _, after) = edit_pod(workload, |meta| meta.labels.clear());
        assert_eq!(
            (after.owner_references.len(), after.deletion_timestamp),
            (0, None),
            "{kind:?}"
        );
        // The released pod of a StatefulSet keeps the name that its replacement needs.
        let pods = if kind == Kind::StatefulSet { 1 } else { 2 };
        assert_eq!(leader.state.count(Kind::Pod), pods, "{kind:?}");
        assert!(kind != Kind::Job || status(&leader).failed == 0);
    }
}
