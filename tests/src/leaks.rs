//! Finds the resources of a cluster on this machine by its name. None may remain after `ctl dev down`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{kernel, machine};

/// One line for each resource, so that a difference is readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostResources(pub BTreeSet<String>);

impl HostResources {
    /// Finds the resources of the cluster `name`. Interfaces and nftables tables come from the calling thread's network namespace.
    pub fn scan(name: &str) -> Self {
        let mut found = BTreeSet::new();
        let group = format!("/bulkhead-{name}");
        let directories = directories(name);
        for pid in kernel::processes() {
            let line = kernel::command_line(pid);
            let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
            let ours = line
                .iter()
                .any(|word| directories.iter().any(|path| word.contains(path.as_str())));
            let inside = groups.lines().any(|line| {
                let path = line.splitn(3, ':').nth(2).unwrap_or_default();
                path == group || path.starts_with(&format!("{group}/"))
            });
            let own = pid == std::process::id().cast_signed();
            if (ours || inside) && !own && kernel::is_running(pid) {
                found.insert(format!("process {pid}: {}", line.join(" ")));
            }
        }
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("/proc/self/mountinfo");
        for line in mounts.lines() {
            if directories
                .iter()
                .any(|path| line.contains(&format!("{path}/")) || line.contains(&format!("{path} ")))
            {
                found.insert(format!("mount {line}"));
            }
        }
        for (_, root) in kernel::cgroup_hierarchies() {
            let top = root.join(group.trim_start_matches('/'));
            if top.is_dir() {
                for below in kernel::cgroups_below(&top) {
                    found.insert(format!("cgroup {}", below.display()));
                }
            }
        }
        for interface in interfaces() {
            found.insert(format!("interface {interface}"));
        }
        for table in nft_tables() {
            found.insert(format!("nftables {table}"));
        }
        for path in &directories {
            if Path::new(path).exists() {
                found.insert(format!("directory {path}"));
            }
        }
        Self(found)
    }
}

/// Registers a cluster with `tests/run` until it is dropped. A signal terminates a test without running destructors, and `tests/run` then
/// removes the clusters that are still registered.
pub struct ClusterRegistration(PathBuf);

impl ClusterRegistration {
    /// Call this before the cluster starts. Returns `None` outside `tests/run`.
    pub fn create(name: &str) -> Option<Self> {
        let link = PathBuf::from(std::env::var_os("BULKHEAD_TEST_CLUSTERS")?).join(name);
        std::os::unix::fs::symlink(machine::binaries(), &link).expect("a new link in BULKHEAD_TEST_CLUSTERS");
        Some(Self(link))
    }
}

impl Drop for ClusterRegistration {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            eprintln!("{}: {error}", self.0.display());
        }
    }
}

/// Returns the run, data and log directories of a cluster.
pub fn directories(name: &str) -> [String; 3] {
    ["/run", "/var/lib", "/var/log"].map(|top| format!("{top}/bulkhead/{name}"))
}

/// Returns the interfaces of the calling thread's network namespace, except loopback.
pub fn interfaces() -> Vec<String> {
    let text = std::fs::read_to_string("/proc/thread-self/net/dev").expect("/proc/thread-self/net/dev");
    text.lines()
        .skip(2) // two header lines
        .filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()))
        .filter(|name| name != "lo")
        .collect()
}

fn nft_tables() -> Vec<String> {
    let output = Command::new("nft")
        .args(["list", "tables"])
        .output()
        .expect("nft");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(str::to_owned)
        .collect()
}
