//! Reads and writes a member's small configuration files, such as its CAs and keys.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rpc::tls::TlsError;

use crate::ca::CaError;

/// The size limit of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Why a member's configuration cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// Neither `init` nor `join` was run.
    #[error("{} does not exist: run `bulkhead-controller init` or `join` first", .path.display())]
    Missing {
        /// The missing file.
        path: PathBuf,
    },
    /// The operating system failed.
    #[error("failed to {what} {}", .path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The CA cannot be used.
    #[error("the cluster's CA can't be used")]
    Ca(#[from] CaError),
    /// TLS cannot be configured.
    #[error("TLS can't be set up")]
    Tls(#[from] TlsError),
}

impl ConfigError {
    /// Returns a function that adds the operation and the file to an error of the operating system.
    pub fn io(what: &'static str, path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io {
            what,
            path: path.to_owned(),
            source,
        }
    }
}

/// Reads a text file of limited size.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => ConfigError::Missing {
            path: path.to_owned(),
        },
        _ => ConfigError::io("read", path)(source),
    };
    let len = fs::metadata(path).map_err(failed)?.len();
    if len > FILE_BYTES_MAX {
        return Err(failed(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("it has {len} bytes; the limit is {FILE_BYTES_MAX}"),
        )));
    }
    fs::read_to_string(path).map_err(failed)
}

/// Writes a file atomically, with mode 0600.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), ConfigError> {
    let tmp = path.with_added_extension("tmp");
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new(".")); // a bare file name, as in `--output admin.yaml`
    let written = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&tmp)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&tmp, path))
        .and_then(|()| fs::File::open(directory)?.sync_all());
    written.map_err(ConfigError::io("write", path))
}
