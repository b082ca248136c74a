//! Probes once whether the kernel supports idmapped mounts of image layers on the image store's file system.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use runtime::transient;

/// First kernel whose overlayfs takes idmapped layers (Linux 5.19, "overlayfs: support idmapped layers").
const OVERLAY_IDMAP_KERNEL: (u32, u32) = (5, 19);

/// Returns whether a trial mount succeeds. After a transient failure it returns true, and each container then finds out at its
/// own start.
pub(crate) fn probe(directory: &Path) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    if parse_kernel_version(&release).is_none_or(|version| version < OVERLAY_IDMAP_KERNEL) {
        return false;
    }
    match try_idmapped_mount(directory) {
        Ok(()) => true,
        Err(error) if transient::is_transient(&error) => {
            tracing::warn!(%error, "failed to probe for idmapped mounts in {}", directory.display());
            true
        }
        Err(error) => {
            tracing::info!(%error, "no idmapped mounts in {}: copies with shifted owners are used", directory.display());
            false
        }
    }
}

fn try_idmapped_mount(directory: &Path) -> io::Result<()> {
    // A multithreaded process cannot create a user namespace, so util-linux's `unshare` provides one.
    let holder = Command::new("unshare")
        .args(["--user", "--map-root-user", "sh", "-c", "echo && read -r _"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut holder = NamespaceHolder(holder);
    let stdout = holder.0.stdout.as_mut();
    let mut ready = [0; 1];
    stdout.ok_or(io::ErrorKind::BrokenPipe)?.read_exact(&mut ready)?;
    let users = File::open(format!("/proc/{}/ns/user", holder.0.id()))?;
    let tree = File::open(directory)?;
    let tree = sys::mount::clone_tree(tree.as_fd(), c"", false)?;
    sys::mount::idmap(tree.as_fd(), users.as_fd(), false)
}

/// Terminates and reaps `unshare` when the probe returns.
struct NamespaceHolder(Child);

impl Drop for NamespaceHolder {
    fn drop(&mut self) {
        drop(self.0.stdin.take()); // `read` returns, and the shell exits
        if let Err(error) = self.0.wait() {
            tracing::warn!(%error, "failed to wait for unshare");
        }
    }
}

fn parse_kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_are_compared_numerically() {
        assert_eq!(parse_kernel_version("6.1.0-13-amd64\n"), Some((6, 1)));
        assert!(parse_kernel_version("5.4.0").unwrap() < OVERLAY_IDMAP_KERNEL);
        assert!(parse_kernel_version("5.19").unwrap() >= OVERLAY_IDMAP_KERNEL);
        assert_eq!(parse_kernel_version("strange"), None);
    }
}
