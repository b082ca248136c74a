//! Reads manifests from files, directories and standard input. All are read before the cluster is contacted.

use std::io::Read;
use std::path::{Path, PathBuf};

use model::Kind;
use model::custom::Definitions;
use model::read::{self, Manifest, Refusals};

use crate::custom;
use crate::error::CtlError;

/// The size limit of a manifest file. It equals the limit of `model`, so a huge file is rejected before it is in memory.
const FILE_BYTES_MAX: u64 = read::TEXT_BYTES_MAX as u64;
/// The maximum number of files that one command reads.
const FILES_MAX: usize = 10_000;

/// The end of the parser's error message for an unknown kind.
const STRANGE: &str = "take this object out to apply the rest";

/// The flags of commands that read manifests.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct Files {
    /// Manifest file, directory (its .yaml, .yml and .json files), or - for standard input; may be repeated
    #[arg(short = 'f', long = "filename", value_name = "FILE|DIR|-")]
    pub(crate) filename: Vec<PathBuf>,
    /// Also read the subdirectories of a directory
    #[arg(short = 'R', long)]
    pub(crate) recursive: bool,
}

impl Files {
    /// Reads the manifests of the `-f` paths and of `further`. On failure, returns the errors of all files.
    pub(crate) fn read(&self, further: &[PathBuf]) -> Result<Vec<Manifest>, CtlError> {
        parse(&self.load(further)?, read::manifests_with)
    }

    /// As [`Self::read`], but if a kind is unknown, calls `ask` to fetch the CRDs and parses again.
    pub(crate) async fn read_with(
        &self,
        further: &[PathBuf],
        ask: impl AsyncFnOnce() -> Result<(), CtlError>,
    ) -> Result<Vec<Manifest>, CtlError> {
        let files = self.load(further)?;
        let refused = match parse(&files, read::manifests_with) {
            Err(CtlError::Refused(lines)) if lines.iter().any(|line| line.contains(STRANGE)) => lines,
            read => return read,
        };
        // Manifest errors are reported even if the cluster is unreachable.
        match ask().await {
            Ok(()) => parse(&files, read::manifests_with),
            Err(_) => Err(CtlError::Refused(refused)),
        }
    }

    /// As [`Self::read_with`], but skips objects whose kind the cluster does not support, and reports each to `left_out`.
    pub(crate) async fn read_known(
        &self,
        further: &[PathBuf],
        ask: impl AsyncFnOnce() -> Result<(), CtlError>,
        mut left_out: impl FnMut(&str),
    ) -> Result<Vec<Manifest>, CtlError> {
        let files = self.load(further)?;
        let is_strange = |lines: &[String]| lines.iter().any(|line| line.contains(STRANGE));
        if let Err(CtlError::Refused(lines)) = parse(&files, read::manifests_with)
            && is_strange(&lines)
        {
            ask().await?;
        }
        parse(&files, |name, bytes, definitions| {
            let (known, others) = read::of_known_kinds(name, bytes, definitions)?;
            others.to_string().lines().for_each(&mut left_out);
            Ok(known)
        })
    }

    /// Returns the name and content of each file.
    fn load(&self, further: &[PathBuf]) -> Result<Vec<(String, Vec<u8>)>, CtlError> {
        let mut paths = Vec::new();
        for path in self.filename.iter().chain(further) {
            self.expand(path, true, &mut paths)?;
        }
        let mut files = Vec::new();
        let mut refusals: Vec<String> = Vec::new();
        for path in &paths {
            match load(path) {
                Ok(loaded) => files.push(loaded),
                Err(CtlError::Refused(lines)) => refusals.extend(lines),
                Err(error) => return Err(error),
            }
        }
        match refusals.is_empty() {
            true => Ok(files),
            false => Err(CtlError::Refused(refusals)),
        }
    }

