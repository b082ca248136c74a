//! Checks the names and lengths of Rust files.

use crate::finding::Finding;
use crate::source::SourceFile;

/// The length that a file should stay below.
const GUIDELINE_LINES: usize = 600;
/// The enforced limit. It exceeds the guideline so that a small fix does not force a split.
const MAX_LINES: usize = 700;

/// Reports `mod.rs` files, `*_test.rs` files and files that are too long.
pub(crate) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.has_extension("rs")) {
        if let Some(directory) = file.path.strip_suffix("/mod.rs") {
            findings.push(Finding::new(
                &file.path,
                1,
                format!("mod.rs is not allowed; move it to {directory}.rs"),
            ));
        }
        if let Some(module) = file.path.strip_suffix("_test.rs") {
            findings.push(Finding::new(
                &file.path,
                1,
                format!("*_test.rs is not allowed; move it to {module}/tests.rs"),
            ));
        }
        let lines = file.text.lines().count();
        if lines > MAX_LINES {
            let message = format!(
                "{lines} lines, the limit is {MAX_LINES}; split the file into modules of under {GUIDELINE_LINES} lines"
            );
            findings.push(Finding::new(&file.path, MAX_LINES + 1, message));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::run_check;

    #[test]
    fn forbidden_file_names_are_reported_with_the_new_path() {
        let files = [
            ("a/mod.rs", ""),
            ("a/b_test.rs", ""),
            ("a/chmod.rs", ""),
            ("a/b/tests.rs", ""),
        ];
        assert_eq!(
            run_check(check, &files),
            [
                "a/mod.rs:1: mod.rs is not allowed; move it to a.rs",
                "a/b_test.rs:1: *_test.rs is not allowed; move it to a/b/tests.rs"
            ]
        );
    }

    #[test]
    fn only_rust_files_over_the_limit_are_reported() {
        let (at_limit, too_long) = ("\n".repeat(MAX_LINES), "\n".repeat(MAX_LINES + 1));
        let findings = run_check(
            check,
            &[("a.rs", &at_limit), ("b.rs", &too_long), ("c.md", &too_long)],
        );
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(findings[0].starts_with("b.rs:701: 701 lines"), "{findings:?}");
    }
}
