//! Reads the effective limits, usage and counters of a cgroup.

use super::{Cgroup, CgroupError, read_if_exists};

/// Limits read from the kernel. A field is `None` if there is no limit or the file does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EffectiveLimits {
    /// Microseconds of CPU time in a period.
    pub cpu_quota_us: Option<u64>,
    /// The CPU period, in microseconds.
    pub cpu_period_us: Option<u64>,
    /// CPU shares (v1).
    pub cpu_shares: Option<u64>,
    /// CPU weight (v2).
    pub cpu_weight: Option<u64>,
    /// Hard limit of memory, in bytes.
    pub memory_max: Option<u64>,
    /// Soft memory limit, in bytes. In v2, the minimum `memory.low` of the cgroup and its ancestors. In v1,
    /// `memory.soft_limit_in_bytes`, above which memory is reclaimed first.
    pub memory_low: Option<u64>,
    /// Whether an OOM kill terminates all processes; `None` on v1.
    pub oom_group: Option<bool>,
    /// Limit of memory plus swap (v1) or of only swap (v2), in bytes.
    pub swap_max: Option<u64>,
    /// Maximum number of tasks.
    pub pids_max: Option<u64>,
    /// Block I/O throttles.
    pub io: Vec<IoThrottle>,
    /// The allowed CPUs.
    pub cpus: Option<String>,
    /// The allowed memory nodes.
    pub mems: Option<String>,
}

/// One throttle of one device.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IoThrottle {
    /// Device number.
    pub device: (u64, u64),
    /// `rbps`, `wbps`, `riops` or `wiops`.
    pub kind: &'static str,
    /// Bytes or operations per second.
    pub rate: u64,
}

/// Resource usage of a cgroup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// CPU time used, in microseconds.
    pub cpu_usage_us: u64,
    /// Number of throttled CPU periods.
    pub cpu_throttled_periods: u64,
    /// Total throttled time, in microseconds.
    pub cpu_throttled_us: u64,
    /// Memory charged, page cache included, in bytes.
    pub memory_usage: u64,
    /// Working set: usage minus inactive file pages, in bytes.
    pub memory_working_set: u64,
    /// Peak memory usage, in bytes.
    pub memory_peak: Option<u64>,
    /// Number of tasks.
    pub pids: u64,
    /// Number of OOM kills.
    pub oom_kills: u64,
    /// Bytes read from and written to block devices.
    pub io_bytes: (u64, u64),
}

/// v1 writes "no limit" as the largest multiple of the page size.
const V1_UNLIMITED: u64 = 0x7fff_ffff_ffff_f000;

