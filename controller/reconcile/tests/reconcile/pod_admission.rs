//! The pods of workloads that admission webhooks must review. The tests play the leader's background tasks.

use std::collections::BTreeSet;

use model::Kind;
use model::object::{self, from};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, DeleteOp};
use proto::v1::{Object, PodTemplateSpec};
use reconcile::{
    ObjectAdmissionOutcome, ObjectAdmissionRequest, PodAdmissionOutcome, PodAdmissionRequest, Reconciler,
};
use state::{SCHEMA_LEVEL, State, invariant};

use crate::support::*;

/// Longer than the reconciler's debounce time, and shorter than the first backoff.
const TURN_MS: i64 = 110;

struct Leader {
    state: State,
    reconciler: Reconciler,
    now: i64,
}

impl Leader {
    /// Starts with a webhook for the pods with the label `app: web`, and with the workload.
    fn new(workload: Object) -> Self {
        Self::with_webhook_for("pods", workload)
    }

    fn with_webhook_for(resource: &str, workload: Object) -> Self {
        Self::with_rule("CREATE, UPDATE", resource, workload)
    }

    fn with_rule(operations: &str, resource: &str, workload: Object) -> Self {
        let text = "{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {name: w, uid: w}, \
            webhooks: [{name: w.example.com, clientConfig: {url: 'https://w.invalid'}, sideEffects: None, admissionReviewVersions: [v1], \
            objectSelector: {matchLabels: {app: web}}, rules: [{operations: [OPERATIONS], apiGroups: ['*'], apiVersions: [v1], resources: [NAME]}]}]}";
        let webhook =
            testkit_state::parse_all(&text.replace("NAME", resource).replace("OPERATIONS", operations))
                .remove(0);
        let mut state = cluster();
        raise_level(&mut state, SCHEMA_LEVEL);
        run(&mut state, 1, vec![put(webhook), put(workload)]);
        let reconciler = Reconciler::from_state(&state);
        Self {
            state,
            reconciler,
            now: 1_000_000,
        }
    }

    fn apply(&mut self, command: &Command) {
        let outcome = self.state.apply(command);
        assert_applied(&outcome);
        invariant::check(&self.state).unwrap();
        outcome
            .changes
            .iter()
            .for_each(|change| self.reconciler.observe(change));
    }

    /// Advances the clock, reconciles until nothing is due, and returns the new requests.
    fn settle(&mut self) -> Vec<PodAdmissionRequest> {
        self.now += TURN_MS;
        for _ in 0..10 {
            for batch in self.reconciler.reconcile_due(&self.state, self.now) {
                self.apply(&batch.command);
            }
        }
        self.reconciler.take_admission_work().0
    }

    fn only_request(&mut self) -> PodAdmissionRequest {
        let mut requests = self.settle();
        assert_eq!(requests.len(), 1);
        requests.remove(0)
    }

    fn next_object_request(&mut self) -> Option<ObjectAdmissionRequest> {
        self.settle();
        self.reconciler.take_object_admission_requests().pop()
    }

    /// Denies the objects of a request, or admits them with an added annotation.
    fn review_objects(&mut self, request: ObjectAdmissionRequest, denial: Option<String>) {
        let mut admitted = if denial.is_some() {
            Vec::new()
        } else {
            request.objects.clone()
        };
        for meta in admitted.iter_mut().map(object::meta_mut) {
            meta.annotations.insert("seen".to_owned(), "yes".to_owned());
        }
        self.reconciler.record_object_admission(
            ObjectAdmissionOutcome {
                request,
                admitted,
                denial,
                warnings: Vec::new(),
            },
            self.now,
        );
    }

    /// Admits the pods of a request with an added annotation.
    fn admit(&mut self, request: PodAdmissionRequest) {
        let mutate = |new| -> Result<Option<PodTemplateSpec>, String> {
            let mut pod = self.state.submitted_pod(&request.operation, new)?;
            object::meta_mut(&mut pod)
                .annotations
                .insert("seen".to_owned(), "yes".to_owned());
            self.state
                .template_of_mutated_pod(&request.operation, new, pod)
                .map(Some)
                .map_err(String::from)
        };
        let results = request.pods.iter().map(mutate).collect();
        self.reconciler
            .record_admission(PodAdmissionOutcome { request, results }, self.now);
    }
}

