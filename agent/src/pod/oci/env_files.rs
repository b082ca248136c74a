//! Reads the files that `fileKeyRef` variables name (KEP-3721).
//!
//! Containers control these files and may change them during the read. Errors never quote a file, because they reach events.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::Path;

use proto::v1::env_var_source::Source;
use proto::v1::{Container, FileKeySelector};
use rustix::fs::{Mode, OFlags, ResolveFlags};

/// The total size of the files that one container's `fileKeyRef` variables name. It equals the size limit of a ConfigMap.
const ENV_FILES_BYTES_MAX: u64 = 1 << 20;

/// A container's files, by volume and path. Each is read once, so all of its variables come from one version.
#[derive(Default)]
pub(crate) struct EnvFiles(BTreeMap<(String, String), io::Result<EnvFile>>);

#[derive(Default)]
struct EnvFile {
    /// The first value of each variable before `error`.
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The first syntax error. As in the kubelet, it does not affect earlier variables.
    error: Option<String>,
}

impl EnvFiles {
    /// Reads the files from the directory of the pod's volumes. [`Self::get`] reports any failure.
    pub(crate) fn read(volumes: &Path, container: &Container) -> Self {
        let (mut files, mut budget) = (BTreeMap::new(), ENV_FILES_BYTES_MAX);
        for from in container.env.iter().flat_map(|variable| &variable.value_from) {
            if let Some(Source::FileKeyRef(file)) = &from.source {
                files
                    .entry((file.volume_name.clone(), file.path.clone()))
                    .or_insert_with(|| {
                        read_file(&volumes.join(&file.volume_name), &file.path, &mut budget)
                            .map(|bytes| parse(&bytes))
                    });
            }
        }
        Self(files)
    }

    /// Returns a variable's value, or `None` if it is optional and missing.
    pub(super) fn get(&self, selector: &FileKeySelector) -> Result<Option<String>, String> {
        let (key, is_optional) = (&selector.key, selector.optional == Some(true));
        let file = match self.0.get(&(selector.volume_name.clone(), selector.path.clone())) {
            Some(Ok(file)) => file,
            Some(Err(error)) if is_optional && error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Some(Err(error)) => return Err(error.to_string()),
            None => return Err("the volume is not set up yet".to_owned()),
        };
        match (file.values.get(key.as_bytes()), &file.error) {
            // The kubelet treats an empty value as missing (pkg/kubelet/kubelet_pods.go, makeEnvironmentVariables).
            (Some(value), _) if !value.is_empty() => match str::from_utf8(value) {
                Ok(text) if !text.contains('\0') => Ok(Some(text.to_owned())),
                _ => Err(format!("the value of {key} is not UTF-8, or contains NUL")),
            },
            (None, Some(error)) => Err(error.clone()),
            _ if is_optional => Ok(None),
            _ => Err(format!("key {key} is missing or empty")),
        }
    }
}

/// Reads a regular file, and subtracts its size from `budget`. Symbolic links are resolved with the volume as their root.
fn read_file(volume: &Path, path: &str, budget: &mut u64) -> io::Result<Vec<u8>> {
    // O_PATH does not open a FIFO or a device. A mount inside the volume could block the read.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let root = rustix::fs::open(volume, flags, Mode::empty())?;
    let found = File::from(rustix::fs::openat2(root, path, flags, Mode::empty(), within)?);
    if !found.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    // Without O_NONBLOCK, a container's lease on the file would delay the call (fcntl(2), "Leases").
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(
        format!("/proc/self/fd/{}", found.as_raw_fd()),
        flags,
        Mode::empty(),
    )?;
    let mut bytes = Vec::new();
    let size = File::from(file).take(*budget + 1).read_to_end(&mut bytes)? as u64;
    let fits = size <= *budget;
    *budget = budget.saturating_sub(size);
    match fits {
        true => Ok(bytes),
        false => Err(io::Error::other(format!(
            "the container's env files have more than {ENV_FILES_BYTES_MAX} bytes"
        ))),
    }
}

