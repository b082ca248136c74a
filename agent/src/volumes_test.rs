//! Tests the creation, reporting and removal of volumes.

use proto::v1::{ObjectMeta, PersistentVolumeClaimVolumeSource, Volume};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::*;
use crate::ledger::Change;
use crate::node_test::Light;
use crate::pod::NodeContext;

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
fn what_was_there_once_is_never_made_anew() {
    let light = Light::new();
    let node = &light.node;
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
    node.ledger.forget_volume(UID).unwrap();
    assert!(matches!(publish(node, false), Err(VolumeError::Missing { .. })));
}

#[test]
fn while_their_disk_is_away_nothing_is_made_in_its_place_and_orders_are_kept() {
    let light = Light::new();
    let node = &light.node;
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
        assert!(matches!(published, Err(VolumeError::Away { .. })));
    }
    assert_eq!(carry_out(&node.volumes, &node.ledger, &orders()), Some(LOOK));
    assert_eq!(node.volumes.told().len(), 1);
    // The controller has withdrawn the order, and then the disk is mounted again.
    assert_eq!(
        carry_out(&node.volumes, &node.ledger, &BTreeSet::new()),
        Some(LOOK)
    );
    fs::remove_dir(&there).unwrap();
    fs::rename(&elsewhere, &there).unwrap();
    assert_eq!(carry_out(&node.volumes, &node.ledger, &BTreeSet::new()), None);
    assert!(!there.join(UID).exists());
    assert_eq!(node.ledger.volume(UID).unwrap(), None);
}

#[test]
fn a_new_disk_is_taken_when_somebody_says_so() {
    let light = Light::new();
    let node = &light.node;
    publish(node, false).unwrap();
    let there = node.settings.volumes_dir();
    fs::remove_dir_all(&there).unwrap();
    fs::create_dir(&there).unwrap();
    fs::write(there.join(DISK), "").unwrap();
    assert!(matches!(publish(node, true), Err(VolumeError::Missing { .. })));
    let other = BoundVolume {
        uid: "another".to_owned(),
        ..BoundVolume::default()
    };
    node.volumes
        .publish(&node.ledger, "me", "shop/db", &other)
        .unwrap();
    assert_eq!(
        carry_out(&node.volumes, &node.ledger, &orders()),
        None,
        "its data was lost with the old disk"
    );
}

#[test]
fn a_directory_that_others_have_made_is_neither_made_nor_removed() {
    let light = Light::new();
    let node = &light.node;
    let path = node.settings.data_dir.join("disk");
    let written = BoundVolume {
        path: path.to_str().unwrap().to_owned(),
        ..volume(false)
    };
    let publish = || node.volumes.publish(&node.ledger, "me", "shop/db", &written);
    assert!(matches!(publish(), Err(VolumeError::NoDirectory { .. })));
    fs::create_dir(&path).unwrap();
    publish().unwrap();
    assert_eq!(carry_out(&node.volumes, &node.ledger, &orders()), None);
    assert!(path.exists());
}

#[test]
fn an_agent_that_was_killed_while_it_made_one_begins_again() {
    let light = Light::new();
    let node = &light.node;
    let new = node.settings.volumes_dir().join(format!("{NEW}{UID}"));
    fs::create_dir_all(new.join("half")).unwrap();
    assert_eq!(node.volumes.told(), []);
    publish(node, false).unwrap();
    assert!(!new.exists());
    // The volume was renamed into place but is not in the ledger yet.
    node.ledger.forget_volume(UID).unwrap();
    publish(node, false).unwrap();
    assert_eq!(node.ledger.volume(UID).unwrap(), Some(VolumeNote::Made));
}

#[test]
fn what_was_half_made_goes_though_nobody_asks_for_it_again() {
    let light = Light::new();
    let node = &light.node;
    let new = node.settings.volumes_dir().join(format!("{NEW}{UID}"));
    fs::create_dir_all(&new).unwrap();
    fs::write(new.join("image"), "all its room").unwrap();
    assert_eq!(carry_out(&node.volumes, &node.ledger, &BTreeSet::new()), None);
    assert!(!new.exists());
}

#[test]
fn what_can_not_be_removed_keeps_nothing_else() {
    let light = Light::new();
    let node = &light.node;
    let left = [NEW, GONE].map(|prefix| node.settings.volumes_dir().join(format!("{prefix}{UID}")));
    for (stays, goes) in [(&left[0], &left[1]), (&left[1], &left[0])] {
        left.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        let file = File::create(stays.join("file")).unwrap();
        let flags = ioctl_getflags(&file).unwrap();
        ioctl_setflags(&file, flags | IFlags::IMMUTABLE).unwrap();
        let again = carry_out(&node.volumes, &node.ledger, &BTreeSet::new());
        ioctl_setflags(&file, flags).unwrap();
        assert_eq!((again, stays.exists(), goes.exists()), (Some(AGAIN), true, false));
    }
}

