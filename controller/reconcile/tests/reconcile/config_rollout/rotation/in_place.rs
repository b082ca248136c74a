//! A rotation reaches the pods that no rollout replaces.

use super::*;

/// The annotation of a workload without automatic rollback.
const PLAIN: (&str, &str) = (ANNOTATION, "true");
const ON_DELETE: &str = "updateStrategy: {type: OnDelete},";
const PARTITION: &str = "updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}},";
const PAUSED: &str = "paused: true,";

impl Fixture {
    fn with_spec(kind: &'static str, fields: &str) -> Fixture {
        let mut fixture = Fixture::new(kind);
        fixture.cluster.is_broken = |state, pod| describe(state, pod).contains(BAD);
        fixture.change(vec![put(secret("old"))]);
        fixture.change(vec![put(workload_with_spec(kind, "web:1", fields))]);
        fixture
    }

    /// Lets a minute pass, and checks the values of the scheduled pods.
    #[track_caller]
    fn assert_later(&mut self, wanted: &[&str]) {
        self.cluster.now += 60_000;
        self.cluster.converge(|_| {});
        let pods = self.cluster.pods();
        let bound = pods
            .iter()
            .filter(|pod| !pod.spec.as_ref().unwrap().node_name.is_empty());
        let found: BTreeSet<String> = bound.map(|pod| describe(&self.cluster.state, pod)).collect();
        assert_eq!(Vec::from_iter(found), wanted, "{}", self.kind);
    }
}

fn hard_quota(limit: &str) -> Op {
    put(parse(&format!(
        "{{apiVersion: v1, kind: ResourceQuota, metadata: {{name: q}}, spec: {{hard: {{{limit}}}}}}}"
    )))
}

#[test]
fn rotation_reaches_held_pods_and_a_rollback_revokes_it() {
    for (kind, fields) in [
        ("Deployment", PAUSED),
        ("StatefulSet", PARTITION),
        ("StatefulSet", ON_DELETE),
        ("DaemonSet", ON_DELETE),
    ] {
        let mut fixture = Fixture::with_spec(kind, fields);
        let (pods, template) = (fixture.pod_uids(), fixture.template());
        fixture.change(vec![put(secret("new"))]);
        fixture.cluster.change_leader();
        fixture.assert_later(&["web:1 new"]);
        fixture.set_template(template);
        fixture.assert_later(&["web:1 old"]);
        assert!(!fixture.pod_uids().is_disjoint(&pods));
    }
}

#[test]
fn rotation_reaches_pods_without_capacity_for_a_surge() {
    for (policy, has_quota) in [(PLAIN, false), (AUTO, true), (AUTO, false)] {
        let mut fixture = Fixture::with_password("Deployment", policy);
        let cordon = |name| {
            let mut node: proto::v1::Node = fixture.cluster.state.node(name).unwrap().clone();
            node.spec.as_mut().unwrap().unschedulable = true;
            put(object::from(node))
        };
        let obstacle = match has_quota {
            true => vec![hard_quota("pods: 2")],
            false => vec![cordon("n1"), cordon("n2")],
        };
        fixture.change(obstacle);
        let pods = fixture.pod_uids();
        for password in ["new", "newer"] {
            fixture.change(vec![put(secret(password))]);
            fixture.assert_later(&[&format!("web:1 {password}")]);
        }
        assert!(fixture.pod_uids().is_superset(&pods));
    }
}

#[test]
fn rotation_reaches_the_old_pods_of_a_stuck_rollout() {
    for kind in KINDS {
        let mut fixture = Fixture::with_spec(kind, "");
        fixture.change(vec![put(workload(kind, BAD))]);
        fixture.change(vec![put(secret("new"))]);
        fixture.assert_later(&["bad new", "web:1 new"]);
    }
}

#[test]
fn values_that_break_new_pods_do_not_reach_the_old_ones() {
    for kind in KINDS {
        let mut fixture = Fixture::with_spec(kind, "");
        fixture.cluster.termination_ms = 20_000;
        fixture.change(vec![put(secret(BAD))]);
        fixture.cluster.now += 3_600_000;
        fixture.assert_later(&["web:1 bad", "web:1 old"]);
    }
}

#[test]
fn paused_pods_keep_a_rotation_and_do_not_get_the_secret_of_a_release() {
    let mut fixture = Fixture::with_spec("Deployment", PAUSED);
    fixture.change(vec![put(secret("new"))]);
    fixture.assert_later(&["web:1 new"]);
    fixture.change(vec![
        put(secret("release")),
        put(workload_with_spec("Deployment", "web:2", PAUSED)),
    ]);
    fixture.assert_later(&["web:1 new"]);
    fixture.change(vec![hard_quota("secrets: 1")]);
    fixture.change(vec![put(secret("newer"))]);
    fixture.assert_later(&["web:1 newer"]);
}

