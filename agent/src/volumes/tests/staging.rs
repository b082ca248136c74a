//! Tests staged volumes, jobs and fences.

use rpc::v1::StagedVolume;

use super::*;

fn stage(node: &NodeContext, resume: Resume) -> Result<Option<Staging>, VolumeError> {
    let volume = StagedVolume {
        uid: UID.to_owned(),
        claim: "shop/db".to_owned(),
        ..StagedVolume::default()
    };
    node.volumes.stage(&node.ledger, &volume, resume)
}

fn stage_rows(node: &NodeContext, resume: Resume) -> Staging {
    let staging = stage(node, resume).unwrap().unwrap();
    fs::write(staging.directory().join("data/rows"), "1").unwrap();
    staging
}

fn entries(node: &NodeContext) -> Vec<String> {
    list_directory(&node.settings.volumes_dir()).unwrap()
}

#[test]
fn staged_volume_is_unavailable_until_its_commit() {
    let stub = StubNode::new();
    let node = &stub.node;
    drop(stage_rows(node, Resume::Yes));
    assert!(matches!(publish(node, true), Err(VolumeError::Missing { .. })));
    assert_eq!(node.volumes.statuses(), []);
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    stage(node, Resume::Yes)
        .unwrap()
        .unwrap()
        .commit(&node.ledger)
        .unwrap();
    publish(node, true).unwrap();
    // A late call leaves the committed volume alone.
    assert!(stage(node, Resume::No).unwrap().is_none());
    assert_eq!(fs::read_to_string(data(node).join("rows")).unwrap(), "1");
}

#[test]
fn incomplete_and_abandoned_volumes_are_deleted() {
    let stub = StubNode::new();
    let node = &stub.node;
    drop(stage_rows(node, Resume::No));
    assert_eq!(entries(node), [DISK_MARKER]);
    let directory = stage_rows(node, Resume::Yes).directory().to_owned();
    File::open(directory)
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();
    fs::create_dir(node.settings.volumes_dir().join(".scratch-1")).unwrap();
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    assert_eq!(entries(node), [DISK_MARKER]);
}

#[test]
fn removal_order_cancels_the_job_and_deletes_its_volume() {
    let stub = StubNode::new();
    let node = &stub.node;
    let staging = stage_rows(node, Resume::Yes);
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &orders()),
        Some(RETRY_DELAY)
    );
    assert!(matches!(staging.commit(&node.ledger), Err(VolumeError::Busy)));
    assert_eq!(execute_removals(&node.volumes, &node.ledger, &orders()), None);
    assert!(matches!(stage(node, Resume::Yes), Err(VolumeError::Removed)));
    // A call can also arrive after the order is withdrawn.
    assert_eq!(
        execute_removals(&node.volumes, &node.ledger, &BTreeSet::new()),
        None
    );
    assert!(matches!(stage(node, Resume::Yes), Err(VolumeError::Removed)));
    assert_eq!(entries(node), [DISK_MARKER]);
}

#[test]
fn fence_refuses_evicted_pods_also_after_a_restart() {
    let stub = StubNode::new();
    let node = &stub.node;
    publish(node, false).unwrap();
    node.volumes.fence(UID, 20, || false).unwrap();
    node.volumes.fence(UID, 10, || false).unwrap();
    let restarted = VolumeStore::new(&node.settings);
    let admits = |version: u64| {
        let mut pod = Pod::default();
        pod.metadata.get_or_insert_default().resource_version = version.to_string();
        restarted.check_fence(&node.ledger, UID, &pod).is_ok()
    };
    assert_eq!([15, 20, 21].map(admits), [false, false, true]);
    node.ledger.set_volume_state(UID, VolumeState::Inherited).unwrap();
    assert!(admits(1), "the revisions of a restored cluster may be lower");
}
