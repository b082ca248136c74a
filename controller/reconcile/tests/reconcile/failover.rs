//! A new leader at every step. Each knows only the state and commits one command. All of its commands are then applied late, during the
//! next leader's term.

use std::collections::BTreeSet;

use model::object::{self, from};
use model::{Kind, read};
use proto::state::v1::Command;
use proto::v1::{Job, Pod};
use state::SCHEMA_LEVEL;

use crate::daemon_set::daemon_set_variant;
use crate::simulation::Cluster;
use crate::support::*;
use crate::volumes::{claim, node_report, volumes};

/// Steps without a change after which the cluster counts as converged.
const IDLE_STEPS: usize = 30;

/// Creates three nodes with 4 CPUs each.
fn new_cluster() -> Cluster {
    let (mut state, nodes) = (cluster(), ["n1", "n2", "n3"]);
    raise_level(&mut state, SCHEMA_LEVEL);
    let mut cluster = Cluster::from_state(state, &nodes);
    for name in nodes {
        assert!(cluster.apply(&node_report(cluster.now, name, |_| {})));
    }
    cluster.converge(|_| {});
    cluster
}

/// Runs with a new leader per step until nothing changes. `inspect` is called with every state.
fn run_with_failovers(cluster: &mut Cluster, mut inspect: impl FnMut(&Cluster)) {
    let (mut late, mut quiet): (Vec<Command>, usize) = (Vec::new(), 0);
    for _ in 0..2000 {
        cluster.now += 500;
        let before = cluster.state.revision();
        let mut decided = full_reconcile(&cluster.state, cluster.now, &cluster.liveness());
        decided.extend(full_schedule(&cluster.state, cluster.now).0);
        for command in decided.first().into_iter().chain(&late) {
            cluster.apply(command);
            inspect(cluster);
        }
        late = decided;
        cluster.run_agents();
        inspect(cluster);
        quiet = if cluster.state.revision() == before {
            quiet + 1
        } else {
            0
        };
        if quiet > IDLE_STEPS {
            return;
        }
    }
    panic!("the cluster never converges");
}

fn uids(cluster: &Cluster) -> impl Iterator<Item = String> {
    cluster.pods().into_iter().map(|pod| pod.metadata.unwrap().uid)
}

/// Asserts that a rollout replaces three pods one at a time, and each once.
fn roll_out(cluster: &mut Cluster, with_image: impl Fn(&str) -> proto::v1::Object) {
    let mut ever = BTreeSet::new();
    cluster.put(with_image("a:1"));
    run_with_failovers(cluster, |cluster| ever.extend(uids(cluster)));
    assert_eq!(cluster.active_and_ready(), (3, 3));
    cluster.put(with_image("a:2"));
    run_with_failovers(cluster, |cluster| {
        assert!(
            cluster.pods().len() <= 3 && cluster.active_and_ready().1 >= 2,
            "{:?}",
            cluster.active_and_ready()
        );
        ever.extend(uids(cluster));
    });
    assert_eq!(
        (cluster.active_and_ready(), cluster.images()),
        ((3, 3), ["a:2".to_owned()].into())
    );
    assert_eq!(ever.len(), 6);
}

#[test]
fn stateful_set_replaces_each_pod_and_creates_each_volume_once() {
    let mut cluster = new_cluster();
    roll_out(&mut cluster, |image| {
        let mut set = stateful_set("db", 3, image);
        let mut template = claim("data", "1Gi");
        template.metadata = Some(proto::v1::ObjectMeta {
            name: "data".to_owned(),
            ..Default::default()
        });
        set.spec.as_mut().unwrap().volume_claim_templates = vec![template];
        from(set)
    });
    assert_eq!(volumes(&cluster.state).len(), 3);
}

#[test]
fn a_daemon_set_replaces_each_pod_once() {
    roll_out(&mut new_cluster(), |image| from(daemon_set_variant(image, 0)));
}

#[test]
fn cron_job_creates_one_job_per_time_with_no_extra_pods() {
    let mut cluster = new_cluster();
    let text = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: a}, spec: {schedule: '@hourly', jobTemplate: {spec: \
                {parallelism: 2, template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}}}";
    let mut cron = read::manifests("a.yaml", text.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    *object::meta_mut(&mut cron) = meta("a");
    model::default::apply_defaults(&mut cron);
    cluster.put(cron);
    run_with_failovers(&mut cluster, |_| {});
    let mut ever = BTreeSet::new();
    for hours in 1..=2 {
        cluster.now += 3_600_000;
        run_with_failovers(&mut cluster, |cluster| ever.extend(uids(cluster)));
        let jobs = cluster
            .state
            .list(Kind::Job, None, None)
            .filter_map(object::into::<Job>);
        assert_eq!((jobs.count(), ever.len()), (hours, 2 * hours));
    }
}

#[test]
fn preemption_takes_only_one_victim() {
    let mut cluster = new_cluster();
    cluster.termination_ms = 3000;
    let large = |name: &str, class: &str| {
        let mut spec = pod_spec("a:1", &[("cpu", "3")]);
        class.clone_into(&mut spec.priority_class_name);
        from(Pod {
            spec: Some(spec),
            ..pod(name)
        })
    };
    for name in ["a", "b", "c"] {
        cluster.put(large(name, ""));
    }
    run_with_failovers(&mut cluster, |_| {});
    assert_eq!(cluster.active_and_ready(), (3, 3));
    cluster.put(large("important", "system-cluster-critical"));
    run_with_failovers(&mut cluster, |cluster| {
        assert!(cluster.active_and_ready().1 >= 2, "two pods were preempted")
    });
    assert_eq!(cluster.active_and_ready(), (3, 3));
    assert_ne!(get_pod(&cluster.state, "important").spec.unwrap().node_name, "");
}
