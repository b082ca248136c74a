//! The write path of the log: appends frames, and creates and removes segments. It has a single owner and no locks.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use seal::{Keys, TAG_BYTES};

use super::format::{
    self, EncodedRecord, FRAME_OVERHEAD, FrameBuilder, RECORD_HEADER, Record, RecordLocation, SEGMENT_HEADER,
    SegmentEncryption,
};
use super::index::OpenSegment;
use super::{ENTRY_BYTES_MAX, LogError};
use crate::store::{Dir, File};
use crate::types::{LogId, Vote};

/// The default segment size: it holds two of the largest entries, and is quick to fill with zeros.
pub const SEGMENT_BYTES: u32 = 16 << 20;
/// The maximum size of the checkpoint frame at the start of each segment: vote, commit index and purge index.
const CHECKPOINT_BYTES_MAX: usize = 320;
/// The target frame size, which a disk writes in a few milliseconds. A larger record gets its own frame.
pub(super) const FRAME_BYTES: usize = 4 << 20;
/// The write size for zero-filling. The page cache uses folios as large as the writes, and lookups in larger folios cost more.
const FILL_BYTES: usize = 64 << 10;

const _: () = assert!(
    ENTRY_BYTES_MAX
        + CHECKPOINT_BYTES_MAX
        + SEGMENT_HEADER
        + 2 * FRAME_OVERHEAD
        + RECORD_HEADER
        + TAG_BYTES
        + 1024
        < SEGMENT_BYTES as usize,
    "the largest entry fits a segment"
);

pub(super) struct SegmentWriter<D: Dir> {
    pub(super) dir: D,
    /// New segments are encrypted with the first key.
    pub(super) keys: Keys,
    /// The size of new segments.
    pub(super) segment_bytes: u32,
    /// The size of the active segment, which differs if the setting has changed.
    pub(super) active_bytes: u32,
    pub(super) segments: VecDeque<Segment<D::File>>,
    /// The offset of the next frame in the active segment.
    pub(super) offset: u32,
    pub(super) next_frame: u64,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// `committed` has not been written yet; the next frame will include it.
    pub(super) committed_pending: bool,
    /// The commit index on disk, which is written after the entries that it covers. `committed` can be ahead of the local log, because a
    /// quorum may have synced the entries first.
    pub(super) committed_written: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// The next segment's file, zero-filled in advance. `None` in modes without real threads.
    pub(super) spare: Option<PreallocatedSegment<D::File>>,
    /// A write failed. The kernel may have dropped the dirty pages, so a second sync could falsely succeed.
    pub(super) failed: bool,
}

pub(super) struct Segment<F> {
    pub(super) number: u64,
    pub(super) source: OpenSegment<F>,
    /// The highest log index ever written to this segment.
    pub(super) last_index: Option<u64>,
}

/// The next segment's file, which a background thread fills with zeros.
pub(super) enum PreallocatedSegment<F> {
    /// Preallocation starts when the active segment is half full.
    Wanted,
    Filling {
        number: u64,
        thread: JoinHandle<io::Result<F>>,
    },
}

/// A result of a write that the index must record.
pub(super) enum IndexUpdate<F> {
    Placed(u64, RecordLocation),
    Opened(u64, OpenSegment<F>),
    Removed(u64),
}

impl<D: Dir> SegmentWriter<D> {
    /// Writes the records in order and syncs them. After a failure, all later calls fail too.
    pub(super) fn commit(&mut self, records: Vec<Record>) -> Result<Vec<IndexUpdate<D::File>>, LogError> {
        if self.failed {
            return Err(LogError::Failed);
        }
        let result = self.try_commit(records);
        self.failed = result.is_err();
        result
    }

