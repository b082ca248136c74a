//! Reads the usage of a cgroup, v1 or v2, with cAdvisor's definitions (cadvisor, container/libcontainer/handler.go).

use std::collections::BTreeMap;

use super::files::nested_key;
use super::{Cgroup, CgroupError, Files, keyed};

/// Nanoseconds in the unit of `cpuacct.stat`, USER_HZ, which is 100 on all supported architectures.
const TICK_NS: u64 = 10_000_000;

/// The counters that are sampled periodically. They take five files in v1 and four in v2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// CPU time used.
    pub cpu_ns: u64,
    /// The CFS periods in which the cgroup was runnable. They are counted only under a CPU limit.
    pub periods: u64,
    /// The periods in which it reached that limit.
    pub throttled_periods: u64,
    /// Bytes of memory charged, including the page cache.
    pub memory: u64,
    /// `memory` without inactive file pages.
    pub working_set: u64,
    /// Tasks.
    pub threads: u64,
}

/// Everything that a scrape reports about a cgroup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupStats {
    /// CPU time, throttling and the working set.
    pub counters: Counters,
    /// Bytes of anonymous memory.
    pub rss: u64,
    /// Bytes of page cache.
    pub cache: u64,
    /// CPU time in user mode.
    pub user_ns: u64,
    /// CPU time in kernel mode.
    pub system_ns: u64,
    /// Time spent throttled.
    pub throttled_ns: u64,
    /// Bytes of mapped files.
    pub mapped_file: u64,
    /// Bytes of swap.
    pub swap: u64,
    /// Peak memory usage in bytes. Missing in v2 before Linux 5.19.
    pub memory_peak: Option<u64>,
    /// How often the usage reached the memory limit.
    pub memory_limit_hits: u64,
    /// Processes that the OOM killer terminated.
    pub oom_kills: u64,
    /// All page faults.
    pub page_faults: u64,
    /// Page faults that needed I/O.
    pub major_page_faults: u64,
    /// Processes, without those of child cgroups.
    pub processes: u64,
    /// The limits on this usage.
    pub limits: Limits,
    /// Block I/O by device number, `MAJOR:MINOR`.
    pub io: BTreeMap<String, DeviceIo>,
}

/// The limits that a scrape reports. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// CPU time in each period.
    pub cpu_quota_us: Option<u64>,
    /// The CFS period.
    pub cpu_period_us: Option<u64>,
    /// The CPU weight, converted to shares in v2.
    pub cpu_shares: Option<u64>,
    /// Bytes of memory.
    pub memory: Option<u64>,
    /// Tasks.
    pub threads: Option<u64>,
}

/// The I/O of a cgroup on one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceIo {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
}

impl CgroupStats {
    /// The usage of a whole machine, which has only the values that /proc provides.
    pub fn for_machine(counters: Counters, rss: u64, cache: u64) -> Self {
        Self {
            counters,
            rss,
            cache,
            ..Self::default()
        }
    }
}

impl Cgroup {
    /// Returns the bytes of memory in use, without inactive file pages. A missing cgroup uses none.
    pub fn working_set(&self) -> Result<u64, CgroupError> {
        self.read(|files| {
            let memory = files.text("memory", "memory.stat");
            files.working_set(files.memory_usage().unwrap_or(0), &memory)
        })
    }

    /// Returns the peak memory usage in bytes, or `None` if the kernel does not report it (v2 before 5.19).
    pub fn memory_peak(&self) -> Result<Option<u64>, CgroupError> {
        self.read(|files| files.memory_peak())
    }

    /// Returns the number of OOM kills in this cgroup.
    pub fn oom_kills(&self) -> Result<u64, CgroupError> {
        self.read(|files| keyed(&files.memory_events(), "oom_kill"))
    }
}

