//! This test has its own file, because it re-executes the test binary.

#![allow(clippy::unwrap_used)] // a panic fails the test

/// CVE-2019-5736: opening the executable through /proc reaches a read-only mount, even after the program has exited.
#[test]
fn protected_program_cannot_be_opened_for_writing() {
    runtime::binary::protect().unwrap();
    let error = std::fs::OpenOptions::new()
        .write(true)
        .truncate(true)
        .open("/proc/self/exe")
        .unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    runtime::binary::protect().unwrap(); // a second call returns immediately
}