    fn expand(&self, path: &Path, named: bool, paths: &mut Vec<PathBuf>) -> Result<(), CtlError> {
        let failed = || format!("failed to read {}", path.display());
        if paths.len() >= FILES_MAX {
            return Err(CtlError::refused(format!(
                "more than {FILES_MAX} manifest files; split them across several commands"
            )));
        }
        if path == Path::new("-") {
            paths.push(path.to_owned());
            return Ok(());
        }
        let text = path.to_string_lossy();
        if named && (text.starts_with("http://") || text.starts_with("https://")) {
            return Err(CtlError::refused(format!(
                "{text}: URLs are not fetched; download it, or pipe it: `curl -fsSL {text} | ctl apply -f -`"
            )));
        }
        let meta = std::fs::metadata(path).map_err(CtlError::io(failed()))?;
        if !meta.is_dir() {
            // A pipe or device is read only if it was named explicitly, as with `<(...)`. One found in a directory could block forever.
            if named || meta.is_file() {
                paths.push(path.to_owned());
            }
            return Ok(());
        }
        // A symlink to a directory could leave the tree or form a cycle.
        if !named && (!self.recursive || path.is_symlink()) {
            return Ok(());
        }
        let entries = std::fs::read_dir(path).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        let mut entries: Vec<PathBuf> = entries
            .map_err(CtlError::io(failed()))?
            .into_iter()
            .map(|entry| entry.path())
            .collect();
        entries.sort();
        for entry in entries {
            let is_manifest = entry
                .extension()
                .is_some_and(|end| ["yaml", "yml", "json"].iter().any(|known| end == *known));
            if is_manifest || entry.is_dir() {
                self.expand(&entry, false, paths)?;
            }
        }
        Ok(())
    }
}

/// Parses all files. Custom kinds come from the fetched CRDs and from CRDs in the files themselves.
fn parse(
    files: &[(String, Vec<u8>)],
    mut manifests: impl FnMut(&str, &[u8], &Definitions) -> Result<Vec<Manifest>, Refusals>,
) -> Result<Vec<Manifest>, CtlError> {
    let mut definitions = custom::known();
    let word = Kind::CustomResourceDefinition.as_str().as_bytes();
    for (name, bytes) in files {
        // The search avoids parsing a file twice.
        if bytes.windows(word.len()).any(|part| part == word) {
            read::definitions(name, bytes, &mut definitions);
        }
    }
    let mut all = Vec::new();
    let mut refusals: Vec<String> = Vec::new();
    for (name, bytes) in files {
        match manifests(name, bytes, &definitions) {
            Ok(more) => all.extend(more),
            Err(more) => refusals.extend(more.to_string().lines().map(str::to_owned)),
        }
    }
    if !refusals.is_empty() {
        return Err(CtlError::Refused(refusals));
    }
    if all.is_empty() {
        return Err(CtlError::refused("no manifests were found"));
    }
    Ok(all)
}

/// Reads a file, or standard input for `-`. Returns its display name and content.
pub(crate) fn load(path: &Path) -> Result<(String, Vec<u8>), CtlError> {
    let stdin = path == Path::new("-");
    let name = if stdin {
        "<stdin>".to_owned()
    } else {
        path.display().to_string()
    };
    let failed = || format!("failed to read {name}");
    let file: Box<dyn Read> = match stdin {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(path).map_err(CtlError::io(failed()))?),
    };
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(CtlError::io(failed()))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let limit = FILE_BYTES_MAX >> 20;
        return Err(CtlError::refused(format!(
            "{name}:1:1: larger than {limit} MiB; split it into several files"
        )));
    }
    Ok((name, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_directory_the_manifests_are_read_in_order_and_nothing_else() {
        let directory = std::env::temp_dir().join(format!("ctl-files-{}", std::process::id()));
        let inner = directory.join("inner");
        std::fs::create_dir_all(&inner).unwrap();
        for name in ["b.yml", "a.yaml", "c.json", "README.md", "d.yaml.orig"] {
            std::fs::write(directory.join(name), "").unwrap();
        }
        std::fs::write(inner.join("e.yaml"), "").unwrap();
        std::os::unix::fs::symlink(&directory, inner.join("circle.yaml")).unwrap();
        let read = |recursive| {
            let files = Files {
                filename: Vec::new(),
                recursive,
            };
            let mut paths = Vec::new();
            files.expand(&directory, true, &mut paths).unwrap();
            let names = paths.iter().map(|path| path.strip_prefix(&directory).unwrap());
            names.map(|name| name.display().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(read(false), ["a.yaml", "b.yml", "c.json"]);
        assert_eq!(read(true), ["a.yaml", "b.yml", "c.json", "inner/e.yaml"]);
        std::fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn a_url_is_no_file() {
        let error = Files::default().expand(Path::new("https://example.com/a.yaml"), true, &mut Vec::new());
        assert!(error.unwrap_err().to_string().contains("URLs are not fetched"));
    }
}