/// The number after `key ` in a file of lines `key number`.
pub(super) fn parse_keyed_value(text: &str, key: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

impl Cgroup {
    fn read_string(&self, controller: &str, name: &str) -> Result<Option<String>, CgroupError> {
        match self.controller(controller) {
            Some(directory) => read_if_exists(&directory.join(name)),
            None => Ok(None),
        }
    }

    /// Reads a file that contains one number. Returns `None` for `max`, -1, the v1 "no limit" value and a missing file.
    fn read_number(&self, controller: &str, name: &str) -> Result<Option<u64>, CgroupError> {
        let value = self
            .read_string(controller, name)?
            .and_then(|text| text.trim().parse::<u64>().ok());
        Ok(value.filter(|value| *value < V1_UNLIMITED))
    }

    /// Reads the effective limits.
    pub fn effective_limits(&self) -> Result<EffectiveLimits, CgroupError> {
        let mut values = EffectiveLimits {
            pids_max: self.read_number("pids", "pids.max")?,
            ..EffectiveLimits::default()
        };
        let word = |text: Option<String>| {
            text.map(|text| text.trim().to_owned())
                .filter(|text| !text.is_empty())
        };
        values.cpus = word(self.read_string("cpuset", "cpuset.cpus")?);
        values.mems = word(self.read_string("cpuset", "cpuset.mems")?);
        if self.layout().is_v2() {
            let max = self.read_string("cpu", "cpu.max")?.unwrap_or_default();
            let mut max = max.split_whitespace();
            values.cpu_quota_us = max.next().and_then(|quota| quota.parse().ok());
            values.cpu_period_us = max.next().and_then(|period| period.parse().ok());
            values.cpu_weight = self.read_number("cpu", "cpu.weight")?;
            values.memory_max = self.read_number("memory", "memory.max")?;
            values.memory_low = self.effective_memory_low()?;
            values.oom_group = self.read_number("memory", "memory.oom.group")?.map(|on| on == 1);
            values.swap_max = self.read_number("memory", "memory.swap.max")?;
            values.io = parse_io_max(&self.read_string("io", "io.max")?.unwrap_or_default());
        } else {
            values.cpu_quota_us = self.read_number("cpu", "cpu.cfs_quota_us")?;
            values.cpu_period_us = self.read_number("cpu", "cpu.cfs_period_us")?;
            values.cpu_shares = self.read_number("cpu", "cpu.shares")?;
            values.memory_max = self.read_number("memory", "memory.limit_in_bytes")?;
            values.memory_low = self.read_number("memory", "memory.soft_limit_in_bytes")?;
            values.swap_max = self.read_number("memory", "memory.memsw.limit_in_bytes")?;
            for (kind, name) in [
                ("rbps", "blkio.throttle.read_bps_device"),
                ("wbps", "blkio.throttle.write_bps_device"),
                ("riops", "blkio.throttle.read_iops_device"),
                ("wiops", "blkio.throttle.write_iops_device"),
            ] {
                let text = self.read_string("blkio", name)?.unwrap_or_default();
                values.io.extend(text.lines().filter_map(|line| {
                    let (device, rate) = line.split_once(' ')?;
                    Some(IoThrottle {
                        device: device_number(device)?,
                        kind,
                        rate: rate.trim().parse().ok()?,
                    })
                }));
            }
        }
        values.io.sort();
        Ok(values)
    }

    /// Reads the current usage.
    pub fn stats(&self) -> Result<Stats, CgroupError> {
        let mut stats = Stats {
            oom_kills: self.oom_kills()?,
            ..Stats::default()
        };
        stats.pids = self.read_number("pids", "pids.current")?.unwrap_or(0);
        let cpu = self.read_string("cpu", "cpu.stat")?.unwrap_or_default();
        stats.cpu_throttled_periods = parse_keyed_value(&cpu, "nr_throttled").unwrap_or(0);
        let memory = self.read_string("memory", "memory.stat")?.unwrap_or_default();
        let inactive;
        if self.layout().is_v2() {
            stats.cpu_usage_us = parse_keyed_value(&cpu, "usage_usec").unwrap_or(0);
            stats.cpu_throttled_us = parse_keyed_value(&cpu, "throttled_usec").unwrap_or(0);
            stats.memory_usage = self.read_number("memory", "memory.current")?.unwrap_or(0);
            inactive = parse_keyed_value(&memory, "inactive_file").unwrap_or(0);
            for line in self.read_string("io", "io.stat")?.unwrap_or_default().lines() {
                for word in line.split_whitespace() {
                    match word.split_once('=') {
                        Some(("rbytes", count)) => stats.io_bytes.0 += count.parse::<u64>().unwrap_or(0),
                        Some(("wbytes", count)) => stats.io_bytes.1 += count.parse::<u64>().unwrap_or(0),
                        _ => {}
                    }
                }
            }
        } else {
            stats.cpu_usage_us = self.read_number("cpuacct", "cpuacct.usage")?.unwrap_or(0) / 1_000;
            stats.cpu_throttled_us = parse_keyed_value(&cpu, "throttled_time").unwrap_or(0) / 1_000;
            stats.memory_usage = self.read_number("memory", "memory.usage_in_bytes")?.unwrap_or(0);
            inactive = parse_keyed_value(&memory, "total_inactive_file").unwrap_or(0);
            let text = self
                .read_string("blkio", "blkio.throttle.io_service_bytes")?
                .unwrap_or_default();
            for line in text.lines() {
                let mut words = line.split_whitespace().skip(1);
                match (
                    words.next(),
                    words.next().and_then(|count| count.parse::<u64>().ok()),
                ) {
                    (Some("Read"), Some(count)) => stats.io_bytes.0 += count,
                    (Some("Write"), Some(count)) => stats.io_bytes.1 += count,
                    _ => {}
                }
            }
        }
        stats.memory_working_set = stats.memory_usage.saturating_sub(inactive);
        stats.memory_peak = self.memory_peak()?;
        Ok(stats)
    }

    /// Returns the peak memory usage in bytes, or `None` if the kernel does not report it (v2 before 5.19).
    pub fn memory_peak(&self) -> Result<Option<u64>, CgroupError> {
        let name = if self.layout().is_v2() {
            "memory.peak"
        } else {
            "memory.max_usage_in_bytes"
        };
        self.read_number("memory", name)
    }
}

fn device_number(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Parses lines such as `254:0 rbps=1048576 wbps=max riops=max wiops=max`.
fn parse_io_max(text: &str) -> Vec<IoThrottle> {
    let mut found = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let Some(device) = words.next().and_then(device_number) else {
            continue;
        };
        for word in words {
            let Some((key, value)) = word.split_once('=') else {
                continue;
            };
            let Some(kind) = ["rbps", "wbps", "riops", "wiops"]
                .into_iter()
                .find(|kind| *kind == key)
            else {
                continue;
            };
            if let Ok(rate) = value.parse() {
                found.push(IoThrottle { device, kind, rate });
            }
        }
    }
    found
}
