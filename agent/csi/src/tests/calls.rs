//! The sequence and the parameters of the calls (Kubernetes, pkg/volume/csi).

use std::collections::BTreeMap;
use std::fs;

use agent_plugin::Code;
use testkit::wait_until;

use super::driver::Fault;
use super::node::{Node, request};
use crate::protocol::{Capability, Mode};
use crate::request::Parameters;
use crate::volume::VOLUMES_MAX;
use crate::*;

fn map(key: &str, value: &str) -> BTreeMap<String, String> {
    [(key.to_owned(), value.to_owned())].into()
}

#[test]
fn volume_is_staged_once_and_unstaged_after_its_last_pod() {
    let node = Node::start();
    node.publish(request("a"));
    node.publish(request("b"));
    let call = node.state().publishes[0].clone();
    assert_eq!(
        call.target_path,
        "/var/lib/kubelet/pods/a/volumes/kubernetes.io~csi/pv/mount"
    );
    let hash = "1044dec7206e8d7c9fbb4ae8f766668406d2567fc7fc1a160a9d4700fcf8f8e9";
    assert_eq!(
        call.staging_target_path,
        format!("/var/lib/kubelet/plugins/kubernetes.io/csi/disks/{hash}/globalmount")
    );
    let data = fs::read_to_string(node.target("a").with_file_name("vol_data.json")).unwrap();
    assert!(data.contains(r#""volumeHandle":"disk""#));
    node.release("a");
    node.verify("b").unwrap();
    node.release("b");
    node.assert_clean();
    assert_eq!(
        node.state().calls,
        ["Stage", "Publish", "Publish", "Unpublish", "Unpublish", "Unstage"]
    );
}

#[test]
fn driver_without_the_capability_is_not_asked_to_stage() {
    let node = Node::start();
    node.state().capabilities.clear();
    node.publish(request("a"));
    node.release("a");
    node.assert_clean();
    assert_eq!(node.state().calls, ["Publish", "Unpublish"]);
}

#[test]
fn block_volume_has_the_kubelets_device_paths() {
    let node = Node::start();
    node.publish(VolumeRequest {
        kind: VolumeKind::Block,
        ..request("a")
    });
    let (call, top) = (
        node.state().publishes[0].clone(),
        "/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices",
    );
    assert_eq!(call.staging_target_path, format!("{top}/staging/pv"));
    assert_eq!(call.target_path, format!("{top}/publish/pv/a"));
    assert!(
        call.volume_capability
            .is_some_and(|it| it.block.is_some() && it.mount.is_none())
    );
    node.release("a");
    node.assert_clean();
}

#[test]
fn inline_volume_is_only_published_and_cannot_forge_pod_information() {
    for (wants_pod_info, expected) in [(false, None), (true, Some("shop"))] {
        let (node, key) = (Node::start(), "csi.storage.k8s.io/pod.namespace");
        node.state().view.policy.wants_pod_info = wants_pod_info;
        node.publish(VolumeRequest {
            kind: VolumeKind::Inline,
            id: VolumeId::inline("disks", "a", "pv"),
            inline_attributes: map(key, "other").into_iter().chain(map("size", "1")).collect(),
            ..request("a")
        });
        let context = node.state().publishes[0].volume_context.clone();
        assert_eq!(
            (context.get(key).map(String::as_str), &*context["size"]),
            (expected, "1")
        );
        assert!(node.state().in_use.is_empty());
        assert!(matches!(
            node.submit(request("a")),
            Err(CsiError::DuplicateName { .. })
        ));
        node.release("a");
        node.assert_clean();
        assert_eq!(node.state().calls, ["Publish", "Unpublish"]);
    }
}

#[test]
fn secrets_and_tokens_reach_the_driver_but_not_the_disk() {
    let (node, key) = (Node::start(), "csi.storage.k8s.io/serviceAccount.tokens");
    node.state().view = VolumeView {
        stage_secrets: map("stage", "hidden"),
        publish_secrets: map("publish", "hidden"),
        tokens: "hidden".into(),
        ..VolumeView::default()
    };
    node.publish(request("a"));
    node.state().view.policy.wants_tokens_in_secrets = true;
    node.publish(request("b"));
    let state = node.state();
    assert_eq!(state.stages[0].secrets, map("stage", "hidden"));
    assert_eq!(state.publishes[0].secrets, map("publish", "hidden"));
    assert_eq!(state.publishes[0].volume_context, map(key, "hidden"));
    assert!(state.publishes[1].volume_context.is_empty() && state.publishes[1].secrets.contains_key(key));
    assert!(
        node.files()
            .iter()
            .all(|file| !fs::read_to_string(file).unwrap().contains("hidden"))
    );
}

#[test]
fn republishing_delivers_new_tokens_and_its_failure_keeps_the_volume() {
    let node = Node::start();
    node.state().view.policy.requires_republish = true;
    node.publish(request("a"));
    node.state().view.tokens = "new".into();
    node.wait("the token", |state| {
        !state.publishes.last().unwrap().volume_context.is_empty()
    });
    node.state()
        .faults
        .insert("Publish", Fault::FailBefore(Code::Internal));
    node.wait("the event", |state| state.warnings.contains(&"FailedMount"));
    node.verify("a").unwrap();
    node.release("a");
    node.assert_clean();
}

#[test]
fn expansion_is_retried_and_reported() {
    let node = Node::start();
    node.state().capabilities.push(Capability::ExpandVolume);
    node.state().view.expand_to_bytes = 2;
    node.publish(request("a"));
    assert_eq!(node.state().calls, ["Stage", "Publish", "Expand"]);
    node.wait("the report", |state| state.expansions == [(2, None)]);
    node.state().view.expand_to_bytes = 3;
    node.state()
        .faults
        .insert("Expand", Fault::FailBefore(Code::Internal));
    node.publish(VolumeRequest {
        size: 3,
        ..request("a")
    });
    node.wait("the event", |state| {
        state.warnings.contains(&"FileSystemResizeFailed")
    });
    assert!(node.state().expansions[1].1.is_some());
    node.state().faults.clear();
    node.wait("the report", |state| state.expansions.contains(&(3, None)));
    assert_eq!(node.state().expands[1].capacity_range.unwrap().required_bytes, 3);
}

#[test]
fn expansion_that_may_still_succeed_is_not_reported_as_failed() {
    let node = Node::start();
    node.state().capabilities.push(Capability::ExpandVolume);
    node.state().view.expand_to_bytes = 2;
    node.state()
        .faults
        .insert("Expand", Fault::FailBefore(Code::DeadlineExceeded));
    node.publish(request("a"));
    node.wait("the event", |state| {
        state.warnings.contains(&"FileSystemResizeFailed")
    });
    assert!(node.state().expansions.is_empty());
}

#[test]
fn read_write_once_pod_volume_is_published_for_one_pod_at_a_time() {
    let node = Node::start();
    node.state().view.access_modes = vec!["ReadWriteOncePod".into()];
    node.publish(request("a"));
    node.submit(request("b")).unwrap();
    node.wait_for_failure("b", "already in use by another pod");
    node.release("a");
    node.publish(request("b"));
}

#[test]
fn shutdown_waits_until_the_volume_is_unstaged() {
    let node = Node::start();
    node.publish(request("a"));
    assert_eq!(node.manager().pods(), ["a"]);
    node.manager().release("a");
    node.block_on(node.manager().wait_until_unused());
    let state = node.state();
    assert!(state.active.is_empty() && state.in_use.is_empty());
}

#[test]
fn usage_comes_from_the_driver() {
    let node = Node::start();
    node.state().capabilities.push(Capability::GetVolumeStats);
    node.publish(request("a"));
    wait_until("the usage", || {
        node.manager()
            .usage("a", "pv")
            .is_some_and(|usage| usage.bytes.used == 3)
    });
}

#[test]
fn pod_with_another_selinux_context_waits_for_a_new_mount() {
    let node = Node::start();
    node.state().view.policy.accepts_selinux_context = true;
    let labelled = |pod: &str| VolumeRequest {
        selinux_label: Some(pod.into()),
        ..request(pod)
    };
    node.publish(labelled("a"));
    node.submit(labelled("b")).unwrap();
    node.wait_for_failure("b", "different SELinux label");
    node.release("a");
    node.publish(labelled("b"));
    let mount = node.state().stages[1]
        .volume_capability
        .clone()
        .unwrap()
        .mount
        .unwrap();
    assert_eq!(mount.mount_flags, [r#"context="b""#]);
}

#[test]
fn fs_group_follows_the_policy_or_is_delegated() {
    let usual = FsGroupPolicy::default();
    let request = VolumeRequest {
        fs_group: Some(7),
        ..request("a")
    };
    for (fs_group, mode, fs_type, read_only, expected) in [
        (usual, "ReadWriteOnce", "ext4", false, true),
        (usual, "ReadWriteOncePod", "ext4", false, true),
        (usual, "ReadWriteOnce", "", false, false),
        (usual, "ReadWriteMany", "ext4", false, false),
        (FsGroupPolicy::File, "ReadWriteMany", "", false, true),
        (FsGroupPolicy::File, "ReadWriteOnce", "ext4", true, false),
        (FsGroupPolicy::None, "ReadWriteOnce", "ext4", false, false),
    ] {
        let policy = DriverPolicy {
            fs_group,
            ..DriverPolicy::default()
        };
        let view = VolumeView {
            policy,
            access_modes: vec![mode.into()],
            fs_type: fs_type.into(),
            read_only,
            ..VolumeView::default()
        };
        let decide = |capabilities| {
            let parameters = Parameters {
                request: &request,
                view: &view,
                capabilities,
            };
            (
                parameters.needs_fs_group(),
                parameters.volume_capability().mount.unwrap().volume_mount_group,
            )
        };
        assert_eq!(
            decide(&[]),
            (expected, String::new()),
            "{fs_group:?} {mode} {fs_type}"
        );
        assert_eq!(decide(&[Capability::VolumeMountGroup]), (false, "7".to_owned()));
    }
}

#[test]
fn access_mode_depends_on_the_drivers_capability() {
    for (mode, expected) in [
        (
            "ReadWriteOnce",
            [Mode::SingleNodeWriter, Mode::SingleNodeMultiWriter],
        ),
        (
            "ReadWriteOncePod",
            [Mode::SingleNodeWriter, Mode::SingleNodeSingleWriter],
        ),
        ("ReadOnlyMany", [Mode::MultiNodeReaderOnly; 2]),
        ("ReadWriteMany", [Mode::MultiNodeMultiWriter; 2]),
    ] {
        let view = VolumeView {
            access_modes: vec![mode.into()],
            ..VolumeView::default()
        };
        let found = [&[][..], &[Capability::SingleNodeMultiWriter]].map(|capabilities| {
            let parameters = Parameters {
                request: &request("a"),
                view: &view,
                capabilities,
            };
            parameters.volume_capability().access_mode.unwrap().mode()
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn name_cannot_leave_the_kubelet_directory() {
    let node = Node::start();
    for name in ["", "..", "../a"] {
        assert!(node.submit(request(name)).is_err());
        assert!(
            node.submit(VolumeRequest {
                name: name.into(),
                ..request("a")
            })
            .is_err()
        );
    }
}

#[test]
fn volumes_in_use_are_limited() {
    let mut node = Node::start();
    node.timing.backoff = Timing::default().backoff;
    node.restart(&[]);
    node.state().obstacle = Some("not attached");
    for number in 0..VOLUMES_MAX {
        let mut request = request(&number.to_string());
        request.id.handle = number.to_string();
        node.submit(request).unwrap();
    }
    node.wait("the reservations", |state| state.in_use.len() == VOLUMES_MAX);
    node.submit(request("a")).unwrap();
    node.wait_for_failure("a", "which is the limit");
}

#[test]
fn kubelet_directory_becomes_one_shared_mount() {
    let node = Node::start();
    node.publish(request("a"));
    fs::write(node.target("a").join("data"), "kept").unwrap();
    let root = node.backend.kubelet.path();
    make_shared(root).and_then(|()| make_shared(root)).unwrap();
    let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
    let lines = Vec::from_iter(table.lines().filter(|line| line.contains("kubelet\\040dir rw")));
    assert!(
        matches!(lines[..], [line] if line.contains(" shared:")),
        "{table}"
    );
    assert!(node.target("a").join("data").exists());
    node.release("a");
    node.assert_clean();
}

#[test]
fn shared_volume_is_expanded_once_after_another_node_has_completed_the_claim() {
    let mut node = Node::start();
    node.state().capabilities.push(Capability::ExpandVolume);
    node.state().view.shared_bytes = 1;
    node.publish(request("a"));
    assert!(node.state().expands.is_empty());
    node.restart(&["a"]);
    node.state().view.shared_bytes = 2;
    node.publish(request("a"));
    node.wait("the expansion", |state| !state.expands.is_empty());
    node.publish(request("b"));
    let state = node.state();
    assert_eq!(state.expands[0].capacity_range.unwrap().required_bytes, 2);
    assert_eq!((state.expands.len(), state.expansions.len()), (1, 0));
}