#[test]
fn requests_double_and_equally_mutated_pods_share_one_template() {
    let mut set = stateful_set("web", 10, "web:1");
    set.spec.as_mut().unwrap().pod_management_policy = "Parallel".to_owned();
    for workload in [from(deployment("web", 10, "web:1")), from(set)] {
        let mut leader = Leader::new(workload);
        let mut sizes = Vec::new();
        while let Some(request) = leader.settle().pop() {
            assert!(leader.settle().is_empty(), "one request at a time");
            sizes.push(request.pods.len());
            leader.admit(request);
        }
        assert_eq!(sizes, [1, 2, 4, 3]);
        let pods = leader
            .state
            .entries(Kind::Pod, None, None)
            .filter_map(|(_, record)| record.pod());
        let templates: BTreeSet<_> = pods.map(|pod| std::sync::Arc::as_ptr(&pod.template)).collect();
        assert_eq!((leader.state.count(Kind::Pod), templates.len()), (10, 1));
        let mut pods = leader.state.list(Kind::Pod, None, None);
        assert!(pods.all(|pod| object::meta(&pod).annotations.contains_key("seen")));
    }
}

#[test]
fn unselected_pods_are_created_at_once() {
    let mut leader = Leader::new(from(deployment("other", 10, "web:1")));
    assert!(leader.settle().is_empty());
    assert_eq!(leader.state.count(Kind::Pod), 10);
}

#[test]
fn result_is_dropped_if_the_workload_changed_during_admission() {
    for (replicas, image, is_requested_again) in [(0, "web:1", false), (1, "web:2", true)] {
        let mut leader = Leader::new(from(stateful_set("web", 1, "web:1")));
        let request = leader.only_request();
        leader.apply(&transaction(
            leader.now,
            vec![put(from(stateful_set("web", replicas, image)))],
        ));
        leader.settle();
        leader.admit(request);
        assert_eq!(leader.settle().len(), usize::from(is_requested_again));
        assert_eq!(leader.state.count(Kind::Pod), 0);
    }
}

#[test]
fn denied_workload_backs_off_and_reports_the_denial() {
    let mut leader = Leader::new(from(deployment("web", 10, "web:1")));
    let (end, mut attempts) = (leader.now + 60_000, 0);
    while leader.now < end {
        for request in leader.settle() {
            attempts += request.pods.len();
            let results = vec![Err("no".to_owned()); request.pods.len()];
            leader
                .reconciler
                .record_admission(PodAdmissionOutcome { request, results }, leader.now);
        }
    }
    assert!((8..=12).contains(&attempts), "{attempts}");
    let set = leader.state.list(Kind::ReplicaSet, None, None).next().unwrap();
    let condition = &object::conditions(&set)[0];
    assert_eq!(
        (condition.reason.as_str(), condition.message.as_str()),
        ("FailedCreate", "no")
    );
}

fn set_with_claims(replicas: i32, size: &str) -> Object {
    let text = format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data}}, \
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: {size}}}}}}}}}"
    );
    let mut set = stateful_set("db", replicas, "db:1");
    let spec = set.spec.as_mut().unwrap();
    spec.pod_management_policy = "Parallel".to_owned();
    spec.volume_claim_templates = vec![object::into(testkit_state::parse_all(&text).remove(0)).unwrap()];
    from(set)
}

#[test]
fn claims_and_their_pods_wait_for_admission() {
    let counts =
        |leader: &Leader| [Kind::PersistentVolumeClaim, Kind::Pod].map(|kind| leader.state.count(kind));
    let mut unselected = Leader::new(set_with_claims(20, "1Mi"));
    assert!(unselected.next_object_request().is_none());
    assert_eq!(counts(&unselected), [20, 20]);

    let mut leader = Leader::with_webhook_for("persistentvolumeclaims", set_with_claims(20, "1Mi"));
    let request = leader.next_object_request().unwrap();
    assert!(leader.next_object_request().is_none(), "one request at a time");
    leader.review_objects(request, Some("too large".to_owned()));
    assert!(
        leader.next_object_request().is_none(),
        "a denial starts a backoff"
    );
    assert_eq!(counts(&leader), [0, 0]);
    leader.now += 1000;
    let mut sizes = Vec::new();
    while let Some(request) = leader.next_object_request() {
        sizes.push(request.objects.len());
        leader.review_objects(request, None);
    }
    assert_eq!((sizes, counts(&leader)), (vec![16, 4], [20, 20]));
    let mut claims = leader.state.list(Kind::PersistentVolumeClaim, None, None);
    assert!(claims.all(|claim| object::meta(&claim).annotations.contains_key("seen")));
}

