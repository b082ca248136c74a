//! Log recovery at startup.
//!
//! | found                                                    | action                                   |
//! |----------------------------------------------------------|------------------------------------------|
//! | no segment                                               | a new log is created                     |
//! | `.tmp` files, left by a crash                            | removed                                  |
//! | the last segment ends in an incomplete frame             | torn tail: zeroed and synced             |
//! | a bad header, frame, record or number, or a gap          | error with file and offset               |
//! | a segment whose key is missing or wrong                  | error with file and key                  |
//! | the last segment is not encrypted with the first key     | a new segment is started                 |
//! | an unencrypted segment after an encrypted one            | error: no version writes that            |

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use seal::Keys;

use super::LogError;
use super::format::{self, Record, SegmentEncryption, SegmentError};
use super::index::{Index, OpenSegment};
use super::segments::{IndexUpdate, Segment, SegmentWriter};
use crate::store::{Dir, File};

/// The read size while searching for the last nonzero byte of a segment.
const CHUNK_BYTES: usize = 64 << 10;
/// Bytes read after the last nonzero byte, because a frame can end in zeros, for example in a checksum.
const SLACK: usize = 4096;

pub(super) fn open<D: Dir>(
    dir: D,
    segment_bytes: u32,
    keys: Keys,
) -> Result<(SegmentWriter<D>, Index<D::File>), LogError> {
    let mut recovery = Recovery {
        index: Index::new(),
        core: SegmentWriter {
            dir,
            keys,
            segment_bytes,
            active_bytes: segment_bytes,
            segments: VecDeque::new(),
            offset: 0,
            next_frame: 1,
            vote: None,
            committed: None,
            committed_pending: false,
            committed_written: None,
            purged: None,
            spare: None,
            failed: false,
        },
    };
    let numbers = recovery.segments()?;
    for (i, number) in numbers.iter().enumerate() {
        recovery.read_segment(*number, i == 0, i + 1 == numbers.len())?;
    }
    recovery.finish()
}

struct Recovery<D: Dir> {
    core: SegmentWriter<D>,
    index: Index<D::File>,
}

fn damaged(file: String, offset: usize, what: &'static str) -> LogError {
    LogError::Damaged { file, offset, what }
}

/// Returns the length of a file without its trailing zeros. Segments are preallocated, and a new member should not load a whole segment
/// into memory.
fn len_without_trailing_zeros(file: &impl File, len: usize) -> io::Result<usize> {
    let mut chunk = vec![0; len.min(CHUNK_BYTES)];
    let mut end = len;
    while end > 0 {
        let part = &mut chunk[..end.min(CHUNK_BYTES)];
        file.read_at(part, (end - part.len()) as u64)?;
        if let Some(last) = part.iter().rposition(|byte| *byte != 0) {
            return Ok(end - part.len() + last + 1);
        }
        end -= part.len();
    }
    Ok(0)
}

fn read_error(file: &str) -> impl FnOnce(io::Error) -> LogError {
    let file = file.to_owned();
    move |source| LogError::Read { file, source }
}

impl<D: Dir> Recovery<D> {
    /// Returns the segment numbers, which must be consecutive. Removes temporary files that a crash left.
    fn segments(&mut self) -> Result<Vec<u64>, LogError> {
        let dir = &self.core.dir;
        let mut numbers = Vec::new();
        for name in dir.list().map_err(read_error(&dir.display()))? {
            if name
                .strip_suffix(".tmp")
                .and_then(format::segment_number)
                .is_some()
            {
                dir.remove(&name)
                    .map_err(|source| LogError::Write { file: name, source })?;
            } else if let Some(number) = format::segment_number(&name) {
                if numbers.last().is_some_and(|last| last + 1 != number) {
                    return Err(damaged(name, 0, "the segment before it is missing"));
                }
                numbers.push(number);
            }
        }
        Ok(numbers)
    }

