//! Random sequences of writes, backups, prunes, crashes and restores, by Bulkhead and by stock restic. Every retained snapshot must read back
//! equal in both programs.
//!
//! A seed determines the steps and the files, but not the IDs of packs or the timing of rustic's threads. `BULKHEAD_BACKUP_SEEDS` sets the
//! number of seeds, and `BULKHEAD_SEED` selects one.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};

use rustic_core::repofile::BlobType;

use super::*;
use crate::index::Index;
use crate::snapshots;

const STEPS: usize = 20;
/// Few names, so that entries often replace each other.
const NAMES: [&[u8]; 7] = [
    b"a",
    b"a.b",
    b"data",
    b"z",
    b"\xc3\xa4 \xff",
    b"\"q\"\n",
    b"\\x41",
];

/// A repository, and the expected content of each of its snapshots.
struct Model {
    fixture: Fixture,
    seed: u64,
    draws: u64,
    snapshots: BTreeMap<String, Snapshot>,
}

struct Snapshot {
    /// The path of the volume in the snapshot.
    root: PathBuf,
    files: BTreeMap<PathBuf, String>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let fixture = Fixture::new();
        fixture.open();
        Self {
            fixture,
            seed,
            draws: 0,
            snapshots: BTreeMap::new(),
        }
    }

    fn draw(&mut self, bound: usize) -> usize {
        self.draws += 1;
        hash([self.seed, self.draws].map(u64::to_le_bytes).as_flattened()).as_u32() as usize % bound
    }

    fn step(&mut self) {
        (0..4).for_each(|_| self.change_entry());
        let (choice, crash) = (self.draw(10), Some(self.draw(16)).filter(|changes| *changes < 8));
        println!(
            "seed {}: step of type {choice}, crash after {crash:?} changes",
            self.seed
        );
        match choice {
            0..=3 => self.back_up(choice < 2, crash),
            4..=6 => drop(self.prune(crash)),
            7 => {
                succeed(
                    restic(&self.fixture)
                        .args(["backup", "--force"])
                        .arg(&self.fixture.volume),
                );
                self.record(self.fixture.volume.strip_prefix("/").unwrap().to_owned());
            }
            8 => succeed(restic(&self.fixture).args(["prune", "--max-unused", "0"])),
            _ => {
                if !self.snapshots.is_empty() {
                    self.fixture.volume = self.fixture.restore();
                }
            }
        }
        self.check();
    }

    fn change_entry(&mut self) {
        let mut path = self.fixture.volume.clone();
        let is_directory = |path: &Path| path.symlink_metadata().is_ok_and(|status| status.is_dir());
        loop {
            path.push(OsStr::from_bytes(NAMES[self.draw(NAMES.len())]));
            if !is_directory(&path) || self.draw(8) == 0 {
                break;
            }
        }
        if is_directory(&path) {
            fs::remove_dir_all(&path).unwrap();
        } else if path.symlink_metadata().is_ok() {
            fs::remove_file(&path).unwrap();
        }
        let sibling = path.with_file_name(OsStr::from_bytes(NAMES[self.draw(NAMES.len())]));
        match self.draw(12) {
            0..=2 => fs::create_dir(path).unwrap(),
            3 => fs::write(path, EMPTY_TREE).unwrap(),
            4 => fs::write(path, self.newest_tree()).unwrap(),
            5 => symlink("../missing", path).unwrap(),
            6 if sibling.is_file() => fs::hard_link(sibling, path).unwrap(),
            7 if sibling.exists() => fs::rename(sibling, path).unwrap(),
            8 => File::create(path)
                .unwrap()
                .write_all_at(b"two chunks", (1 << 20) - 3)
                .unwrap(),
            9 | 10 => {
                let content = Vec::from_iter((0..self.draw(4) * 700).map(|_| self.draw(256) as u8));
                fs::write(&path, content).unwrap();
                fs::set_permissions(path, fs::Permissions::from_mode(0o600 | self.draw(0o100) as u32))
                    .unwrap();
            }
            _ => {}
        }
    }

    /// Returns the bytes of the top tree of the newest snapshot.
    fn newest_tree(&self) -> Vec<u8> {
        let repository = self.fixture.open();
        let Some(snapshot) = snapshots::read_all(&repository).unwrap().intact.pop() else {
            return Vec::new();
        };
        let index = Index::load(&repository).unwrap();
        index
            .read(&repository, (BlobType::Tree, *snapshot.tree))
            .unwrap()
            .plain
            .into()
    }

    /// Runs a job that stops after `crash` changes of the repository. Returns `None` if it has stopped.
    fn run(&self, action: Action, crash: Option<usize>) -> Option<BackupJobResult> {
        let tracker = Tracker::default();
        *tracker.changes_left.lock().unwrap() = crash;
        match self
            .fixture
            .run_tracked(action, &self.fixture.volume, &IDLE_PODS, &tracker)
        {
            Err(Error::Cancelled) => None,
            result => Some(result.unwrap()),
        }
    }

    fn back_up(&mut self, freeze: bool, crash: Option<usize>) {
        if self.run(create(freeze), crash).is_some() {
            self.record("data".into());
        }
    }

    fn prune(&mut self, crash: Option<usize>) -> Option<BackupJobResult> {
        let newest = snapshots::read_all(&self.fixture.open()).unwrap().intact.pop();
        let newest = newest.map(|snapshot| snapshot.id.to_hex().as_str().to_owned());
        let result = self.run(keep_last(), crash);
        let stored = self.stored_ids();
        // restic's snapshots lack the tag of the retention.
        self.snapshots.retain(|id, snapshot| {
            stored.contains(id) || newest.as_ref() == Some(id) || snapshot.root != Path::new("data")
        });
        result.inspect(|result| assert_eq!(result.summary, ""))
    }

    fn record(&mut self, root: PathBuf) {
        let id = self
            .stored_ids()
            .into_iter()
            .find(|id| !self.snapshots.contains_key(id));
        let files = describe(&self.fixture.volume);
        self.snapshots.insert(id.unwrap(), Snapshot { root, files });
    }

    fn stored_ids(&self) -> Vec<String> {
        let files = self.fixture.files("snapshots");
        files
            .iter()
            .map(|file| file.file_name().unwrap().display().to_string())
            .collect()
    }

    fn check(&self) {
        assert_eq!(self.stored_ids().len(), self.snapshots.len());
        for (id, snapshot) in &self.snapshots {
            let request = RestoreSnapshot {
                snapshot: Some(SnapshotQuery { id: id.clone() }),
                ..RestoreSnapshot::default()
            };
            let target = self.fixture.new_dir();
            self.fixture
                .run_on(Action::Restore(request), &target, &IDLE_PODS)
                .unwrap();
            assert_eq!(describe(&target), snapshot.files);
        }
        // A restore tolerates an incomplete index, but restic does not.
        let repository = self.fixture.open();
        let (index, mut usage) = (Index::load(&repository).unwrap(), crate::usage::Usage::default());
        for snapshot in snapshots::read_all(&repository).unwrap().intact {
            usage.add(&repository, &index, &snapshot).unwrap();
        }
        assert!(usage.blobs.iter().all(|key| index.has_blob(*key)));
        let stored = repository.list_packs().unwrap();
        index
            .packs
            .iter()
            .try_for_each(|pack| pack.check_size(&stored))
            .unwrap();
    }

    fn check_with_restic(&self) {
        succeed(restic(&self.fixture).args(["--no-lock", "check", "--read-data"]));
        for (id, snapshot) in &self.snapshots {
            let target = self.fixture.new_dir();
            succeed(
                restic(&self.fixture)
                    .args(["--no-lock", "restore", id, "--target"])
                    .arg(&target),
            );
            assert_eq!(describe(&target.join(&snapshot.root)), snapshot.files);
        }
    }
}