#[test]
fn review_of_a_claim_does_not_apply_to_a_changed_template() {
    let mut leader = Leader::with_webhook_for("persistentvolumeclaims", set_with_claims(1, "1Mi"));
    let request = leader.next_object_request().unwrap();
    leader.apply(&transaction(2, vec![put(set_with_claims(1, "1Ti"))]));
    leader.review_objects(request, None);
    assert!(leader.next_object_request().is_some());
    assert_eq!(leader.state.count(Kind::PersistentVolumeClaim), 0);
}

#[test]
fn job_of_a_cron_job_waits_for_admission() {
    let text = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: tick, uid: tick}, spec: {schedule: '* * * * *', \
        jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}}}";
    let mut leader = Leader::with_webhook_for("jobs", testkit_state::parse_all(text).remove(0));
    let request = leader.next_object_request().unwrap();
    assert_eq!(leader.state.count(Kind::Job), 0);
    leader.review_objects(request, None);
    assert!(leader.next_object_request().is_none());
    let job = leader.state.list(Kind::Job, None, None).next().unwrap();
    assert!(object::meta(&job).annotations.contains_key("seen"));
}

#[test]
fn starting_deadline_excludes_the_duration_of_an_admission_but_not_its_retries() {
    let text = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: tick, uid: tick}, spec: {schedule: '* * * * *', \
        startingDeadlineSeconds: 45, jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}}}";
    for (denial, jobs) in [(None, 1), (Some("no".to_owned()), 0)] {
        // The leader's clock starts 40 s after a full minute.
        let mut leader = Leader::with_webhook_for("jobs", testkit_state::parse_all(text).remove(0));
        let request = leader.next_object_request().unwrap();
        leader.now += 10_000;
        assert!(
            leader
                .reconciler
                .next_batches(&leader.state, leader.now)
                .is_empty()
        );
        assert!(
            leader.reconciler.next_due() > Some(leader.now),
            "the wait is not busy"
        );
        leader.review_objects(request, denial);
        leader.now += 1_000;
        assert!(leader.next_object_request().is_none());
        assert_eq!(leader.state.count(Kind::Job), jobs);
    }
}

impl Leader {
    fn scale_web(&mut self, replicas: i32) {
        self.apply(&transaction(
            self.now,
            vec![put(from(deployment("web", replicas, "web:1")))],
        ));
    }
}

#[test]
fn creation_and_scaling_of_a_replica_set_wait_for_admission() {
    let mut leader = Leader::with_webhook_for("replicasets", from(deployment("web", 1, "web:1")));
    // Consecutive writes to one ReplicaSet cause no backoff, and a change of its status repeats no review.
    for replicas in 1..=4 {
        let request = leader.next_object_request().unwrap();
        leader.settle();
        assert_eq!(leader.state.count(Kind::Pod), replicas - 1);
        leader.review_objects(request, None);
        for batch in leader.reconciler.reconcile_due(&leader.state, leader.now) {
            leader.apply(&batch.command);
        }
        leader.scale_web(i32::try_from(replicas).unwrap() + 1);
    }
    let request = leader.next_object_request().unwrap();
    leader.review_objects(request, Some("too many".to_owned()));
    leader.settle();
    assert_eq!(leader.state.count(Kind::Pod), 4);
}

