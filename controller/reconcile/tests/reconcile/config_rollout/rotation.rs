//! A changed Secret reaches the running pods during a rollback, during a canary and under a quota.

mod in_place;

use model::annotations::rollout::{AUTO_ROLLBACK, CANARY, PROGRESS_DEADLINE};
use proto::v1::object::Object as Any;
use state::State;

use super::*;

const AUTO: (&str, &str) = (AUTO_ROLLBACK, "true");
/// Pods with this image or this password never become ready.
const BAD: &str = "bad";

fn secret(password: &str) -> Object {
    parse(&format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: extra}}, stringData: {{password: {password}}}}}"
    ))
}

/// Returns the image of a pod and the password that it gets when it starts.
fn describe(state: &State, pod: &Pod) -> String {
    let container = &pod.spec.as_ref().unwrap().containers[0];
    let password = container.env_from.iter().find_map(|from| {
        let env_from_source::Source::SecretRef(it) = from.source.as_ref()? else {
            return None;
        };
        let copy = state.get(&key("Secret", &it.name))?;
        let name = config_rollout::superseding_secret(object::meta(&copy)).unwrap_or_else(|| it.name.clone());
        let secret: Secret = object::into(get(state, "Secret", &name))?;
        Some(String::from_utf8_lossy(&secret.data["password"]).into_owned())
    });
    format!("{} {}", container.image, password.unwrap_or_default())
}

fn managed(kind: &str, image: &str, (name, value): (&str, &str)) -> Object {
    let mut workload = workload(kind, image);
    let mut annotations = vec![(name.to_owned(), value.to_owned())];
    match &mut workload.object {
        Some(Any::Deployment(it)) => it.spec.as_mut().unwrap().progress_deadline_seconds = Some(10),
        _ => annotations.push((PROGRESS_DEADLINE.to_owned(), "10s".to_owned())),
    }
    object::meta_mut(&mut workload).annotations.extend(annotations);
    workload
}

impl Fixture {
    fn with_password(kind: &'static str, policy: (&str, &str)) -> Fixture {
        let mut fixture = Fixture::new(kind);
        fixture.cluster.is_broken = |state, pod| describe(state, pod).contains(BAD);
        fixture.change(vec![put(secret("old"))]);
        fixture.change(vec![put(managed(kind, "web:1", policy))]);
        fixture
    }

    #[track_caller]
    fn assert_running(&self, wanted: &[&str], phase: &str) {
        let pods = self.cluster.pods();
        let found: BTreeSet<String> = pods
            .iter()
            .map(|pod| describe(&self.cluster.state, pod))
            .collect();
        let status = model::rollout::status(&self.workload()).unwrap().clone();
        assert_eq!(Vec::from_iter(found), wanted, "{}: {status:?}", self.kind);
        assert_eq!(status.phase, phase, "{}", self.kind);
    }
}

#[test]
fn rotation_reaches_rolled_back_pods_without_starting_the_failed_template() {
    for kind in KINDS {
        let mut fixture = Fixture::with_password(kind, AUTO);
        fixture.change(vec![put(managed(kind, BAD, AUTO))]);
        for password in ["new", "newer"] {
            fixture.cluster.put(secret(password));
            fixture.cluster.change_leader();
            fixture.cluster.converge(|it| {
                assert!(
                    it.active_and_ready().1 >= 1 && !it.images().contains(BAD),
                    "{kind}"
                )
            });
            fixture.assert_running(&[&format!("web:1 {password}")], "RolledBack");
        }
        let pods = fixture.pod_uids();
        fixture.change(vec![put(managed(kind, "web:1", AUTO))]);
        assert_eq!(
            (fixture.pod_uids(), fixture.progress()),
            (pods, Progress::Reached)
        );
    }
}

