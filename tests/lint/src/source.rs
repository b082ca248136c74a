//! Reads the files that Git tracks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

/// A tracked file and its content.
pub(crate) struct SourceFile {
    /// Relative to the repository root.
    pub(crate) path: String,
    /// Empty for binary files and symbolic links, which matter only as link targets.
    pub(crate) text: String,
}

impl SourceFile {
    pub(crate) fn has_extension(&self, extension: &str) -> bool {
        Path::new(&self.path)
            .extension()
            .is_some_and(|actual| actual == extension)
    }

    /// Returns the lines with their numbers, starting at 1.
    pub(crate) fn numbered_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines())
    }
}

/// Reads every file that `git ls-files` lists, except files that were deleted from the working tree.
pub(crate) fn read_tracked_files() -> anyhow::Result<Vec<SourceFile>> {
    ensure!(
        Path::new(".git").exists(),
        "no .git in the current directory; run the check from the repository root"
    );
    let output = Command::new("git")
        .args(["ls-files", "-z"])
        .output()
        .context("cannot run git; is it installed?")?;
    ensure!(
        output.status.success(),
        "git ls-files failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    let listing = String::from_utf8(output.stdout).context("a tracked path is not UTF-8; rename it")?;
    let mut files = Vec::new();
    for path in listing.split_terminator('\0') {
        let bytes = match std::fs::symlink_metadata(path) {
            Ok(metadata) if metadata.is_file() => std::fs::read(path),
            Ok(_) => Ok(Vec::new()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => Err(error),
        };
        let bytes = bytes.with_context(|| format!("cannot read {path}"))?;
        files.push(SourceFile {
            path: path.to_owned(),
            text: String::from_utf8(bytes).unwrap_or_default(),
        });
    }
    Ok(files)
}
