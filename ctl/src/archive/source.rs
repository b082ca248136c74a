//! Reads the archive that an import uploads.

use std::path::Path;

use tokio::io::AsyncReadExt;
use tokio::process::Command;

use crate::error::CtlError;

/// The source of an archive. A directory is packed by tar(1), which preserves owners and links, and on Linux extended attributes.
pub(crate) enum ArchiveSource {
    File(tokio::fs::File),
    Stdin(tokio::fs::File),
    Tar {
        child: tokio::process::Child,
        stdout: tokio::process::ChildStdout,
    },
}

impl ArchiveSource {
    /// Opens a file, a directory, or `-` for standard input. `gnu_options` apply if GNU tar packs a directory.
    pub(crate) fn open(path: &Path, gnu_options: &[&str]) -> Result<Self, CtlError> {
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
        let tar = match cfg!(target_os = "macos") {
            // The `tar` in PATH can be of either kind.
            true => bsd_tar("/usr/bin/tar"),
            false => gnu_tar(gnu_options),
        };
        Self::pack(tar, path)
    }

    fn pack(mut tar: Command, path: &Path) -> Result<Self, CtlError> {
        let mut child = tar
            .args(["--create", "--numeric-owner", "--file", "-", "--directory"])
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

fn gnu_tar(options: &[&str]) -> Command {
    let mut tar = Command::new("tar");
    tar.arg("--xattrs").args(options);
    tar
}

/// bsdtar keeps holes by default. The attributes, ACLs and flags of macOS have no meaning on Linux. Without `COPYFILE_DISABLE`, they would
/// arrive as additional files named `._*`.
fn bsd_tar(program: &str) -> Command {
    let mut tar = Command::new(program);
    tar.args(["--format=pax", "--no-xattrs", "--no-acls", "--no-fflags"])
        .env("COPYFILE_DISABLE", "1");
    tar
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::archive::{Destination, unpack};

    async fn assert_packs_a_directory(tar: Command) {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let name = "n".repeat(200);
        fs::write(from.path().join(&name), "text").unwrap();
        std::os::unix::fs::symlink(&name, from.path().join("link")).unwrap();
        let mut source = ArchiveSource::pack(tar, from.path()).unwrap();
        let (mut archive, mut buffer) = (Vec::new(), [0; 4096]);
        while let count @ 1.. = source.read(&mut buffer).await.unwrap() {
            archive.extend(&buffer[..count]);
        }
        source.finish().await.unwrap();
        let destination = Destination {
            directory: to.path().to_owned(),
            name: None,
        };
        unpack(&archive[..], None, &destination).unwrap();
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 2);
        assert!(to.path().join("link").is_symlink());
        assert_eq!(fs::read_to_string(to.path().join("link")).unwrap(), "text");
    }

    #[tokio::test]
    async fn gnu_tar_packs_a_directory() {
        assert_packs_a_directory(gnu_tar(&[])).await;
    }

    #[tokio::test]
    async fn bsd_tar_packs_a_directory() {
        let program = "/usr/bin/bsdtar";
        if !Path::new(program).exists() {
            return testkit::skip("bsd_tar_packs_a_directory", "needs bsdtar (libarchive-tools)");
        }
        assert_packs_a_directory(bsd_tar(program)).await;
    }
}