#[test]
fn failed_rotation_restores_the_previous_values() {
    for (kind, image) in KINDS
        .map(|kind| (kind, BAD))
        .into_iter()
        .chain([("Deployment", "web:1")])
    {
        let mut fixture = Fixture::with_password(kind, AUTO);
        fixture.change(vec![put(managed(kind, image, AUTO))]);
        fixture.cluster.put(secret(BAD));
        fixture
            .cluster
            .converge(|it| assert!(it.active_and_ready().1 >= 1, "{kind}"));
        fixture.assert_running(&["web:1 old"], "RolledBack");
        fixture.change(vec![put(secret("new"))]);
        fixture.assert_running(
            &["web:1 new"],
            if image == BAD { "RolledBack" } else { "Complete" },
        );
    }
}

#[test]
fn rotation_reaches_stable_pods_if_the_failed_template_lacks_the_secret() {
    let mut fixture = Fixture::with_password("Deployment", AUTO);
    let mut template = fixture.template();
    let container = &mut template.spec.as_mut().unwrap().containers[0];
    container.env_from.pop();
    BAD.clone_into(&mut container.image);
    fixture.set_template(template);
    fixture.change(vec![put(secret("new"))]);
    fixture.assert_running(&["web:1 new"], "RolledBack");
}

#[test]
fn secret_of_a_failed_release_is_rolled_back_and_its_correction_is_tried() {
    let mut fixture = Fixture::with_password("Deployment", AUTO);
    fixture.change(vec![put(secret(BAD)), put(managed("Deployment", "web:2", AUTO))]);
    fixture.assert_running(&["web:1 old"], "RolledBack");
    assert_eq!(
        model::rollout::status(&fixture.workload())
            .unwrap()
            .failures
            .len(),
        1
    );
    fixture.change(vec![put(secret("new"))]);
    fixture.assert_running(&["web:2 new"], "Complete");
}

#[test]
fn rotation_does_not_wait_for_a_manual_promotion() {
    for kind in KINDS {
        let mut fixture = Fixture::with_password(kind, (CANARY, "1"));
        fixture.change(vec![put(secret("new"))]);
        fixture.assert_running(&["web:1 new", "web:1 old"], "Canary");
        fixture.cluster.now += 30_000;
        fixture.cluster.converge(|_| {});
        fixture.assert_running(&["web:1 new"], "Complete");
        fixture.change(vec![put(managed(kind, "web:2", (CANARY, "1")))]);
        fixture.change(vec![put(secret("newer"))]);
        fixture.assert_running(&["web:1 newer", "web:2 newer"], "Canary");
    }
}

#[test]
fn rotation_restarts_the_pods_under_a_full_quota() {
    for (image, phase) in [("web:1", "Complete"), (BAD, "RolledBack")] {
        let mut fixture = Fixture::with_password("Deployment", AUTO);
        let quota = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: s}, spec: {hard: {secrets: 1}}}";
        fixture.change(vec![put(parse(quota)), put(managed("Deployment", image, AUTO))]);
        for password in ["new", "newer"] {
            let pods = fixture.pod_uids();
            fixture.change(vec![put(secret(password))]);
            fixture.assert_running(&[&format!("web:1 {password}")], phase);
            assert!(fixture.pod_uids().is_disjoint(&pods));
        }
        let (pods, mut labelled) = (fixture.pod_uids(), secret("newer"));
        object::meta_mut(&mut labelled)
            .labels
            .insert("a".to_owned(), "b".to_owned());
        fixture.change(vec![put(labelled), delete("ResourceQuota", "s")]);
        assert_eq!(fixture.pod_uids(), pods);
    }
}

#[test]
fn config_map_that_a_quota_holds_back_does_not_block_a_rotation() {
    let mut fixture = Fixture::with_password("StatefulSet", AUTO);
    fixture.change(vec![put(quota(1))]);
    fixture.set_value("2");
    fixture.change(vec![put(secret("new"))]);
    fixture.assert_running(&["web:1 new"], "Complete");
    fixture.assert_values("1");
}

#[test]
fn rotation_replaces_pods_whose_old_password_has_stopped_working() {
    for kind in KINDS {
        let mut fixture = Fixture::with_password(kind, AUTO);
        fixture.change(vec![put(managed(kind, BAD, AUTO))]);
        fixture.cluster.is_broken = |state, pod| describe(state, pod) != "web:1 new";
        fixture.change(vec![put(secret("new"))]);
        fixture.assert_running(&["web:1 new"], "RolledBack");
    }
}
