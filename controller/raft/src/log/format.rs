//! The file format of a log segment.
//!
//! A segment starts with a header of the crate `seal`, which contains the segment's number. Frames follow, aligned to 8 bytes. Each frame
//! is written and synced before the next. All bytes after the last frame are zero.
//!
//! | frame header |                                                                            |
//! |--------------|----------------------------------------------------------------------------|
//! | 0            | magic, u32                                                                 |
//! | 4            | length of the body, u32                                                    |
//! | 8            | number of the frame, u64: each one more than the last, across segments     |
//! | 16           | CRC-32C of segment number, offset, bytes 4 to 16 and body, u32             |
//! | 20           | zero, u32                                                                  |
//!
//! The body is a salt followed by records. Each frame is a separate part in the sense of `seal`, so a frame that overwrites a torn frame
//! reuses no nonce. Records are encrypted individually, because entries are read individually. Each record is bound to its segment, its
//! frame and its offset. The checksums cover the encrypted bytes, so a torn tail is detected without a key.
//!
//! | record |                                                  |
//! |--------|--------------------------------------------------|
//! | 0      | type, u32                                        |
//! | 4      | length of the payload, u32                       |
//! | 8      | CRC-32C of type and payload, u32                 |
//! | 12     | payload: postcard encoding, encrypted, tagged    |
//!
//! Segments of version 1 are read but never written. They have a header of 32 bytes with its CRC at offset 24, and no salts or tags.

use seal::{FileKey, HEADER_BYTES, HeaderError, Key, KeyError, Keys, SALT_BYTES, TAG_BYTES};

use crate::types::{Entry, LogId, Vote};

pub(super) const SEGMENT_HEADER: usize = HEADER_BYTES;
const CLEAR_SEGMENT_HEADER: usize = 32;
pub(super) const FRAME_HEADER: usize = 24;
pub(super) const RECORD_HEADER: usize = 12;
const SEGMENT_MAGIC: &[u8; 8] = b"BHRAFTLG";
/// The offset of the checksum in a record's header.
const RECORD_CRC_AT: usize = 8;
const FRAME_MAGIC: u32 = 0x4d52_4642; // `BFRM`
const CLEAR_VERSION: u32 = 1;
const ALIGN: usize = 8;
/// A disk writes this many bytes, or a multiple, atomically.
const SECTOR: usize = 512;

/// One record of the log.
#[derive(Debug, Clone)]
pub(super) enum Record {
    Vote(Vote),
    Committed(Option<LogId>),
    Purged(LogId),
    /// The entries after this index are deleted; `None` deletes all entries.
    TruncatedAfter(Option<u64>),
    Entry(Entry),
}

/// The location and checksum of a record's payload.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordLocation {
    pub(super) segment: u64,
    /// The offset of its frame.
    pub(super) frame: u32,
    pub(super) offset: u32,
    pub(super) len: u32,
    pub(super) crc: u32,
}

/// The encryption of a segment's records.
pub(super) enum SegmentEncryption {
    /// Unencrypted: version 1.
    Plaintext,
    Sealed(FileKey),
}

/// Why a segment cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SegmentError {
    SegmentHeader,
    /// Written by a newer version.
    Version(u32),
    /// The key is missing.
    Key(KeyError),
    Frame,
    Record,
    /// The checksum is correct, but authentication fails at this location.
    Altered,
}

impl SegmentError {
    /// Describes the damage to a frame's records.
    pub(super) fn description(&self) -> &'static str {
        match self {
            Self::Altered => "a record was altered or moved: authentication failed",
            _ => "a record is bad",
        }
    }
}

pub(super) const fn aligned(len: usize) -> usize {
    len.next_multiple_of(ALIGN)
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:020}.log")
}

/// Returns `None` for a file that is not a segment.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log").filter(|digits| digits.len() == 20)?;
    digits
        .bytes()
        .all(|b| b.is_ascii_digit())
        .then(|| digits.parse().ok())
        .flatten()
}

/// Returns the header of a new segment and the key for its records.
pub(super) fn segment_header(number: u64, key: &Key) -> ([u8; SEGMENT_HEADER], FileKey) {
    seal::begin_file(key, SEGMENT_MAGIC, number)
}

