//! A backup detects damage, and neither damage nor the remains of a failure block later jobs.

use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::BlobType;

use super::consistency::wait_until_settled;
use super::*;
use crate::index::{Compaction, Index};
use crate::lock::Mode;
use crate::pack::{BlobKey, PackWriter};

/// The size of a file whose pack is one share of the verification.
const SHARE_BYTES: usize = 60_000;

/// Returns a repository with one snapshot and one data pack for each file.
fn back_up_files(count: usize) -> Fixture {
    let fixture = Fixture::new();
    for number in 0..count {
        fs::write(fixture.volume.join(number.to_string()), random_bytes(SHARE_BYTES)).unwrap();
        fixture.run(create(false)).unwrap();
    }
    fixture
}

fn data_packs(fixture: &Fixture) -> Vec<PathBuf> {
    let mut packs = fixture.files("data");
    packs.retain(|pack| fs::metadata(pack).unwrap().len() > SHARE_BYTES as u64);
    packs.sort();
    packs
}

fn flip_bit(path: &Path) {
    let mut content = fs::read(path).unwrap();
    content[20] ^= 1;
    fs::write(path, content).unwrap();
}

/// Removes one blob from the index and the packs.
fn lose_blob(fixture: &Fixture, key: BlobKey) {
    let repository = fixture.open();
    let (index, mut writer) = (Index::load(&repository).unwrap(), PackWriter::new(&repository));
    let (pack, _) = index.copies(key).next().unwrap();
    writer
        .copy_intact(pack, pack.blobs.iter().filter(|blob| blob.key() != key))
        .unwrap();
    index
        .replace(
            &repository,
            &[pack.id].into(),
            &writer.finish().unwrap(),
            Compaction::Off,
        )
        .unwrap();
    repository
        .backend
        .remove_file(rustic_core::FileType::Pack, &pack.id)
        .unwrap();
}

#[track_caller]
fn assert_backup_repairs(fixture: &Fixture) {
    let snapshots = fixture.files("snapshots");
    let error = fixture.run(create(false)).unwrap_err();
    assert!(
        matches!(error, Error::Repaired { .. }) && error.code() == tonic::Code::Unavailable,
        "{error}"
    );
    assert_eq!(fixture.files("snapshots"), snapshots);
    fixture.run(create(false)).unwrap();
    fixture.run(verify_newest()).unwrap();
    assert_eq!(describe(&fixture.restore()), describe(&fixture.volume));
}

#[test]
fn backup_never_reuses_a_missing_or_damaged_file() {
    let defects: [fn(&Fixture); 4] = [
        |fixture| flip_bit(&data_packs(fixture)[0]),
        |fixture| fs::remove_file(&data_packs(fixture)[0]).unwrap(),
        |fixture| fs::write(&data_packs(fixture)[0], "").unwrap(),
        |fixture| flip_bit(&fixture.files("index")[0]),
    ];
    for damage in defects {
        let fixture = back_up_files(1);
        let id = fixture.run(verify_newest()).unwrap().snapshots.remove(0).id;
        damage(&fixture);
        assert_backup_repairs(&fixture);
        fixture
            .run(Action::Verify(SnapshotQuery { id }))
            .expect("the older snapshot is complete again");
        assert_eq!(fixture.run(keep_last()).unwrap().summary, "");
    }
}

#[test]
fn shares_of_consecutive_backups_cover_all_data() {
    let fixture = back_up_files(3);
    let verified = fixture.run(create(false)).unwrap().verification.unwrap();
    assert!(
        (verified.bytes_total / 4..verified.bytes_total / 2).contains(&verified.bytes_read),
        "{verified:?}"
    );
    for pack in data_packs(&fixture) {
        flip_bit(&pack);
        let error = (0..3).find_map(|_| fixture.run(create(false)).err());
        assert!(matches!(error, Some(Error::Repaired { .. })), "{error:?}");
    }
}

#[test]
fn backup_after_a_failed_verification_reads_all_data() {
    let fixture = back_up_files(3);
    for pack in data_packs(&fixture) {
        flip_bit(&pack);
        assert_fails(fixture.run(verify_newest()), "does not match its ID");
        assert_backup_repairs(&fixture);
    }
    let verified = fixture.run(create(false)).unwrap().verification.unwrap();
    assert!(verified.bytes_read < verified.bytes_total);
}

