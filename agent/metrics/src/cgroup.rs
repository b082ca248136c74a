//! The statistics of a cgroup, as the runtime reads them.

pub use runtime::cgroup::{CgroupStats, Counters, DeviceIo};

#[cfg(test)]
pub(crate) mod tests {
    use runtime::cgroup::Limits;

    use super::*;

    pub(crate) fn example() -> CgroupStats {
        let io = DeviceIo {
            read_bytes: 4_096,
            written_bytes: 8_192,
            reads: 1,
            writes: 2,
        };
        CgroupStats {
            counters: Counters {
                cpu_ns: 1_500_000_000,
                periods: 40,
                throttled_periods: 10,
                memory: 10_000,
                working_set: 6_000,
                threads: 4,
            },
            rss: 3_000,
            cache: 6_000,
            user_ns: 1_000_000_000,
            system_ns: 500_000_000,
            throttled_ns: 700_000_000,
            mapped_file: 500,
            swap: 9,
            memory_peak: Some(12_000),
            memory_limit_hits: 5,
            oom_kills: 1,
            page_faults: 80,
            major_page_faults: 3,
            processes: 2,
            limits: Limits {
                cpu_quota_us: Some(50_000),
                cpu_period_us: Some(100_000),
                cpu_shares: Some(1_024),
                memory: Some(65_536),
                threads: None,
            },
            io: [("254:0".to_owned(), io)].into(),
        }
    }
}
