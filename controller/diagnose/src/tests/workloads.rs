//! Tests of the diagnoses for StatefulSets, PersistentVolumeClaims, Jobs and CronJobs.

use super::*;

const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: files}, \
                     spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}MORE}}";
const WORK: &str = "template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}";

/// Returns a cluster at the current schema level, with the default classes.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.0.raise_level(state::SCHEMA_LEVEL);
    let mut status = object::into::<Node>(cluster.get(Kind::Node, "n1"))
        .unwrap()
        .status
        .unwrap();
    status.node_info.get_or_insert_default().schema_level = state::SCHEMA_LEVEL;
    cluster.0.execute(node_report("n1", status));
    cluster.settle();
    cluster
}

fn write(cluster: &mut Cluster, manifest: &str) {
    let mut object = model::read::manifests("a.yaml", manifest.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    "default".clone_into(&mut object::meta_mut(&mut object).namespace);
    cluster.put(object);
    cluster.settle();
}

/// Returns a StatefulSet whose only pod, `db-0`, has these volumes.
fn stateful_set_manifest(volumes: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: db}}, spec: {{selector: {{matchLabels: {{a: b}}}}, \
         template: {{metadata: {{labels: {{a: b}}}}, spec: {{volumes: [{volumes}], containers: [{{name: c, image: i}}]}}}}}}}}"
    )
}

fn cluster_with_claim() -> Cluster {
    let mut cluster = cluster();
    write(&mut cluster, &CLAIM.replace("MORE", ""));
    write(
        &mut cluster,
        &stateful_set_manifest("{name: data, persistentVolumeClaim: {claimName: files}}"),
    );
    cluster
}

/// Asserts that the reason occurs once, and that its message and hint contain these strings.
#[track_caller]
fn assert_reason(reasons: &[Reason], reason: &str, parts: &[&str]) {
    let found: Vec<&Reason> = reasons.iter().filter(|found| found.reason == reason).collect();
    let [found] = found[..] else {
        panic!("{reason} once in {reasons:#?}")
    };
    let text = format!("{} {}", found.message, found.hint);
    for part in parts {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn pod_with_volume_on_lost_node_reports_the_data_at_risk() {
    let mut cluster = cluster_with_claim();
    let before = cluster.why(Kind::Pod, "db-0");
    assert!(
        before.iter().all(|found| found.reason != "NodeLost"),
        "{before:?}"
    );
    cluster.set_node_ready("Unknown", "NodeStatusUnknown", "it is not heard");
    let parts = [
        "db-0 cannot move: the data of pvc/files are on n1",
        "`ctl delete node/n1 pvc/files -n default` (up to 10Gi",
    ];
    assert_reason(&cluster.why(Kind::Pod, "db-0"), "NodeLost", &parts);
    assert_reason(&cluster.why(Kind::StatefulSet, "db"), "Unavailable", &["0 of 1"]);
    let of_claim = cluster.why(Kind::PersistentVolumeClaim, "files");
    assert_reason(
        &of_claim,
        "NodeNotReady",
        &["`ctl delete node/n1 pvc/files -n default`"],
    );
}

#[test]
fn stateful_pod_on_lost_node_explains_how_to_fail_over() {
    let mut cluster = cluster();
    write(&mut cluster, &stateful_set_manifest(""));
    cluster.set_node_ready("Unknown", "NodeStatusUnknown", "it is not heard");
    let parts = [
        "db-0 may still run on n1",
        "`ctl delete node/n1`",
        "bulkhead.io/at-most-once",
    ];
    assert_reason(&cluster.why(Kind::Pod, "db-0"), "NodeLost", &parts);
}

#[test]
fn halted_rollout_names_the_unready_pod() {
    let mut cluster = cluster();
    write(&mut cluster, &stateful_set_manifest(""));
    for ready in ["True", "False"] {
        let condition = Condition {
            r#type: "Ready".to_owned(),
            status: ready.to_owned(),
            ..Default::default()
        };
        let status = PodStatus {
            phase: "Running".to_owned(),
            conditions: vec![condition],
            ..Default::default()
        };
        cluster.report("db-0", status);
    }
    write(
        &mut cluster,
        &stateful_set_manifest("").replace("image: i", "image: j"),
    );
    let parts = ["the rollout waits until db-0 is ready", "`ctl delete pod/db-0`"];
    assert_reason(&cluster.why(Kind::StatefulSet, "db"), "Halted", &parts);
}

#[test]
fn claim_reports_pending_cause_location_and_users() {
    let why = |cluster: &Cluster| cluster.why(Kind::PersistentVolumeClaim, "files");
    for (more, reason, part) in [
        ("", "WaitForFirstConsumer", "with the first pod"),
        (
            ", storageClassName: fast",
            "Pending",
            "`ctl create storageclass fast`",
        ),
    ] {
        let mut cluster = cluster();
        write(&mut cluster, &CLAIM.replace("MORE", more));
        assert_reason(&why(&cluster), reason, &[part]);
    }
    let mut cluster = cluster_with_claim();
    assert_reason(&why(&cluster), "Fine", &["on n1", "10Gi", "used by pod/db-0"]);
    cluster.0.write(Op::Delete(DeleteOp {
        key: Some(object::make_key(Kind::PersistentVolumeClaim, "default", "files")),
        ..Default::default()
    }));
    cluster.settle();
    assert_reason(&why(&cluster), "InUse", &["pod/db-0"]);
}

#[test]
fn idle_job_and_cron_job_report_what_starts_them() {
    for (spec, reason, part) in [
        ("suspend: true", "Suspended", "spec.suspend false"),
        ("parallelism: 0", "Paused", "another parallelism"),
    ] {
        let mut cluster = cluster();
        let job =
            format!("{{apiVersion: batch/v1, kind: Job, metadata: {{name: a}}, spec: {{{spec}, {WORK}}}}}");
        write(&mut cluster, &job);
        assert_reason(&cluster.why(Kind::Job, "a"), reason, &[part]);
    }
    for (spec, reason, part) in [
        ("suspend: true", "Suspended", "spec.suspend false"),
        ("timeZone: Asia/Tokyo", "Scheduled", "2023-11-16T02:30:00+09:00"),
    ] {
        let mut cluster = cluster();
        let cron = format!(
            "{{apiVersion: batch/v1, kind: CronJob, metadata: {{name: a}}, spec: {{{spec}, schedule: '30 2 * * *', \
             jobTemplate: {{spec: {{{WORK}}}}}}}}}"
        );
        write(&mut cluster, &cron);
        assert_reason(&cluster.why(Kind::CronJob, "a"), reason, &[part]);
    }
}