/// Parses a segment's header.
pub(super) fn open_segment(
    bytes: &[u8],
    number: u64,
    keys: &Keys,
) -> Result<SegmentEncryption, SegmentError> {
    if bytes.len() < CLEAR_SEGMENT_HEADER || &bytes[..8] != SEGMENT_MAGIC {
        return Err(SegmentError::SegmentHeader);
    }
    if u32_at(bytes, 8) != CLEAR_VERSION {
        return match seal::open_file(bytes, SEGMENT_MAGIC, number, keys) {
            Ok(key) => Ok(SegmentEncryption::Sealed(key)),
            Err(HeaderError::Damaged) => Err(SegmentError::SegmentHeader),
            Err(HeaderError::Version(version)) => Err(SegmentError::Version(version)),
            Err(HeaderError::Key(cause)) => Err(SegmentError::Key(cause)),
        };
    }
    let whole = crc32c::crc32c(&bytes[..24]) == u32_at(bytes, 24)
        && u64_at(bytes, 16) == number
        && [12, 28].iter().all(|reserved| u32_at(bytes, *reserved) == 0);
    whole
        .then_some(SegmentEncryption::Plaintext)
        .ok_or(SegmentError::SegmentHeader)
}

impl SegmentEncryption {
    /// The offset of the first frame.
    pub(super) fn first_frame(&self) -> usize {
        match self {
            Self::Plaintext => CLEAR_SEGMENT_HEADER,
            Self::Sealed(_) => SEGMENT_HEADER,
        }
    }

    fn salt_bytes(&self) -> usize {
        match self {
            Self::Plaintext => 0,
            Self::Sealed(_) => SALT_BYTES,
        }
    }

    /// The number of bytes at the start of a frame that are needed to decrypt its records.
    pub(super) fn frame_head(&self) -> usize {
        FRAME_HEADER + self.salt_bytes()
    }
}

/// The associated data of a record. Together with the record's offset in the frame, which is the nonce, it fixes the record's location.
/// `head` is the start of the frame.
fn associated_data(segment: u64, frame: u32, head: &[u8], record: &[u8]) -> Vec<u8> {
    [
        &segment.to_le_bytes()[..],
        &frame.to_le_bytes(),
        &head[4..16],             // length and number
        &record[..RECORD_CRC_AT], // type and length
    ]
    .concat()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// A frame under construction.
pub(super) struct FrameBuilder {
    bytes: Vec<u8>,
    /// The start and end offsets of each record.
    records: Vec<(usize, usize)>,
}

/// The size of a frame without records.
pub(super) const FRAME_OVERHEAD: usize = FRAME_HEADER + SALT_BYTES;

/// Capacity reserved for the commit record and the padding that usually follow a record.
const TAIL_BYTES: usize = 128;

impl FrameBuilder {
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; FRAME_OVERHEAD],
            records: Vec::new(),
        }
    }

    /// Length with header and padding.
    pub(super) fn len(&self) -> usize {
        aligned(self.bytes.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Appends an encoded record and returns its position in the frame.
    pub(super) fn push(&mut self, record: &EncodedRecord) -> usize {
        let at = self.bytes.len();
        let len = record.payload.len() + TAG_BYTES;
        self.bytes.reserve(RECORD_HEADER + len + TAIL_BYTES);
        self.bytes.extend_from_slice(&record.kind.to_le_bytes());
        self.bytes.extend_from_slice(&(len as u32).to_le_bytes());
        self.bytes.extend_from_slice(&[0; RECORD_HEADER - RECORD_CRC_AT]);
        self.bytes.extend_from_slice(&record.payload);
        self.bytes.extend_from_slice(&[0; TAG_BYTES]);
        self.records.push((at, self.bytes.len()));
        self.records.len() - 1
    }

    /// Returns the bytes to write at `offset` of the segment, and the location of each record's payload.
    pub(super) fn seal(
        self,
        key: &FileKey,
        segment: u64,
        offset: u32,
        number: u64,
    ) -> (Vec<u8>, Vec<RecordLocation>) {
        let (len, mut bytes) = (self.len(), self.bytes);
        let mut sealer = key.begin();
        let (head, _) = bytes.split_at_mut(FRAME_OVERHEAD);
        let body = (self.records.last().map_or(FRAME_OVERHEAD, |(_, end)| *end) - FRAME_HEADER) as u32;
        head[..4].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
        head[4..8].copy_from_slice(&body.to_le_bytes());
        head[8..16].copy_from_slice(&number.to_le_bytes());
        head[FRAME_HEADER..].copy_from_slice(sealer.salt());
        let head = head.to_vec();
        let mut places = Vec::with_capacity(self.records.len());
        for (at, end) in self.records {
            let (header, payload) = bytes[at..end].split_at_mut(RECORD_HEADER);
            let (plain, tag) = payload.split_at_mut(payload.len() - TAG_BYTES);
            let place = associated_data(segment, offset, &head, header);
            tag.copy_from_slice(&sealer.seal(at as u32, &place, plain));
            let crc = record_crc(u32_at(header, 0), payload);
            header[RECORD_CRC_AT..].copy_from_slice(&crc.to_le_bytes());
            places.push(RecordLocation {
                segment,
                frame: offset,
                offset: offset + (at + RECORD_HEADER) as u32,
                len: (end - at - RECORD_HEADER) as u32,
                crc,
            });
        }
        let crc = frame_crc(&bytes, segment, offset);
        bytes[16..20].copy_from_slice(&crc.to_le_bytes());
        bytes.resize(len, 0);
        (bytes, places)
    }
}

/// `frame` must not include its padding.
pub(super) fn frame_crc(frame: &[u8], segment: u64, offset: u32) -> u32 {
    let crc = crc32c::crc32c(&segment.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &offset.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &frame[4..16]);
    crc32c::crc32c_append(crc, &frame[FRAME_HEADER..])
}

fn record_crc(kind: u32, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&kind.to_le_bytes()), payload)
}

