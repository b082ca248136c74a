//! Damaged and hostile repositories, full disks and unreadable files.

use std::sync::Arc;

use rustic_core::BackupOptions;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile};

use super::*;
use crate::node::{self, VOLUME_PATH};
use crate::source::{Content, Item, Source};

/// Saves a snapshot of arbitrary items.
fn save(fixture: &Fixture, repository: &Repository, items: Vec<Item>) -> Result<Id, Error> {
    let root = Arc::new(File::open(&fixture.volume).unwrap().into());
    let source = Source::new(
        Box::new(items.into_iter().map(Ok)),
        root,
        repository.tracker.clone(),
    );
    let indexed = repository.reopen()?.to_indexed_ids()?;
    let paths = [VOLUME_PATH.into()];
    let saved = indexed.archive(
        &BackupOptions::default(),
        &source,
        SnapshotFile::default(),
        &paths,
    );
    saved.map_err(|error| repository.tracker.fail(error.into()))?;
    repository.backend.publish_snapshot()
}

/// Returns an item whose name in its tree need not match its path.
fn item(path: &str, name: &str, node_type: NodeType) -> Item {
    let meta = Metadata {
        mode: Some(0o755),
        uid: Some(rustix::process::geteuid().as_raw()),
        gid: Some(rustix::process::getegid().as_raw()),
        ..Metadata::default()
    };
    let node = Node::new_node(name.as_ref(), node_type, meta);
    Item {
        path: path.into(),
        node,
        content: Content::ParentSnapshot,
    }
}

#[test]
fn hostile_snapshot_writes_nothing_outside_the_volume() {
    let fixture = Fixture::new();
    let (repository, outside) = (fixture.open(), fixture.new_dir());
    let restore = |items: Vec<Item>| {
        let root = item("", "data", NodeType::Dir);
        save(&fixture, &repository, [root].into_iter().chain(items).collect()).unwrap();
        fixture.restore_into(&fixture.new_dir())
    };
    let link = || item("a", "a", NodeType::from_link(&outside));
    assert_fails(
        restore(vec![link(), item("b", "a/pipe", NodeType::Fifo)]),
        "invalid name \"a/pipe\"",
    );
    let pipe = || item("b/pipe", "pipe", NodeType::Fifo);
    assert_fails(
        restore(vec![item("b", "..", NodeType::Dir), pipe()]),
        "invalid name \"..\"",
    );
    let device = item("c", "c", NodeType::Dev { device: 0x800 });
    let summary = restore(vec![link(), item("b", "a", NodeType::Dir), pipe(), device])
        .unwrap()
        .summary;
    assert!(summary.contains("left out device nodes: 1"), "{summary}");
    assert!(fs::read_dir(&outside).unwrap().next().is_none());

    let deep = (1..=201).map(|depth| item(&vec!["d"; depth].join("/"), "d", NodeType::Dir));
    assert_fails(restore(deep.collect()), "200 directory levels");
}

#[test]
fn deleted_file_is_left_out_and_unreadable_file_fails_the_backup() {
    let fixture = Fixture::new();
    let repository = fixture.open();
    for name in ["deleted", "kept"] {
        fs::write(fixture.volume.join(name), name).unwrap();
    }
    let entries = Reader::new(File::open(&fixture.volume).unwrap().as_fd())
        .unwrap()
        .map(Result::unwrap);
    let items = Vec::from_iter(entries.map(|entry| Item {
        path: entry.path.clone(),
        node: node::from_entry(&entry).unwrap(),
        content: Content::Volume(Box::new(entry)),
    }));
    fs::remove_file(fixture.volume.join("deleted")).unwrap();
    save(&fixture, &repository, items).unwrap();
    assert!(
        describe(&fixture.restore())
            .keys()
            .eq(["", "kept"].map(Path::new))
    );

    let unreadable = Item {
        content: Content::Copy("/".into()),
        ..item("file", "file", NodeType::File)
    };
    assert_fails(
        save(&fixture, &repository, vec![unreadable]),
        "failed to read file",
    );
    assert_eq!(fixture.files("snapshots").len(), 1);
}

#[test]
fn each_defect_of_a_repository_is_named() {
    let mut fixture = Fixture::new();
    let verify =
        |fixture: &Fixture, id: &str| fixture.run(Action::Verify(SnapshotQuery { id: id.to_owned() }));
    assert_fails(verify(&fixture, ""), "there is no backup at shop/db");
    // A creation that was interrupted after its key does not prevent the next one.
    fixture.open();
    fs::remove_file(fixture.repository_dir().join("config")).unwrap();
    fs::write(fixture.volume.join("file"), random_bytes(100_000)).unwrap();
    let id = fixture.run(create(false)).unwrap().snapshots.remove(0).id;
    assert!(
        verify(&fixture, &id[..8])
            .unwrap()
            .summary
            .contains("100000 bytes")
    );
    assert_fails(verify(&fixture, "nonsense"), "does not exist");

    let packs = fixture.files("data").into_iter();
    let pack = packs
        .max_by_key(|pack| fs::metadata(pack).unwrap().len())
        .unwrap();
    let mut content = fs::read(&pack).unwrap();
    content[50_000] ^= 1;
    fs::write(&pack, &content).unwrap();
    assert_fails(verify(&fixture, ""), "the repository is damaged");
    fs::write(&pack, &content[..50_000]).unwrap();
    assert_fails(verify(&fixture, ""), "is truncated");

    fixture.location.password = "wrong".to_owned();
    assert_fails(fixture.run(create(false)), "set RESTIC_PASSWORD");
    let key = br#"{"kdf": "scrypt", "N": 1073741824, "r": 8, "p": 1, "data": "", "salt": ""}"#;
    for (key, cause) in [(&key[..], "scrypt parameters"), (&key[..9], "JSON format")] {
        let path = fixture
            .repository_dir()
            .join("keys")
            .join(hash(key).to_hex().as_str());
        fs::write(&path, key).unwrap();
        assert_fails(verify(&fixture, ""), cause);
        fs::remove_file(path).unwrap();
    }
    fs::remove_file(fixture.repository_dir().join("config")).unwrap();
    assert_fails(fixture.run(create(false)), "config is missing");
    fixture.location.path = "../escape".to_owned();
    assert_fails(fixture.run(create(false)), "not a plain relative path");
    (fixture.location.path, fixture.location.directory) = ("db".to_owned(), "/nonexistent".to_owned());
    assert_fails(fixture.run(create(false)), "create or mount it");
}

