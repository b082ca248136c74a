//! Storage failures that only Events report.

use super::*;

#[track_caller]
fn assert_reports(cluster: &Cluster, kind: Kind, name: &str, reason: &str) {
    let event = Event {
        r#type: "Warning".to_owned(),
        reason: reason.to_owned(),
        message: "the driver's error".to_owned(),
        last_timestamp: Some(timestamp(NOW_MS)),
        ..Event::default()
    };
    let all = cluster.why_with(kind, name, vec![event]);
    assert!(
        all.iter().any(|it| it.message.contains("the driver's error")),
        "{all:#?}"
    );
}

#[test]
fn terminating_pod_shows_its_failed_teardown_after_its_containers_have_exited() {
    let mut cluster = Cluster::new();
    cluster.running("a", ContainerStatus::default());
    cluster.0.write(Op::Delete(DeleteOp {
        key: Some(object::key(&pod("a", ""))),
        ..DeleteOp::default()
    }));
    cluster.report(
        "a",
        PodStatus {
            phase: "Failed".to_owned(),
            ..PodStatus::default()
        },
    );
    assert_reports(&cluster, Kind::Pod, "a", "FailedKillPod");
}
