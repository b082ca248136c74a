//! Creates a snapshot of a volume whose pods may be running.
//!
//! A live backup is one pass over the files. A frozen backup first uploads the settled files while the pods run, then freezes the pods for
//! a `Capture` of the differences, and uploads those afterwards. Only the snapshot of the last pass is published, after `verify`.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use agent_transfer::tree::{Entry, Kind, Reader};
use rpc::v1::{BackupJobResult, CreateSnapshot, SnapshotVerification};
use rustic_core::jiff::Zoned;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, ParentOptions};

use crate::capture::{Baseline, Capture};
use crate::error::{Error, damage_as_none};
use crate::index::Index;
use crate::lock::Mode;
use crate::node::VOLUME_PATH;
use crate::origin;
use crate::repository::Repository;
use crate::snapshots::{self, CONSISTENCY_TAG, OPERATION_TAG};
use crate::source::{Content, Item, Items, Source};
use crate::tracker::lock;
use crate::usage::Usage;
use crate::verify::Structure;

/// The host name in all snapshots. restic groups snapshots by host, and a volume can move between nodes.
pub(crate) const HOSTNAME: &str = "bulkhead";
/// The passes before a freeze. Each uploads the changes during the previous one.
const LIVE_PASSES_MAX: usize = 3;
/// A pass this short leaves too few changes to be worth another.
const SHORT_PASS: Duration = Duration::from_secs(10);

/// The pods that use the volume.
pub(crate) trait Pods {
    /// Runs the pre hooks, and freezes the pods if the job requests that.
    fn pause(&self) -> Result<Pause, Error>;
    /// Thaws the pods and runs the post hooks. Returns the time for which the pods were frozen.
    fn resume(&self) -> Result<Duration, Error>;
}

/// The terms of a pause.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    pub(crate) started: Instant,
    pub(crate) freeze_limit: Duration,
    pub(crate) has_hooks: bool,
}

/// The directories and pods of the volume.
pub(crate) struct Volume<'a> {
    pub(crate) root: Arc<OwnedFd>,
    /// An empty directory for a `Capture`.
    pub(crate) scratch: &'a Path,
    /// The space that must stay free on the disk of the scratch directory.
    pub(crate) reserved_bytes: u64,
    pub(crate) pods: &'a dyn Pods,
}

/// The state between the passes of one backup.
struct Backup<'a> {
    repository: &'a Repository,
    volume: &'a Volume<'a>,
    /// The snapshot of the last pass, or the previous backup.
    last: Option<SnapshotFile>,
    /// The structure of the last pass.
    structure: Option<Structure>,
    bytes_added: u64,
    /// The time spent on checks of the stored data.
    verifying: Duration,
}

/// The description of a finished backup.
struct Outcome {
    time: Zoned,
    pause: Pause,
    frozen: Duration,
    summary: String,
}

