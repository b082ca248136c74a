//! Reads how often a cgroup has reached its pids and CPU limits.

use serde::{Deserialize, Serialize};

use super::stats::parse_keyed_value;
use super::{Cgroup, CgroupError, read_if_exists};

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
        let events = self.read_counters("pids", "pids.events")?;
        let Some(count) = parse_keyed_value(&events, "max").filter(|count| *count > 0) else {
            return Ok(None);
        };
        let limit = self.effective_limits()?.pids_max;
        Ok(limit.map(|limit| PidsLimitHits { count, limit }))
    }

    /// Returns `None` if the cgroup was never throttled.
    pub fn cpu_throttling(&self) -> Result<Option<CpuThrottling>, CgroupError> {
        let stat = self.read_counters("cpu", "cpu.stat")?;
        let Some(throttled_periods) = parse_keyed_value(&stat, "nr_throttled").filter(|count| *count > 0)
        else {
            return Ok(None);
        };
        let limits = self.effective_limits()?;
        let limit = limits.cpu_quota_us.zip(limits.cpu_period_us);
        let limit_millis = limit.and_then(|(quota, period)| quota.saturating_mul(1_000).checked_div(period));
        Ok(limit_millis.map(|limit_millis| CpuThrottling {
            periods: parse_keyed_value(&stat, "nr_periods").unwrap_or(throttled_periods),
            throttled_periods,
            limit_millis,
        }))
    }

    fn read_counters(&self, controller: &str, name: &str) -> Result<String, CgroupError> {
        let text = self
            .controller(controller)
            .map(|directory| read_if_exists(&directory.join(name)));
        Ok(text.transpose()?.flatten().unwrap_or_default())
    }
}
