//! Reads processes and cgroups from the kernel. Scenarios trust only this source, not the product's own reports.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Returns the pids of all processes.
pub fn processes() -> Vec<i32> {
    let entries = std::fs::read_dir("/proc").expect("/proc");
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Returns the arguments of a process; empty if it has exited.
pub fn command_line(pid: i32) -> Vec<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    bytes
        .split(|byte| *byte == 0)
        .filter(|word| !word.is_empty())
        .map(|word| String::from_utf8_lossy(word).into_owned())
        .collect()
}

/// Returns the fields of /proc/PID/status; empty if the process has exited.
pub fn status(pid: i32) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect()
}

/// Returns the peak resident memory of a process in MiB.
pub fn peak_mib(pid: i32) -> u64 {
    let kib = status(pid)["VmHWM"].trim_end_matches(" kB").parse::<u64>();
    kib.expect("a number of KiB") / 1024
}

/// Returns whether a process exists and is no zombie. A process whose main thread has exited still runs while it has other threads.
pub fn is_running(pid: i32) -> bool {
    let status = status(pid);
    let ended = |state: &String| state.starts_with(['Z', 'X']);
    let threads: u32 = status
        .get("Threads")
        .and_then(|threads| threads.parse().ok())
        .unwrap_or(0);
    status
        .get("State")
        .is_some_and(|state| !ended(state) || threads > 1)
}

/// Returns the CPU time of all threads of a process; zero if it has exited. The resolution is 10 ms, because the kernel reports
/// it in USER_HZ (proc_pid_stat(5), utime and stime), which is 100 on x86-64.
pub fn cpu_time(pid: i32) -> Duration {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name is in parentheses and may contain any character. The state follows as field 3.
    let fields = text.rsplit_once(')').map_or("", |(_, fields)| fields);
    let ticks = fields.split_whitespace().skip(11).take(2);
    Duration::from_millis(10 * ticks.filter_map(|field| field.parse::<u64>().ok()).sum::<u64>())
}

/// Returns the CPU usage of each process, in percent of one core, during an idle period of this length.
pub fn idle_cpu_percent(pids: &[i32], quiet: Duration) -> Vec<f64> {
    let before: Vec<Duration> = pids.iter().map(|pid| cpu_time(*pid)).collect();
    std::thread::sleep(quiet); // the idle period is the measurement
    let taken = pids.iter().zip(before);
    taken
        .map(|(pid, before)| 100.0 * (cpu_time(*pid) - before).as_secs_f64() / quiet.as_secs_f64())
        .collect()
}

/// Returns the inode of one of a process's namespaces, such as `net:[4026531840]`.
pub fn namespace(pid: i32, kind: &str) -> String {
    let link =
        std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).expect("a namespace of a running process");
    link.display().to_string()
}

/// Returns the mount point of each cgroup hierarchy, with its v1 controllers or `unified`.
pub fn cgroup_hierarchies() -> Vec<(String, PathBuf)> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("/proc/self/mountinfo");
    let mut found: Vec<(String, PathBuf)> = Vec::new();
    for line in mounts.lines() {
        let Some((left, right)) = line.split_once(" - ") else {
            continue;
        };
        let point = PathBuf::from(left.split(' ').nth(4).expect("a mount point"));
        let mut fields = right.split(' ');
        match fields.next() {
            Some("cgroup2") => found.push(("unified".to_owned(), point)),
            Some("cgroup") => {
                let options = fields.nth(1).unwrap_or_default();
                found.push((options.to_owned(), point));
            }
            _ => {}
        }
    }
    found
}

/// Returns the directory of a cgroup in the hierarchy of `controller`, on v1 and v2.
pub fn cgroup_dir(controller: &str, path: &str) -> Option<PathBuf> {
    let hierarchies = cgroup_hierarchies();
    let of_v1 = hierarchies
        .iter()
        .find(|(options, _)| options.split(',').any(|option| option == controller));
    let chosen = of_v1.or_else(|| hierarchies.iter().find(|(options, _)| options == "unified"));
    let directory = chosen?.1.join(path.trim_start_matches('/'));
    directory.is_dir().then_some(directory)
}

/// Returns whether `controller` is attached to a v1 hierarchy.
pub fn is_v1(controller: &str) -> bool {
    cgroup_hierarchies()
        .iter()
        .any(|(options, _)| options.split(',').any(|option| option == controller))
}

/// Returns `directory` and all cgroups below it.
pub fn cgroups_below(directory: &Path) -> Vec<PathBuf> {
    let mut all = vec![directory.to_owned()];
    for child in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            all.extend(cgroups_below(&child.path()));
        }
    }
    all
}

/// Returns the processes that are direct members of a cgroup.
pub fn cgroup_procs(directory: &Path) -> Vec<i32> {
    let text = std::fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}