#[test]
fn full_disk_fails_a_backup_but_does_not_prevent_a_restore_from_it() {
    let fixture = Fixture::new();
    let location = Path::new(&fixture.location.directory);
    let test = "full_disk_fails_a_backup_but_does_not_prevent_a_restore_from_it";
    let Some(_mount) = Mount::new(test, location, "mount -t tmpfs -o size=1m small $0") else {
        return;
    };
    fs::write(fixture.volume.join("small"), random_bytes(600_000)).unwrap();
    fixture.run(create(false)).unwrap();
    let saved = describe(&fixture.volume);
    fs::write(fixture.volume.join("large"), random_bytes(600_000)).unwrap();
    assert_fails(fixture.run(create(false)), "free space there");
    assert!(
        fixture
            .files("data")
            .iter()
            .all(|path| path.extension().is_none())
    );

    fs::create_dir(location.join("target")).unwrap();
    assert_fails(fixture.restore_into(&location.join("target")), "free space there");
    assert_eq!(describe(&fixture.restore()), saved);
}

#[test]
fn backup_creates_nothing_below_the_mount_point_of_a_missing_disk() {
    let fixture = Fixture::new();
    let location = Path::new(&fixture.location.directory);
    let test = "backup_creates_nothing_below_the_mount_point_of_a_missing_disk";
    let Some(mount) = Mount::new(test, location, "mount -t tmpfs disk $0") else {
        return;
    };
    let back_up = |expected: &str| {
        fixture.run(Action::Create(CreateSnapshot {
            operation_uid: Id::random().to_string(),
            expected_repository_id: expected.to_owned(),
            location_in_use: true,
            ..CreateSnapshot::default()
        }))
    };
    let id = back_up("").unwrap().repository_id;
    back_up(&id).unwrap();

    let directory = crate::store::Directory::open(location).unwrap().0;
    directory.check_same_disk(location).unwrap();
    drop(mount);
    directory.check_same_disk(location).unwrap_err();
    assert_fails(back_up(&id), "is missing at shop/db");
    assert_fails(back_up(""), "none of the earlier backups");
    assert!(fs::read_dir(location).unwrap().next().is_none());

    // A repository on the node's own disk is not reported, and does not substitute for the missing disk.
    assert_eq!(fixture.run(create(false)).unwrap().repository_id, "");
    assert_fails(back_up(&id), "is not the one");
}

#[test]
fn backups_continue_on_rotated_disks() {
    for subdirectory in ["", "backups"] {
        let mut fixture = Fixture::new();
        let mount_point = fixture.new_dir();
        fixture.location.directory = mount_point.join(subdirectory).display().to_string();
        let mount = || {
            Mount::new(
                "backups_continue_on_rotated_disks",
                &mount_point,
                "mount -t tmpfs disk $0",
            )
        };
        let back_up = |expected: &str| {
            fs::create_dir_all(&fixture.location.directory).unwrap();
            let result = fixture.run(Action::Create(CreateSnapshot {
                operation_uid: Id::random().to_string(),
                expected_repository_id: expected.to_owned(),
                location_in_use: !expected.is_empty(),
                ..CreateSnapshot::default()
            }));
            result.map(|result| result.repository_id)
        };
        let Some(_first_disk) = mount() else { return };
        let first = back_up("").unwrap();
        let second_disk = mount().unwrap();
        if !subdirectory.is_empty() {
            assert_fails(back_up(&first), "none of the earlier backups");
            fs::create_dir(mount_point.join("backups/shop")).unwrap();
        }
        let second = back_up(&first).unwrap();
        assert_ne!(first, second);
        drop(second_disk);
        assert_eq!(back_up(&second).unwrap(), first);
        assert_eq!(fixture.files("snapshots").len(), 2);
    }
}

#[test]
fn deleted_repository_is_not_recreated_in_the_same_directory() {
    let mut fixture = Fixture::new();
    let directory = fixture.run(create(false)).unwrap().directory_id;
    if fixture.volume.metadata().unwrap().created().is_err() {
        testkit::skip(
            "deleted_repository_is_not_recreated_in_the_same_directory",
            "needs creation times in tmpfs",
        );
        return;
    }
    let next = Action::Create(CreateSnapshot {
        used_directory_i_ds: vec![directory],
        ..CreateSnapshot::default()
    });
    assert!(!fixture.run(next.clone()).unwrap().is_first_snapshot);
    fs::remove_dir_all(fixture.repository_dir()).unwrap();
    assert_fails(fixture.run(next.clone()), "was deleted from shop/db");
    fixture.location.directory = fixture.new_dir().display().to_string();
    assert!(fixture.run(next).unwrap().is_first_snapshot);
}
