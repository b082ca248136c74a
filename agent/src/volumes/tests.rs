//! Tests the creation, reporting and removal of volumes.

mod block_device;
mod size_limit;
mod staging;

use std::fs::File;

use proto::v1::{ObjectMeta, PersistentVolumeClaimVolumeSource, Volume};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::removal::{DISK_CHECK_INTERVAL, RETRY_DELAY, execute_removals};
use super::*;
use crate::ledger::Change;
use crate::pod::NodeContext;
use crate::tests::stub_node::StubNode;

const UID: &str = "6d2e1f60-0000-4000-8000-000000000001";

fn volume(made: bool) -> BoundVolume {
    BoundVolume {
        uid: UID.to_owned(),
        made,
        ..BoundVolume::default()
    }
}

fn orders() -> BTreeSet<String> {
    [UID.to_owned()].into()
}

fn data(node: &NodeContext) -> PathBuf {
    node.settings.volumes_dir().join(UID).join(DATA)
}

fn publish(node: &NodeContext, made: bool) -> Result<(), VolumeError> {
    node.volumes.publish(&node.ledger, "me", "shop/db", &volume(made))
}

#[test]
fn missing_volume_is_never_recreated() {
    let stub = StubNode::new();
    let node = &stub.node;
    // The controller has recorded the volume, but this disk does not have it.
    assert!(matches!(publish(node, true), Err(VolumeError::Missing { .. })));
    assert!(!data(node).exists());
    publish(node, false).unwrap();
    let label = fs::read_to_string(data(node).with_file_name("volume.json")).unwrap();
    assert_eq!(label, "{\"claim\":\"shop/db\"}\n");
    fs::write(data(node).join("rows"), "1").unwrap();
    publish(node, false).unwrap();
    publish(node, true).unwrap();
    assert_eq!(fs::read_to_string(data(node).join("rows")).unwrap(), "1");
    // The volume disappears before the controller has recorded it.
    let (there, elsewhere) = (
        node.settings.volumes_dir(),
        node.settings.data_dir.join("elsewhere"),
    );
    fs::rename(there.join(UID), &elsewhere).unwrap();
    assert!(matches!(publish(node, false), Err(VolumeError::Missing { .. })));
    fs::rename(&elsewhere, there.join(UID)).unwrap();
    publish(node, true).unwrap();
    // An incomplete volume counts as missing.
    fs::remove_dir_all(data(node)).unwrap();
    node.ledger.remove_volume_state(UID).unwrap();
    assert!(matches!(publish(node, false), Err(VolumeError::Missing { .. })));
}

#[test]
fn unmounted_disk_blocks_creation_and_defers_removals() {
    let stub = StubNode::new();
    let node = &stub.node;
    publish(node, false).unwrap();
    fs::write(data(node).join("rows"), "1").unwrap();
    // Simulate a disk that was not mounted after a reboot.
    let (there, elsewhere) = (
        node.settings.volumes_dir(),
        node.settings.data_dir.join("elsewhere"),
    );
    fs::rename(&there, &elsewhere).unwrap();
    fs::create_dir(&there).unwrap();
    let other = BoundVolume {
        uid: "another".to_owned(),
        ..BoundVolume::default()
    };
    for volume in [&volume(true), &other] {
        let published = node.volumes.publish(&node.ledger, "me", "shop/db", volume);
        assert!(matches!(published, Err(VolumeError::DiskNotMounted { .. })));
    }
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &orders()),
        Some(DISK_CHECK_INTERVAL)
    );
    assert_eq!(node.volumes.statuses().len(), 1);
    // The controller has withdrawn the order, and then the disk is mounted again.
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        Some(DISK_CHECK_INTERVAL)
    );
    fs::remove_dir(&there).unwrap();
    fs::rename(&elsewhere, &there).unwrap();
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    assert!(!there.join(UID).exists());
    assert_eq!(node.ledger.volume_state(UID).unwrap(), None);
}

