//! Tests project quotas against the real kernel.

use std::process::Command;

use super::*;

/// A loop-mounted ext4 file system with project quotas.
struct Ext4(tempfile::TempDir);

impl Ext4 {
    /// Mounts it with these mount(8) options. Returns `None` if the kernel cannot mount it.
    fn mounted(options: &str) -> Option<Self> {
        let run = |program: &str, words: &[&str]| {
            let output = Command::new(program).args(words).output().ok()?;
            output.status.success().then_some(())
        };
        let temp = tempfile::tempdir().unwrap();
        let (file, root) = (temp.path().join("disk"), temp.path().join("root"));
        File::create(&file).unwrap().set_len(64 << 20).unwrap();
        fs::create_dir(&root).unwrap();
        let (file, root) = (file.display().to_string(), root.display().to_string());
        run(
            "mkfs.ext4",
            &["-q", "-O", "project,quota", "-E", "quotatype=prjquota", &file],
        )?;
        run("mount", &["-o", &format!("loop,{options}"), &file, &root])?;
        Some(Self(temp))
    }

    fn root(&self) -> std::path::PathBuf {
        self.0.path().join("root")
    }
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg(self.root()).status();
        assert!(unmounted.unwrap().success());
    }
}

#[test]
fn a_disk_without_quotas_is_not_said_to_keep_limits() {
    let temp = tempfile::tempdir_in("/dev/shm").unwrap();
    assert!(!Disk::default().keeps_limits(temp.path()));
    assert_eq!(
        fs::read_dir(temp.path()).unwrap().count(),
        0,
        "the trial leaves nothing"
    );
}

#[test]
fn a_volume_holds_what_it_was_asked_for_and_no_more_until_it_grows() {
    // Without `prjquota`, usage is counted, but limits apply only after enforcement is enabled.
    for options in ["prjquota", "rw"] {
        let Some(disk) = Ext4::mounted(options) else {
            skip::skip(
                "a_volume_holds_what_it_was_asked_for",
                "needs root and a kernel with quotas (CONFIG_QFMT_V2)",
            );
            return;
        };
        let root = disk.root();
        assert!(Disk::default().keeps_limits(&root), "{options}");
        let volume = root.join("volume");
        fs::create_dir(&volume).unwrap();
        assert!(hold(&volume, "a", 1 << 20).unwrap());
        let write = |name: &str| {
            (0..4).try_for_each(|part| write_as_a_container(&volume.join(format!("{name}{part}"))))
        };
        assert_eq!(write("a").unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
        assert!(held(&volume).unwrap().unwrap() <= 1 << 20);
        assert!(hold(&volume, "a", 4 << 20).unwrap());
        write("b").unwrap();

        let other = root.join("other");
        fs::create_dir(&other).unwrap();
        fs::write(other.join("row"), "1").unwrap();
        assert!(
            !hold(&other, "b", 1 << 20).unwrap(),
            "an existing file would not be counted"
        );
        assert_eq!(held(&other).unwrap(), None);

        let project = project(&volume).unwrap();
        fs::remove_dir_all(&volume).unwrap();
        give_back(&root, project).unwrap();
        assert_eq!(
            quota::get(File::open(&root).unwrap().as_fd(), project).unwrap(),
            Quota::default()
        );
    }
}
