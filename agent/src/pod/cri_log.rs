//! Reassembles a container's output lines from a log in the CRI format, `TIME stdout|stderr F|P TEXT`. Pure.
//!
//! A long line is stored in pieces that are marked `P`, and pieces of the two streams may be interleaved. Pieces are buffered until
//! their line ends. A line that outgrows the buffer is output as it arrives, and only a line of the other stream can then
//! interrupt it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Longest line of the file that is parsed: a piece of 16 KiB and its prefix, with a margin for other writers.
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;
/// Most buffered bytes of an unfinished line, per stream and call. Ordinary lines are far shorter.
const BUFFERED_BYTES_MAX: usize = 1 << 20;

/// One line of the file: a line of the container, or a piece of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Line<'a> {
    /// The timestamp, as written in the file.
    pub(crate) time: &'a str,
    /// 0 for stdout, 1 for stderr.
    pub(crate) stream: usize,
    /// The last piece: the container's line ends here.
    pub(crate) is_last_piece: bool,
    pub(crate) text: &'a [u8],
}

/// Parses a line of the file. Returns `None` for a malformed line, which a crash of the machine may leave.
pub(crate) fn parse(line: &[u8]) -> Option<Line<'_>> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = parts.next()?;
    let tag = parts.next()?;
    let text = parts.next()?;
    let stream = [&b"stdout"[..], b"stderr"]
        .iter()
        .position(|name| *name == stream)?;
    if time.len() < 20 {
        return None;
    }
    // Further tags may follow the first, separated by colons.
    let whole = match tag.first()? {
        b'F' => true,
        b'P' => false,
        _ => return None,
    };
    Some(Line {
        time,
        stream,
        is_last_piece: whole,
        text,
    })
}

/// A position between two lines of a log's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileOffset {
    /// The time of the file's first line. It identifies the file, because rotation changes names and inodes are reused.
    pub(crate) file: String,
    pub(crate) offset: u64,
}

/// Filters and formats lines, and tracks the progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct LineFilter {
    since: Option<Timestamp>,
    /// Lines to skip before the first line of output.
    skip: u64,
    timestamps: bool,
    buffered_max: usize,
    streams: [Stream; 2],
    /// The stream whose line is partly output, and whether that line is being skipped.
    partial_line: Option<(usize, bool)>,
    /// Lines that were output or skipped.
    pub(crate) lines: u64,
}

/// One of the container's streams.
#[derive(Clone, Debug, Default)]
struct Stream {
    /// The formatted pieces of an unfinished line.
    buffer: Vec<u8>,
    /// The number of buffered pieces.
    pieces: u64,
    /// The first buffered piece.
    first_piece: Option<FirstPiece>,
    /// Pieces that were read.
    read: u64,
    /// Pieces to discard after a resume, because the client has already received them.
    pieces_to_discard: u64,
    mark: LineState,
}

/// The position of the first buffered piece.
#[derive(Clone, Debug)]
struct FirstPiece {
    place: FileOffset,
    /// The number of pieces of the other stream that were read before this piece. `all` counts the pieces of both streams.
    others: u64,
    all: u64,
}

/// The state of a stream within its current line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum LineState {
    /// Between two lines.
    #[default]
    Between,
    /// Inside a line that is selected for output.
    Shown,
    /// Inside a line that is older than `since`.
    Old,
}

/// The position at which a client resumes after the output so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Reading restarts here.
    pub(crate) place: FileOffset,
    /// For each stream, the number of pieces after `place` that were already output, and its state.
    streams: [(u64, LineState); 2],
    begun: Option<usize>,
}

impl LineFilter {
    pub(crate) fn new(since: Option<Timestamp>, skip: u64, timestamps: bool) -> Self {
        Self {
            since,
            skip,
            timestamps,
            buffered_max: BUFFERED_BYTES_MAX,
            ..Self::default()
        }
    }

    /// Resumes at `position`. `None` means that its file was removed, so reading starts at the oldest file.
    pub(crate) fn resume(since: Option<Timestamp>, timestamps: bool, position: Option<&Position>) -> Self {
        let mut selection = Self::new(since, 0, timestamps);
        if let Some(position) = position {
            selection.partial_line = position.begun.map(|stream| (stream, false));
            for (stream, (again, mark)) in selection.streams.iter_mut().zip(position.streams) {
                (stream.pieces_to_discard, stream.mark) = (again, mark);
            }
        }
        selection
    }