pub(crate) fn create(
    repository: &Repository,
    request: &CreateSnapshot,
    volume: &Volume<'_>,
) -> Result<BackupJobResult, Error> {
    let _lock = repository.lock(Mode::Shared)?;
    let operation = format!("{OPERATION_TAG}{}", request.operation_uid);
    let existing = snapshots::read_all(repository)?.intact;
    if let Some(snapshot) = existing
        .iter()
        .find(|snapshot| snapshot.tags.contains(&operation))
    {
        let (verification, _) =
            Structure::complete(repository, snapshot)?.read_share(repository, Some(snapshot))?;
        let summary = "an earlier attempt saved the snapshot".to_owned();
        return Ok(BackupJobResult {
            verification: Some(verification),
            ..snapshots::result(repository, snapshot, summary)
        });
    }
    let is_first_snapshot = existing.is_empty();
    // A snapshot from a node with a wrong clock would remain the newest one, and stop the rotation of the verified share.
    let now = Zoned::now();
    let previous = existing
        .into_iter()
        .rfind(|snapshot| snapshot.hostname == HOSTNAME && snapshot.time <= now);
    let started = Instant::now();
    let last = select_parent(repository, previous.as_ref())?;
    let mut backup = Backup {
        repository,
        volume,
        last,
        structure: None,
        bytes_added: 0,
        verifying: started.elapsed(),
    };
    let (outcome, consistency) = match request.freeze {
        true => (backup.run_frozen()?, "Frozen"),
        false => (backup.run_live()?, "Live"),
    };
    let hooks = if outcome.pause.has_hooks { "+Hooks" } else { "" };
    let mut tags = vec![
        request.tag.clone(),
        operation,
        format!("{CONSISTENCY_TAG}{consistency}{hooks}"),
    ];
    tags.extend(request.origin.iter().flat_map(origin::to_tags));
    let (snapshot, verification) = backup.publish(outcome.time, previous.as_ref(), tags)?;
    Ok(BackupJobResult {
        verification: Some(verification),
        verification_milliseconds: u64::try_from(backup.verifying.as_millis()).unwrap_or(u64::MAX),
        is_first_snapshot,
        frozen_milliseconds: u64::try_from(outcome.frozen.as_millis()).unwrap_or(u64::MAX),
        ..snapshots::result(repository, &snapshot, outcome.summary)
    })
}

/// Returns `previous` if all of its trees are intact. rustic does not store a directory that is unchanged since the parent snapshot, even if
/// the repository has lost its tree (archiver/tree_archiver.rs, `backup_tree`).
fn select_parent(
    repository: &Repository,
    previous: Option<&SnapshotFile>,
) -> Result<Option<SnapshotFile>, Error> {
    let Some(previous) = previous else { return Ok(None) };
    let checked = Usage::default().add(repository, &Index::load(repository)?, previous);
    Ok(damage_as_none(checked)?.map(|()| previous.clone()))
}