    fn read_segment(&mut self, number: u64, first: bool, last: bool) -> Result<(), LogError> {
        let name = format::segment_name(number);
        let file = self.core.dir.open(&name).map_err(read_error(&name))?;
        let len = file.len().map_err(read_error(&name))?;
        if len > u64::from(u32::MAX) {
            return Err(damaged(name, 0, "it is longer than any segment"));
        }
        let len = len as usize;
        let used = len_without_trailing_zeros(&file, len).map_err(read_error(&name))?;
        let mut bytes = vec![0; len.min(used + SLACK)];
        file.read_at(&mut bytes, 0).map_err(read_error(&name))?;
        let cover = match format::open_segment(&bytes, number, &self.core.keys) {
            Ok(cover) => Arc::new(cover),
            Err(SegmentError::Version(version)) => return Err(LogError::Version { file: name, version }),
            Err(SegmentError::Key(source)) => return Err(LogError::Key { file: name, source }),
            Err(_) => return Err(damaged(name, 0, "its header is bad")),
        };
        let before = self.core.segments.back();
        if matches!(*cover, SegmentEncryption::Plaintext)
            && before.is_some_and(|before| matches!(*before.source.encryption, SegmentEncryption::Sealed(_)))
        {
            return Err(damaged(
                name,
                0,
                "it is not sealed, although the previous segment is",
            ));
        }
        let first_frame = cover.first_frame();
        let mut segment = Segment {
            number,
            source: OpenSegment {
                file: Arc::new(file),
                encryption: cover.clone(),
            },
            last_index: None,
        };
        self.index.add_file(number, segment.source.clone());
        let mut offset = first_frame;
        loop {
            match format::frame_at(&bytes, number, offset) {
                Ok(None) => break,
                Ok(Some(frame)) => {
                    if first && offset == first_frame {
                        self.core.next_frame = frame.number; // older segments were removed
                    }
                    if frame.number != self.core.next_frame {
                        return Err(damaged(name, offset, "frames before it are missing"));
                    }
                    self.core.next_frame += 1;
                    let records = frame.records(number, &cover);
                    for (record, place) in
                        records.map_err(|bad| damaged(name.clone(), offset, bad.description()))?
                    {
                        if let Record::Entry(entry) = &record {
                            segment.last_index = segment.last_index.max(Some(entry.log_id.index));
                        }
                        self.replay(record, place)
                            .map_err(|what| damaged(name.clone(), offset, what))?;
                    }
                    offset += frame.len;
                }
                // The frame may end in more zeros than were read.
                Err(_) if bytes.len() < len => bytes.resize(len, 0),
                Err(_)
                    if last
                        && offset > first_frame
                        && format::is_torn(&bytes, offset)
                        && !format::has_frame_after(&bytes, number, offset) =>
                {
                    tracing::warn!(
                        file = name,
                        offset,
                        "cutting the torn tail that a crash left in the log"
                    );
                    self.zero_tail(&segment.source.file, &mut bytes, offset)
                        .map_err(|source| LogError::Write {
                            file: name.clone(),
                            source,
                        })?;
                    break;
                }
                Err(_) => return Err(damaged(name, offset, "a frame is bad")),
            }
        }
        if last {
            // A killed process may have left unsynced frames, which count as durable from now on.
            let synced = segment.source.file.sync();
            synced.map_err(|source| LogError::Write {
                file: name.clone(),
                source,
            })?;
        }
        if offset == first_frame {
            return Err(damaged(name, offset, "its first frame is missing")); // the first frame is synced before the rename
        }
        self.core.active_bytes = len as u32;
        self.core.offset = offset as u32;
        self.core.segments.push_back(segment);
        Ok(())
    }

    /// Zeroes a torn frame, so that no remainder of it can follow the next frame.
    fn zero_tail(&self, file: &D::File, bytes: &mut [u8], offset: usize) -> io::Result<()> {
        let tail = &mut bytes[offset..];
        tail.fill(0);
        file.write_at(tail, offset as u64)?;
        file.sync()
    }

    fn replay(&mut self, record: Record, place: format::RecordLocation) -> Result<(), &'static str> {
        match record {
            Record::Vote(vote) => self.index.vote = Some(vote),
            Record::Committed(id) => self.index.committed = id,
            Record::Purged(id) => self.index.purge(id),
            Record::TruncatedAfter(index) => self.index.truncate_after(index),
            Record::Entry(entry) => {
                if self.index.first().is_some() && entry.log_id.index != self.index.end() {
                    return Err("an entry is out of order");
                }
                self.index.push(entry, Some(place));
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(SegmentWriter<D>, Index<D::File>), LogError> {
        // On a slow disk, entries are written in one batch with a purge. A segment that starts before those entries can already have the
        // purge in its checkpoint.
        if let Some(purged) = self.index.purged {
            self.index.purge(purged);
        }
        let expected = self.index.purged.map_or(0, |id| id.index + 1);
        if self.index.first().is_some_and(|first| first != expected) {
            return Err(damaged(
                self.core.dir.display(),
                0,
                "entries between the purged and the first are missing",
            ));
        }
        self.core.vote = self.index.vote;
        self.core.committed = self.index.committed;
        self.core.committed_written = self.index.committed;
        self.core.purged = self.index.purged;
        let writing = self.core.keys.active().id();
        let goes_on = self
            .core
            .segments
            .back()
            .is_some_and(|last| match &*last.source.encryption {
                SegmentEncryption::Plaintext => false,
                SegmentEncryption::Sealed(key) => key.id() == writing, // with an old key, start a new segment to release that key
            });
        if !goes_on {
            let mut effects = Vec::new();
            self.core.roll(&mut effects)?;
            for effect in effects {
                if let IndexUpdate::Opened(segment, source) = effect {
                    self.index.add_file(segment, source);
                }
            }
        }
        Ok((self.core, self.index))
    }
}