#[test]
fn lost_tree_of_an_unchanged_directory_is_stored_again() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.volume.join("empty")).unwrap();
    wait_until_settled(&fixture.volume);
    fixture.run(create(false)).unwrap();
    lose_blob(&fixture, (BlobType::Tree, hash(EMPTY_TREE.as_bytes())));
    assert!(
        fixture
            .run(keep_last())
            .unwrap()
            .summary
            .contains("no data was deleted")
    );
    fixture.run(create(true)).unwrap();
    fixture.run(verify_newest()).unwrap();
}

#[test]
fn blob_that_exists_only_with_the_other_type_is_read_and_stored_again() {
    for kind in [BlobType::Tree, BlobType::Data] {
        let (fixture, key) = (Fixture::new(), (kind, hash(EMPTY_TREE.as_bytes())));
        fs::create_dir(fixture.volume.join("empty")).unwrap();
        fs::write(fixture.volume.join("graph.json"), EMPTY_TREE).unwrap();
        fixture.run(create(true)).unwrap();
        lose_blob(&fixture, key);
        fixture.run(verify_newest()).unwrap();
        fixture.run(keep_last()).unwrap();
        assert!(Index::load(&fixture.open()).unwrap().has_blob(key));
    }
}

#[test]
fn damaged_snapshot_file_blocks_no_job_and_keeps_its_data() {
    let fixture = back_up_files(1);
    let file = fixture.files("snapshots").remove(0);
    let (id, content) = (
        file.file_name().unwrap().display().to_string(),
        fs::read(&file).unwrap(),
    );
    fs::write(&file, "").unwrap();
    let list = || fixture.run(Action::List(SnapshotListing::default()));
    assert_fails(list(), &id);
    fs::remove_file(fixture.volume.join("0")).unwrap();
    fixture.run(create(false)).unwrap();
    fixture.run(create(true)).unwrap();
    assert_eq!(list().unwrap().unreadable_snapshots, 1);
    for result in [
        fixture.run(keep_last()),
        list(),
        fixture.restore_into(&fixture.new_dir()),
    ] {
        let result = result.unwrap();
        assert!(
            result.snapshots.len() == 1 && result.summary.contains(&id),
            "{result:?}"
        );
    }
    fs::write(&file, content).unwrap();
    fixture.run(Action::Verify(SnapshotQuery { id })).unwrap();
}

#[test]
fn data_of_a_lost_index_file_is_restored_and_not_pruned() {
    let fixture = back_up_files(1);
    let first = fixture.files("index").remove(0);
    fs::write(fixture.volume.join("new"), "new").unwrap();
    fixture.run(create(false)).unwrap();
    fs::remove_file(first).unwrap();
    assert!(fixture.run(keep_last()).unwrap().summary.contains("missing data"));
    assert_fails(fixture.run(verify_newest()), "the index lacks");
    assert_eq!(describe(&fixture.restore()), describe(&fixture.volume));
}

#[test]
fn prune_keeps_the_intact_copy_of_a_blob() {
    for damaged in 0..2 {
        let fixture = back_up_files(1);
        let repository = fixture.open();
        let (mut index, mut writer) = (Index::load(&repository).unwrap(), PackWriter::new(&repository));
        for pack in &index.packs {
            writer.copy_intact(pack, &pack.blobs).unwrap();
        }
        index.append(&repository, writer.finish().unwrap()).unwrap();
        flip_bit(&data_packs(&fixture)[damaged]);
        fixture.run(keep_last()).unwrap();
        assert_eq!(data_packs(&fixture).len(), 1);
        fixture.run(verify_newest()).unwrap();
    }
}

#[test]
fn remains_of_failed_backups_do_not_fill_the_location() {
    let fixture = Fixture::new();
    let location = Path::new(&fixture.location.directory);
    let test = "remains_of_failed_backups_do_not_fill_the_location";
    let Some(_mount) = Mount::new(test, location, "mount -t tmpfs -o size=256k small $0") else {
        return;
    };
    let rewrite = || fs::write(fixture.volume.join("file"), random_bytes(150_000)).unwrap();
    rewrite();
    fixture.run(create(false)).unwrap();
    // These are the files of a backup that was killed before its last write.
    fs::remove_file(&fixture.files("snapshots")[0]).unwrap();
    rewrite();
    assert_backup_repairs(&fixture);

    // An interrupted write leaves no space even for a lock.
    fs::write(
        fixture.repository_dir().join("data/interrupted.partial"),
        random_bytes(300_000),
    )
    .unwrap_err();
    assert_backup_repairs(&fixture);

    rewrite();
    assert_fails(fixture.run(create(false)), "free space there");
    fixture.run(verify_newest()).unwrap();
}

