//! Reads manifests from files, directories and standard input. All are read before the cluster is contacted.

use std::io::Read;
use std::path::{Path, PathBuf};

use model::crd::Definitions;
use model::read::{self, Manifest, ManifestErrors};
use model::{Kind, object};

use crate::custom_resources;
use crate::error::CtlError;

/// The size limit of a manifest file. It equals the limit of `model`, so a huge file is rejected before it is in memory.
const FILE_BYTES_MAX: u64 = read::TEXT_BYTES_MAX as u64;
/// The maximum number of files that one command reads.
const FILES_MAX: usize = 10_000;

/// The paths in the parser's errors for a custom kind. It can look like a misspelled built-in kind, or like one with a wrong apiVersion.
const TYPE_FIELDS: [&str; 2] = [": kind: ", ": apiVersion: "];

/// The flags of commands that read manifests.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct ManifestFiles {
    /// Manifest file, directory (its .yaml, .yml and .json files), or - for standard input; may be repeated
    #[arg(short = 'f', long = "filename", value_name = "FILE|DIR|-")]
    pub(crate) filename: Vec<PathBuf>,
    /// Also read the subdirectories of a directory
    #[arg(short = 'R', long)]
    pub(crate) recursive: bool,
}

impl ManifestFiles {
    /// Reads the manifests of the `-f` paths and of `extra_paths`. If a kind may be custom, calls `fetch_crds` to fetch the CRDs and parses
    /// again. On failure, returns the errors of all files.
    pub(crate) async fn read_with_crds(
        &self,
        extra_paths: &[PathBuf],
        fetch_crds: impl AsyncFnOnce() -> Result<(), CtlError>,
    ) -> Result<Vec<Manifest>, CtlError> {
        let files = self.load(extra_paths)?;
        let without_crds = parse(&files, read::manifests_with);
        if !may_need_crds(&files, &without_crds) {
            return without_crds;
        }
        // Manifest errors are reported even if the cluster is unreachable.
        match fetch_crds().await {
            Ok(()) => parse(&files, read::manifests_with),
            Err(error) => without_crds.and(Err(error)),
        }
    }

    /// As [`Self::read_with_crds`], but skips objects whose kind the cluster does not support, and reports each to `on_skipped`.
    pub(crate) async fn read_supported(
        &self,
        extra_paths: &[PathBuf],
        fetch_crds: impl AsyncFnOnce() -> Result<(), CtlError>,
        mut on_skipped: impl FnMut(&str),
    ) -> Result<Vec<Manifest>, CtlError> {
        let files = self.load(extra_paths)?;
        if may_need_crds(&files, &parse(&files, read::manifests_with)) {
            fetch_crds().await?;
        }
        parse(&files, |name, bytes, definitions| {
            let (known, others) = read::supported_manifests(name, bytes, definitions)?;
            others.to_string().lines().for_each(&mut on_skipped);
            Ok(known)
        })
    }

    /// Returns the name and content of each file.
    fn load(&self, extra_paths: &[PathBuf]) -> Result<Vec<(String, Vec<u8>)>, CtlError> {
        let paths = self.list(extra_paths)?;
        let mut files = Vec::new();
        let mut refusals: Vec<String> = Vec::new();
        for path in &paths {
            match load(path) {
                Ok(loaded) => files.push(loaded),
                Err(CtlError::Rejected(lines)) => refusals.extend(lines),
                Err(error) => return Err(error),
            }
        }
        match refusals.is_empty() {
            true => Ok(files),
            false => Err(CtlError::Rejected(refusals)),
        }
    }

    /// Returns the `-f` paths and `extra_paths`, with each directory replaced by its manifest files.
    pub(crate) fn list(&self, extra_paths: &[PathBuf]) -> Result<Vec<PathBuf>, CtlError> {
        let mut paths = Vec::new();
        for path in self.filename.iter().chain(extra_paths) {
            self.expand(path, true, &mut paths)?;
        }
        Ok(paths)
    }

    fn expand(&self, path: &Path, named: bool, paths: &mut Vec<PathBuf>) -> Result<(), CtlError> {
        let failed = || format!("failed to read {}", path.display());
        if paths.len() >= FILES_MAX {
            return Err(CtlError::rejected(format!(
                "more than {FILES_MAX} manifest files; split them across several commands"
            )));
        }
        if path == Path::new("-") {
            paths.push(path.to_owned());
            return Ok(());
        }
        let text = path.to_string_lossy();
        if named && (text.starts_with("http://") || text.starts_with("https://")) {
            return Err(CtlError::rejected(format!(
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

/// Whether the cluster's CRDs could change the result of parsing.
fn may_need_crds(files: &[(String, Vec<u8>)], result: &Result<Vec<Manifest>, CtlError>) -> bool {
    match result {
        Ok(manifests) => manifests
            .iter()
            .any(|it| object::kind(&it.object).is_replaceable()),
        Err(CtlError::Rejected(lines)) => {
            let mut replaceable = Kind::ALL.into_iter().filter(|kind| kind.is_replaceable());
            lines
                .iter()
                .any(|line| TYPE_FIELDS.iter().any(|field| line.contains(field)))
                || replaceable.any(|kind| files.iter().any(|(_, bytes)| contains(bytes, kind.api_version())))
        }
        Err(_) => false,
    }
}

fn contains(bytes: &[u8], word: &str) -> bool {
    bytes.windows(word.len()).any(|part| part == word.as_bytes())
}

/// Parses all files. Custom kinds come from the fetched CRDs and from CRDs in the files themselves.
fn parse(
    files: &[(String, Vec<u8>)],
    mut manifests: impl FnMut(&str, &[u8], &Definitions) -> Result<Vec<Manifest>, ManifestErrors>,
) -> Result<Vec<Manifest>, CtlError> {
    let mut definitions = custom_resources::cached_crds();
    for (name, bytes) in files {
        // Collect CRDs only from files that contain the kind's name, so that the other files are not parsed twice.
        if contains(bytes, Kind::CustomResourceDefinition.as_str()) {
            read::collect_definitions(name, bytes, &mut definitions);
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
        return Err(CtlError::Rejected(refusals));
    }
    if all.is_empty() {
        return Err(CtlError::rejected("no manifests were found"));
    }
    custom_resources::remember_crds(definitions);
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
        return Err(CtlError::rejected(format!(
            "{name}:1:1: larger than {limit} MiB; split it into several files"
        )));
    }
    Ok((name, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_expands_to_sorted_manifest_files() {
        let directory = std::env::temp_dir().join(format!("ctl-files-{}", std::process::id()));
        let inner = directory.join("inner");
        std::fs::create_dir_all(&inner).unwrap();
        for name in ["b.yml", "a.yaml", "c.json", "README.md", "d.yaml.orig"] {
            std::fs::write(directory.join(name), "").unwrap();
        }
        std::fs::write(inner.join("e.yaml"), "").unwrap();
        std::os::unix::fs::symlink(&directory, inner.join("circle.yaml")).unwrap();
        let read = |recursive| {
            let files = ManifestFiles {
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
    fn url_is_rejected() {
        let error =
            ManifestFiles::default().expand(Path::new("https://example.com/a.yaml"), true, &mut Vec::new());
        assert!(error.unwrap_err().to_string().contains("URLs are not fetched"));
    }
}
