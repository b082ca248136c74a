//! The status and revisions of a Deployment during rollouts.

use proto::v1::PodStatus;
use proto::v1::object::Object as Any;

use crate::simulation::Cluster;
use crate::support::*;

fn is_deadline_exceeded(cluster: &Cluster) -> bool {
    let Some(Any::Deployment(deployment)) = get(&cluster.state, "Deployment", "web").object else {
        panic!("no deployment");
    };
    let conditions = deployment.status.unwrap().conditions;
    conditions
        .iter()
        .any(|condition| condition.reason == "ProgressDeadlineExceeded")
}

#[test]
fn rollout_after_a_failed_one_gets_a_new_deadline() {
    for (strategy, next) in [
        ("RollingUpdate", "web:1"),
        ("RollingUpdate", "web:3"),
        ("Recreate", "web:1"),
        ("Recreate", "web:3"),
    ] {
        let mut cluster = Cluster::new(&["n1"]);
        cluster.broken_images.insert("web:2".to_owned());
        let with = |image: &str| {
            let mut deployment = deployment("web", 1, image);
            let spec = deployment.spec.as_mut().unwrap();
            spec.progress_deadline_seconds = Some(60);
            spec.strategy.get_or_insert_default().r#type = strategy.to_owned();
            model::object::from(deployment)
        };
        for image in ["web:1", "web:2"] {
            cluster.put(with(image));
            cluster.converge(|_| {});
        }
        cluster.now += 61_000;
        cluster.converge(|_| {});
        assert!(is_deadline_exceeded(&cluster), "{strategy}");
        cluster.put(with(next));
        cluster.converge(|cluster| assert!(!is_deadline_exceeded(cluster), "{strategy} {next}"));
        assert_eq!(cluster.active_and_ready(), (1, 1));
    }
}

#[test]
fn each_revision_keeps_its_change_cause() {
    let mut cluster = Cluster::new(&["n1"]);
    // The last one is a rollback, which leaves the annotation unchanged.
    for (image, cause) in [("web:1", "first"), ("web:2", "second"), ("web:1", "second")] {
        let mut object = model::object::from(deployment("web", 2, image));
        let annotations = &mut model::object::meta_mut(&mut object).annotations;
        annotations.insert("kubernetes.io/change-cause".to_owned(), cause.to_owned());
        cluster.put(object);
        cluster.converge(|_| {});
    }
    let sets = cluster.state.list(model::Kind::ReplicaSet, None, None);
    let mut causes: Vec<(String, String)> = sets
        .map(|set| {
            let of = |name: &str| model::object::meta(&set).annotations[name].clone();
            (
                of("deployment.kubernetes.io/revision"),
                of("kubernetes.io/change-cause"),
            )
        })
        .collect();
    causes.sort();
    let text = |number: &str, cause: &str| (number.to_owned(), cause.to_owned());
    assert_eq!(causes, [text("2", "second"), text("3", "first")]);
}

/// Stores the Deployment, and returns the annotation keys of each revision, oldest first.
fn annotate(cluster: &mut Cluster, image: &str, keys: &[&str], value: &str) -> Vec<String> {
    let mut object = model::object::from(deployment("web", 1, image));
    let annotations = keys.iter().map(|key| ((*key).to_owned(), value.to_owned()));
    model::object::meta_mut(&mut object)
        .annotations
        .extend(annotations);
    cluster.put(object);
    cluster.converge(|_| {});
    let sets = cluster.state.list(model::Kind::ReplicaSet, None, None);
    let mut revisions = Vec::from_iter(sets.map(|set| {
        let mut annotations = model::object::meta(&set).annotations.clone();
        let number = annotations.remove(state::REVISION_ANNOTATION).unwrap();
        format!("{number}: {}", Vec::from_iter(annotations.into_keys()).join(" "))
    }));
    revisions.sort();
    revisions
}

#[test]
fn revisions_have_the_annotations_that_an_undo_restores() {
    let mut cluster = Cluster::new(&["n1"]);
    annotate(
        &mut cluster,
        "web:1",
        &["a", "kubectl.kubernetes.io/last-applied-configuration"],
        "{}",
    );
    assert_eq!(annotate(&mut cluster, "web:1", &["a", "b"], "x"), ["1: a b"]);
    assert_eq!(
        annotate(&mut cluster, "web:2", &["c", "meta.helm.sh/release-name"], "x"),
        [
            "1: a b meta.helm.sh/release-name",
            "2: c meta.helm.sh/release-name"
        ]
    );
}

