//! Reads the effective limits of a cgroup.

use nix::unistd::{SysconfVar, sysconf};

use super::files::nested_key;
use super::{Cgroup, CgroupError, Files};

/// The size of a memory page in bytes. The kernel rounds memory limits down to whole pages.
#[derive(Clone, Copy, Debug)]
pub struct PageSize(u64);

impl PageSize {
    /// Returns the page size of the running kernel. On arm64, it is 4, 16 or 64 KiB.
    pub fn detect() -> Self {
        let bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
        Self(bytes.expect("Linux always reports its page size").unsigned_abs())
    }

    /// Whether two memory limits are equal after the kernel's rounding. `None` means no limit.
    pub fn is_same_limit(self, one: Option<u64>, other: Option<u64>) -> bool {
        one.map(|bytes| bytes / self.0) == other.map(|bytes| bytes / self.0)
    }
}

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

impl Cgroup {
    /// Reads the effective limits.
    pub fn effective_limits(&self) -> Result<EffectiveLimits, CgroupError> {
        let mut limits = self.read(|files| files.effective_limits())?;
        if self.layout.is_v2() {
            limits.memory_low = self.effective_memory_low()?;
        }
        Ok(limits)
    }
}

impl Files<'_> {
    /// Returns the CPU quota and its period, in microseconds.
    pub(super) fn cpu_bandwidth(&self) -> [Option<u64>; 2] {
        if !self.layout.is_v2() {
            return ["cpu.cfs_quota_us", "cpu.cfs_period_us"].map(|file| self.number("cpu", file));
        }
        let max = self.text("cpu", "cpu.max");
        let (quota, period) = max.trim().split_once(' ').unwrap_or_default();
        [quota.parse().ok(), period.parse().ok()]
    }

    pub(super) fn memory_limit(&self) -> Option<u64> {
        self.number("memory", self.name("memory.limit_in_bytes", "memory.max"))
    }

    fn effective_limits(&self) -> EffectiveLimits {
        let cpuset = |file| Some(self.text("cpuset", file).trim().to_owned()).filter(|list| !list.is_empty());
        let [cpu_quota_us, cpu_period_us] = self.cpu_bandwidth();
        let mut values = EffectiveLimits {
            cpu_quota_us,
            cpu_period_us,
            memory_max: self.memory_limit(),
            pids_max: self.number("pids", "pids.max"),
            cpus: cpuset("cpuset.cpus"),
            mems: cpuset("cpuset.mems"),
            ..EffectiveLimits::default()
        };
        if self.layout.is_v2() {
            values.cpu_weight = self.number("cpu", "cpu.weight");
            values.oom_group = self.number("memory", "memory.oom.group").map(|on| on == 1);
            values.swap_max = self.number("memory", "memory.swap.max");
            values.io = parse_io_max(&self.text("io", "io.max"));
        } else {
            values.cpu_shares = self.number("cpu", "cpu.shares");
            values.memory_low = self.number("memory", "memory.soft_limit_in_bytes");
            values.swap_max = self.number("memory", "memory.memsw.limit_in_bytes");
            for (kind, name) in [
                ("rbps", "blkio.throttle.read_bps_device"),
                ("wbps", "blkio.throttle.write_bps_device"),
                ("riops", "blkio.throttle.read_iops_device"),
                ("wiops", "blkio.throttle.write_iops_device"),
            ] {
                let text = self.text("blkio", name);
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
        values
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
        let Some(device) = line.split(' ').next().and_then(device_number) else {
            continue;
        };
        for kind in ["rbps", "wbps", "riops", "wiops"] {
            found.extend(nested_key(line, kind).map(|rate| IoThrottle { device, kind, rate }));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_matches_its_rounded_value_for_every_page_size() {
        for (bytes, rounded) in [(4_096, 99_999_744), (16_384, 99_991_552), (65_536, 99_942_400)] {
            let matches = |seen| PageSize(bytes).is_same_limit(Some(100_000_000), seen);
            assert!(matches(Some(rounded)), "{bytes}");
            for other in [Some(rounded - bytes), Some(rounded + bytes), None] {
                assert!(!matches(other), "{bytes}: {other:?}");
            }
        }
    }
}