/// The parameters `cpu` and `memory` are the contents of `cpu.stat` and `memory.stat`, so that each file is read only once.
impl Files<'_> {
    /// Returns `None` if the cgroup does not exist.
    pub fn counters(&self) -> Option<Counters> {
        self.complete_counters(&self.text("cpu", "cpu.stat"), &self.text("memory", "memory.stat"))
    }

    /// Returns `None` if the cgroup does not exist.
    pub fn stats(&self) -> Option<CgroupStats> {
        let (cpu, memory) = (self.text("cpu", "cpu.stat"), self.text("memory", "memory.stat"));
        let memory_stat = |v1, v2| keyed(&memory, self.name(v1, v2));
        let events = self.memory_events();
        let [user_ns, system_ns, throttled_ns] = self.cpu_times(&cpu);
        let (swap, memory_limit_hits, io);
        if self.layout.is_v2() {
            swap = self.number("memory", "memory.swap.current").unwrap_or(0);
            memory_limit_hits = keyed(&events, "max");
            io = parse_io_stat(&self.text("io", "io.stat")).collect();
        } else {
            swap = keyed(&memory, "total_swap");
            memory_limit_hits = self.number("memory", "memory.failcnt").unwrap_or(0);
            let bytes = self.text("blkio", "blkio.throttle.io_service_bytes_recursive");
            let operations = self.text("blkio", "blkio.throttle.io_serviced_recursive");
            io = parse_io_v1(&bytes, &operations);
        }
        Some(CgroupStats {
            user_ns,
            system_ns,
            throttled_ns,
            rss: memory_stat("total_rss", "anon"),
            cache: memory_stat("total_cache", "file"),
            mapped_file: memory_stat("total_mapped_file", "file_mapped"),
            swap,
            memory_peak: self.memory_peak(),
            memory_limit_hits,
            oom_kills: keyed(&events, "oom_kill"),
            page_faults: memory_stat("total_pgfault", "pgfault"),
            major_page_faults: memory_stat("total_pgmajfault", "pgmajfault"),
            processes: self.text("pids", "cgroup.procs").lines().count() as u64,
            limits: self.limits(),
            io,
            counters: self.complete_counters(&cpu, &memory)?, // last, because it detects a removed cgroup
        })
    }

    /// Returns the CPU time used, in nanoseconds.
    pub fn cpu_usage(&self, cpu: &str) -> Option<u64> {
        if self.layout.is_v2() {
            return Some(keyed(cpu, "usage_usec").saturating_mul(1_000));
        }
        self.number("cpuacct", "cpuacct.usage")
    }

    /// Returns the nanoseconds spent in user mode, in kernel mode, and throttled.
    pub fn cpu_times(&self, cpu: &str) -> [u64; 3] {
        if self.layout.is_v2() {
            let keys = ["user_usec", "system_usec", "throttled_usec"];
            return keys.map(|key| keyed(cpu, key).saturating_mul(1_000));
        }
        let ticks = self.text("cpuacct", "cpuacct.stat");
        let [user, system] = ["user", "system"].map(|key| keyed(&ticks, key).saturating_mul(TICK_NS));
        [user, system, keyed(cpu, "throttled_time")]
    }

    pub(super) fn memory_usage(&self) -> Option<u64> {
        self.number("memory", self.name("memory.usage_in_bytes", "memory.current"))
    }

    fn working_set(&self, usage: u64, memory: &str) -> u64 {
        usage.saturating_sub(keyed(memory, self.name("total_inactive_file", "inactive_file")))
    }

    fn memory_peak(&self) -> Option<u64> {
        self.number("memory", self.name("memory.max_usage_in_bytes", "memory.peak"))
    }

    fn memory_events(&self) -> String {
        self.text("memory", self.name("memory.oom_control", "memory.events"))
    }

    fn complete_counters(&self, cpu: &str, memory: &str) -> Option<Counters> {
        let usage = self.memory_usage()?;
        Some(Counters {
            cpu_ns: self.cpu_usage(cpu)?,
            periods: keyed(cpu, "nr_periods"),
            throttled_periods: keyed(cpu, "nr_throttled"),
            memory: usage,
            working_set: self.working_set(usage, memory),
            // Read last, so that a cgroup that was removed meanwhile is omitted instead of reported with counters of zero.
            threads: self.number("pids", "pids.current")?,
        })
    }

    fn limits(&self) -> Limits {
        let [cpu_quota_us, cpu_period_us] = self.cpu_bandwidth();
        let cpu_shares = if self.layout.is_v2() {
            self.number("cpu", "cpu.weight").map(weight_to_shares)
        } else {
            self.number("cpu", "cpu.shares")
        };
        Limits {
            cpu_quota_us,
            cpu_period_us,
            cpu_shares,
            memory: self.memory_limit(),
            threads: self.number("pids", "pids.max"),
        }
    }
}

/// cadvisor, container/common/helpers.go, `convertCPUWeightToCPULimit`.
fn weight_to_shares(weight: u64) -> u64 {
    2 + weight.saturating_sub(1).saturating_mul(262_142) / 9_999
}

/// Parses two files with lines such as `254:0 Read 4096`.
fn parse_io_v1(bytes: &str, operations: &str) -> BTreeMap<String, DeviceIo> {
    let devices = bytes
        .lines()
        .filter_map(|line| Some(line.split_once(" Read ")?.0));
    let io = |device: &str| {
        let (read, write) = (format!("{device} Read"), format!("{device} Write"));
        DeviceIo {
            read_bytes: keyed(bytes, &read),
            written_bytes: keyed(bytes, &write),
            reads: keyed(operations, &read),
            writes: keyed(operations, &write),
        }
    };
    let all = devices.map(|device| (device.to_owned(), io(device)));
    // v1 also lists devices that the cgroup has never used.
    all.filter(|(_, io)| *io != DeviceIo::default()).collect()
}

/// Parses v2's `io.stat`, with lines such as `254:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
pub fn parse_io_stat(text: &str) -> impl Iterator<Item = (String, DeviceIo)> {
    let parse = |line: &str| {
        let (device, counters) = line.split_once(' ')?;
        let io = DeviceIo {
            read_bytes: nested_key(counters, "rbytes")?,
            written_bytes: nested_key(counters, "wbytes")?,
            reads: nested_key(counters, "rios")?,
            writes: nested_key(counters, "wios")?,
        };
        Some((device.to_owned(), io))
    };
    text.lines().filter_map(parse)
}

#[cfg(test)]
mod tests;