/// Parses the subset of the shell's syntax that the kubelet accepts (pkg/kubelet/util/env, ParseEnv).
fn parse(bytes: &[u8]) -> EnvFile {
    let mut file = EnvFile::default();
    let lines = bytes.split(|byte| *byte == b'\n');
    let mut lines = lines
        .map(|line| line.strip_suffix(b"\r").unwrap_or(line))
        .enumerate();
    while let Some((index, line)) = lines.next() {
        if is_blank_or_comment(line) {
            continue;
        }
        let Some((name, value)) = parse_assignment(line, lines.by_ref().map(|(_, line)| line)) else {
            file.error = Some(format!("line {} does not have the form NAME='value'", index + 1));
            break;
        };
        file.values.entry(name.to_vec()).or_insert(value);
    }
    file
}

/// Parses `NAME='value'`. The value may continue on the `following` lines.
fn parse_assignment<'a>(
    line: &'a [u8],
    following: impl Iterator<Item = &'a [u8]>,
) -> Option<(&'a [u8], Vec<u8>)> {
    let (name, quoted) = split_at_byte(line.trim_ascii_start(), b'=')?;
    let mut value = Vec::new();
    if name.last()?.is_ascii_whitespace() {
        return None;
    }
    if quoted.first()?.is_ascii_whitespace() {
        return Some((name, value)); // a shell also assigns the empty string
    }
    for part in std::iter::once(quoted.strip_prefix(b"'")?).chain(following) {
        if let Some((last, rest)) = split_at_byte(part, b'\'') {
            value.extend_from_slice(last);
            return is_blank_or_comment(rest).then_some((name, value));
        }
        value.extend_from_slice(part);
        value.push(b'\n');
    }
    None
}

fn split_at_byte(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..at], &bytes[at + 1..]))
}

fn is_blank_or_comment(bytes: &[u8]) -> bool {
    matches!(bytes.trim_ascii_start().first(), None | Some(b'#'))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn get(file: io::Result<&[u8]>, optional: bool) -> Result<Option<String>, String> {
        let selector = FileKeySelector {
            key: "A".into(),
            optional: Some(optional),
            ..Default::default()
        };
        EnvFiles([(Default::default(), file.map(parse))].into()).get(&selector)
    }

    #[test]
    fn first_quoted_value_is_taken_literally() {
        for (text, expected) in [
            ("# A='no'\n\n \tA='$B \\n=#' # comment", "$B \\n=#"),
            ("B='x\nA=\n'\nA='one\r\n# two'\r\n", "one\n# two"),
            ("B= x\nA='1'\nA='2'\ninvalid", "1"),
        ] {
            assert_eq!(get(Ok(text.as_bytes()), false).unwrap().unwrap(), expected);
        }
    }

    #[test]
    fn optional_excuses_missing_values_but_not_invalid_ones() {
        for text in ["", "B='1'", "A=''", "A= '1'"] {
            assert_eq!(get(Ok(text.as_bytes()), true), Ok(None));
            assert!(get(Ok(text.as_bytes()), false).is_err());
        }
        assert_eq!(get(Err(io::ErrorKind::NotFound.into()), true), Ok(None));
        assert!(get(Err(io::ErrorKind::NotFound.into()), false).is_err());
        for text in [
            "A=1", "A=", "A ='1'", "='1'", "A='1", "A='1'2", "A=\"1\"", "x\nA='1'",
        ] {
            assert!(
                get(Ok(text.as_bytes()), true).unwrap_err().starts_with("line 1 "),
                "{text}"
            );
        }
        for bytes in [b"A='\0'", b"A='\xff'"] {
            assert!(get(Ok(&bytes[..]), true).unwrap_err().contains("not UTF-8"));
        }
    }

    #[test]
    fn only_small_regular_files_inside_the_volume_are_read() {
        let temp = tempfile::tempdir().unwrap();
        let volume = temp.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::write(temp.path().join("env"), "outside").unwrap();
        fs::write(volume.join("env"), "inside").unwrap();
        symlink("../env", volume.join("relative")).unwrap();
        symlink(temp.path().join("env"), volume.join("absolute")).unwrap();
        nix::unistd::mkfifo(&volume.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        File::create(volume.join("large"))
            .unwrap()
            .set_len(ENV_FILES_BYTES_MAX - 6)
            .unwrap();
        let mut budget = ENV_FILES_BYTES_MAX;
        let mut read = |path| read_file(&volume, path, &mut budget);
        assert_eq!(read("relative").unwrap(), b"inside");
        assert_eq!(read("absolute").unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(read("fifo").unwrap_err().to_string(), "it is not a regular file");
        assert!(read("large").is_ok());
        assert!(read("env").unwrap_err().to_string().contains("more than"));
    }
}