    fn try_commit(&mut self, records: Vec<Record>) -> Result<Vec<IndexUpdate<D::File>>, LogError> {
        let mut effects = Vec::new();
        let mut frame = FrameBuilder::new();
        let mut placed = Vec::new();
        let mut purges = false;
        for record in records {
            match &record {
                Record::Vote(vote) => self.vote = Some(*vote),
                Record::Committed(id) => self.committed = *id,
                Record::Purged(id) => {
                    self.purged = Some(*id);
                    purges = true;
                }
                Record::TruncatedAfter(_) | Record::Entry(_) => {}
            }
            let encoded = record.encode().map_err(LogError::Encode)?;
            if !frame.is_empty() && frame.len() + encoded.len() > FRAME_BYTES.min(self.frame_max()) {
                let full = std::mem::replace(&mut frame, FrameBuilder::new());
                self.write_frame(full, &mut placed, &mut effects)?;
            }
            if FRAME_OVERHEAD + encoded.len() > self.frame_max() {
                return Err(LogError::TooLarge { bytes: encoded.len() });
            }
            let at = frame.push(&encoded);
            if let Record::Entry(entry) = &record {
                placed.push((entry.log_id.index, at));
            }
        }
        if self.committed_pending {
            frame.push(
                &Record::Committed(self.committed)
                    .encode()
                    .map_err(LogError::Encode)?,
            );
            self.committed_pending = false;
        }
        if !frame.is_empty() {
            self.write_frame(frame, &mut placed, &mut effects)?;
            self.committed_written = self.committed;
        }
        if purges {
            self.remove_segments(&mut effects)?;
        }
        Ok(effects)
    }

    /// Largest frame, with header, that fits behind the checkpoint of a fresh segment.
    fn frame_max(&self) -> usize {
        self.segment_bytes as usize - SEGMENT_HEADER - CHECKPOINT_BYTES_MAX - 64
    }

    /// Writes a frame, in a new segment if it does not fit in the active one. Drains `placed`, which has each entry's log index and its
    /// position among the frame's records.
    fn write_frame(
        &mut self,
        frame: FrameBuilder,
        placed: &mut Vec<(u64, usize)>,
        effects: &mut Vec<IndexUpdate<D::File>>,
    ) -> Result<(), LogError> {
        if self.offset as usize + frame.len() > self.active_bytes as usize {
            self.roll(effects)?;
        }
        let offset = self.offset;
        let segment = self.segments.back_mut().expect("there is always one");
        let SegmentEncryption::Sealed(key) = &*segment.source.encryption else {
            panic!("recovery starts a new segment after a plaintext one");
        };
        let (bytes, places) = frame.seal(key, segment.number, offset, self.next_frame);
        let file = &segment.source.file;
        let written = file.write_at(&bytes, offset.into()).and_then(|()| file.sync());
        written.map_err(|source| LogError::Write {
            file: format::segment_name(segment.number),
            source,
        })?;
        for (index, at) in placed.drain(..) {
            segment.last_index = segment.last_index.max(Some(index));
            effects.push(IndexUpdate::Placed(index, places[at]));
        }
        self.offset += bytes.len() as u32;
        self.next_frame += 1;
        self.start_preallocation();
        Ok(())
    }

    /// Starts zero-filling the next segment in the background, because that is slow.
    fn start_preallocation(&mut self) {
        let next = self.segments.back().map_or(1, |last| last.number + 1);
        if self.offset < self.active_bytes / 2 || !matches!(self.spare, Some(PreallocatedSegment::Wanted)) {
            return;
        }
        let (dir, bytes) = (self.dir.clone(), self.segment_bytes);
        let thread = std::thread::Builder::new()
            .name("log-spare".to_owned())
            .spawn(move || preallocate(&dir, next, bytes));
        match thread {
            Ok(thread) => self.spare = Some(PreallocatedSegment::Filling { number: next, thread }),
            Err(cause) => {
                tracing::warn!(error = %cause, "failed to start the preallocation thread; the next segment is created on demand")
            }
        }
    }

    /// Returns the preallocated file of a segment, or creates it now.
    fn take_preallocated(&mut self, number: u64) -> io::Result<D::File> {
        match self.spare.take() {
            Some(PreallocatedSegment::Filling {
                number: ready,
                thread,
            }) if ready == number => {
                self.spare = Some(PreallocatedSegment::Wanted);
                let filled = thread
                    .join()
                    .map_err(|_| io::Error::other("the thread that fills segments panicked"))?;
                filled.or_else(|cause| {
                    tracing::warn!(error = %cause, "failed to preallocate the next segment; creating it now");
                    preallocate(&self.dir, number, self.segment_bytes) // space may have been freed since
                })
            }
            other => {
                self.spare = other;
                preallocate(&self.dir, number, self.segment_bytes)
            }
        }
    }

