//! Compares the daemons' reference pages with their command lines.

use std::process::Command;

use tests::machine;

#[test]
fn daemon_references_are_up_to_date() {
    for program in ["bulkhead-controller", "bulkhead-agent"] {
        let output = Command::new(machine::binaries().join(program))
            .arg("reference")
            .output()
            .expect("the program starts");
        assert!(output.status.success(), "{output:?}");
        let page = format!(
            "# {program} reference\n\n\
             This page lists every command, flag and environment variable. It is generated from the help texts; \
             to update it, run `BULKHEAD_UPDATE_DOCS=1 tests/run unit`.\n{}",
            String::from_utf8_lossy(&output.stdout)
        );
        let path = machine::root().join(format!("docs/reference/{program}.md"));
        if std::env::var_os("BULKHEAD_UPDATE_DOCS").is_some_and(|value| value == "1") {
            std::fs::write(&path, &page).expect("the page is writable");
        }
        assert!(
            std::fs::read_to_string(&path).is_ok_and(|committed| committed == page),
            "{} is out of date; run `BULKHEAD_UPDATE_DOCS=1 tests/run unit`",
            path.display()
        );
    }
}
