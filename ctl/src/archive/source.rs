//! Reads the archive that an import uploads.

use std::path::Path;

use tokio::io::AsyncReadExt;

use crate::error::CtlError;

/// The source of an archive. A directory is packed by tar(1), which preserves owners, links and extended attributes.
pub(crate) enum ArchiveSource {
    File(tokio::fs::File),
    Stdin(tokio::fs::File),
    Tar {
        child: tokio::process::Child,
        stdout: tokio::process::ChildStdout,
    },
}

impl ArchiveSource {
    /// Opens a file, a directory, or `-` for standard input. `tar_options` apply to a directory.
    pub(crate) fn open(path: &Path, tar_options: &[&str]) -> Result<Self, CtlError> {
        let what = format!("failed to read {}", path.display());
        if path == Path::new("-") {
            let stdin = std::fs::File::open("/dev/stdin").map_err(CtlError::io(what))?;
            return Ok(Self::Stdin(tokio::fs::File::from_std(stdin)));
        }
        let meta = std::fs::metadata(path).map_err(CtlError::io(what.clone()))?;
        if !meta.is_dir() {
            let file = std::fs::File::open(path).map_err(CtlError::io(what))?;
            return Ok(Self::File(tokio::fs::File::from_std(file)));
        }
        let mut child = tokio::process::Command::new("tar")
            .args(["--create", "--numeric-owner", "--xattrs"])
            .args(tar_options)
            .arg("--directory")
            .arg(path)
            .arg(".")
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(CtlError::io("failed to run tar"))?;
        let stdout = child
            .stdout
            .take()
            .ok_or_else(|| CtlError::rejected("tar has no output"))?;
        Ok(Self::Tar { child, stdout })
    }

    /// Returns the size of a regular file. The size of a pipe is unknown.
    pub(crate) async fn size(&self) -> Option<u64> {
        let (Self::File(file) | Self::Stdin(file)) = self else {
            return None;
        };
        let meta = file.metadata().await.ok()?;
        meta.is_file().then_some(meta.len())
    }

    pub(crate) async fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self {
            Self::File(file) | Self::Stdin(file) => file.read(buffer).await,
            Self::Tar { stdout, .. } => stdout.read(buffer).await,
        }
    }

    /// Fails if `tar` failed, because the archive is then incomplete. Call it after the last read.
    pub(crate) async fn finish(self) -> std::io::Result<()> {
        let Self::Tar { mut child, .. } = self else {
            return Ok(());
        };
        let status = child.wait().await?;
        if status.success() {
            Ok(())
        } else {
            Err(std::io::Error::other(format!("tar failed with {status}")))
        }
    }
}