#[test]
fn lock_of_a_dead_host_blocks_no_backup_or_restore() {
    let fixture = back_up_files(1);
    let mut locks = fixture.open().lock_files().unwrap();
    locks.hostname = "dead".to_owned();
    locks
        .write(Mode::Exclusive, Timestamp::now() + SignedDuration::from_hours(24))
        .unwrap();
    assert_eq!(describe(&fixture.restore()), describe(&fixture.volume));
    assert_eq!(fixture.files("locks").len(), 1);
    fixture.run(create(false)).unwrap();

    flip_bit(
        &fixture
            .repository_dir()
            .join(locks.write(Mode::Shared, Timestamp::now()).unwrap()),
    );
    fixture.run(create(false)).unwrap();
    assert!(fixture.files("locks").is_empty());

    // The holder of a shared lock may be alive and need any blob.
    locks.write(Mode::Shared, Timestamp::now()).unwrap();
    fixture.run(create(false)).unwrap();
    let packs = fixture.files("data");
    let postponed = fixture.run(keep_last()).unwrap();
    assert!(
        postponed.snapshots.is_empty() && postponed.summary.contains("dead"),
        "{postponed:?}"
    );
    assert_eq!(fixture.files("data"), packs);
}

#[test]
fn prune_that_has_missed_a_renewal_of_its_lock_changes_nothing() {
    let fixture = back_up_files(1);
    fs::remove_file(&fixture.files("snapshots")[0]).unwrap();
    let files = || [fixture.files("data"), fixture.files("index")];
    let (repository, before) = (fixture.open(), files());
    let _lock = repository.lock(Mode::Exclusive).unwrap();
    for written in [Timestamp::now() - SignedDuration::from_secs(61), Timestamp::now()] {
        repository.backend.lease.renew(Mode::Exclusive, written);
        assert_fails(crate::prune::prune(&repository), "lost its lock");
    }
    assert_eq!(files(), before);
}

#[test]
fn key_with_a_literal_byte_order_mark_opens_beside_a_damaged_key() {
    let mut fixture = back_up_files(1);
    let (repository, password) = (fixture.open(), "\u{feff}marked");
    flip_bit(&fixture.files("keys")[0]);
    let key = crate::key::create_file(&repository.rustic.key(), password.as_bytes()).unwrap();
    repository
        .backend
        .write_and_read_back(rustic_core::FileType::Key, &key)
        .unwrap();
    (fixture.location.password, fixture.location.password_file) = (password.into(), password.into());
    fixture.run(verify_newest()).unwrap();
}

#[test]
fn prune_whose_lock_was_removed_spares_a_concurrent_backup() {
    let fixture = back_up_files(1);
    let repository = fixture.open();
    let _lock = repository.lock(Mode::Exclusive).unwrap();
    let refresh = || {
        repository
            .lock_files()
            .unwrap()
            .write_successor(Mode::Exclusive, Timestamp::now())
    };
    refresh().unwrap();
    for file in fixture.files("locks") {
        fs::remove_file(file).unwrap();
    }
    fs::write(fixture.volume.join("new"), "new").unwrap();
    let pods = FakePods {
        after_thaw: &|| {
            assert_fails(crate::prune::prune(&repository), "lost its lock");
            assert_fails(refresh(), "lost its lock");
        },
        ..IDLE_PODS
    };
    fixture.run_on(create(false), &fixture.volume, &pods).unwrap();
    assert_eq!(describe(&fixture.restore()), describe(&fixture.volume));
}

#[test]
fn backup_whose_lock_was_removed_saves_no_snapshot() {
    let fixture = Fixture::new();
    let pods = FakePods {
        after_thaw: &|| fs::remove_file(&fixture.files("locks")[0]).unwrap(),
        ..IDLE_PODS
    };
    assert_fails(
        fixture.run_on(create(false), &fixture.volume, &pods),
        "lost its lock",
    );
    assert!(fixture.files("snapshots").is_empty());
}

#[test]
fn retention_rebuilds_a_deleted_index() {
    let fixture = back_up_files(1);
    for file in fixture.files("index") {
        fs::remove_file(file).unwrap();
    }
    assert_eq!(fixture.run(keep_last()).unwrap().summary, "");
    fixture.run(verify_newest()).unwrap();
}