const KIND_VOTE: u32 = 1;
const KIND_COMMITTED: u32 = 2;
const KIND_PURGED: u32 = 3;
const KIND_TRUNCATED: u32 = 4;
const KIND_ENTRY: u32 = 5;

/// An encoded record.
pub(super) struct EncodedRecord {
    kind: u32,
    payload: Vec<u8>,
}

impl EncodedRecord {
    /// The size of the record in a frame.
    pub(super) fn len(&self) -> usize {
        RECORD_HEADER + self.payload.len() + TAG_BYTES
    }
}

impl Record {
    pub(super) fn encode(&self) -> Result<EncodedRecord, postcard::Error> {
        let (kind, payload) = match self {
            Self::Vote(vote) => (KIND_VOTE, postcard::to_stdvec(vote)?),
            Self::Committed(id) => (KIND_COMMITTED, postcard::to_stdvec(id)?),
            Self::Purged(id) => (KIND_PURGED, postcard::to_stdvec(id)?),
            Self::TruncatedAfter(index) => (KIND_TRUNCATED, postcard::to_stdvec(index)?),
            Self::Entry(entry) => (KIND_ENTRY, postcard::to_stdvec(entry)?),
        };
        Ok(EncodedRecord { kind, payload })
    }

    fn decode(kind: u32, payload: &[u8]) -> Result<Self, SegmentError> {
        let record = match kind {
            KIND_VOTE => postcard::from_bytes(payload).map(Self::Vote),
            KIND_COMMITTED => postcard::from_bytes(payload).map(Self::Committed),
            KIND_PURGED => postcard::from_bytes(payload).map(Self::Purged),
            KIND_TRUNCATED => postcard::from_bytes(payload).map(Self::TruncatedAfter),
            KIND_ENTRY => postcard::from_bytes(payload).map(Self::Entry),
            _ => return Err(SegmentError::Record),
        };
        record.map_err(|_| SegmentError::Record)
    }
}

/// Verifies and decodes one entry from its payload and the start of its frame.
pub(super) fn decode_entry(
    cover: &SegmentEncryption,
    place: &RecordLocation,
    head: &[u8],
    mut payload: Vec<u8>,
) -> Result<Entry, SegmentError> {
    if record_crc(KIND_ENTRY, &payload) != place.crc {
        return Err(SegmentError::Record);
    }
    if let SegmentEncryption::Sealed(key) = cover {
        let header = [KIND_ENTRY.to_le_bytes(), place.len.to_le_bytes()].concat();
        let place_bytes = associated_data(place.segment, place.frame, head, &header);
        let salt = head[FRAME_HEADER..].try_into().expect("as long as a salt");
        let position = place.offset - place.frame - RECORD_HEADER as u32;
        let opened = key.opener(salt).open(position, &place_bytes, &mut payload);
        opened.map_err(|_| SegmentError::Altered)?;
    }
    postcard::from_bytes(&payload).map_err(|_| SegmentError::Record)
}

/// A frame with a valid checksum.
pub(super) struct Frame<'a> {
    pub(super) number: u64,
    /// Length with header and padding.
    pub(super) len: usize,
    offset: usize,
    /// Header and body.
    bytes: &'a [u8],
}

