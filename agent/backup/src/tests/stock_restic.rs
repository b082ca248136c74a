//! Each program reads the repositories of the other, and respects its locks.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::process::Stdio;

use rustic_core::ConfigOptions;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustix::fs::{CWD, FileType, XattrFlags};
use testkit::wait_until;

use super::*;
use crate::lock::Mode;

const SPARSE_BYTES: u64 = 3 << 20;

fn fill(root: &Path) {
    fs::create_dir_all(root.join("a/empty")).unwrap();
    fs::write(root.join("a/big"), random_bytes(2_500_000)).unwrap();
    fs::write(root.join(OsStr::from_bytes(b"latin1 \xe9 \"\\\n")), "").unwrap();
    fs::write(root.join("program"), "#!").unwrap();
    fs::hard_link(root.join("program"), root.join("a/link")).unwrap();
    if rustix::process::geteuid().is_root() {
        chown(root.join("program"), Some(999), Some(70_000)).unwrap();
        chown(root, Some(26), Some(26)).unwrap();
    }
    for (path, mode) in [("program", 0o6751), ("a/empty", 0o1777), ("", 0o700)] {
        fs::set_permissions(root.join(path), fs::Permissions::from_mode(mode)).unwrap();
    }
    if rustix::fs::setxattr(root.join("a/big"), "user.binary", b"\0\xff", XattrFlags::empty()).is_err() {
        testkit::skip(
            "extended attributes in backups",
            "tmpfs has none before Linux 6.6",
        );
    }
    symlink("/etc/passwd", root.join("outside")).unwrap();
    rustix::fs::mknodat(CWD, root.join("pipe"), FileType::Fifo, 0o640.into(), 0).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    sparse.set_len(SPARSE_BYTES).unwrap();
    sparse.write_all_at(b"data", 1_000_000).unwrap();
}

#[test]
fn restic_checks_and_restores_a_pruned_repository() {
    if !has_restic("restic_checks_and_restores_a_pruned_repository") {
        return;
    }
    let fixture = Fixture::new();
    fill(&fixture.volume);
    fs::write(fixture.volume.join("expired"), random_bytes(1 << 20)).unwrap();
    let first = fixture.run(create(false)).unwrap();
    fs::remove_file(fixture.volume.join("expired")).unwrap();
    let request = create(true);
    let second = fixture.run(request.clone()).unwrap().snapshots;
    assert!(second[0].bytes_added < 10_000, "{second:?}");
    assert_eq!(
        fixture.run(request).unwrap().snapshots,
        second,
        "a repeated call adds no snapshot"
    );

    fs::write(
        fixture.repository_dir().join("index/interrupted.partial"),
        random_bytes(1 << 20),
    )
    .unwrap();
    assert_eq!(fixture.run(keep_last()).unwrap().snapshots, first.snapshots);
    let files = [fixture.files("data"), fixture.files("index")].concat();
    let bytes: u64 = files.iter().map(|path| fs::metadata(path).unwrap().len()).sum();
    assert!(bytes < 2_600_000, "{bytes} bytes remain");

    succeed(restic(&fixture).args(["check", "--read-data"]));
    let by_restic = fixture.new_dir();
    succeed(
        restic(&fixture)
            .args(["restore", "latest", "--target"])
            .arg(&by_restic),
    );
    assert_eq!(describe(&by_restic.join("data")), describe(&fixture.volume));
    let restored = fixture.restore();
    assert_eq!(describe(&restored), describe(&fixture.volume));
    assert!(fs::metadata(restored.join("sparse")).unwrap().blocks() * 512 < SPARSE_BYTES);
}

#[test]
fn snapshot_by_restic_is_listed_restored_and_deduplicated() {
    if !has_restic("snapshot_by_restic_is_listed_restored_and_deduplicated") {
        return;
    }
    let mut fixture = Fixture::new();
    fill(&fixture.volume);
    succeed(restic(&fixture).arg("init"));
    succeed(restic(&fixture).arg("backup").arg(&fixture.volume));
    assert_eq!(describe(&fixture.restore()), describe(&fixture.volume));
    let added = fixture.run(create(false)).unwrap().snapshots[0].bytes_added;
    assert!(added < 10_000, "{added} bytes were added");

    fixture.location.path.clear();
    let listed = fixture
        .run(Action::List(SnapshotListing { depth: 2 }))
        .unwrap()
        .snapshots;
    let listed = Vec::from_iter(
        listed
            .iter()
            .map(|one| (&*one.path, &*one.consistency, one.tags.join(","))),
    );
    assert_eq!(
        listed,
        [
            ("shop/db", "", String::new()),
            ("shop/db", "Live", "daily".to_owned())
        ]
    );
}

