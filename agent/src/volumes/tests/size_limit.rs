//! Tests of image and subvolume volumes against the real kernel.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::process::Command;

use crate::pod::NodeContext;
use crate::tests::stub_node::StubNode;
use crate::volumes::removal::execute_removals;
use crate::volumes::*;
use base::error_chain;
use testkit::skip;

const UID: &str = "6d2e1f60-0000-4000-8000-000000000002";
const MIB: i64 = 1 << 20;
pub(super) const IMAGES_NEED: &str = "needs root, loop devices and mkfs.ext4";
const BTRFS_NEEDS: &str = "needs root, btrfs and its programs";

fn sh(script: &str) -> Option<String> {
    let output = Command::new("sh").args(["-ec", script]).output().ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Moves this thread into a private mount namespace, so that its mounts disappear even if the test fails.
pub(super) fn enter_mount_namespace() -> bool {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).is_ok()
        && sh("mount --make-rprivate /; test -e /dev/loop-control").is_some()
}

fn publish(node: &NodeContext, size: i64, image: bool) -> Result<PathBuf, VolumeError> {
    let volume = BoundVolume {
        uid: UID.to_owned(),
        size,
        image,
        ..BoundVolume::default()
    };
    node.volumes.publish(&node.ledger, "me", "shop/db", &volume)?;
    node.volumes.enforce_size(&volume)?;
    Ok(data_dir(&node.settings.volumes_dir(), &volume))
}

fn write(file: &Path, mib: usize) -> io::Result<()> {
    let mut file = File::create(file)?;
    (0..mib).try_for_each(|_| file.write_all(&vec![1; 1 << 20]))?;
    file.sync_all()
}

fn remove(node: &NodeContext) {
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &[UID.to_owned()].into()),
        None
    );
    assert_eq!(
        list_directory(&node.settings.volumes_dir()).unwrap(),
        [DISK_MARKER]
    );
}

#[test]
fn image_enforces_its_size_and_is_never_attached_twice() {
    if !enter_mount_namespace() || sh("command -v mkfs.ext4").is_none() {
        return skip("an_image_holds_its_size", IMAGES_NEED);
    }
    let stub = StubNode::new();
    let node = &stub.node;
    let refused = publish(node, i64::MAX >> 8, true).unwrap_err();
    assert!(error_chain(&refused).contains("its disk has"), "{refused:?}");
    assert_eq!(
        list_directory(&node.settings.volumes_dir()).unwrap(),
        [DISK_MARKER]
    );

    let data = publish(node, 16 * MIB, true).unwrap();
    assert_eq!(list_directory(&data).unwrap(), [""; 0], "databases want it empty");
    fs::write(data.join("rows"), "1").unwrap();
    assert_eq!(
        write(&data.join("much"), 17).unwrap_err().kind(),
        ErrorKind::StorageFull
    );
    assert!(node.volumes.statuses()[0].held);

    // No pod uses the volume, but a process still has it open.
    let inside = File::open(&data).unwrap();
    node.volumes.measure();
    assert!(node.volumes.statuses()[0].used > 8 * MIB);
    assert!(!data.exists(), "no empty directory may replace the volume");
    publish(node, 16 * MIB, true).unwrap();
    let file = node.settings.volumes_dir().join(UID).join("image");
    let devices = sh(&format!("losetup --associated {}", file.display())).unwrap();
    assert_eq!(devices.lines().count(), 1, "{devices}");
    assert_eq!(fs::read_to_string(data.join("rows")).unwrap(), "1");
    drop(inside);
    remove(node);
}

#[test]
fn an_image_grows_while_it_is_mounted() {
    let may_grow = sh("setpriv --dump | grep -q 'bounding set:.*sys_resource'").is_some();
    if !may_grow || !enter_mount_namespace() || sh("command -v mkfs.ext4").is_none() {
        return skip("an_image_grows", &format!("{IMAGES_NEED}, and CAP_SYS_RESOURCE"));
    }
    let stub = StubNode::new();
    let data = publish(&stub.node, 16 * MIB, true).unwrap();
    publish(&stub.node, 64 * MIB, true).unwrap();
    write(&data.join("much"), 40).unwrap();
    remove(&stub.node);
}

/// A node whose volumes are on a new btrfs file system without quotas.
struct BtrfsNode(StubNode);

