//! Tests the protection of the runtime's executable.

use std::process::Command;

/// Set in the child process that runs the body of the test.
const IN_CHILD: &str = "BULKHEAD_TEST_PROTECT_CHILD";

/// CVE-2019-5736: opening the executable through /proc reaches a read-only mount, even after the program has exited.
#[test]
fn protected_program_cannot_be_opened_for_writing() {
    // `protect` re-executes the process with the same arguments, which would restart every other selected test too.
    if std::env::var_os(IN_CHILD).is_none() {
        let (_, module) = module_path!().split_once("::").unwrap();
        let test = format!("{module}::protected_program_cannot_be_opened_for_writing");
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", &test])
            .env(IN_CHILD, "1")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && stdout.contains(" 1 passed"),
            "{output:?}"
        );
        return;
    }
    runtime::binary::protect().unwrap();
    let error = std::fs::OpenOptions::new()
        .write(true)
        .truncate(true)
        .open("/proc/self/exe")
        .unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    runtime::binary::protect().unwrap(); // a second call returns immediately
}