#[test]
fn new_disk_is_accepted_once_it_has_the_marker() {
    let stub = StubNode::new();
    let node = &stub.node;
    publish(node, false).unwrap();
    let there = node.settings.volumes_dir();
    fs::remove_dir_all(&there).unwrap();
    fs::create_dir(&there).unwrap();
    fs::write(there.join(DISK_MARKER), "").unwrap();
    assert!(matches!(publish(node, true), Err(VolumeError::Missing { .. })));
    let other = BoundVolume {
        uid: "another".to_owned(),
        ..BoundVolume::default()
    };
    node.volumes
        .publish(&node.ledger, "me", "shop/db", &other)
        .unwrap();
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &orders()),
        None,
        "its data was lost with the old disk"
    );
}

#[test]
fn static_volume_is_neither_created_nor_removed() {
    let stub = StubNode::new();
    let node = &stub.node;
    let path = node.settings.data_dir.join("disk");
    let written = BoundVolume {
        path: path.to_str().unwrap().to_owned(),
        ..volume(false)
    };
    let publish = || node.volumes.publish(&node.ledger, "me", "shop/db", &written);
    assert!(matches!(publish(), Err(VolumeError::NoDirectory { .. })));
    fs::create_dir(&path).unwrap();
    publish().unwrap();
    assert_eq!(execute_removals(&node.volumes, &node.ledger, &orders()), None);
    assert!(path.exists());
}

#[test]
fn interrupted_creation_is_repeated() {
    let stub = StubNode::new();
    let node = &stub.node;
    let new = node
        .settings
        .volumes_dir()
        .join(format!("{CREATING_PREFIX}{UID}"));
    fs::create_dir_all(new.join("half")).unwrap();
    assert_eq!(node.volumes.statuses(), []);
    publish(node, false).unwrap();
    assert!(!new.exists());
    // The volume was renamed into place but is not in the ledger yet.
    node.ledger.remove_volume_state(UID).unwrap();
    publish(node, false).unwrap();
    assert_eq!(node.ledger.volume_state(UID).unwrap(), Some(VolumeState::Created));
}

#[test]
fn incomplete_volume_is_cleaned_up() {
    let stub = StubNode::new();
    let node = &stub.node;
    let new = node
        .settings
        .volumes_dir()
        .join(format!("{CREATING_PREFIX}{UID}"));
    fs::create_dir_all(&new).unwrap();
    fs::write(new.join("image"), "all its room").unwrap();
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    assert!(!new.exists());
}

#[test]
fn failed_removal_does_not_block_other_removals() {
    let stub = StubNode::new();
    let node = &stub.node;
    let left = [CREATING_PREFIX, REMOVING_PREFIX]
        .map(|prefix| node.settings.volumes_dir().join(format!("{prefix}{UID}")));
    for (stays, goes) in [(&left[0], &left[1]), (&left[1], &left[0])] {
        left.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        let file = File::create(stays.join("file")).unwrap();
        let flags = ioctl_getflags(&file).unwrap();
        ioctl_setflags(&file, flags | IFlags::IMMUTABLE).unwrap();
        let again = execute_removals(&node.volumes, &node.ledger, &BTreeSet::new());
        ioctl_setflags(&file, flags).unwrap();
        assert_eq!(
            (again, stays.exists(), goes.exists()),
            (Some(RETRY_DELAY), true, false)
        );
    }
}

#[test]
fn removal_needs_an_order_and_is_reported_until_withdrawn() {
    let stub = StubNode::new();
    let node = &stub.node;
    publish(node, false).unwrap();
    fs::write(data(node).join("rows"), "1").unwrap();
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    let told = |removed| NodeVolume {
        uid: UID.to_owned(),
        removed,
        ..NodeVolume::default()
    };
    assert_eq!(node.volumes.statuses(), [told(false)]);
    assert!(data(node).join("rows").exists());
    assert_eq!(execute_removals(&node.volumes, &node.ledger, &orders()), None);
    assert_eq!(node.volumes.statuses(), [told(true)]);
    assert_eq!(
        list_directory(&node.settings.volumes_dir()).unwrap(),
        [DISK_MARKER]
    );
    // A repeated removal, as after a restart, finds nothing and is also reported.
    let again = VolumeStore::new(&node.settings);
    again.remove(&node.ledger, UID).unwrap();
    assert_eq!(again.statuses(), [told(true)]);
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    assert_eq!(node.volumes.statuses(), []);
}