#[test]
fn annotations_cannot_redirect_a_secret_that_is_no_copy() {
    let mut meta = meta("public-rev-x7k2p");
    for (source, wanted) in [("private", None), ("public", Some("public"))] {
        let annotations = [
            (config_rollout::SOURCE_ANNOTATION, source),
            (config_rollout::SUPERSEDED_ANNOTATION, "shared-1"),
        ];
        meta.annotations = annotations
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
        assert_eq!(config_rollout::superseding_secret(&meta).as_deref(), wanted);
    }
}

#[test]
fn blocked_rotation_is_reported_and_outlasts_its_failed_pods() {
    for kind in KINDS {
        let mut fixture = Fixture::with_spec(kind, "");
        fixture.change(vec![put(secret(BAD))]);
        assert_eq!(fixture.outdated_reason(), None);
        fixture.cluster.now += 300_000;
        fixture.assert_later(&["web:1 bad", "web:1 old"]);
        for pod in fixture.cluster.pods() {
            if describe(&fixture.cluster.state, &pod).contains(BAD) {
                fixture.change(vec![delete("Pod", &pod.metadata.unwrap().name)]);
            }
        }
        fixture.assert_later(&["web:1 bad", "web:1 old"]);
        assert_eq!(fixture.outdated_reason().as_deref(), Some("RotationBlocked"));
        // The previous password expires.
        fixture.cluster.is_broken = |_, _| true;
        fixture.assert_later(&["web:1 bad"]);
        assert_eq!(fixture.outdated_reason(), None);
    }
}

#[test]
fn image_that_cannot_be_pulled_does_not_block_a_rotation() {
    for (kind, policy) in [("Deployment", PLAIN), ("Deployment", AUTO), ("StatefulSet", AUTO)] {
        let mut fixture = Fixture::with_password(kind, policy);
        let mut container = proto::v1::ContainerStatus::default();
        container
            .state
            .get_or_insert_default()
            .waiting
            .get_or_insert_default()
            .reason = "ImagePullBackOff".to_owned();
        let waiting = proto::v1::PodStatus {
            phase: "Pending".to_owned(),
            container_statuses: vec![container],
            ..Default::default()
        };
        fixture.cluster.new_pod_status = Some((fixture.cluster.now, waiting));
        fixture.change(vec![put(secret("new"))]);
        fixture.cluster.now += 300_000;
        fixture.assert_later(&["web:1 new"]);
    }
}

#[test]
fn late_retry_tests_a_rejected_rotation_again() {
    for kind in KINDS {
        let mut fixture = Fixture::with_password(kind, AUTO);
        fixture.change(vec![put(secret(BAD))]);
        fixture.cluster.now += 3_600_000;
        let mut update = model::rollout::status_update(&fixture.workload());
        model::rollout::status_mut(&mut update)
            .unwrap()
            .as_mut()
            .unwrap()
            .request = "Retry".to_owned();
        fixture.change(vec![Op::SetStatus(Box::new(proto::state::v1::SetStatus {
            object: Some(update),
            remove_conditions: Vec::new(),
        }))]);
        fixture.assert_later(&["web:1 old"]);
        assert_eq!(
            model::rollout::status(&fixture.workload())
                .unwrap()
                .failures
                .len(),
            2
        );
    }
}

#[test]
fn rotation_reaches_pods_whose_deletion_is_denied() {
    let webhook = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: w, uid: w}, \
        webhooks: [{name: w.example.com, clientConfig: {url: 'https://w.invalid'}, sideEffects: None, admissionReviewVersions: [v1], \
        rules: [{operations: [DELETE], apiGroups: ['*'], apiVersions: [v1], resources: [pods]}]}]}";
    let mut fixture = Fixture::with_spec("StatefulSet", "");
    let pods = fixture.pod_uids();
    fixture.change(vec![
        put(testkit_state::parse_all(webhook).remove(0)),
        put(secret("new")),
    ]);
    for _ in 0..60 {
        fixture.cluster.now += 1_000;
        fixture.cluster.deny_deletions();
        fixture.cluster.step();
    }
    fixture.assert_later(&["web:1 new"]);
    assert_eq!(fixture.pod_uids(), pods);
}

#[test]
fn restart_does_not_turn_a_rotation_into_a_release() {
    let canary = || Fixture::with_password("Deployment", (CANARY, "1"));
    let mut releasing = canary();
    releasing.change(vec![put(managed("Deployment", "web:2", (CANARY, "1")))]);
    for (mut fixture, password, wanted) in [
        (canary(), "new", &["web:1 new"][..]),
        (releasing, "new", &["web:1 new", "web:2 new"]),
        (Fixture::with_spec("DaemonSet", ON_DELETE), "new", &["web:1 new"]),
        (
            Fixture::with_spec("Deployment", ""),
            BAD,
            &["web:1 bad", "web:1 old"],
        ),
    ] {
        let mut template = Workload::from_object(&fixture.workload())
            .unwrap()
            .template
            .clone();
        let annotations = &mut template.metadata.get_or_insert_default().annotations;
        annotations.insert("kubectl.kubernetes.io/restartedAt".to_owned(), "now".to_owned());
        fixture.cluster.put(secret(password));
        fixture.set_template(template);
        fixture.assert_later(wanted);
    }
}