#[test]
fn only_an_order_removes_a_volume_and_it_is_told_until_the_order_goes() {
    let light = Light::new();
    let node = &light.node;
    publish(node, false).unwrap();
    fs::write(data(node).join("rows"), "1").unwrap();
    assert_eq!(carry_out(&node.volumes, &node.ledger, &BTreeSet::new()), None);
    let told = |removed| NodeVolume {
        uid: UID.to_owned(),
        removed,
        ..NodeVolume::default()
    };
    assert_eq!(node.volumes.told(), [told(false)]);
    assert!(data(node).join("rows").exists());
    assert_eq!(carry_out(&node.volumes, &node.ledger, &orders()), None);
    assert_eq!(node.volumes.told(), [told(true)]);
    assert_eq!(names(&node.settings.volumes_dir()).unwrap(), [DISK]);
    // A repeated removal, as after a restart, finds nothing and is also reported.
    let again = Volumes::new(&node.settings);
    again.remove(&node.ledger, UID).unwrap();
    assert_eq!(again.told(), [told(true)]);
    assert_eq!(carry_out(&node.volumes, &node.ledger, &BTreeSet::new()), None);
    assert_eq!(node.volumes.told(), []);
}

#[test]
fn what_an_agent_had_begun_to_remove_is_removed_by_the_next() {
    let light = Light::new();
    let node = &light.node;
    let gone = node.settings.volumes_dir().join(format!("{GONE}{UID}"));
    fs::create_dir_all(gone.join(DATA).join("deep")).unwrap();
    assert_eq!(carry_out(&node.volumes, &node.ledger, &BTreeSet::new()), None);
    assert!(!gone.exists());
}

#[test]
fn a_pod_that_is_to_go_lets_go_first() {
    let light = Light::new();
    let node = &light.node;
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
    fs::write(directory.join(SEEN), other.encode_to_vec()).unwrap();
    let commit = |pod: &Pod| {
        let change = Change {
            pods: vec![pod.clone()],
            ..Change::default()
        };
        node.ledger.commit(&change).unwrap();
    };
    // The other pod is not desired; it is left from before a restart.
    assert!(matches!(publish(node, true), Err(VolumeError::Held { .. })));
    assert_eq!(carry_out(&node.volumes, &node.ledger, &orders()), Some(AGAIN));
    assert!(data(node).exists());
    commit(&other);
    publish(node, true).unwrap();
    let mut going = other.clone();
    going.metadata.as_mut().unwrap().deletion_timestamp = Some(crate::events::now());
    commit(&going);
    assert!(matches!(publish(node, true), Err(VolumeError::Held { .. })));
    fs::remove_dir_all(directory).unwrap();
    publish(node, true).unwrap();
    assert_eq!(carry_out(&node.volumes, &node.ledger, &orders()), None);
}

#[test]
fn no_uid_leads_out_of_the_directory() {
    let light = Light::new();
    for uid in ["", ".", "..", "a/b", "../pods", ".new-x"] {
        let volume = BoundVolume {
            uid: uid.to_owned(),
            ..BoundVolume::default()
        };
        let published = light
            .node
            .volumes
            .publish(&light.node.ledger, "me", "shop/db", &volume);
        assert!(matches!(published, Err(VolumeError::Uid { .. })), "{uid}");
        let removed = light.node.volumes.remove(&light.node.ledger, uid);
        assert!(matches!(removed, Err(VolumeError::Uid { .. })), "{uid}");
    }
}

#[test]
fn the_cluster_hears_of_a_new_volume_only_once_a_power_cut_would_leave_it() {
    let light = Light::new();
    let node = &light.node;
    assert!(node.volumes.has_disk(&node.ledger).unwrap());
    // The volume is renamed into place, but the rename is not synced yet.
    node.volumes.make("shop/db", &volume(false)).unwrap();
    assert!(data(node).is_dir());
    assert_eq!(node.volumes.told(), []);
    publish(node, false).unwrap();
    assert_eq!(node.volumes.told()[0].uid, UID);
}

#[test]
fn a_volume_is_offered_for_reattachment_only_until_the_new_cluster_has_used_it() {
    let light = Light::new();
    let node = &light.node;
    let offered = || {
        node.volumes.find_inherited(&node.ledger);
        node.volumes.told().remove(0).claim
    };
    node.ledger.enter_cluster("original").unwrap();
    publish(node, false).unwrap();
    assert_eq!(offered(), "");
    node.ledger.enter_cluster("restored").unwrap();
    assert_eq!(offered(), "shop/db");
    publish(node, true).unwrap();
    assert_eq!(offered(), "");
}
