//! Tests of the CRI log format, rotation and write failures.

use super::*;

const NOW: &str = "2026-11-24T10:00:00.123456789Z";

fn writer(directory: &Path, bytes_max: u64, files_max: u32) -> LogWriter {
    LogWriter::open(LogSpec {
        path: directory.join("0.log"),
        bytes_max,
        files_max,
    })
    .unwrap()
}

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

/// The timestamp of a line, counted from 0, while the clock stands still.
fn stamp(line: i64) -> String {
    format!("{:.9}", now() + SignedDuration::from_nanos(line))
}

#[test]
fn timestamps_are_distinct_and_follow_the_clock() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), 1 << 20, 2);
    for nanos in [0, 1, 100, -100] {
        log.write(
            Output::Stdout,
            b"same\nsame\n",
            now() + SignedDuration::from_nanos(nanos),
        );
    }
    let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
    let times: Vec<&str> = text.lines().map(|line| line.split(' ').next().unwrap()).collect();
    assert_eq!(times, [0, 1, 2, 3, 100, 101, -100, -99].map(stamp));
}

#[test]
fn unterminated_last_line_is_tagged_partial() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), 1 << 20, 2);
    log.write(Output::Stdout, b"one\ntw", now());
    log.write(Output::Stderr, b"oops\n\n", now());
    log.write(Output::Stdout, b"o\nthree", now());
    log.flush(Output::Stdout, now());
    let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
    let lines = [
        "stdout F one",
        "stderr F oops",
        "stderr F ",
        "stdout F two",
        "stdout P three",
    ];
    let expected: String = (0..)
        .zip(lines)
        .map(|(number, line)| stamp(number) + " " + line + "\n")
        .collect();
    assert_eq!(text, expected);
}

#[test]
fn overlong_line_is_split_into_partial_lines() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), 1 << 20, 2);
    let mut line = vec![b'x'; LINE_BYTES_MAX * 2 + 5];
    line.push(b'\n');
    for part in line.chunks(1000) {
        log.write(Output::Stdout, part, now());
    }
    let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
    let tags: Vec<&str> = text.lines().map(|line| line.split(' ').nth(2).unwrap()).collect();
    assert_eq!(tags, ["P", "P", "F"]);
    let joined: usize = text
        .lines()
        .map(|line| line.split(' ').nth(3).unwrap().len())
        .sum();
    assert_eq!(joined, line.len() - 1);
}

#[test]
fn a_line_of_exactly_the_limit_is_not_lost() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), 1 << 20, 2);
    let mut line = vec![b'y'; LINE_BYTES_MAX];
    line.extend_from_slice(b"\nnext\n");
    log.write(Output::Stdout, &line, now());
    let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
    assert!(
        text.ends_with(&format!("{} stdout F next\n", stamp(1))),
        "{}",
        text.len()
    );
    assert_eq!(text.bytes().filter(|byte| *byte == b'y').count(), LINE_BYTES_MAX);
}

#[test]
fn rotation_loses_no_line_when_the_clock_does_not_advance() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), FILE_BYTES_MIN, 10);
    let lines: Vec<String> = (0..1400).map(|number| format!("{number:0100}\n")).collect();
    let (first, second) = lines.split_at(700);
    log.write(Output::Stdout, first.concat().as_bytes(), now());
    let earlier = now() - SignedDuration::from_hours(1);
    log.write(Output::Stdout, second.concat().as_bytes(), earlier);

    let path = directory.path().join("0.log");
    let files = rotated_files(&path).unwrap().into_iter().chain([path]);
    let text: String = files.map(|file| fs::read_to_string(file).unwrap()).collect();
    let numbers = text
        .lines()
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap());
    assert_eq!(numbers.collect::<Vec<_>>(), (0..1400).collect::<Vec<_>>());
}

#[test]
fn rotation_respects_limits_and_leaves_no_gaps() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), FILE_BYTES_MIN, 3);
    let start = now();
    let mut lines = 0u64;
    for step in 0..200i64 {
        let at = start + SignedDuration::from_micros(step);
        let mut text = String::new();
        for _ in 0..20 {
            text.push_str(&format!("{lines:0100}\n"));
            lines += 1;
        }
        log.write(Output::Stdout, text.as_bytes(), at);
    }
    let path = directory.path().join("0.log");
    let mut files = rotated_files(&path).unwrap();
    assert_eq!(files.len(), 2);
    let name = files[0].file_name().unwrap();
    assert_eq!(name.len(), "0.log.20060102-150405".len(), "{name:?}");
    files.push(path);
    let mut numbers = Vec::new();
    for file in &files {
        let text = fs::read_to_string(file).unwrap();
        assert!(text.len() as u64 <= FILE_BYTES_MIN && !text.is_empty());
        numbers.extend(
            text.lines()
                .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()),
        );
    }
    assert_eq!(numbers.last(), Some(&(lines - 1)));
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1));
    assert_eq!(
        fs::read_dir(directory.path()).unwrap().count(),
        3,
        "nothing else is left"
    );
}