impl BtrfsNode {
    fn new() -> Option<Self> {
        let (stub, disk) = (StubNode::new(), tempfile::NamedTempFile::new().unwrap());
        let directory = stub.node.settings.volumes_dir();
        let (file, place) = (disk.path().display(), directory.display());
        let mount = format!(
            "truncate -s 256M {file}; mkfs.btrfs -q {file}; mkdir -p {place}; mount -o loop {file} {place}"
        );
        (enter_mount_namespace() && sh(&mount).is_some()).then(|| Self(stub))
    }
}

impl Drop for BtrfsNode {
    fn drop(&mut self) {
        sh(&format!(
            "umount --lazy {}",
            self.0.node.settings.volumes_dir().display()
        ))
        .unwrap();
    }
}

#[test]
fn shared_btrfs_gets_quotas_only_from_its_administrator() {
    let Some(disk) = BtrfsNode::new() else {
        return skip(
            "shared_btrfs_gets_quotas_only_from_its_administrator",
            BTRFS_NEEDS,
        );
    };
    let (support, part) = (
        QuotaSupport::default(),
        disk.0.node.settings.volumes_dir().join("part"),
    );
    let place = part.display();
    sh(&format!(
        "btrfs subvolume create {place}; mount --bind {place} {place}"
    ))
    .unwrap();
    assert!(!support.enable_limits(&part));
    sh(&format!(
        "btrfs quota enable {place}; btrfs quota rescan -W {place}"
    ))
    .unwrap();
    assert!(support.enable_limits(&part));
}

#[test]
fn oversized_data_stays_writable_until_its_claim_is_large_enough() {
    let Some(disk) = BtrfsNode::new() else {
        return skip(
            "oversized_data_stays_writable_until_its_claim_is_large_enough",
            BTRFS_NEEDS,
        );
    };
    let node = &disk.0.node;
    let unlimited = rpc::v1::StagedVolume {
        uid: UID.to_owned(),
        ..Default::default()
    };
    let staging = node
        .volumes
        .stage(&node.ledger, &unlimited, Resume::No)
        .unwrap()
        .unwrap();
    write(&staging.directory().join("data/moved"), 3).unwrap();
    staging.commit(&node.ledger).unwrap();
    let data = publish(node, 2 * MIB, false).unwrap();
    write(&data.join("more"), 1).unwrap();
    assert!(!node.volumes.statuses()[0].held);
    publish(node, 8 * MIB, false).unwrap();
    assert_eq!(
        write(&data.join("much"), 5).unwrap_err().kind(),
        ErrorKind::QuotaExceeded
    );
}

#[test]
fn dedicated_btrfs_enforces_the_size_without_any_setup() {
    let Some(disk) = BtrfsNode::new() else {
        return skip("dedicated_btrfs_enforces_the_size_without_any_setup", BTRFS_NEEDS);
    };
    let node = &disk.0.node;
    assert!(!node.volumes.has_quotas());
    let data = publish(node, 8 * MIB, false).unwrap();
    assert_eq!(
        write(&data.join("much"), 9).unwrap_err().kind(),
        ErrorKind::QuotaExceeded
    );
    let next_agent = VolumeStore::new(&node.settings);
    next_agent.measure();
    assert!(next_agent.statuses()[0].held);
    publish(node, 32 * MIB, false).unwrap();
    write(&data.join("much"), 16).unwrap();
    // The volume is full and contains a subvolume that a container created.
    sh(&format!(
        "btrfs subvolume create {0}/own; echo > {0}/own/file",
        data.display()
    ))
    .unwrap();
    write(&data.join("more"), 32).unwrap_err();
    remove(node);
}

#[test]
fn staged_image_grows_with_its_claim() {
    let may_resize = sys::cred::capget().is_ok_and(|own| own.effective & quota::SYS_RESOURCE != 0);
    if !may_resize || !enter_mount_namespace() || sh("command -v mkfs.ext4").is_none() {
        return skip("staged_image_grows_with_its_claim", IMAGES_NEED);
    }
    let stub = StubNode::new();
    let node = &stub.node;
    quota::submit_thread_to_quotas().unwrap(); // as in a job
    for (size, fits) in [(16 * MIB, false), (48 * MIB, true)] {
        let volume = rpc::v1::StagedVolume {
            uid: UID.to_owned(),
            size,
            image: true,
            ..Default::default()
        };
        let staging = node.volumes.stage(&node.ledger, &volume, Resume::Yes);
        let file = staging.unwrap().unwrap().directory().join("data/file");
        assert_eq!(write(&file, 20).is_ok(), fits);
    }
    remove(node);
}
