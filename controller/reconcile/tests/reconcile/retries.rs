//! Pods that compete for claims are scheduled without rejections, and a rejected step backs off without delaying other objects.

use model::object::{self, from};
use model::{Kind, read};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Object, Pod};
use reconcile::{Batch, Reconciler};
use state::State;

use crate::support::*;
use crate::volumes::{claim, cluster_with_nodes, pod_with_claims};

/// A leader whose state machine can be made to reject operations.
struct Leader {
    state: State,
    reconciler: Reconciler,
    now: i64,
    /// When an operation was rejected.
    rejections: Vec<i64>,
}

impl Leader {
    fn new(names: &[&str], objects: Vec<Object>) -> Leader {
        let mut state = cluster_with_nodes(names);
        run(&mut state, 0, objects.into_iter().map(put).collect());
        Leader {
            reconciler: Reconciler::from_state(&state),
            state,
            now: 0,
            rejections: Vec::new(),
        }
    }

    fn put(&mut self, object: Object) {
        let outcome = run(&mut self.state, self.now, vec![put(object)]);
        outcome
            .changes
            .iter()
            .for_each(|change| self.reconciler.observe(change));
    }

    /// Runs all turns that are due now. The state machine must accept every batch without an operation that `rejects` matches.
    fn run_turns(&mut self, rejects: impl Fn(&Op) -> bool) {
        for _ in 0..50 {
            if self.reconciler.next_due().is_none_or(|due| due > self.now) {
                return;
            }
            for batch in self.reconciler.next_batches(&self.state, self.now) {
                if let Some(index) = operations(&batch).position(&rejects) {
                    self.rejections.push(self.now);
                    self.reconciler
                        .record_rejection(&batch, index.try_into().unwrap(), self.now);
                    continue;
                }
                let outcome = self.state.apply(&batch.command);
                assert_applied(&outcome);
                outcome
                    .changes
                    .iter()
                    .for_each(|change| self.reconciler.observe(change));
            }
        }
        panic!("the leader is still busy after 50 turns");
    }

    /// Returns the node of each pod, by the pod's name; an empty string for a pending pod.
    fn nodes(&self) -> Vec<String> {
        let pods = self
            .state
            .list(Kind::Pod, None, None)
            .filter_map(object::into::<Pod>);
        pods.map(|pod| pod.spec.unwrap().node_name).collect()
    }

    fn pending(&self) -> usize {
        self.nodes().iter().filter(|node| node.is_empty()).count()
    }
}

fn operations(batch: &Batch) -> impl Iterator<Item = &Op> {
    let Some(Body::Transaction(transaction)) = &batch.command.kind else {
        panic!("{batch:?}");
    };
    transaction
        .operations
        .iter()
        .filter_map(|it| it.operation.as_ref())
}

fn binds(operation: &Op, pod: &str) -> bool {
    matches!(operation, Op::Bind(bind) if bind.uid == uid(pod))
}

fn deployment_with_claim(name: &str, replicas: i32, claim: &str) -> Object {
    let mut deployment = deployment(name, replicas, "web:1");
    deployment.spec.as_mut().unwrap().template.as_mut().unwrap().spec = pod_with_claims(name, &[claim]).spec;
    from(deployment)
}

/// Returns a StorageClass without a provisioner, a local volume on each of `nodes`, and claims of that class.
fn static_storage(nodes: &[&str], claims: &[&str]) -> Vec<Object> {
    let class = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: disks}, \
                 provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer}";
    let volumes = nodes.iter().enumerate().map(|(number, node)| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: disk-{number}}}, spec: {{storageClassName: disks, \
             capacity: {{storage: 1Gi}}, accessModes: [ReadWriteOnce], local: {{path: /mnt/{number}}}, nodeAffinity: {{required: \
             {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{node}]}}]}}]}}}}}}}}"
        )
    });
    let objects = volumes.chain([class.to_owned()]).map(|text| {
        let mut object = read::manifests("storage", text.as_bytes())
            .unwrap()
            .remove(0)
            .object;
        let meta = object::meta_mut(&mut object);
        meta.uid = uid(&meta.name);
        object
    });
    let claims = claims.iter().map(|name| {
        let mut claim = claim(name, "1Gi");
        claim.spec.as_mut().unwrap().storage_class_name = Some("disks".to_owned());
        from(claim)
    });
    objects.chain(claims).collect()
}

#[test]
fn deployments_that_share_a_new_claim_start_on_one_node() {
    let objects = vec![
        from(claim("data", "1Gi")),
        deployment_with_claim("web", 2, "data"),
        deployment_with_claim("worker", 2, "data"),
    ];
    let mut leader = Leader::new(&["n1", "n2", "n3"], objects);
    leader.run_turns(|_| false);
    assert_eq!(leader.nodes(), vec![leader.nodes()[0].clone(); 4]);
    assert_eq!(leader.pending(), 0);
}