    /// Processes one line of the file, which is at `place`, and appends the resulting output to `into`.
    pub(crate) fn push_line(&mut self, line: &[u8], place: impl FnOnce() -> FileOffset, into: &mut Vec<u8>) {
        let Some(line) = parse(line) else {
            return;
        };
        let others = self.streams[1 - line.stream].read;
        let all = others + self.streams[line.stream].read;
        let is_late_enough = || self.is_at_or_after_since(line.time);
        let stream = &self.streams[line.stream];
        let mark = match stream.mark {
            _ if stream.pieces_to_discard > 0 => stream.mark,
            LineState::Between if !is_late_enough() => LineState::Old,
            LineState::Between => LineState::Shown,
            inside => inside,
        };
        let goes_on = self.partial_line.is_some_and(|(begun, _)| begun == line.stream);
        let (timestamps, held_max) = (self.timestamps, self.buffered_max);
        let stream = &mut self.streams[line.stream];
        stream.read += 1;
        if stream.pieces_to_discard > 0 {
            stream.pieces_to_discard -= 1;
            return;
        }
        stream.mark = if line.is_last_piece {
            LineState::Between
        } else {
            mark
        };
        if mark == LineState::Old {
            return;
        }
        if stream.first_piece.is_none() {
            stream.first_piece = Some(FirstPiece {
                place: place(),
                others,
                all,
            });
            if timestamps && !goes_on {
                stream.buffer.extend_from_slice(line.time.as_bytes());
                stream.buffer.push(b' ');
            }
        }
        stream.pieces += 1;
        stream.buffer.extend_from_slice(line.text);
        if line.is_last_piece {
            stream.buffer.push(b'\n');
        }
        if line.is_last_piece || goes_on || stream.buffer.len() > held_max {
            self.emit(line.stream, line.is_last_piece, into);
        }
    }

    /// Outputs the buffered parts of unfinished lines, when no more input is expected soon.
    pub(crate) fn flush(&mut self, into: &mut Vec<u8>) {
        for stream in 0..self.streams.len() {
            if self.streams[stream].first_piece.is_some() {
                self.emit(stream, false, into);
            }
        }
    }

    fn emit(&mut self, number: usize, ends: bool, into: &mut Vec<u8>) {
        let passed = match self.partial_line {
            Some((begun, passed)) if begun == number => passed,
            other => {
                // The other stream's line is interrupted. Its remainder becomes a separate line.
                if let Some((_, false)) = other {
                    into.push(b'\n');
                }
                self.lines += 1;
                let passed = self.skip > 0;
                self.skip = self.skip.saturating_sub(1);
                passed
            }
        };
        self.partial_line = (!ends).then_some((number, passed));
        let stream = &mut self.streams[number];
        if !passed {
            into.extend_from_slice(&stream.buffer);
        }
        stream.buffer = Vec::new();
        (stream.pieces, stream.first_piece) = (0, None);
    }

    /// Returns the number of unfinished lines of which nothing was output.
    pub(crate) fn buffered_lines(&self) -> u64 {
        self.streams
            .iter()
            .filter(|stream| stream.first_piece.is_some())
            .count() as u64
    }

    /// Returns the position for resuming after the output so far. `here` is the position after the last line that was read.
    pub(crate) fn position(&self, here: FileOffset) -> Position {
        let mut position = Position {
            place: here,
            streams: self.streams.each_ref().map(|stream| (0, stream.mark)),
            begun: self.partial_line.map(|(stream, _)| stream),
        };
        let held = (0..self.streams.len())
            .filter_map(|number| Some((self.streams[number].first_piece.as_ref()?, number)));
        // Reading restarts at the earlier of the two buffered lines, when nothing of the other stream was buffered.
        if let Some((from, number)) = held.min_by_key(|(from, _)| from.all) {
            let other = &self.streams[1 - number];
            position.place = from.place.clone();
            position.streams[1 - number].0 = other.read - from.others - other.pieces;
        }
        for (stream, (_, mark)) in self.streams.iter().zip(&mut position.streams) {
            if stream.first_piece.is_some() {
                *mark = LineState::Between;
            }
        }
        position
    }

    fn is_at_or_after_since(&self, time: &str) -> bool {
        self.since
            .is_none_or(|since| time.parse::<Timestamp>().is_ok_and(|time| time >= since))
    }
}

#[cfg(test)]
mod tests;
