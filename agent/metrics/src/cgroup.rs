//! Parses the files of a cgroup, v1 or v2, with cAdvisor's definitions (cadvisor, container/libcontainer/handler.go).

use std::collections::BTreeMap;

/// v1 writes "no limit" as the largest multiple of the page size.
const V1_UNLIMITED: u64 = 0x7fff_ffff_ffff_f000;
/// Nanoseconds in the unit of `cpuacct.stat`, USER_HZ.
const TICK_NS: u64 = 10_000_000;

/// The cgroup version that has the controllers. A hybrid layout has them in v1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// One hierarchy for each controller.
    V1,
    /// The unified hierarchy.
    V2,
}

/// The files of one cgroup.
pub struct Files<'a> {
    /// Determines the names and formats of the files.
    pub version: Version,
    /// Returns the content of a controller's file, or an empty string if it is missing.
    pub read: &'a dyn Fn(&str, &str) -> String,
}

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
    pub(crate) user_ns: u64,
    pub(crate) system_ns: u64,
    pub(crate) throttled_ns: u64,
    pub(crate) mapped_file: u64,
    pub(crate) swap: u64,
    /// Missing in v2 before Linux 5.19.
    pub(crate) memory_peak: Option<u64>,
    pub(crate) memory_limit_hits: u64,
    pub(crate) oom_kills: u64,
    pub(crate) page_faults: u64,
    pub(crate) major_page_faults: u64,
    pub(crate) processes: u64,
    pub(crate) limits: Limits,
    /// By device number, `MAJOR:MINOR`.
    pub(crate) io: BTreeMap<String, DeviceIo>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) cpu_quota_us: Option<u64>,
    pub(crate) cpu_period_us: Option<u64>,
    pub(crate) cpu_shares: Option<u64>,
    pub(crate) memory: Option<u64>,
    pub(crate) threads: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeviceIo {
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) reads: u64,
    pub(crate) writes: u64,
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