/// Returns the frame at `offset` of a segment, or `None` if only zeros follow.
pub(super) fn frame_at(bytes: &[u8], segment: u64, offset: usize) -> Result<Option<Frame<'_>>, SegmentError> {
    let rest = &bytes[offset..];
    if rest.len() < FRAME_HEADER || rest[..FRAME_HEADER].iter().all(|b| *b == 0) {
        return if rest.iter().all(|b| *b == 0) {
            Ok(None)
        } else {
            Err(SegmentError::Frame)
        };
    }
    if u32_at(rest, 0) != FRAME_MAGIC {
        return Err(SegmentError::Frame);
    }
    let end = FRAME_HEADER + u32_at(rest, 4) as usize;
    if aligned(end) > rest.len() || frame_crc(&rest[..end], segment, offset as u32) != u32_at(rest, 16) {
        return Err(SegmentError::Frame);
    }
    Ok(Some(Frame {
        number: u64_at(rest, 8),
        len: aligned(end),
        offset,
        bytes: &rest[..end],
    }))
}

/// Whether a valid frame starts after `offset`. If so, a bad frame at `offset` is damage and not a torn tail.
pub(super) fn has_frame_after(bytes: &[u8], segment: u64, offset: usize) -> bool {
    let mut at = aligned(offset + 1);
    while at + FRAME_HEADER <= bytes.len() {
        if u32_at(bytes, at) == FRAME_MAGIC && matches!(frame_at(bytes, segment, at), Ok(Some(_))) {
            return true;
        }
        at += ALIGN;
    }
    false
}

/// Whether the bad frame at `offset` can be a torn write. The file held durable zeros before the write, so a torn frame lacks a sector, or
/// lacks its end if the process was killed. Any other bad frame was once complete and may have been acknowledged.
pub(super) fn is_torn(bytes: &[u8], offset: usize) -> bool {
    let rest = &bytes[offset..];
    if rest.len() < FRAME_HEADER {
        return false; // no frame fits there
    }
    // Magic and length are in one sector, as frames begin at a multiple of 8.
    match u32_at(rest, 0) {
        0 => return true,
        FRAME_MAGIC => {}
        _ => return false,
    }
    let Some(frame) = rest.get(..FRAME_HEADER + u32_at(rest, 4) as usize) else {
        return false; // no frame extends beyond its segment
    };
    let behind = frame.get(SECTOR - offset % SECTOR..).unwrap_or_default();
    let mut sectors = behind.chunks(SECTOR);
    frame.iter().rev().take(8).all(|byte| *byte == 0)
        || sectors.any(|sector| sector.iter().all(|byte| *byte == 0))
}

impl Frame<'_> {
    /// Decodes the records, each with the location of its payload.
    pub(super) fn records(
        &self,
        segment: u64,
        cover: &SegmentEncryption,
    ) -> Result<Vec<(Record, RecordLocation)>, SegmentError> {
        let mut at = cover.frame_head();
        let head = self.bytes.get(..at).ok_or(SegmentError::Record)?;
        let opener = match cover {
            SegmentEncryption::Plaintext => None,
            SegmentEncryption::Sealed(key) => {
                let salt = head[FRAME_HEADER..].try_into().expect("as long as a salt");
                Some(key.opener(salt))
            }
        };
        let mut records = Vec::new();
        while at < self.bytes.len() {
            let rest = &self.bytes[at..];
            if rest.len() < RECORD_HEADER {
                return Err(SegmentError::Record);
            }
            let (kind, len, crc) = (u32_at(rest, 0), u32_at(rest, 4), u32_at(rest, RECORD_CRC_AT));
            let payload = rest
                .get(RECORD_HEADER..RECORD_HEADER + len as usize)
                .ok_or(SegmentError::Record)?;
            if record_crc(kind, payload) != crc {
                return Err(SegmentError::Record);
            }
            let frame = self.offset as u32;
            let record = match &opener {
                None => Record::decode(kind, payload)?,
                Some(opener) => {
                    let mut payload = payload.to_vec();
                    let place = associated_data(segment, frame, head, rest);
                    let opened = opener.open(at as u32, &place, &mut payload);
                    opened.map_err(|_| SegmentError::Altered)?;
                    Record::decode(kind, &payload)?
                }
            };
            let place = RecordLocation {
                segment,
                frame,
                offset: frame + (at + RECORD_HEADER) as u32,
                len,
                crc,
            };
            records.push((record, place));
            at += RECORD_HEADER + len as usize;
        }
        Ok(records)
    }
}
