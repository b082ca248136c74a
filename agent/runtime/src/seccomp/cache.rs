//! A directory of compiled filters, keyed by a hash of all inputs. Each file contains the instructions followed by their SHA-256,
//! and a torn or corrupted file is recompiled. Write access to the directory allows weakening the filters, so root must own it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use oci_spec::runtime::LinuxSeccomp;
use sha2::{Digest, Sha256};
use sys::seccomp::Instruction;

use super::{SeccompError, compile};

/// Maximum cached filters; the oldest is evicted. A node has only a few (the default profile with several capability sets).
pub(super) const FILES_MAX: usize = 64;
/// Increment this when the file format or the output of `compile` changes.
const VERSION: u32 = 4;
const SUFFIX: &str = "bpf";
const HASH_BYTES: usize = 32;

fn key_error(source: io::Error) -> SeccompError {
    SeccompError::Io {
        action: "compute the profile's cache key",
        source,
    }
}

fn cache_key(text: &[u8]) -> Result<String, SeccompError> {
    let kernel = fs::read("/proc/sys/kernel/osrelease").map_err(key_error)?;
    let library = libseccomp::ScmpVersion::current()
        .map(|version| version.to_string())
        .unwrap_or_default();
    let mut hash = Sha256::new();
    for part in [
        &VERSION.to_le_bytes()[..],
        text,
        &kernel,
        library.as_bytes(),
        std::env::consts::ARCH.as_bytes(),
    ] {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    Ok(hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Returns the cached filter, or compiles and caches it.
pub(super) fn get_or_compile(
    profile: &LinuxSeccomp,
    directory: &Path,
) -> Result<Vec<Instruction>, SeccompError> {
    let text = serde_json::to_vec(profile).map_err(|error| key_error(error.into()))?;
    get_or_insert_with(&text, directory, || compile::compile(profile))
}

/// Like `get_or_compile`, for the profile that `text` identifies.
pub(super) fn get_or_insert_with(
    text: &[u8],
    directory: &Path,
    compile: impl FnOnce() -> Result<Vec<Instruction>, SeccompError>,
) -> Result<Vec<Instruction>, SeccompError> {
    let key = cache_key(text)?;
    let path = directory.join(format!("{key}.{SUFFIX}"));
    let kept = fs::read(&path).ok().and_then(|bytes| decode_verified(&bytes));
    if let Some(program) = kept {
        return Ok(program);
    }
    let program = compile()?;
    // The cache is only an optimization, so a full or read-only disk must not prevent a start.
    drop(store(directory, &path, &key, &program));
    Ok(program)
}

fn decode_verified(bytes: &[u8]) -> Option<Vec<Instruction>> {
    let (body, hash) = bytes.split_at_checked(bytes.len().checked_sub(HASH_BYTES)?)?;
    (Sha256::digest(body)[..] == *hash)
        .then(|| compile::decode(body))
        .flatten()
}

fn store(directory: &Path, path: &Path, key: &str, program: &[Instruction]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let mut bytes = compile::encode(program);
    let hash = Sha256::digest(&bytes);
    bytes.extend_from_slice(&hash);
    // Write to a temporary file and rename, so that readers never see a partial file. The name includes the PID, because two
    // runtimes may compile concurrently.
    let aside = directory.join(format!("{key}.{}.tmp", sys::process::getpid()));
    let written = fs::write(&aside, &bytes).and_then(|()| fs::rename(&aside, path));
    if written.is_err() && aside.exists() {
        fs::remove_file(&aside)?;
    }
    written?;
    evict_oldest(directory)
}

fn evict_oldest(directory: &Path) -> io::Result<()> {
    let mut files: Vec<(std::time::SystemTime, PathBuf)> = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if Path::new(&entry.file_name())
            .extension()
            .is_some_and(|suffix| suffix == SUFFIX)
        {
            files.push((entry.metadata()?.modified()?, entry.path()));
        }
    }
    files.sort();
    let surplus = files.len().saturating_sub(FILES_MAX);
    for (_, path) in &files[..surplus] {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use oci_spec::runtime::{LinuxSeccompAction, LinuxSyscall};

    fn small_profile(errno: u32) -> LinuxSeccomp {
        let mut rule = LinuxSyscall::default();
        rule.set_names(vec!["ptrace".into()])
            .set_action(LinuxSeccompAction::ScmpActErrno)
            .set_errno_ret(Some(errno));
        let mut profile = LinuxSeccomp::default();
        profile
            .set_default_action(LinuxSeccompAction::ScmpActAllow)
            .set_syscalls(Some(vec![rule]));
        profile
    }

    #[test]
    fn corrupted_cache_file_is_recompiled() {
        let directory = tempfile::tempdir().unwrap();
        let program = get_or_compile(&small_profile(1), directory.path()).unwrap();
        let path = fs::read_dir(directory.path())
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path();
        let whole = fs::read(&path).unwrap();
        for length in [0, 8, whole.len() - 1] {
            fs::write(&path, &whole[..length]).unwrap();
            assert_eq!(
                get_or_compile(&small_profile(1), directory.path()).unwrap(),
                program
            );
            assert_eq!(fs::read(&path).unwrap(), whole);
        }
        let mut changed = whole.clone();
        changed[3] ^= 1;
        fs::write(&path, &changed).unwrap();
        assert_eq!(
            get_or_compile(&small_profile(1), directory.path()).unwrap(),
            program
        );
    }

    #[test]
    fn unusable_cache_directory_is_ignored() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let program = get_or_compile(&small_profile(1), file.path()).unwrap();
        assert_eq!(program, compile::compile(&small_profile(1)).unwrap());
    }

    #[test]
    fn cache_directory_stays_bounded() {
        let directory = tempfile::tempdir().unwrap();
        for errno in 1..=FILES_MAX as u32 + 5 {
            get_or_compile(&small_profile(errno), directory.path()).unwrap();
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), FILES_MAX);
    }
}