#[test]
fn interrupted_removal_is_completed() {
    let stub = StubNode::new();
    let node = &stub.node;
    let gone = node
        .settings
        .volumes_dir()
        .join(format!("{REMOVING_PREFIX}{UID}"));
    fs::create_dir_all(gone.join(DATA).join("deep")).unwrap();
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    assert!(!gone.exists());
}

#[test]
fn terminating_pod_blocks_reuse_and_removal() {
    let stub = StubNode::new();
    let node = &stub.node;
    publish(node, false).unwrap();
    let source = PersistentVolumeClaimVolumeSource {
        claim_name: "db".to_owned(),
        volume: Some(volume(true)),
        ..Default::default()
    };
    let other = Pod {
        metadata: Some(ObjectMeta {
            name: "old".to_owned(),
            uid: "other".to_owned(),
            ..Default::default()
        }),
        spec: Some(PodSpec {
            volumes: vec![Volume {
                name: "data".to_owned(),
                source: Some(Source::PersistentVolumeClaim(source)),
            }],
            ..Default::default()
        }),
        ..Default::default()
    };
    let directory = node.settings.monitor_dir("other");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join(LAST_POD_FILE), other.encode_to_vec()).unwrap();
    let commit = |pod: &Pod| {
        let change = Change {
            pods: vec![pod.clone()],
            ..Change::default()
        };
        node.ledger.commit(&change).unwrap();
    };
    // The other pod is not desired; it is left from before a restart.
    assert!(matches!(publish(node, true), Err(VolumeError::InUse { .. })));
    let fenced = node.volumes.fence(UID, 1, || true);
    assert!(matches!(fenced, Err(VolumeError::InUse { .. })));
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &orders()),
        Some(RETRY_DELAY)
    );
    assert!(data(node).exists());
    commit(&other);
    publish(node, true).unwrap();
    let mut going = other.clone();
    going.metadata.as_mut().unwrap().deletion_timestamp = Some(crate::events::now());
    commit(&going);
    assert!(matches!(publish(node, true), Err(VolumeError::InUse { .. })));
    let fenced = node.volumes.fence(UID, 1, || true);
    assert!(matches!(fenced, Err(VolumeError::InUse { .. })));
    fs::remove_dir_all(directory).unwrap();
    publish(node, true).unwrap();
    assert_eq!(execute_removals(&node.volumes, &node.ledger, &orders()), None);
}

#[test]
fn uid_cannot_escape_the_volumes_directory() {
    let stub = StubNode::new();
    for uid in ["", ".", "..", "a/b", "../pods", ".new-x"] {
        let volume = BoundVolume {
            uid: uid.to_owned(),
            ..BoundVolume::default()
        };
        let published = stub
            .node
            .volumes
            .publish(&stub.node.ledger, "me", "shop/db", &volume);
        assert!(matches!(published, Err(VolumeError::Uid { .. })), "{uid}");
        let removed = stub.node.volumes.remove(&stub.node.ledger, uid);
        assert!(matches!(removed, Err(VolumeError::Uid { .. })), "{uid}");
    }
}

#[test]
fn new_volume_is_reported_only_after_it_is_synced() {
    let stub = StubNode::new();
    let node = &stub.node;
    assert!(node.volumes.has_disk(&node.ledger).unwrap());
    // The volume is renamed into place, but the rename is not synced yet.
    let new = node.volumes.create("shop/db", &volume(false)).unwrap();
    node.volumes.rename_into_place(&new, UID).unwrap();
    assert!(data(node).is_dir());
    assert_eq!(node.volumes.statuses(), []);
    publish(node, false).unwrap();
    assert_eq!(node.volumes.statuses()[0].uid, UID);
}

#[test]
fn inherited_volume_is_offered_only_until_it_is_used() {
    let stub = StubNode::new();
    let node = &stub.node;
    let offered = || {
        node.volumes.find_inherited(&node.ledger);
        node.volumes.statuses().remove(0).claim
    };
    node.ledger.enter_cluster("original").unwrap();
    publish(node, false).unwrap();
    assert_eq!(offered(), "");
    node.ledger.enter_cluster("restored").unwrap();
    assert_eq!(offered(), "shop/db");
    publish(node, true).unwrap();
    assert_eq!(offered(), "");
}
