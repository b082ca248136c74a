//! Tests the reassembly and filtering of CRI log lines.

use proptest::prelude::*;

use super::*;

const LOG: &[&str] = &[
    "2026-11-24T10:00:00.000000001Z stdout F one",
    "2026-11-24T10:00:01.000000000Z stderr F ",
    "2026-11-24T10:00:02.000000000Z stdout P two, ",
    "2026-11-24T10:00:02.000000000Z stdout F in pieces",
    "torn",
    "2026-11-24T10:00:03.000000000Z stdout F three of  it",
];

fn offset_at(number: usize) -> FileOffset {
    FileOffset {
        file: "log".to_owned(),
        offset: number as u64,
    }
}

/// Reads the lines from `first` on, and returns the output for each.
fn read(selection: &mut LineFilter, log: &[impl AsRef<str>], first: usize) -> Vec<String> {
    let mut shown = Vec::new();
    for (number, line) in log.iter().enumerate().skip(first) {
        let mut into = Vec::new();
        selection.push_line(line.as_ref().as_bytes(), || offset_at(number), &mut into);
        shown.push(String::from_utf8(into).unwrap());
    }
    shown
}

fn render(selection: LineFilter, log: &[impl AsRef<str>]) -> String {
    let mut selection = selection;
    let mut text = read(&mut selection, log, 0).concat().into_bytes();
    selection.flush(&mut text);
    String::from_utf8(text).unwrap()
}

fn count(since: Option<Timestamp>) -> u64 {
    let mut selection = LineFilter::new(since, u64::MAX, false);
    read(&mut selection, LOG, 0);
    selection.lines
}

#[test]
fn pieces_are_joined_and_torn_lines_are_skipped() {
    let text = render(LineFilter::new(None, 0, false), LOG);
    assert_eq!(text, "one\n\ntwo, in pieces\nthree of  it\n");
}

#[test]
fn tail_counts_reassembled_lines() {
    assert_eq!(count(None), 4);
    let text = render(LineFilter::new(None, 4 - 2, false), LOG);
    assert_eq!(text, "two, in pieces\nthree of  it\n");
}

#[test]
fn since_skips_older_lines() {
    let since = Some("2026-11-24T10:00:02Z".parse().unwrap());
    assert_eq!(count(since), 2);
    assert_eq!(render(LineFilter::new(since, 1, false), LOG), "three of  it\n");
}

#[test]
fn timestamps_prefix_whole_lines() {
    let text = render(LineFilter::new(None, 2, true), LOG);
    assert_eq!(
        text,
        "2026-11-24T10:00:02.000000000Z two, in pieces\n2026-11-24T10:00:03.000000000Z three of  it\n"
    );
}

#[test]
fn malformed_lines_are_rejected() {
    for bad in [
        "",
        "x",
        "2026-11-24T10:00:00Z stdout F",
        "2026-11-24T10:00:00Z disk F x",
        "now stdout F x",
    ] {
        assert_eq!(parse(bad.as_bytes()), None, "{bad}");
    }
}

fn line(second: usize, stream: &str, tag: char, text: &str) -> String {
    format!("2026-11-24T10:00:{second:02}.000000000Z {stream} {tag} {text}")
}

#[test]
fn interleaved_streams_do_not_split_a_long_line() {
    let log = [
        line(1, "stdout", 'P', "a"),
        line(2, "stderr", 'F', "error"),
        line(3, "stdout", 'P', "b"),
        line(4, "stderr", 'P', "long "),
        line(5, "stdout", 'F', "c"),
        line(6, "stderr", 'F', "error"),
    ];
    let show = |skip, timestamps| render(LineFilter::new(None, skip, timestamps), &log);
    assert_eq!(show(0, false), "error\nabc\nlong error\n");
    assert_eq!(show(1, false), "abc\nlong error\n");
    assert_eq!(
        show(1, true),
        "2026-11-24T10:00:01.000000000Z abc\n2026-11-24T10:00:04.000000000Z long error\n"
    );
    // `since` compares the time of a line's first piece.
    let since = Some("2026-11-24T10:00:02Z".parse().unwrap());
    assert_eq!(
        render(LineFilter::new(since, 0, false), &log),
        "error\nlong error\n"
    );
}

#[test]
fn unfinished_lines_are_flushed() {
    let log = [line(1, "stdout", 'P', "a"), line(2, "stderr", 'P', "b")];
    assert_eq!(render(LineFilter::new(None, 0, false), &log), "a\nb");
    assert_eq!(render(LineFilter::new(None, 0, false), &log[..1]), "a");
}

#[test]
fn endless_line_is_streamed_with_a_bounded_buffer() {
    let piece = line(1, "stdout", 'P', &"x".repeat(16 << 10));
    let mut selection = LineFilter::new(None, 0, false);
    let mut into = Vec::new();
    let mut bytes = 0;
    for _ in 0..200 {
        selection.push_line(piece.as_bytes(), || offset_at(0), &mut into);
        bytes += into.len();
        into.clear();
        assert!(selection.streams[0].buffer.len() <= BUFFERED_BYTES_MAX);
    }
    assert_eq!(bytes, 200 * (16 << 10));
    selection.push_line(
        line(2, "stderr", 'F', "error").as_bytes(),
        || offset_at(0),
        &mut into,
    );
    selection.push_line(
        line(3, "stdout", 'F', "end").as_bytes(),
        || offset_at(0),
        &mut into,
    );
    assert_eq!(into, b"\nerror\nend\n");
}

proptest! {
    #[test]
    fn resuming_at_any_position_yields_each_line_once(
        pieces in prop::collection::vec((0..2usize, any::<bool>()), 1..20),
        cut in 0..20usize,
        timestamps: bool,
    ) {
        let log: Vec<String> = pieces
            .iter()
            .enumerate()
            .map(|(number, (stream, whole))| {
                let tag = if *whole { 'F' } else { 'P' };
                line(number, ["stdout", "stderr"][*stream], tag, &format!("<{number}>"))
            })
            .collect();
        let cut = cut.min(log.len());
        // With a small buffer, some lines are output before they end.
        let short = |selection: LineFilter| LineFilter { buffered_max: 9, ..selection };
        let since = Some("2026-11-24T10:00:03Z".parse().unwrap());
        let mut selection = short(LineFilter::new(since, 0, timestamps));
        let all = read(&mut selection, &log, 0);
        let mut selection = short(LineFilter::new(since, 0, timestamps));
        let before = read(&mut selection, &log[..cut], 0);
        let position = selection.position(offset_at(cut));
        let mut selection = short(LineFilter::resume(since, timestamps, Some(&position)));
        let after = read(&mut selection, &log, usize::try_from(position.place.offset).unwrap());
        prop_assert_eq!(before.concat() + &after.concat(), all.concat());
    }
}
