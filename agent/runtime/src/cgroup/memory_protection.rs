//! Memory protection and group OOM kills in cgroup v2. In v1, the soft limit does not depend on the parent, and the cgroup's
//! owner must kill the remaining processes after an OOM kill (`oom_events`).

use std::fs;
use std::io;
use std::path::Path;

use super::{Cgroup, CgroupError, Layout, file_error, read_if_exists, write_if_exists};

/// Maximum attempts to update a parent's sum. Owners of sibling cgroups may write it concurrently.
const ATTEMPTS_MAX: u32 = 100;

impl Cgroup {
    /// Sets `memory.low` for the cgroup. "The effective low boundary is limited by memory.low values of all ancestor cgroups"
    /// (Linux, Documentation/admin-guide/cgroup-v2.rst), and the default is zero, so each ancestor is set to the sum of its
    /// children. Does nothing on v1.
    pub fn set_memory_low(&self, bytes: u64) -> Result<(), CgroupError> {
        if let Layout::V2 { mount } = &self.layout {
            write_if_exists(&mount.join(&self.path).join(MEMORY_LOW), &bytes.to_string())?;
        }
        self.update_ancestor_memory_low()
    }

    /// Recomputes `memory.low` of the ancestors, for example after this cgroup is removed.
    pub fn update_ancestor_memory_low(&self) -> Result<(), CgroupError> {
        let Layout::V2 { mount } = &self.layout else {
            return Ok(());
        };
        let above = self.path.ancestors().skip(1);
        for group in above.filter(|group| !group.as_os_str().is_empty()) {
            let directory = mount.join(group);
            let mut written = None;
            for _ in 0..ATTEMPTS_MAX {
                // Recompute after writing too, so that the last of several concurrent writers sees every change.
                let sum = sum_child_memory_low(&directory)?;
                if written == Some(sum) {
                    break;
                }
                let text = if sum == u64::MAX {
                    "max".to_owned()
                } else {
                    sum.to_string()
                };
                write_if_exists(&directory.join(MEMORY_LOW), &text)?;
                written = Some(sum);
            }
        }
        Ok(())
    }

    /// Returns the effective protection: the minimum of this cgroup and its ancestors.
    pub(super) fn effective_memory_low(&self) -> Result<Option<u64>, CgroupError> {
        let Layout::V2 { mount } = &self.layout else {
            return Ok(None);
        };
        let mut least = None;
        for group in self
            .path
            .ancestors()
            .filter(|group| !group.as_os_str().is_empty())
        {
            let low = read_memory_low(&mount.join(group))?;
            least = Some(least.map_or(low, |least: u64| least.min(low)));
        }
        Ok(least.filter(|low| *low > 0))
    }

    /// Makes an OOM kill terminate all processes of the cgroup (memory.oom.group). Returns false if the file does not exist: on
    /// v1, and on hosts without memory accounting.
    pub fn enable_oom_group(&self) -> Result<bool, CgroupError> {
        match &self.layout {
            Layout::V2 { mount } => write_if_exists(&mount.join(&self.path).join("memory.oom.group"), "1"),
            Layout::V1 { .. } => Ok(false),
        }
    }
}

const MEMORY_LOW: &str = "memory.low";

fn read_memory_low(directory: &Path) -> Result<u64, CgroupError> {
    let text = read_if_exists(&directory.join(MEMORY_LOW))?.unwrap_or_default();
    Ok(match text.trim() {
        "max" => u64::MAX,
        text => text.parse().unwrap_or(0),
    })
}

fn sum_child_memory_low(directory: &Path) -> Result<u64, CgroupError> {
    let failed = file_error("list", directory);
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries.map_err(failed)?,
    };
    let mut sum: u64 = 0;
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_type().map_err(failed)?.is_dir() {
            sum = sum.saturating_add(read_memory_low(&entry.path())?);
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a v2 tree with regular files.
    fn fake_cgroup_tree(groups: &[&str]) -> (tempfile::TempDir, Layout) {
        let top = tempfile::tempdir().unwrap();
        for group in groups {
            let directory = top.path().join(group);
            fs::create_dir_all(&directory).unwrap();
            // Later values must have equal length: unlike a cgroup file, a regular file keeps the tail of a longer value.
            fs::write(directory.join(MEMORY_LOW), "").unwrap();
            fs::write(directory.join("memory.oom.group"), "0").unwrap();
        }
        let mount = top.path().to_owned();
        (top, Layout::V2 { mount })
    }

    #[test]
    fn ancestor_memory_low_is_the_sum_of_its_children() {
        let (top, layout) = fake_cgroup_tree(&["a", "a/b", "a/b/pod-1", "a/b/pod-1/web", "a/b/pod-2"]);
        let group = |path: &str| Cgroup::open(&layout, Path::new(path)).unwrap();
        let low = |path: &str| fs::read_to_string(top.path().join(path).join(MEMORY_LOW)).unwrap();
        fs::write(top.path().join("a/b/pod-1/web").join(MEMORY_LOW), "100").unwrap();
        assert_eq!(
            group("/a/b/pod-1/web").effective_memory_low().unwrap(),
            None,
            "not above"
        );
        group("/a/b/pod-1").set_memory_low(100).unwrap();
        assert_eq!(group("/a/b/pod-1/web").effective_memory_low().unwrap(), Some(100));
        group("/a/b/pod-2").set_memory_low(130).unwrap();
        assert_eq!([low("a/b"), low("a")], ["230", "230"]);
        assert!(!top.path().join(MEMORY_LOW).exists(), "the root has none");
        fs::remove_dir_all(top.path().join("a/b/pod-1")).unwrap();
        group("/a/b/pod-1").update_ancestor_memory_low().unwrap();
        assert_eq!([low("a/b"), low("a")], ["130", "130"]);
    }

    #[test]
    fn enabling_group_oom_writes_memory_oom_group() {
        let (top, layout) = fake_cgroup_tree(&["pod"]);
        let group = Cgroup::open(&layout, Path::new("/pod")).unwrap();
        assert!(group.enable_oom_group().unwrap());
        assert_eq!(
            fs::read_to_string(top.path().join("pod/memory.oom.group")).unwrap(),
            "1"
        );
        assert_eq!(group.effective_limits().unwrap().oom_group, Some(true));
        let none = Cgroup::open(&Layout::none(), Path::new("/pod")).unwrap();
        assert!(!none.enable_oom_group().unwrap());
    }
}
