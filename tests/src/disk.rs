//! A small file system for tests that fill a disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A small tmpfs that covers a directory until it is dropped.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts the tmpfs and copies the directory's content into it. `size` has the syntax of tmpfs(5).
    pub fn mount_over(directory: &Path, size: &str) -> Self {
        let kept = tempfile::tempdir().expect("a directory");
        let copy = |from: &Path, to: &Path| run(Command::new("cp").arg("-a").arg(from.join(".")).arg(to));
        copy(directory, kept.path());
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "small"])
            .arg(directory));
        let disk = Self(directory.to_owned());
        copy(kept.path(), directory);
        disk
    }

    /// Returns the free bytes.
    pub fn free_bytes(&self) -> u64 {
        let disk = nix::sys::statvfs::statvfs(&self.0).expect("a disk");
        disk.blocks_available() * disk.fragment_size()
    }

    /// Writes a filler file, so that `left` bytes remain free.
    pub fn fill(&self, left: u64) {
        let more = self.free_bytes().saturating_sub(left);
        fs::write(self.filler_path(), vec![0; more as usize]).expect("space for the filler file");
    }

    /// Removes the filler file.
    pub fn clear(&self) {
        fs::remove_file(self.filler_path()).expect("the filler file");
    }

    fn filler_path(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount, because a process of a failed test may still have open files there.
        let gone = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
        if let Err(error) = gone {
            eprintln!("{}: {error}", self.0.display());
        }
    }
}

fn run(command: &mut Command) {
    let status = command.status().expect("the program is installed");
    assert!(status.success(), "{command:?}: {status}");
}
