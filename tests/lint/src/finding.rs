//! The result type that all checks share.

use std::fmt;

/// A problem in a file. The message includes the fix.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    path: String,
    /// Starts at 1. A finding about a whole file uses line 1.
    line: usize,
    message: String,
}

impl Finding {
    pub(crate) fn new(path: &str, line: usize, message: impl Into<String>) -> Finding {
        Finding {
            path: path.to_owned(),
            line,
            message: message.into(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

/// Runs a check on pairs of path and content, and returns the findings as they are printed.
#[cfg(test)]
pub(crate) fn run_check(
    check: fn(&[crate::source::SourceFile]) -> Vec<Finding>,
    files: &[(&str, &str)],
) -> Vec<String> {
    let files: Vec<_> = files
        .iter()
        .map(|&(path, text)| crate::source::SourceFile {
            path: path.to_owned(),
            text: text.to_owned(),
        })
        .collect();
    check(&files).iter().map(Finding::to_string).collect()
}