impl Files<'_> {
    /// Returns `None` if the cgroup does not exist.
    pub fn counters(&self) -> Option<Counters> {
        self.complete_counters(
            &(self.read)("cpu", "cpu.stat"),
            &(self.read)("memory", "memory.stat"),
        )
    }

    /// Returns `None` if the cgroup does not exist.
    pub fn stats(&self) -> Option<CgroupStats> {
        let (cpu, memory) = (
            (self.read)("cpu", "cpu.stat"),
            (self.read)("memory", "memory.stat"),
        );
        let mut stats = match self.version {
            Version::V1 => self.details_v1(&cpu, &memory),
            Version::V2 => self.details_v2(&cpu, &memory),
        };
        stats.processes = (self.read)("pids", "cgroup.procs").lines().count() as u64;
        stats.limits.threads = self.number("pids", "pids.max");
        stats.counters = self.complete_counters(&cpu, &memory)?;
        Some(stats)
    }

    fn complete_counters(&self, cpu: &str, memory: &str) -> Option<Counters> {
        let (cpu_ns, usage, inactive) = match self.version {
            Version::V1 => (
                self.number("cpuacct", "cpuacct.usage")?,
                self.number("memory", "memory.usage_in_bytes")?,
                keyed(memory, "total_inactive_file"),
            ),
            Version::V2 => (
                keyed(cpu, "usage_usec").saturating_mul(1_000),
                self.number("memory", "memory.current")?,
                keyed(memory, "inactive_file"),
            ),
        };
        Some(Counters {
            cpu_ns,
            periods: keyed(cpu, "nr_periods"),
            throttled_periods: keyed(cpu, "nr_throttled"),
            memory: usage,
            working_set: usage.saturating_sub(inactive),
            // Read last, so that a cgroup that was removed meanwhile is omitted instead of reported with counters of zero.
            threads: self.number("pids", "pids.current")?,
        })
    }

    fn details_v1(&self, cpu: &str, memory: &str) -> CgroupStats {
        let times = (self.read)("cpuacct", "cpuacct.stat");
        let bytes = (self.read)("blkio", "blkio.throttle.io_service_bytes_recursive");
        let operations = (self.read)("blkio", "blkio.throttle.io_serviced_recursive");
        CgroupStats {
            user_ns: keyed(&times, "user").saturating_mul(TICK_NS),
            system_ns: keyed(&times, "system").saturating_mul(TICK_NS),
            throttled_ns: keyed(cpu, "throttled_time"),
            rss: keyed(memory, "total_rss"),
            cache: keyed(memory, "total_cache"),
            mapped_file: keyed(memory, "total_mapped_file"),
            swap: keyed(memory, "total_swap"),
            memory_peak: self.number("memory", "memory.max_usage_in_bytes"),
            memory_limit_hits: self.number("memory", "memory.failcnt").unwrap_or(0),
            oom_kills: keyed(&(self.read)("memory", "memory.oom_control"), "oom_kill"),
            page_faults: keyed(memory, "total_pgfault"),
            major_page_faults: keyed(memory, "total_pgmajfault"),
            limits: Limits {
                cpu_quota_us: self.number("cpu", "cpu.cfs_quota_us"),
                cpu_period_us: self.number("cpu", "cpu.cfs_period_us"),
                cpu_shares: self.number("cpu", "cpu.shares"),
                memory: self.number("memory", "memory.limit_in_bytes"),
                threads: None,
            },
            io: parse_io_v1(&bytes, &operations),
            ..CgroupStats::default()
        }
    }

    fn details_v2(&self, cpu: &str, memory: &str) -> CgroupStats {
        let events = (self.read)("memory", "memory.events");
        let cpu_max = (self.read)("cpu", "cpu.max");
        let (quota, period) = cpu_max.trim().split_once(' ').unwrap_or_default();
        let nanoseconds = |key| keyed(cpu, key).saturating_mul(1_000);
        CgroupStats {
            user_ns: nanoseconds("user_usec"),
            system_ns: nanoseconds("system_usec"),
            throttled_ns: nanoseconds("throttled_usec"),
            rss: keyed(memory, "anon"),
            cache: keyed(memory, "file"),
            mapped_file: keyed(memory, "file_mapped"),
            swap: self.number("memory", "memory.swap.current").unwrap_or(0),
            memory_peak: self.number("memory", "memory.peak"),
            memory_limit_hits: keyed(&events, "max"),
            oom_kills: keyed(&events, "oom_kill"),
            page_faults: keyed(memory, "pgfault"),
            major_page_faults: keyed(memory, "pgmajfault"),
            limits: Limits {
                cpu_quota_us: quota.parse().ok(),
                cpu_period_us: period.parse().ok(),
                cpu_shares: self.number("cpu", "cpu.weight").map(weight_to_shares),
                memory: self.number("memory", "memory.max"),
                threads: None,
            },
            io: parse_io_v2(&(self.read)("io", "io.stat")),
            ..CgroupStats::default()
        }
    }

    /// Returns `None` for a missing file and for "no limit".
    fn number(&self, controller: &str, file: &str) -> Option<u64> {
        let number = (self.read)(controller, file).trim().parse().ok();
        number.filter(|number| *number < V1_UNLIMITED)
    }
}

/// Returns the number in the line `KEY NUMBER`, or 0.
fn keyed(text: &str, key: &str) -> u64 {
    let mut lines = text.lines();
    let found = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok());
    found.unwrap_or(0)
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

/// Parses lines such as `254:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn parse_io_v2(text: &str) -> BTreeMap<String, DeviceIo> {
    let parse = |line: &str| {
        let (device, counters) = line.split_once(' ')?;
        let counter = |key| {
            counters
                .split(' ')
                .find_map(|word| word.strip_prefix(key)?.parse().ok())
        };
        let io = DeviceIo {
            read_bytes: counter("rbytes=")?,
            written_bytes: counter("wbytes=")?,
            reads: counter("rios=")?,
            writes: counter("wios=")?,
        };
        Some((device.to_owned(), io))
    };
    text.lines().filter_map(parse).collect()
}

#[cfg(test)]
pub(crate) mod tests;