#[test]
fn retained_snapshots_read_back_equal_after_random_jobs_and_crashes() {
    if !has_restic("retained_snapshots_read_back_equal_after_random_jobs_and_crashes") {
        return;
    }
    let setting = |name| {
        std::env::var(name)
            .ok()
            .map(|value| value.parse::<u64>().unwrap())
    };
    let all = 0..setting("BULKHEAD_BACKUP_SEEDS").unwrap_or(2);
    for seed in setting("BULKHEAD_SEED").map_or(all, |seed| seed..seed + 1) {
        let mut model = Model::new(seed);
        (0..STEPS).for_each(|_| model.step());
        model.check_with_restic();
    }
}

#[test]
fn prune_survives_a_crash_at_every_change() {
    for changes in 0.. {
        let mut model = Model::new(0);
        fs::write(model.fixture.volume.join("kept"), EMPTY_TREE).unwrap();
        fs::create_dir(model.fixture.volume.join("empty")).unwrap();
        for _ in 0..2 {
            fs::write(model.fixture.volume.join("changed"), random_bytes(10_000)).unwrap();
            model.back_up(false, None);
        }
        let result = model.prune(Some(changes));
        model.check();
        model.prune(None).unwrap();
        model.check();
        let bytes: u64 = model.fixture.open().list_packs().unwrap().values().sum();
        assert!(
            bytes < 15_000,
            "{bytes} bytes remain after a crash at change {changes}"
        );
        if result.is_some() {
            assert!(changes > 5, "the prune has repacked nothing");
            return;
        }
    }
}