    /// Starts a new segment. Its first frame is a checkpoint of the records that must survive the removal of older segments.
    pub(super) fn roll(&mut self, effects: &mut Vec<IndexUpdate<D::File>>) -> Result<(), LogError> {
        let number = self.segments.back().map_or(1, |last| last.number + 1);
        let mut checkpoint = FrameBuilder::new();
        let records = [
            self.vote.map(Record::Vote),
            // Use the commit index on disk. A newer one could mark the wrong entries as committed after a crash before the next frame.
            Some(Record::Committed(self.committed_written)),
            self.purged.map(Record::Purged),
        ];
        let encoded: Vec<EncodedRecord> = records
            .iter()
            .flatten()
            .map(Record::encode)
            .collect::<Result<_, _>>()
            .map_err(LogError::Encode)?;
        for record in &encoded {
            checkpoint.push(record);
        }
        assert!(
            checkpoint.len() <= CHECKPOINT_BYTES_MAX,
            "vote and log ids are small"
        );
        let (header, key) = format::segment_header(number, self.keys.active());
        let (bytes, _) = checkpoint.seal(&key, number, SEGMENT_HEADER as u32, self.next_frame);
        let name = format::segment_name(number);
        let file = self
            .create_segment(&name, number, &[&header[..], &bytes].concat())
            .map_err(|source| LogError::Write { file: name, source })?;
        let source = OpenSegment {
            file: Arc::new(file),
            encryption: Arc::new(SegmentEncryption::Sealed(key)),
        };
        self.segments.push_back(Segment {
            number,
            source: source.clone(),
            last_index: None,
        });
        self.offset = (SEGMENT_HEADER + bytes.len()) as u32;
        self.active_bytes = self.segment_bytes;
        self.next_frame += 1;
        effects.push(IndexUpdate::Opened(number, source));
        Ok(())
    }

    /// Creates a segment atomically: zeros, header and checkpoint are synced before the rename.
    fn create_segment(&mut self, name: &str, number: u64, start: &[u8]) -> io::Result<D::File> {
        let file = self.take_preallocated(number)?;
        file.write_at(start, 0)?;
        file.sync()?;
        self.dir.rename(&format!("{name}.tmp"), name)?;
        self.dir.sync()?;
        Ok(file)
    }

    /// Removes purged segments, oldest first so that a crash leaves no gap. The active segment is never removed.
    fn remove_segments(&mut self, effects: &mut Vec<IndexUpdate<D::File>>) -> Result<(), LogError> {
        let purged = self.purged.map(|id| id.index);
        let mut removed = false;
        while self.segments.len() > 1 && self.segments[0].last_index <= purged {
            let segment = self.segments.pop_front().expect("more than one");
            let name = format::segment_name(segment.number);
            self.dir
                .remove(&name)
                .map_err(|source| LogError::Write { file: name, source })?;
            effects.push(IndexUpdate::Removed(segment.number));
            removed = true;
        }
        if removed {
            let synced = self.dir.sync();
            synced.map_err(|source| LogError::Write {
                file: self.dir.display(),
                source,
            })?;
        }
        Ok(())
    }
}

/// Creates and syncs a zero-filled file under the segment's temporary name. On failure the file is removed, so that it does not occupy the
/// last free space.
fn preallocate<D: Dir>(dir: &D, number: u64, bytes: u32) -> io::Result<D::File> {
    let name = format!("{}.tmp", format::segment_name(number));
    let file = dir.create(&name)?;
    if let Err(cause) = write_zeros(&file, bytes as usize) {
        if let Err(cause) = dir.remove(&name) {
            tracing::warn!(error = %cause, name, "failed to remove an unfinished segment");
        }
        return Err(cause);
    }
    Ok(file)
}

fn write_zeros(file: &impl File, bytes: usize) -> io::Result<()> {
    let zeros = vec![0; FILL_BYTES.min(bytes)];
    let mut at = 0;
    while at < bytes {
        let len = zeros.len().min(bytes - at);
        file.write_at(&zeros[..len], at as u64)?;
        at += len;
    }
    file.sync()
}
