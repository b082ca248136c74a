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
fn disk_without_quotas_does_not_enforce_limits() {
    let temp = tempfile::tempdir_in("/dev/shm").unwrap();
    assert!(!QuotaSupport::default().enforces_limits(temp.path()));
    assert_eq!(
        fs::read_dir(temp.path()).unwrap().count(),
        0,
        "the trial leaves nothing"
    );
}

#[test]
fn quota_limits_a_volume_until_it_is_expanded() {
    // Without `prjquota`, usage is counted, but limits apply only after enforcement is enabled.
    for options in ["prjquota", "rw"] {
        let Some(disk) = Ext4::mounted(options) else {
            testkit::skip(
                "a_volume_holds_what_it_was_asked_for",
                "needs root and a kernel with quotas (CONFIG_QFMT_V2)",
            );
            return;
        };
        let root = disk.root();
        assert!(QuotaSupport::default().enforces_limits(&root), "{options}");
        let volume = root.join("volume");
        fs::create_dir(&volume).unwrap();
        assert!(limit_volume(&volume, "a", 1 << 20).unwrap());
        let write = |name: &str| {
            (0..4).try_for_each(|part| write_as_a_container(&volume.join(format!("{name}{part}"))))
        };
        assert_eq!(write("a").unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
        assert!(enforced_usage(&volume).unwrap().unwrap() <= 1 << 20);
        assert!(limit_volume(&volume, "a", 4 << 20).unwrap());
        write("b").unwrap();

        let other = root.join("other");
        fs::create_dir(&other).unwrap();
        fs::write(other.join("row"), "1").unwrap();
        assert!(
            !limit_volume(&other, "b", 1 << 20).unwrap(),
            "an existing file would not be counted"
        );
        assert_eq!(enforced_usage(&other).unwrap(), None);

        let project = project(&volume).unwrap();
        fs::remove_dir_all(&volume).unwrap();
        release_project(&root, project).unwrap();
        assert_eq!(
            quota::get(File::open(&root).unwrap().as_fd(), project).unwrap(),
            Quota::default()
        );
    }
}
