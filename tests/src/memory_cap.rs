//! A memory cgroup around one running process, for scenarios that try to exhaust its memory.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{is_optimized, kernel};

/// Memory limits apply only to optimized programs. Unoptimized programs get this multiple, which only protects the test machine.
const UNOPTIMIZED_FACTOR: u64 = 4;

/// Limits the memory of a process until it is dropped. Above the limit the kernel kills the process, not the test machine.
///
/// The kernel charges only memory that the process allocates after it has entered the cgroup, socket buffers included on cgroup v2.
pub struct MemoryCap {
    pid: i32,
    directory: PathBuf,
    /// The cgroup that the process returns to.
    previous: PathBuf,
}

impl MemoryCap {
    /// Moves the process `pid` into a new cgroup that allows `mib` MiB and no swap. An unoptimized program gets more.
    #[track_caller]
    pub fn new(pid: i32, mib: u64) -> Self {
        let previous = memory_cgroup(pid);
        let is_v1 = kernel::is_v1("memory");
        // On cgroup v2, only the root may contain both processes and children with controllers.
        let parent = match is_v1 {
            true => previous.clone(),
            false => kernel::cgroup_dir("memory", "/").expect("a cgroup hierarchy"),
        };
        let directory = parent.join(format!("bulkhead-memory-cap-{pid}"));
        fs::create_dir(&directory).expect("a new memory cgroup");
        let cap = Self {
            pid,
            directory,
            previous,
        };
        let mib = if is_optimized() {
            mib
        } else {
            mib * UNOPTIMIZED_FACTOR
        };
        let bytes = (mib << 20).to_string();
        let (limit, swap, swap_limit) = match is_v1 {
            true => ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", &*bytes),
            false => ("memory.max", "memory.swap.max", "0"),
        };
        write(&cap.directory.join(limit), &bytes);
        // The file exists only if the kernel accounts for swap.
        if cap.directory.join(swap).exists() {
            write(&cap.directory.join(swap), swap_limit);
        }
        write(&cap.directory.join("cgroup.procs"), &pid.to_string());
        cap
    }

    /// Returns whether the process still runs, which means that it has stayed below the limit.
    pub fn is_process_running(&self) -> bool {
        kernel::is_running(self.pid)
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        for pid in kernel::cgroup_procs(&self.directory) {
            // The process may exit meanwhile. If it stays in the cgroup, the removal below fails.
            if let Err(cause) = fs::write(self.previous.join("cgroup.procs"), pid.to_string()) {
                eprintln!("cannot move process {pid} out of its memory cap: {cause}");
            }
        }
        if let Err(cause) = fs::remove_dir(&self.directory) {
            let message = format!("cannot remove {}: {cause}", self.directory.display());
            assert!(std::thread::panicking(), "{message}");
            eprintln!("{message}");
        }
    }
}

/// Returns the directory of the cgroup that accounts for the memory of a process (cgroups(7), `/proc/PID/cgroup`).
#[track_caller]
fn memory_cgroup(pid: i32) -> PathBuf {
    let wanted = if kernel::is_v1("memory") { "memory" } else { "" };
    let lines = fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("a running process");
    let path = lines.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|name| name == wanted).then_some(path)
    });
    let directory = path.and_then(|path| kernel::cgroup_dir("memory", path));
    directory.expect("the memory cgroup of the process")
}

#[track_caller]
fn write(path: &Path, value: &str) {
    if let Err(cause) = fs::write(path, value) {
        panic!("cannot write {value} to {}: {cause}", path.display());
    }
}
