//! Each state in which a CSI volume waits has its own reason.

use testkit_state::csi::{self, CLAIM, REVOKING_DRIVER, VOLUME};
use testkit_state::parse;

use super::*;

/// Creates the pod `a` on n1, which reports its volume in use.
fn cluster_with_volume() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.0.raise_level(state::SCHEMA_LEVEL);
    cluster
        .0
        .execute(testkit_state::join(testkit_state::node("n2", "uid-n2")));
    let mut status = NodeStatus::default();
    status.node_info.get_or_insert_default().schema_level = state::SCHEMA_LEVEL;
    for node in ["n1", "n2"] {
        cluster.0.execute(node_report(node, status.clone()));
        report_volumes(&mut cluster, node, &[]);
    }
    let mut second = cluster.0.node("n2").unwrap().clone();
    second.status.clone_from(&cluster.0.node("n1").unwrap().status);
    cluster.0.write(csi::write_status(object::from(second)));
    for manifest in [VOLUME, CLAIM, &csi::pod("a", "nodeName: n1,")] {
        cluster.put(parse(manifest));
    }
    cluster.settle();
    report_volumes(&mut cluster, "n1", &["handle"]);
    cluster
}

fn report_volumes(cluster: &mut Cluster, node: &str, handles: &[&str]) {
    let report = csi::report(&cluster.0, node, handles);
    cluster.0.write(Op::ReportCsi(report));
}

fn edit_attachment(cluster: &mut Cluster, edit: impl FnOnce(&mut proto::v1::VolumeAttachmentStatus)) {
    let mut attachment = csi::attachment(&cluster.0, "n1").unwrap();
    attachment.metadata.as_mut().unwrap().finalizers = vec!["external-attacher/disk".to_owned()];
    edit(attachment.status.get_or_insert_default());
    cluster.0.write(csi::write_status(object::from(attachment)));
}

#[track_caller]
fn assert_reason(cluster: &Cluster, kind: Kind, name: &str, reason: &str, text: &str) {
    let all = cluster.why(kind, name);
    assert!(
        all.iter()
            .any(|it| it.reason == reason && (it.message.contains(text) || it.hint.contains(text))),
        "{all:#?}"
    );
}

#[test]
fn each_step_of_moving_an_attachment_is_explained() {
    let mut cluster = cluster_with_volume();
    assert_reason(&cluster, Kind::Pod, "a", "Attaching", "attach pv/disk to n1");
    edit_attachment(&mut cluster, |it| {
        it.attach_error
            .get_or_insert_default()
            .message
            .push_str("no slot")
    });
    assert_reason(&cluster, Kind::Pod, "a", "AttachFailed", "no slot");
    edit_attachment(&mut cluster, |it| it.attached = true);
    assert_reason(
        &cluster,
        Kind::PersistentVolumeClaim,
        "data",
        "Fine",
        "attached to n1",
    );

    cluster.put(parse(&csi::pod("b", "nodeName: n2,")));
    cluster.settle();
    assert_reason(&cluster, Kind::Pod, "b", "MultiAttach", "attached to n1");
    assert_reason(&cluster, Kind::Pod, "b", "VolumeInUse", "a pod on n1");
    cluster.report(
        "a",
        PodStatus {
            phase: "Succeeded".to_owned(),
            ..Default::default()
        },
    );
    assert_reason(&cluster, Kind::Pod, "b", "VolumeInUse", "n1 has not unmounted");
    report_volumes(&mut cluster, "n1", &[]);
    cluster.settle();
    assert_reason(&cluster, Kind::Pod, "b", "Detaching", "csi-attacher");
    edit_attachment(&mut cluster, |it| {
        it.detach_error.get_or_insert_default().message.push_str("busy")
    });
    assert_reason(&cluster, Kind::PersistentVolume, "disk", "DetachFailed", "busy");
}

#[test]
fn missing_proof_of_a_fence_comes_with_the_next_step() {
    let mut cluster = cluster_with_volume();
    edit_attachment(&mut cluster, |it| it.attached = true);
    cluster.set_node_ready("Unknown", "NodeStatusUnknown", "no heartbeat");
    assert_reason(
        &cluster,
        Kind::Pod,
        "a",
        "NoProofOfFence",
        "node.kubernetes.io/out-of-service",
    );
    cluster.0.write(testkit_state::delete(Kind::Node, "n1"));
    cluster.settle();
    assert_reason(
        &cluster,
        Kind::PersistentVolume,
        "disk",
        "NoProofOfFence",
        "ctl delete volumeattachment/csi-",
    );
    cluster.put(parse(REVOKING_DRIVER));
    assert_reason(&cluster, Kind::PersistentVolume, "disk", "AwaitsFence", "n1");
}

#[test]
fn pending_expansion_and_modification_name_the_resizer() {
    let mut cluster = cluster_with_volume();
    cluster.put(parse(
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: csi}, provisioner: disk.example.com, allowVolumeExpansion: true}",
    ));
    cluster.put(parse(
        &CLAIM.replace("1Gi}}", "2Gi}}, volumeAttributesClassName: gold"),
    ));
    for reason in ["Resizing", "Modifying"] {
        assert_reason(
            &cluster,
            Kind::PersistentVolumeClaim,
            "data",
            reason,
            "csi-resizer",
        );
    }
}

#[test]
fn wait_for_a_watchdog_is_explained() {
    let mut cluster = cluster_with_volume();
    let report = csi::watchdog_report(&cluster.0, "n1", &["handle"]);
    cluster.0.write(Op::ReportCsi(report));
    cluster.set_node_ready("Unknown", "NodeStatusUnknown", "no heartbeat");
    assert_reason(&cluster, Kind::Pod, "a", "AwaitsFence", "its watchdog");
}

#[test]
fn forgotten_out_of_service_taint_is_reported() {
    let mut cluster = cluster_with_volume();
    let mut node = cluster.0.node("n1").unwrap().clone();
    let taint = model::pod_spec::taint::system_taint(model::csi::OUT_OF_SERVICE_TAINT, "NoExecute");
    node.spec.get_or_insert_default().taints.push(taint);
    cluster.put(object::from(node));
    assert_reason(&cluster, Kind::Node, "n1", "OutOfService", "out-of-service-");
}