impl Backup<'_> {
    fn run_live(&mut self) -> Result<Outcome, Error> {
        let pause = self.volume.pods.pause()?;
        let time = Zoned::now();
        let baseline = Baseline::begin(self.volume.root.as_fd())?;
        let passed = self.run_pass(Box::new(Reader::new(self.volume.root.as_fd())?.map(
            move |entry| {
                let entry = entry?;
                Ok(Item {
                    path: entry.path.clone(),
                    node: baseline.node(&entry)?,
                    content: Content::Volume(Box::new(entry)),
                })
            },
        )));
        let resumed = self.volume.pods.resume(); // also after a failure, because a long repair may follow
        let summary = match pause.has_hooks {
            true => "the files were read between the pre and post hooks, while the pods kept running",
            false => "the pods kept running, so files that changed during the backup may be inconsistent",
        };
        let (frozen, summary) = (passed.and(resumed)?, summary.to_owned());
        Ok(Outcome {
            time,
            pause,
            frozen,
            summary,
        })
    }

    fn run_frozen(&mut self) -> Result<Outcome, Error> {
        let tracker = &self.repository.tracker;
        let baseline = self.upload_settled_files()?;
        let root = self.volume.root.as_fd();
        let mut capture = Capture::new(self.volume.scratch, self.volume.reserved_bytes, tracker)?;
        capture.prepare(root, &lock(&baseline))?;
        tracker.begin_step("Freezing", 0);
        let pause = self.volume.pods.pause()?;
        let time = Zoned::now();
        let recorded = capture.record(root, &lock(&baseline), pause);
        let resumed = self.volume.pods.resume(); // also after a failure
        let frozen = recorded.and(resumed)?;
        drop(baseline);
        if capture.has_changes {
            self.run_pass(capture.items()?)?;
        }
        let summary = format!(
            "the snapshot has the files of one instant, as after a power failure; changed files captured: {} by reflink, {} by copy, {} by comparison",
            capture.files_cloned, capture.files_copied, capture.files_compared
        );
        Ok(Outcome {
            time,
            pause,
            frozen,
            summary,
        })
    }

    /// Returns the baseline of the last pass.
    fn upload_settled_files(&mut self) -> Result<Arc<Mutex<Baseline>>, Error> {
        let mut passes = 0;
        loop {
            let baseline = Arc::new(Mutex::new(Baseline::begin(self.volume.root.as_fd())?));
            let started = Instant::now();
            self.run_pass(settled_items(
                Reader::new(self.volume.root.as_fd())?,
                baseline.clone(),
            ))?;
            passes += 1;
            if passes == LIVE_PASSES_MAX || started.elapsed() < SHORT_PASS {
                return Ok(baseline);
            }
        }
    }

    /// Uploads the items that differ from the last snapshot.
    fn run_pass(&mut self, items: Items) -> Result<(), Error> {
        let tracker = &self.repository.tracker;
        tracker.begin_step("Copying", 0);
        self.structure = None; // frees its memory
        let parents = Vec::from_iter(self.last.iter().map(|last| last.id.to_hex().as_str().to_owned()));
        // rustic_core 0.13 inverts `ignore_inode`: it compares inodes only if that is set (archiver/parent.rs, `is_parent`).
        let parent = ParentOptions::default()
            .force(parents.is_empty())
            .parents(parents)
            .ignore_inode(true);
        let options = BackupOptions::default().parent_opts(parent);
        let source = Source::new(items, self.volume.root.clone(), tracker.clone());
        let indexed = self.repository.reopen()?.to_indexed_ids()?;
        let snapshot = indexed.archive(&options, &source, SnapshotFile::default(), &[VOLUME_PATH.into()])?;
        tracker.check()?;
        self.bytes_added += snapshot
            .summary
            .as_ref()
            .map_or(0, |summary| summary.data_added_packed);
        drop(indexed);
        let started = Instant::now();
        // The next pass relies on the blobs of this one.
        self.structure = Some(Structure::complete(self.repository, &snapshot)?);
        self.verifying += started.elapsed();
        self.last = Some(snapshot);
        Ok(())
    }

    fn publish(
        &mut self,
        time: Zoned,
        previous: Option<&SnapshotFile>,
        tags: Vec<String>,
    ) -> Result<(SnapshotFile, SnapshotVerification), Error> {
        let (last, structure) = self
            .last
            .take()
            .zip(self.structure.take())
            .ok_or_else(|| Error::invalid("no pass has run"))?;
        let started = Instant::now();
        let (verification, description) = structure.read_share(self.repository, previous)?;
        self.verifying += started.elapsed();
        let mut snapshot = SnapshotFile {
            time,
            parent: previous.map(|previous| previous.id),
            parents: Vec::new(),
            hostname: HOSTNAME.to_owned(),
            description: Some(description),
            ..last
        };
        for tag in tags.into_iter().filter(|tag| !tag.is_empty()) {
            snapshot.tags.add(tag);
        }
        if let Some(summary) = &mut snapshot.summary {
            summary.data_added_packed = self.bytes_added;
        }
        self.repository.rustic.save_snapshots(vec![snapshot.clone()])?;
        snapshot.id = self.repository.backend.publish_snapshot()?.into();
        Ok((snapshot, verification))
    }
}

/// Returns the entries without the unsettled files, which the capture copies anyway, and adds the settled ones to the baseline.
fn settled_items(reader: Reader, baseline: Arc<Mutex<Baseline>>) -> Items {
    let to_item = move |entry: Entry| {
        let mut baseline = lock(&baseline);
        baseline.largest_bytes = baseline.largest_bytes.max(entry.stat.size);
        if baseline.is_settled(&entry) {
            baseline.insert(&entry);
        } else if entry.kind == Kind::File {
            return Ok(None);
        }
        Ok(Some(Item {
            path: entry.path.clone(),
            node: baseline.node(&entry)?,
            content: Content::Volume(Box::new(entry)),
        }))
    };
    Box::new(reader.filter_map(move |entry| entry.map_err(Error::from).and_then(&to_item).transpose()))
}
