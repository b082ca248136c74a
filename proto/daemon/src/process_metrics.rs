//! The metrics that every Kubernetes component has: its version, and the CPU and memory of its process.

use std::{fs, io};

/// The unit of times in /proc, USER_HZ.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the metrics of this process in Prometheus' text format. `version` is the Kubernetes version, such as `v1.34.0`.
pub fn render(version: &str) -> io::Result<String> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    // proc_pid_stat(5). The second field, the name, may contain spaces.
    let fields = Vec::from_iter(stat.rsplit(')').next().unwrap_or_default().split_whitespace());
    let field = |number: usize| {
        let value = fields.get(number - 3).and_then(|field| field.parse::<f64>().ok());
        value.ok_or_else(|| io::Error::other(format!("/proc/self/stat has no field {number}")))
    };
    let boot_time = boot_time(&fs::read_to_string("/proc/stat")?).unwrap_or(0) as f64;
    let status = fs::read_to_string("/proc/self/status")?;
    let resident = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    let resident = resident
        .and_then(|kib| kib.trim().parse::<u64>().ok())
        .unwrap_or(0)
        << 10;
    let (cpu, start) = (
        (field(14)? + field(15)?) / TICKS_PER_SECOND,
        boot_time + field(22)? / TICKS_PER_SECOND,
    );
    let mut numbers = version.trim_start_matches('v').split('.');
    let (major, minor) = (
        numbers.next().unwrap_or_default(),
        numbers.next().unwrap_or_default(),
    );
    Ok(format!(
        "# HELP kubernetes_build_info Always 1; the labels have the Kubernetes version.
# TYPE kubernetes_build_info gauge
kubernetes_build_info{{git_version=\"{version}\",major=\"{major}\",minor=\"{minor}\"}} 1
# HELP process_cpu_seconds_total CPU time used.
# TYPE process_cpu_seconds_total counter
process_cpu_seconds_total {cpu}
# HELP process_resident_memory_bytes Resident memory.
# TYPE process_resident_memory_bytes gauge
process_resident_memory_bytes {resident}
# HELP process_start_time_seconds The start time, in seconds since 1970.
# TYPE process_start_time_seconds gauge
process_start_time_seconds {start}
"
    ))
}

/// Returns the boot time in the content of /proc/stat, in seconds since 1970.
pub fn boot_time(stat: &str) -> Option<i64> {
    stat.lines()
        .find_map(|line| line.strip_prefix("btime ")?.parse().ok())
}
