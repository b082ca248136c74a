//! Memory protection and group OOM kills in cgroup v2. In v1, the soft limit does not depend on the parent, and the cgroup's
//! owner must kill the remaining processes after an OOM kill (`oom_events`).

use std::fs;
use std::io;
use std::path::Path;

use super::{Cgroup, CgroupError, Layout, read_if_there, write_if_there};

/// Maximum attempts to update a parent's sum. Owners of sibling cgroups may write it concurrently.
const ATTEMPTS_MAX: u32 = 100;

impl Cgroup {
    /// Sets `memory.low` for the cgroup. "The effective low boundary is limited by memory.low values of all ancestor cgroups"
    /// (Linux, Documentation/admin-guide/cgroup-v2.rst), and the default is zero, so each ancestor is set to the sum of its
    /// children. Does nothing on v1.
    pub fn protect(&self, bytes: u64) -> Result<(), CgroupError> {
        if let Layout::V2 { mount } = &self.layout {
            write_if_there(&mount.join(&self.path).join(LOW), &bytes.to_string())?;
        }
        self.protect_above()
    }

    /// Recomputes `memory.low` of the ancestors, for example after this cgroup is removed.
    pub fn protect_above(&self) -> Result<(), CgroupError> {
        let Layout::V2 { mount } = &self.layout else {
            return Ok(());
        };
        let above = self.path.ancestors().skip(1);
        for group in above.filter(|group| !group.as_os_str().is_empty()) {
            let directory = mount.join(group);
            let mut written = None;
            for _ in 0..ATTEMPTS_MAX {
                // Recompute after writing too, so that the last of several concurrent writers sees every change.
                let sum = sum_below(&directory)?;
                if written == Some(sum) {
                    break;
                }
                let text = if sum == u64::MAX {
                    "max".to_owned()
                } else {
                    sum.to_string()
                };
                write_if_there(&directory.join(LOW), &text)?;
                written = Some(sum);
            }
        }
        Ok(())
    }

    /// Returns the effective protection: the minimum of this cgroup and its ancestors.
    pub(super) fn protected(&self) -> Result<Option<u64>, CgroupError> {
        let Layout::V2 { mount } = &self.layout else {
            return Ok(None);
        };
        let mut least = None;
        for group in self
            .path
            .ancestors()
            .filter(|group| !group.as_os_str().is_empty())
        {
            let low = low_of(&mount.join(group))?;
            least = Some(least.map_or(low, |least: u64| least.min(low)));
        }
        Ok(least.filter(|low| *low > 0))
    }

    /// Makes an OOM kill terminate all processes of the cgroup (memory.oom.group). Returns false if the file does not exist: on
    /// v1, and on hosts without memory accounting.
    pub fn end_together(&self) -> Result<bool, CgroupError> {
        match &self.layout {
            Layout::V2 { mount } => write_if_there(&mount.join(&self.path).join("memory.oom.group"), "1"),
            Layout::V1 { .. } => Ok(false),
        }
    }
}

const LOW: &str = "memory.low";

fn low_of(directory: &Path) -> Result<u64, CgroupError> {
    let text = read_if_there(&directory.join(LOW))?.unwrap_or_default();
    Ok(match text.trim() {
        "max" => u64::MAX,
        text => text.parse().unwrap_or(0),
    })
}

fn sum_below(directory: &Path) -> Result<u64, CgroupError> {
    let failed = |source| CgroupError::File {
        action: "list",
        path: directory.to_owned(),
        value: None,
        source,
    };
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries.map_err(failed)?,
    };
    let mut sum: u64 = 0;
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_type().map_err(failed)?.is_dir() {
            sum = sum.saturating_add(low_of(&entry.path())?);
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a v2 tree with regular files.
    fn tree(groups: &[&str]) -> (tempfile::TempDir, Layout) {
        let top = tempfile::tempdir().unwrap();
        for group in groups {
            let directory = top.path().join(group);
            fs::create_dir_all(&directory).unwrap();
            // Later values must have equal length: unlike a cgroup file, a regular file keeps the tail of a longer value.
            fs::write(directory.join(LOW), "").unwrap();
            fs::write(directory.join("memory.oom.group"), "0").unwrap();
        }
        let mount = top.path().to_owned();
        (top, Layout::V2 { mount })
    }

    #[test]
    fn groups_above_protect_what_those_below_do_together() {
        let (top, layout) = tree(&["a", "a/b", "a/b/pod-1", "a/b/pod-1/web", "a/b/pod-2"]);
        let group = |path: &str| Cgroup::open(&layout, Path::new(path)).unwrap();
        let low = |path: &str| fs::read_to_string(top.path().join(path).join(LOW)).unwrap();
        fs::write(top.path().join("a/b/pod-1/web").join(LOW), "100").unwrap();
        assert_eq!(group("/a/b/pod-1/web").protected().unwrap(), None, "not above");
        group("/a/b/pod-1").protect(100).unwrap();
        assert_eq!(group("/a/b/pod-1/web").protected().unwrap(), Some(100));
        group("/a/b/pod-2").protect(130).unwrap();
        assert_eq!([low("a/b"), low("a")], ["230", "230"]);
        assert!(!top.path().join(LOW).exists(), "the root has none");
        fs::remove_dir_all(top.path().join("a/b/pod-1")).unwrap();
        group("/a/b/pod-1").protect_above().unwrap();
        assert_eq!([low("a/b"), low("a")], ["130", "130"]);
    }

    #[test]
    fn a_group_that_ends_together_says_so_to_the_kernel() {
        let (top, layout) = tree(&["pod"]);
        let group = Cgroup::open(&layout, Path::new("/pod")).unwrap();
        assert!(group.end_together().unwrap());
        assert_eq!(
            fs::read_to_string(top.path().join("pod/memory.oom.group")).unwrap(),
            "1"
        );
        assert_eq!(group.values().unwrap().oom_group, Some(true));
        let none = Cgroup::open(&Layout::none(), Path::new("/pod")).unwrap();
        assert!(!none.end_together().unwrap());
    }
}