#[test]
fn deleted_log_file_is_recreated() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), FILE_BYTES_MIN, 3);
    let path = directory.path().join("0.log");
    log.write(Output::Stdout, b"old\n", now());
    fs::remove_file(&path).unwrap();
    let line = [&[b'x'; 1000][..], b"\n"].concat();
    for _ in 0..40 {
        log.write(Output::Stdout, &line, now());
    }
    assert!(fs::metadata(&path).unwrap().len() > 0);
}

/// Writes `steps` batches of twenty numbered lines, one microsecond apart.
fn write_numbered_lines(log: &mut LogWriter, steps: i64) {
    let line = "x".repeat(100);
    for step in 0..steps {
        let at = now() + SignedDuration::from_micros(step);
        let text: String = (0..20)
            .map(|index| format!("{line} {}\n", step * 20 + index))
            .collect();
        log.write(Output::Stdout, text.as_bytes(), at);
    }
}

fn bytes_in(directory: &Path) -> u64 {
    let files = fs::read_dir(directory).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

#[test]
fn inode_exhaustion_drops_the_oldest_lines() {
    use std::os::fd::AsRawFd;
    let disk = sys::mount::FsContext::open(c"tmpfs").unwrap();
    disk.string(c"nr_inodes", c"8").unwrap();
    let disk = disk.mount(0).unwrap();
    let directory = PathBuf::from(format!("/proc/self/fd/{}", disk.as_raw_fd()));
    // Leaves space for exactly two files. Newer kernels also count SELinux labels against the limit.
    let fillers = (0..8).map(|number| directory.join(format!("filler-{number}")));
    let fillers = Vec::from_iter(fillers.take_while(|path| fs::write(path, "").is_ok()));
    for path in &fillers[..2] {
        fs::remove_file(path).unwrap();
    }
    let mut log = writer(&directory, FILE_BYTES_MIN, 5);
    write_numbered_lines(&mut log, 100);
    assert!(bytes_in(&directory) <= 2 * (FILE_BYTES_MIN + NOTICE_BYTES_MAX));
    let path = directory.join("0.log");
    let old = rotated_files(&path).unwrap();
    assert_eq!(old.len(), 1);
    let text = [&old[0], &path]
        .map(|path| fs::read_to_string(path).unwrap())
        .concat();
    let told = text
        .lines()
        .filter(|line| line.contains("bulkhead: older log lines were dropped"));
    assert_eq!(told.count(), 2);
    let own = text.lines().filter(|line| line.contains(" stdout F "));
    let numbers: Vec<u64> = own
        .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
        .collect();
    assert_eq!(numbers.last(), Some(&1_999));
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "no hole");
}

#[test]
fn log_is_truncated_when_rename_fails() {
    let directory = tempfile::tempdir().unwrap();
    // With a timestamp suffix, the name exceeds NAME_MAX.
    let spec = LogSpec {
        path: directory.path().join("n".repeat(250)),
        bytes_max: FILE_BYTES_MIN,
        files_max: 5,
    };
    let mut log = LogWriter::open(spec.clone()).unwrap();
    write_numbered_lines(&mut log, 100);
    assert!(bytes_in(directory.path()) <= FILE_BYTES_MIN + NOTICE_BYTES_MAX);
    let text = fs::read_to_string(&spec.path).unwrap();
    assert!(
        text.lines()
            .next()
            .unwrap()
            .contains("older log lines were dropped"),
        "{text}"
    );
    assert!(text.ends_with(" 1999\n"));
    // If the file cannot be truncated either, further lines are dropped.
    log.file = OpenOptions::new().write(true).open("/dev/null").unwrap();
    write_numbered_lines(&mut log, 100);
    assert!(log.size <= FILE_BYTES_MIN + NOTICE_BYTES_MAX);
    assert!(log.dropped.lines > 1_000);
}

#[test]
fn full_disk_drops_lines_and_logs_the_count() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), 1 << 20, 2);
    let good = std::mem::replace(
        &mut log.file,
        OpenOptions::new().write(true).open("/dev/full").unwrap(),
    );
    log.write(Output::Stdout, b"a\nb\n", now());
    log.write(Output::Stdout, b"c\n", now());
    log.file = good;
    log.write(Output::Stdout, b"d\n", now());
    let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
    assert!(
        text.starts_with(&format!(
            "{} stderr F bulkhead: 3 log lines were dropped: ",
            stamp(2)
        )),
        "{text}"
    );
    assert!(text.ends_with(&format!("{} stdout F d\n", stamp(3))), "{text}");
    assert_eq!(text.lines().count(), 2);
}

#[test]
fn carriage_return_is_dropped_only_before_a_newline() {
    let directory = tempfile::tempdir().unwrap();
    let mut log = writer(directory.path(), 1 << 20, 2);
    log.write(Output::Stdout, b"one\r\n1%\r2%\r", now());
    log.write(Output::Stdout, b"\n", now());
    let text = fs::read_to_string(directory.path().join("0.log")).unwrap();
    assert_eq!(
        text,
        format!("{} stdout F one\n{} stdout F 1%\r2%\n", stamp(0), stamp(1))
    );
}