#[test]
fn removed_annotations_do_not_accumulate_in_a_revision() {
    let (mut cluster, large) = (Cluster::new(&["n1"]), "x".repeat(100 << 10));
    for (key, kept) in [("a", "1: a"), ("b", "1: a b"), ("c", "1: c")] {
        assert_eq!(annotate(&mut cluster, "web:1", &[key], &large), [kept]);
    }
}

#[test]
fn failed_pod_is_replaced_after_the_clock_is_set_back() {
    const HOUR_MS: i64 = 3_600_000;
    let mut cluster = Cluster::new(&["n1"]);
    cluster.now += HOUR_MS;
    cluster.put(model::object::from(deployment("web", 1, "web:1")));
    cluster.converge(|_| {});
    let failed = PodStatus {
        phase: "Failed".to_owned(),
        ..Default::default()
    };
    let uid = cluster.pods()[0].metadata.as_ref().unwrap().uid.clone();
    cluster.apply(&report_by_uid(cluster.now, &uid, "n1", Some(failed), false));
    cluster.now -= HOUR_MS;
    cluster.converge(|_| {});
    assert_eq!(cluster.pods().len(), 2);
}

#[test]
fn readiness_ignores_a_node_clock_that_runs_ahead() {
    const HOUR_MS: i64 = 3_600_000;
    for (kind, object) in [
        ("Deployment", model::object::from(deployment("web", 2, "web:1"))),
        (
            "StatefulSet",
            model::object::from(stateful_set("web", 2, "web:1")),
        ),
    ] {
        let mut cluster = Cluster::new(&["n1"]);
        cluster.put(object.clone());
        cluster.converge(|_| {});
        // The pods become ready again, with a timestamp an hour ahead.
        let mut ahead = running(true);
        for condition in &mut ahead.conditions {
            condition.last_transition_time = Some(time(cluster.now + HOUR_MS));
        }
        for pod in cluster.pods() {
            let uid = pod.metadata.unwrap().uid;
            for status in [running(false), ahead.clone()] {
                cluster.apply(&report_by_uid(cluster.now, &uid, "n1", Some(status), false));
            }
        }
        let mut more = object;
        if let Some(replicas) = model::object::workload_mut(&mut more).and_then(|pods| pods.replicas) {
            *replicas = Some(3);
        }
        cluster.put(more);
        cluster.converge(|_| {});
        assert_eq!(cluster.pods().len(), 3, "{kind}");
        let progress = model::object::progress(&get(&cluster.state, kind, "web"), cluster.now / 1000);
        assert_eq!(progress, model::rules::Progress::Reached, "{kind}");
    }
}

#[test]
fn equivalent_template_reuses_its_revision() {
    let with = |image: &str, cpu: &str| {
        let mut deployment = deployment("web", 1, image);
        let template = deployment.spec.as_mut().unwrap().template.as_mut().unwrap();
        template.spec = Some(pod_spec(image, &[("cpu", cpu)]));
        model::object::from(deployment)
    };
    let mut cluster = Cluster::new(&["n1"]);
    for (image, cpu) in [("web:1", "0.1"), ("web:2", "0.1"), ("web:1", "100m")] {
        cluster.put(with(image, cpu));
        cluster.converge(|_| {});
    }
    let sets: Vec<_> = cluster.state.list(model::Kind::ReplicaSet, None, None).collect();
    assert_eq!(sets.len(), 2);
    let runs = |cluster: &Cluster| {
        cluster.pods()[0].metadata.as_ref().unwrap().owner_references[0]
            .uid
            .clone()
    };
    let first = sets
        .iter()
        .find(|set| model::object::meta(set).uid == runs(&cluster))
        .unwrap();
    // An older version created one ReplicaSet per notation. The exact match must be the current revision.
    let mut second = first.clone();
    let meta = model::object::meta_mut(&mut second);
    (meta.name, meta.uid) = ("web-second".to_owned(), uid("second"));
    if let Some(Any::ReplicaSet(set)) = &mut second.object {
        let template = set.spec.as_mut().unwrap().template.as_mut().unwrap();
        template.spec = Some(pod_spec("web:1", &[("cpu", "100m")]));
    }
    cluster.now += 1_000;
    cluster.put(second);
    cluster.converge(|_| {});
    assert_eq!(runs(&cluster), uid("second"));
}
