//! Runs whole jobs on directories, with stock restic as the counterpart.

mod consistency;
mod faults;
mod model;
mod recovery;
mod stock_restic;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use agent_transfer::tree::{Kind, Reader};
use rpc::v1::backup_job::Action;
use rpc::v1::{
    BackupJob, BackupJobResult, CreateSnapshot, ForgetSnapshots, ResticRepository, RestoreSnapshot,
    SnapshotListing, SnapshotQuery,
};
use rustic_core::Id;
use tempfile::TempDir;

use crate::backend::hash;
use crate::create::{Pause, Pods};
use crate::error::Error;
use crate::password::Password;
use crate::protocol::Start;
use crate::repository::Repository;
use crate::store::{Medium, Store};
use crate::tracker::Tracker;

const PASSWORD: &str = "correct horse";
/// The content of a file that has the same ID as an empty directory.
const EMPTY_TREE: &str = "{\"nodes\":[]}\n";

/// A volume and a location. They are in memory, because a backup syncs the volume's whole file system.
struct Fixture {
    directory: TempDir,
    volume: PathBuf,
    location: ResticRepository,
}

/// Pods that change files right before they are frozen and right after they are thawed.
struct FakePods<'a> {
    before_freeze: &'a dyn Fn(),
    after_thaw: &'a dyn Fn(),
    freeze_limit: Duration,
}

const IDLE_PODS: FakePods<'static> = FakePods {
    before_freeze: &|| {},
    after_thaw: &|| {},
    freeze_limit: Duration::from_secs(600),
};

/// A mounted file system, until it is dropped.
struct Mount(PathBuf);

impl Pods for FakePods<'_> {
    fn pause(&self) -> Result<Pause, Error> {
        (self.before_freeze)();
        Ok(Pause {
            started: Instant::now(),
            freeze_limit: self.freeze_limit,
            has_hooks: false,
        })
    }

    fn resume(&self) -> Result<Duration, Error> {
        (self.after_thaw)();
        Ok(Duration::ZERO)
    }
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let [volume, location] = ["volume", "location"].map(|name| directory.path().join(name));
        fs::create_dir(&volume).unwrap();
        fs::create_dir(&location).unwrap();
        let location = ResticRepository {
            directory: location.display().to_string(),
            path: "shop/db".to_owned(),
            password: PASSWORD.to_owned(),
            ..ResticRepository::default()
        };
        Self {
            directory,
            volume,
            location,
        }
    }

    fn repository_dir(&self) -> PathBuf {
        Path::new(&self.location.directory).join(&self.location.path)
    }

    fn new_dir(&self) -> PathBuf {
        tempfile::tempdir_in(&self.directory).unwrap().keep()
    }

    fn open(&self) -> Repository {
        Repository::open_or_create(
            &Store::open(&self.location, None).unwrap(),
            &Password::new(&self.location).unwrap(),
            &CreateSnapshot::default(),
            Medium::NodeDisk,
            &Tracker::default(),
        )
        .unwrap()
    }

    fn run_on(&self, action: Action, volume: &Path, pods: &dyn Pods) -> Result<BackupJobResult, Error> {
        self.run_tracked(action, volume, pods, &Tracker::default())
    }

    fn run_tracked(
        &self,
        action: Action,
        volume: &Path,
        pods: &dyn Pods,
        tracker: &Tracker,
    ) -> Result<BackupJobResult, Error> {
        let scratch = tempfile::tempdir_in(self.volume.parent().unwrap()).unwrap();
        let start = Start {
            job: Some(BackupJob {
                repository: Some(self.location.clone()),
                action: Some(action),
                published: None,
            }),
            volume: volume.display().to_string(),
            scratch: scratch.path().display().to_string(),
            reserved_bytes: 0,
        };
        crate::job::execute(&start, None, pods, tracker)
    }

    fn run(&self, action: Action) -> Result<BackupJobResult, Error> {
        self.run_on(action, &self.volume, &IDLE_PODS)
    }

    fn restore_into(&self, target: &Path) -> Result<BackupJobResult, Error> {
        self.run_on(Action::Restore(RestoreSnapshot::default()), target, &IDLE_PODS)
    }

    /// Returns a directory with the newest snapshot.
    fn restore(&self) -> PathBuf {
        let target = self.new_dir();
        self.restore_into(&target).unwrap();
        target
    }

    /// Returns the files in a directory of the repository.
    fn files(&self, directory: &str) -> Vec<PathBuf> {
        let files = Store::open(&self.location, None)
            .unwrap()
            .list(directory)
            .unwrap()
            .into_iter();
        files.map(|(name, _)| self.repository_dir().join(name)).collect()
    }
}

impl Mount {
    /// Returns `None`, and records the test as skipped, if the shell command cannot mount a file system at `$0`.
    fn new(test: &str, directory: &Path, script: &str) -> Option<Self> {
        let output = Command::new("sh")
            .args(["-c", script])
            .arg(directory)
            .output()
            .unwrap();
        if !output.status.success() {
            testkit::skip(
                test,
                String::from_utf8_lossy(&output.stderr)
                    .lines()
                    .next()
                    .unwrap_or_default(),
            );
            return None;
        }
        Some(Self(directory.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let status = Command::new("umount").arg("--lazy").arg(&self.0).status();
        assert!(status.unwrap().success() || std::thread::panicking());
    }
}

fn create(freeze: bool) -> Action {
    Action::Create(CreateSnapshot {
        operation_uid: Id::random().to_string(),
        tag: "daily".to_owned(),
        freeze,
        ..CreateSnapshot::default()
    })
}

fn has_restic(test: &str) -> bool {
    let is_installed = Command::new("restic").arg("version").output().is_ok();
    if !is_installed {
        testkit::skip(test, "needs the program restic");
    }
    is_installed
}

fn restic(fixture: &Fixture) -> Command {
    let mut command = Command::new("restic");
    command
        .args(["--no-cache", "--quiet", "--repo"])
        .arg(fixture.repository_dir());
    command.env("RESTIC_PASSWORD", PASSWORD);
    command
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn keep_last() -> Action {
    Action::Forget(ForgetSnapshots {
        tag: "daily".to_owned(),
        keep_last: 1,
        ..ForgetSnapshots::default()
    })
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

fn verify_newest() -> Action {
    Action::Verify(SnapshotQuery::default())
}

fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes).unwrap();
    bytes
}

/// Returns the type, the attributes, the number of links and a hash of the content of each path.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let entries = Reader::new(File::open(root).unwrap().as_fd())
        .unwrap()
        .map(Result::unwrap);
    let described = entries.map(|entry| {
        let file = (entry.kind == Kind::File)
            .then(|| (entry.stat.links, hash(&fs::read(root.join(&entry.path)).unwrap())));
        let text = format!("{:?} {:?} {file:?}", entry.kind, entry.attributes().unwrap());
        (entry.path, text)
    });
    described.collect()
}