#[test]
fn mutation_that_undoes_a_scaling_is_retried_with_backoff() {
    let mut leader = Leader::with_webhook_for("replicasets", from(deployment("web", 5, "web:1")));
    let (end, mut attempts) = (leader.now + 60_000, 0);
    while leader.now < end {
        let Some(request) = leader.next_object_request() else {
            continue;
        };
        attempts += 1;
        let mut admitted = request.objects.clone();
        *object::workload_mut(&mut admitted[0]).unwrap().replicas.unwrap() = Some(2);
        let outcome = ObjectAdmissionOutcome {
            request,
            admitted,
            denial: None,
            warnings: Vec::new(),
        };
        leader.reconciler.record_object_admission(outcome, leader.now);
    }
    assert!((2..=12).contains(&attempts), "{attempts}");
    assert_eq!(leader.state.count(Kind::Pod), 2);
}

#[test]
fn dependent_of_an_unknown_kind_runs_until_its_crd_is_installed() {
    let crd = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.example.com, uid: crd}, \
        spec: {group: example.com, scope: Namespaced, names: {plural: widgets, kind: Widget}, \
        versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}";
    let job = "{apiVersion: batch/v1, kind: Job, metadata: {name: j, uid: j, \
        ownerReferences: [{apiVersion: example.com/v1, kind: Widget, name: a, uid: absent, controller: true}]}, \
        spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}";
    let removal = Op::Delete(DeleteOp {
        key: Some(object::make_key(
            Kind::CustomResourceDefinition,
            "",
            "widgets.example.com",
        )),
        ..DeleteOp::default()
    });
    // A CRD that is deleted before the garbage collector has run leaves no dependent behind either.
    for (removal, crds) in [(None, 1), (Some(removal), 0)] {
        let mut leader = Leader::new(testkit_state::parse_all(job).remove(0));
        leader.settle();
        assert_eq!(leader.state.count(Kind::Pod), 1);
        let mut operations = vec![put(testkit_state::parse_all(crd).remove(0))];
        operations.extend(removal);
        leader.apply(&transaction(leader.now, operations));
        leader.settle();
        leader.settle();
        assert_eq!(
            [Kind::Job, Kind::CustomResourceDefinition].map(|kind| leader.state.count(kind)),
            [0, crds]
        );
    }
}

#[test]
fn denied_deletion_backs_off_and_blocks_no_other_deletion() {
    let mut leader = Leader::with_rule("DELETE", "pods", from(deployment("web", 3, "web:1")));
    leader.settle();
    leader.scale_web(0);
    leader.settle();
    assert_eq!(leader.state.count(Kind::Pod), 3);
    let protected = leader
        .state
        .entries(Kind::Pod, None, None)
        .next()
        .unwrap()
        .0
        .clone();
    let (end, mut reviews) = (leader.now + 60_000, 0);
    while leader.now < end {
        for request in leader.reconciler.take_deletion_requests() {
            reviews += 1;
            let outcome = if request.target == protected {
                Err("no".to_owned())
            } else {
                Ok(())
            };
            leader
                .reconciler
                .record_deletion_review(request, outcome, leader.now);
        }
        leader.settle();
    }
    assert!((7..=11).contains(&reviews), "{reviews}");
    assert_eq!(leader.state.count(Kind::Pod), 1);
}

#[test]
fn unselected_pods_are_deleted_at_once() {
    let mut leader = Leader::with_rule("DELETE", "pods", from(deployment("other", 3, "web:1")));
    leader.settle();
    leader.apply(&transaction(leader.now, vec![delete("Deployment", "other")]));
    leader.settle();
    assert!(leader.reconciler.take_deletion_requests().is_empty());
    assert_eq!(leader.state.count(Kind::Pod), 0);
}

#[test]
fn unresponsive_webhook_for_deletions_does_not_stop_a_failover() {
    let leader = Leader::with_rule("DELETE", "pods", from(deployment("web", 6, "web:1")));
    let mut cluster = crate::simulation::Cluster::from_state(leader.state, &["n1", "n2", "n3"]);
    cluster.converge(|_| {});
    assert!(cluster.pods_per_node().contains_key("n1"));
    cluster.stop_heartbeats("n1");
    let start = cluster.now;
    while cluster.active_and_ready().1 < 6 || cluster.pods_per_node().contains_key("n1") {
        cluster.step();
        assert!(cluster.now <= start + 10_000, "{:?}", cluster.pods_per_node());
    }
}