#[test]
fn locks_exclude_restic_and_the_reverse() {
    if !has_restic("locks_exclude_restic_and_the_reverse") {
        return;
    }
    let fixture = Fixture::new();
    let repository = fixture.open();
    let lock = repository.lock(Mode::Exclusive).unwrap();
    let refused = restic(&fixture)
        .arg("backup")
        .arg(&fixture.volume)
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("already locked exclusively"),
        "{refused:?}"
    );
    drop(lock);

    let mut backup = restic(&fixture)
        .args(["backup", "--stdin"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let is_lock = |path: &PathBuf| crate::backend::parse_id(path.to_str().unwrap()).is_some();
    wait_until("restic's lock", || fixture.files("locks").iter().any(is_lock));
    let (pruned, shared) = (fixture.run(keep_last()), repository.lock(Mode::Shared).map(drop));
    backup.kill().unwrap();
    backup.wait().unwrap();
    assert!(
        pruned
            .unwrap()
            .summary
            .contains(&format!("locked by process {}", backup.id()))
    );
    shared.unwrap();

    // Both the lock of the killed restic and an old one are stale.
    let old = Timestamp::now() - SignedDuration::from_mins(31);
    repository
        .lock_files()
        .unwrap()
        .write(Mode::Exclusive, old)
        .unwrap();
    drop(repository.lock(Mode::Exclusive).unwrap());
    assert!(fixture.files("locks").is_empty());
}

#[test]
fn file_with_the_bytes_of_a_tree_survives_backups_and_prunes() {
    if !has_restic("file_with_the_bytes_of_a_tree_survives_backups_and_prunes") {
        return;
    }
    let fixture = Fixture::new();
    // With one pack for each blob, rustic has indexed the file before it reaches the directory.
    let tiny_packs = ConfigOptions::default().set_datapack_size(Some("1".parse().unwrap()));
    fixture.open().rustic.apply_config(&tiny_packs).unwrap();
    fs::write(fixture.volume.join("a"), EMPTY_TREE).unwrap();
    for number in 0..100 {
        fs::write(fixture.volume.join(format!("b{number}")), random_bytes(10)).unwrap();
    }
    fs::create_dir(fixture.volume.join("c")).unwrap();
    fixture.run(create(false)).unwrap();
    succeed(restic(&fixture).arg("check"));

    succeed(restic(&fixture).arg("backup").arg(&fixture.volume));
    assert_eq!(fixture.run(keep_last()).unwrap().summary, "");
    assert_eq!(fixture.files("data").len(), 2, "small packs are merged");
    succeed(restic(&fixture).args(["check", "--read-data"]));
    assert_eq!(describe(&fixture.restore()), describe(&fixture.volume));
}

#[test]
fn snapshot_of_a_relative_path_is_restored_whole() {
    if !has_restic("snapshot_of_a_relative_path_is_restored_whole") {
        return;
    }
    let fixture = Fixture::new();
    fixture.open();
    // The volume repeats its own path, as /data/data does.
    let inner = fixture.volume.join(fixture.volume.strip_prefix("/").unwrap());
    fs::create_dir_all(&inner).unwrap();
    for (host, file) in [("volsync", "inside"), ("other", "../beside")] {
        fs::write(inner.join(file), file).unwrap();
        succeed(
            restic(&fixture)
                .args(["backup", "--host", host, "."])
                .current_dir(&fixture.volume),
        );
        // Such a snapshot lacks the attributes of the root.
        let below_root = |root: &Path| Vec::from_iter(describe(root).into_iter().skip(1));
        assert_eq!(below_root(&fixture.restore()), below_root(&fixture.volume));
    }
    // From another host, the first tree is indistinguishable from a snapshot of the absolute path.
    fs::remove_file(inner.join("../beside")).unwrap();
    succeed(
        restic(&fixture)
            .args(["backup", "."])
            .current_dir(&fixture.volume),
    );
    let summary = fixture.restore_into(&fixture.new_dir()).unwrap().summary;
    assert!(
        summary.ends_with("/volume is the root of the volume"),
        "{summary}"
    );
    let restore = |path: &str| {
        let request = RestoreSnapshot {
            path: path.to_owned(),
            ..RestoreSnapshot::default()
        };
        let target = fixture.new_dir();
        let restored = fixture.run_on(Action::Restore(request), &target, &IDLE_PODS);
        restored.map(|_| describe(&target))
    };
    assert!(restore("/").unwrap().keys().eq(describe(&fixture.volume).keys()));
    assert_eq!(restore("/dev").unwrap(), describe(&fixture.volume.join("dev")));
    assert_fails(restore("/dev/.."), "has no directory");
}

#[test]
fn password_files_mean_the_same_as_in_restic() {
    if !has_restic("password_files_mean_the_same_as_in_restic") {
        return;
    }
    let files: [&[u8]; 5] = [
        b" two\nlines\r\n",
        b"\xef\xbb\xbfmarked\r\n",
        b"\xff\xfea\0\xe4\0\r\0\n\0",
        b"\xfe\xff\0a\0\xe4\n",
        b"\t\x80binary\0\xff\xc2\xa0\n",
    ];
    for content in files {
        let mut fixture = Fixture::new();
        fixture.location.password_file = content.into();
        fixture.open();
        let file = fixture.volume.join("password");
        fs::write(&file, content).unwrap();
        succeed(
            restic(&fixture)
                .env_remove("RESTIC_PASSWORD")
                .args(["--no-lock", "snapshots", "--password-file"])
                .arg(file),
        );
    }
}