#[test]
fn read_write_once_pod_claim_gets_exactly_one_of_its_waiting_pods() {
    let mut single = claim("data", "1Gi");
    single.spec.as_mut().unwrap().access_modes = vec!["ReadWriteOncePod".to_owned()];
    let mut leader = Leader::new(
        &["n1"],
        vec![from(single), from(pod_with_claims("first", &["data"]))],
    );
    leader.run_turns(|_| false);
    // The claim is bound and unused when its next pods arrive.
    let deleted = run(&mut leader.state, 0, vec![delete("Pod", "first")]).changes;
    let gone = leader.state.apply(&report_cleaned_up(0, "first", "n1")).changes;
    deleted
        .iter()
        .chain(&gone)
        .for_each(|change| leader.reconciler.observe(change));
    leader.put(deployment_with_claim("web", 2, "data"));
    leader.put(deployment_with_claim("worker", 1, "data"));
    leader.run_turns(|_| false);
    assert_eq!((leader.nodes().len(), leader.pending()), (3, 2));
}

#[test]
fn claims_that_compete_for_static_volumes_get_one_each() {
    let mut objects = static_storage(&["n1", "n1"], &["a", "b", "c"]);
    objects.extend(["a", "b", "c"].map(|name| from(pod_with_claims(name, &[name]))));
    let mut leader = Leader::new(&["n1", "n2"], objects);
    leader.run_turns(|_| false);
    assert_eq!(leader.nodes(), ["n1", "n1", ""]);
}

#[test]
fn pod_with_two_claims_needs_a_node_with_two_volumes() {
    let schedule = |volumes: &[&str]| {
        let mut objects = static_storage(volumes, &["a", "b"]);
        objects.push(from(pod_with_claims("both", &["a", "b"])));
        let mut leader = Leader::new(&["n1", "n2"], objects);
        leader.run_turns(|_| false);
        (
            leader.nodes().concat(),
            leader.reconciler.unschedulable_reasons().collect::<String>(),
        )
    };
    assert_eq!(schedule(&["n1", "n2", "n2"]).0, "n2");
    let (node, reason) = schedule(&["n1", "n2"]);
    assert_eq!(node, "");
    assert!(
        reason.contains("pvc/a, pvc/b: no node has a free PersistentVolume"),
        "{reason}"
    );
}

/// The times of the attempts in the first 3 s.
const ATTEMPTS: [i64; 9] = [0, 10, 30, 70, 150, 310, 630, 1270, 2270];

#[test]
fn rejected_binding_backs_off_and_leaves_its_capacity_to_other_pods() {
    let asking = |name: &str, cpu| {
        let spec = Some(pod_spec(name, &[("cpu", cpu)]));
        from(Pod { spec, ..pod(name) })
    };
    // The node has 4 CPUs: `b` shares the rejected batch, and `c` fits only in place of `a`.
    let pods = vec![asking("a", "2"), asking("b", "1"), asking("c", "2")];
    let mut leader = Leader::new(&["n1"], pods);
    leader.run_turns(|operation| binds(operation, "a"));
    assert_eq!(leader.nodes(), ["", "n1", "n1"]);

    let mut leader = Leader::new(&["n1"], vec![asking("a", "2")]);
    for now in (0..3000).step_by(10) {
        leader.now = now;
        if now % 100 == 0 {
            leader.put(asking(&format!("other-{now}"), "1m"));
        }
        leader.run_turns(|operation| binds(operation, "a"));
        assert_eq!(leader.pending(), 1, "another pod waits at {now} ms");
    }
    assert_eq!(leader.rejections, ATTEMPTS);
    leader.now += 1000;
    leader.run_turns(|_| false);
    assert_eq!(leader.pending(), 0);
}

#[test]
fn rejected_reconciler_step_backs_off_although_its_object_keeps_changing() {
    let orphan = |name: &str, now: i64| {
        let mut object = owned_config_map(name, "missing");
        object::meta_mut(&mut object).owner_references[0].name = format!("owner-{now}");
        object
    };
    let deletes_a = |operation: &Op| matches!(operation, Op::Delete(delete) if delete.uid == uid("a"));
    let mut leader = Leader::new(&[], Vec::new());
    for now in (0..3000).step_by(10) {
        leader.now = now;
        leader.put(orphan("a", now));
        leader.put(orphan("b", now));
        leader.run_turns(deletes_a);
        assert_eq!(leader.state.get(&key("ConfigMap", "b")), None, "at {now} ms");
    }
    assert_eq!(leader.rejections, ATTEMPTS);
}
