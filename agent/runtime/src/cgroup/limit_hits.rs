//! Reads how often a cgroup has reached its pids and CPU limits.

use serde::{Deserialize, Serialize};

use super::{Cgroup, CgroupError, keyed};

/// Processes and threads that were not created because of a pids limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PidsLimitHits {
    /// The `max` counter of `pids.events`.
    pub count: u64,
    /// `pids.max`.
    pub limit: u64,
}

/// The effect of a CPU limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CpuThrottling {
    /// The periods in which the cgroup was runnable (`nr_periods`).
    pub periods: u64,
    /// The periods in which it used up its quota (`nr_throttled`).
    pub throttled_periods: u64,
    /// The limit in millicores.
    pub limit_millis: u64,
}

impl Cgroup {
    /// Returns `None` if the limit was never reached.
    pub fn pids_limit_hits(&self) -> Result<Option<PidsLimitHits>, CgroupError> {
        self.read(|files| {
            let count = Some(keyed(&files.text("pids", "pids.events"), "max")).filter(|count| *count > 0)?;
            let limit = files.number("pids", "pids.max")?;
            Some(PidsLimitHits { count, limit })
        })
    }

    /// Returns `None` if the cgroup was never throttled.
    pub fn cpu_throttling(&self) -> Result<Option<CpuThrottling>, CgroupError> {
        self.read(|files| {
            let stat = files.text("cpu", "cpu.stat");
            let throttled_periods = Some(keyed(&stat, "nr_throttled")).filter(|count| *count > 0)?;
            let [quota, period] = files.cpu_bandwidth();
            Some(CpuThrottling {
                periods: keyed(&stat, "nr_periods"),
                throttled_periods,
                limit_millis: quota?.saturating_mul(1_000).checked_div(period?)?,
            })
        })
    }
}
