//! A frozen backup has the files of the freeze, whatever changes before and after it.

use std::cell::{Cell, RefCell};
use std::os::unix::fs::FileExt;

use rustix::fs::FallocateFlags;
use testkit::wait_until;

use super::*;
use crate::capture::{Baseline, Capture};

/// Waits until a backup trusts the ctime of every entry.
pub(super) fn wait_until_settled(root: &Path) {
    let root = File::open(root).unwrap();
    wait_until("the files to settle", || {
        let baseline = Baseline::begin(root.as_fd()).unwrap();
        Reader::new(root.as_fd())
            .unwrap()
            .all(|entry| baseline.is_settled(&entry.unwrap()))
    });
}

/// Returns the summary of a backup whose pods change the volume around the freeze.
fn back_up_changing_volume(fixture: &Fixture) -> String {
    let path = |name: &str| fixture.volume.join(name);
    for directory in ["a", "b"] {
        fs::create_dir(path(directory)).unwrap();
    }
    // The first two files usually get the same times, and then differ only in their inodes.
    for name in ["a/same", "b/same", "changed", "deleted", "unchanged"] {
        fs::write(path(name), name).unwrap();
    }
    wait_until_settled(&fixture.volume);
    let at_freeze = RefCell::default();
    let pods = FakePods {
        before_freeze: &|| {
            for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
                fs::rename(path(from), path(to)).unwrap();
            }
            fs::write(path("changed"), "CHANGED").unwrap();
            fs::remove_file(path("deleted")).unwrap();
            File::create(path("hole")).unwrap().set_len(100_000).unwrap();
            at_freeze.replace(describe(&fixture.volume));
        },
        after_thaw: &|| {
            for name in ["changed", "unchanged", "a/same", "late"] {
                fs::write(path(name), "too late").unwrap();
            }
        },
        ..IDLE_PODS
    };
    let result = fixture.run_on(create(true), &fixture.volume, &pods).unwrap();
    assert_eq!(result.snapshots[0].consistency, "Frozen");
    assert_eq!(fixture.files("snapshots").len(), 1);
    assert_eq!(describe(&fixture.restore()), at_freeze.take());
    result.summary
}

#[test]
fn frozen_snapshot_has_the_files_of_the_freeze() {
    let summary = back_up_changing_volume(&Fixture::new());
    assert!(summary.contains("captured: 0 by reflink, 4 by copy"), "{summary}");
}

#[test]
fn changed_files_are_captured_by_reflink_on_xfs() {
    let mut fixture = Fixture::new();
    let (image, disk) = (tempfile::NamedTempFile::new().unwrap(), fixture.new_dir());
    image.as_file().set_len(300 << 20).unwrap();
    let script = format!("mkfs.xfs -q {0} && mount -o loop {0} $0", image.path().display());
    let Some(_mount) = Mount::new("changed_files_are_captured_by_reflink_on_xfs", &disk, &script) else {
        return;
    };
    fixture.volume = disk.join("volume");
    fs::create_dir(&fixture.volume).unwrap();
    let summary = back_up_changing_volume(&fixture);
    assert!(summary.contains("captured: 4 by reflink, 0 by copy"), "{summary}");
}

#[test]
fn fallback_for_older_kernels_creates_a_reflink_or_fails() {
    for has_reflinks in [true, false] {
        let (image, disk) = (
            tempfile::NamedTempFile::new().unwrap(),
            tempfile::tempdir().unwrap(),
        );
        image.as_file().set_len(300 << 20).unwrap();
        let script = format!(
            "mkfs.xfs -q -m reflink={1} {0} && mount -o loop {0} $0",
            image.path().display(),
            u8::from(has_reflinks)
        );
        let Some(_mount) = Mount::new(
            "fallback_for_older_kernels_creates_a_reflink_or_fails",
            disk.path(),
            &script,
        ) else {
            return;
        };
        let [source, target] = ["source", "target"].map(|name| disk.path().join(name));
        let content = vec![7; (150 << 20) + 1]; // the disk has no space for a copy
        fs::write(&source, &content).unwrap();
        let result = crate::capture::reflink_across_mounts(
            &File::open(source).unwrap(),
            &File::create_new(&target).unwrap(),
        );
        assert_eq!(result.is_ok(), has_reflinks, "{result:?}");
        assert!(fs::read(target).unwrap() == if has_reflinks { content } else { Vec::new() });
    }
}

#[test]
fn capture_over_the_time_limit_resumes_the_pods_and_saves_no_snapshot() {
    let (fixture, is_resumed) = (Fixture::new(), Cell::new(false));
    let pods = FakePods {
        after_thaw: &|| is_resumed.set(true),
        freeze_limit: Duration::ZERO,
        ..IDLE_PODS
    };
    let error = fixture.run_on(create(true), &fixture.volume, &pods).unwrap_err();
    assert!(
        error.to_string().contains("bulkhead.io/backup-freeze-limit"),
        "{error}"
    );
    assert!(is_resumed.get());
    assert!(fixture.files("snapshots").is_empty() && fixture.files("locks").is_empty());
}

#[test]
fn only_a_small_capture_may_use_the_reserved_space() {
    for (bytes, reserved_bytes, is_refused) in [
        (1, u64::MAX, false),
        (9 << 20, 1, false),
        (9 << 20, u64::MAX, true),
    ] {
        let fixture = Fixture::new();
        fs::write(fixture.volume.join("table"), vec![1; bytes]).unwrap();
        let root = File::open(&fixture.volume).unwrap();
        let mut baseline = Baseline::begin(root.as_fd()).unwrap();
        baseline.largest_bytes = bytes as u64;
        let scratch = fixture.new_dir();
        let mut capture = Capture::new(&scratch, reserved_bytes, &Tracker::default()).unwrap();
        capture.prepare(root.as_fd(), &baseline).unwrap();
        assert!(!is_refused || fs::read_dir(&scratch).unwrap().next().is_none());
        let error = capture
            .record(root.as_fd(), &baseline, IDLE_PODS.pause().unwrap())
            .err();
        assert_eq!(
            error.map(|it| it.to_string().contains("evict pods")),
            is_refused.then_some(true)
        );
    }
}

#[test]
fn copy_from_before_the_freeze_receives_every_later_change() {
    let changes: [fn(&File); 7] = [
        |_| {},
        |file| file.write_all_at(b"across two blocks", (128 << 10) - 5).unwrap(),
        |file| file.write_all_at(b"in a hole", 450_000).unwrap(),
        |file| file.write_all_at(b"beyond the end", 900_000).unwrap(),
        |file| file.set_len(140_000).unwrap(),
        |file| file.set_len(10).and_then(|()| file.set_len(600_000)).unwrap(),
        |file| {
            rustix::fs::fallocate(
                file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                0,
                270_000,
            )
            .unwrap()
        },
    ];
    for change in changes {
        let fixture = Fixture::new();
        let (path, scratch) = (fixture.volume.join("table"), fixture.new_dir());
        let (file, content) = (File::create(&path).unwrap(), random_bytes(300_000));
        file.write_all_at(&content, 0).unwrap();
        file.set_len(600_000).unwrap();
        let root = File::open(&fixture.volume).unwrap();
        let mut baseline = Baseline::begin(root.as_fd()).unwrap();
        baseline.largest_bytes = 600_000;
        let mut capture = Capture::new(&scratch, 0, &Tracker::default()).unwrap();
        let is_equal = || fs::read(scratch.join("0")).unwrap() == fs::read(&path).unwrap();
        capture.prepare(root.as_fd(), &baseline).unwrap();
        assert!(is_equal());
        change(&file);
        capture
            .record(root.as_fd(), &baseline, IDLE_PODS.pause().unwrap())
            .unwrap();
        assert!(is_equal());
        assert_eq!((capture.files_compared, capture.files_copied), (1, 0));
    }
}

#[test]
fn busy_large_file_is_restored_as_it_was_during_the_freeze() {
    let (fixture, at_freeze) = (Fixture::new(), RefCell::default());
    fixture.open();
    let file = File::create(fixture.volume.join("table")).unwrap();
    let write = |length| file.write_all_at(&random_bytes(length), 0).unwrap();
    let pods = FakePods {
        before_freeze: &|| {
            write(4096);
            fs::write(fixture.volume.join("journal"), "small").unwrap();
            at_freeze.replace(describe(&fixture.volume));
        },
        after_thaw: &|| write(300_000),
        ..IDLE_PODS
    };
    // On a slow machine, the file can settle before the backup lists it.
    wait_until("a backup to find the file busy", || {
        write(300_000);
        let result = fixture.run_on(create(true), &fixture.volume, &pods).unwrap();
        assert_eq!(describe(&fixture.restore()), at_freeze.take());
        result
            .summary
            .ends_with("captured: 0 by reflink, 1 by copy, 1 by comparison")
    });
}
