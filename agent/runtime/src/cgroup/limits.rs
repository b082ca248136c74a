//! Writes OCI resource limits to the cgroup files.

use std::path::{Path, PathBuf};

use nix::libc::EINVAL;
use oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxResources};

use super::{Cgroup, CgroupError, devices, file_error, read_if_exists, write, write_reusing_file};

/// Whether the cgroup is new. Device rules can be replaced only before the cgroup has children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LimitPhase {
    /// `Cgroup::create` sets the initial limits.
    Creation,
    /// `Cgroup::update` changes the limits of an existing cgroup.
    Update,
}

/// Converts v1 shares (2..262144) to a v2 weight (1..10000), as runc and crun do. The curve maps the minimum, the maximum and the
/// default to their counterparts. Otherwise, a container without a CPU request would outweigh one that requests a whole CPU.
pub fn shares_to_weight(shares: u64) -> u64 {
    match shares {
        ..=2 => 1,
        262_144.. => 10_000,
        _ => {
            let log = (shares as f64).log2();
            let exponent = (log * log + 125.0 * log) / 612.0 - 7.0 / 34.0;
            10f64.powf(exponent).ceil() as u64
        }
    }
}

/// Formats a limit for v2, where `max` means unlimited.
fn format_v2_limit(value: i64) -> String {
    if value < 0 {
        "max".into()
    } else {
        value.to_string()
    }
}

fn unsupported(name: &str) -> CgroupError {
    CgroupError::Unsupported {
        what: name.to_owned(),
    }
}

impl Cgroup {
    pub(super) fn set_limits(&self, resources: &LinuxResources, when: LimitPhase) -> Result<(), CgroupError> {
        devices::validate_resources(resources)?;
        if let Some(cpu) = resources.cpu() {
            self.set_cpu(cpu)?;
        }
        if let Some(memory) = resources.memory() {
            if self.layout.is_v2() {
                self.set_memory_v2(memory)?
            } else {
                self.set_memory_v1(memory)?
            }
        }
        if let Some(pids) = resources.pids() {
            // runtime-spec 1.2, config-linux.md, PIDs: -1 means unlimited. runc and crun treat 0 the same way.
            let value = if pids.limit() <= 0 {
                "max".to_owned()
            } else {
                pids.limit().to_string()
            };
            self.write_controller_file("pids", "pids.max", &value)?;
        }
        if let Some(block) = resources.block_io() {
            self.set_block_io(block)?;
        }
        if let Some(rules) = resources.devices()
            && !rules.is_empty()
            && when == LimitPhase::Creation
        {
            self.set_devices(rules)?;
        }
        for (name, value) in resources.unified().iter().flatten() {
            let Some(directory) = self.layout.is_v2().then(|| self.controller("")).flatten() else {
                return Err(CgroupError::Unified { name: name.clone() });
            };
            if name.contains('/') || name.starts_with('.') {
                return Err(CgroupError::Unsupported {
                    what: format!("unified {name}"),
                });
            }
            if let Some((controller, _)) = name.split_once('.') {
                self.enable_controller(controller)?;
            }
            write(&directory.join(name), value)?;
        }
        self.set_optional_limits(resources)
    }

    /// Returns the path of a controller's file, or `Unsupported` if the host lacks it.
    pub(super) fn controller_file(&self, controller: &str, name: &str) -> Result<PathBuf, CgroupError> {
        let path = self.controller(controller).map(|directory| directory.join(name));
        path.filter(|path| path.exists()).ok_or_else(|| unsupported(name))
    }

    /// Writes a controller's file. Resolves the path only once, because the lookup takes longer than the write.
    pub(super) fn write_controller_file(
        &self,
        controller: &str,
        name: &str,
        value: &str,
    ) -> Result<(), CgroupError> {
        let directory = self.controller(controller).ok_or_else(|| unsupported(name))?;
        match write(&directory.join(name), value) {
            Err(CgroupError::File { path, .. }) if !path.exists() => Err(unsupported(name)),
            written => written,
        }
    }

    fn set_cpu(&self, cpu: &LinuxCpu) -> Result<(), CgroupError> {
        let v2 = self.layout.is_v2();
        if let Some(shares) = cpu.shares().filter(|shares| *shares != 0) {
            match v2 {
                true => {
                    self.write_controller_file("cpu", "cpu.weight", &shares_to_weight(shares).to_string())?
                }
                false => self.write_controller_file("cpu", "cpu.shares", &shares.to_string())?,
            }
        }
        let period = cpu.period().filter(|period| *period != 0);
        let quota = cpu.quota().filter(|quota| *quota != 0);
        if v2 {
            if period.is_some() || quota.is_some() {
                let file = self.controller_file("cpu", "cpu.max")?;
                let now = read_if_exists(&file)?.unwrap_or_default();
                let mut now = now.split_whitespace();
                let quota = quota.map_or_else(|| now.next().unwrap_or("max").to_owned(), format_v2_limit);
                let period = period.map_or_else(String::new, |period| format!(" {period}"));
                write(&file, &format!("{quota}{period}"))?;
            }
            let real_time = cpu.realtime_runtime().is_some_and(|runtime| runtime != 0);
            if real_time || cpu.realtime_period().is_some_and(|period| period != 0) {
                return Err(CgroupError::Unsupported {
                    what: "realtime scheduling with cgroup v2".into(),
                });
            }
        } else {
            self.set_quota_v1(period, quota)?;
            if let Some(period) = cpu.realtime_period().filter(|period| *period != 0) {
                self.write_controller_file("cpu", "cpu.rt_period_us", &period.to_string())?;
            }
            if let Some(runtime) = cpu.realtime_runtime().filter(|runtime| *runtime != 0) {
                self.write_controller_file("cpu", "cpu.rt_runtime_us", &runtime.to_string())?;
            }
        }
        if let Some(burst) = cpu.burst() {
            let name = if v2 { "cpu.max.burst" } else { "cpu.cfs_burst_us" };
            self.write_controller_file("cpu", name, &burst.to_string())?;
        }
        if let Some(idle) = cpu.idle() {
            self.write_controller_file("cpu", "cpu.idle", &idle.to_string())?;
        }
        for (name, value) in [("cpuset.cpus", cpu.cpus()), ("cpuset.mems", cpu.mems())] {
            if let Some(value) = value.as_ref().filter(|value| !value.is_empty()) {
                self.write_controller_file("cpuset", name, value)?;
            }
        }
        Ok(())
    }

    /// Sets period and quota, which are two files in v1. In either order, the intermediate state may exceed the parent's limit
    /// and fail with EINVAL.
    fn set_quota_v1(&self, period: Option<u64>, quota: Option<i64>) -> Result<(), CgroupError> {
        let set_period = || match period {
            Some(period) => self.write_controller_file("cpu", "cpu.cfs_period_us", &period.to_string()),
            None => Ok(()),
        };
        let again = match (set_period(), quota) {
            (Err(CgroupError::File { source, .. }), Some(_)) if source.raw_os_error() == Some(EINVAL) => true,
            (first, _) => {
                first?;
                false
            }
        };
        if let Some(quota) = quota {
            self.write_controller_file("cpu", "cpu.cfs_quota_us", &quota.to_string())?;
        }
        if again { set_period() } else { Ok(()) }
    }

    fn set_memory_v1(&self, memory: &LinuxMemory) -> Result<(), CgroupError> {
        let limit = memory.limit().filter(|limit| *limit != 0);
        self.check_usage_below_limit(memory)?;
        // A memory limit without a swap setting allows no additional swap, if swap accounting is on. As in runc, unlimited
        // memory also lifts the memory+swap limit, which can never be below the memory limit.
        let swap = memory.swap().filter(|swap| *swap != 0);
        let swap = swap.or(limit.filter(|limit| *limit < 0));
        let limit_file = self.controller_file("memory", "memory.limit_in_bytes")?;
        let swap_file = self
            .controller("memory")
            .map(|path| path.join("memory.memsw.limit_in_bytes"));
        let swap_file = swap_file.filter(|path| path.exists());
        match (limit, swap, swap_file) {
            (limit, Some(swap), Some(swap_file)) => {
                let old = read_if_exists(&swap_file)?
                    .and_then(|text| text.trim().parse::<i64>().ok())
                    .unwrap_or(-1);
                // The memory+swap limit can never be below the memory limit, so raise it first and lower it last.
                let raising = swap < 0 || (old >= 0 && swap > old);
                if raising {
                    write(&swap_file, &swap.to_string())?;
                }
                if let Some(limit) = limit {
                    write(&limit_file, &limit.to_string())?;
                }
                if !raising {
                    write(&swap_file, &swap.to_string())?;
                }
            }
            (limit, Some(swap), None) if swap > 0 && limit != Some(swap) => {
                return Err(CgroupError::Unsupported { what: "swap".into() });
            }
            (Some(limit), _, _) => write(&limit_file, &limit.to_string())?,
            (None, _, _) => {}
        }
        if let Some(low) = memory.reservation().filter(|low| *low != 0) {
            self.write_controller_file("memory", "memory.soft_limit_in_bytes", &low.to_string())?;
        }
        if let Some(swappiness) = memory.swappiness() {
            self.write_controller_file("memory", "memory.swappiness", &swappiness.to_string())?;
        }
        if memory.disable_oom_killer() == Some(true) {
            self.write_controller_file("memory", "memory.oom_control", "1")?;
        }
        if let Some(tcp) = memory.kernel_tcp().filter(|tcp| *tcp != 0) {
            self.write_controller_file("memory", "memory.kmem.tcp.limit_in_bytes", &tcp.to_string())?;
        }
        // The `kernel` memory limit is not written: the specification deprecates it, and the kernel ignores the value.
        Ok(())
    }

    fn set_memory_v2(&self, memory: &LinuxMemory) -> Result<(), CgroupError> {
        let limit = memory.limit().filter(|limit| *limit != 0);
        self.check_usage_below_limit(memory)?;
        let swap = memory.swap().filter(|swap| *swap != 0);
        if let Some(swap) = swap.or(limit.filter(|limit| *limit < 0)) {
            let value = match (swap, limit) {
                (..0, _) => "max".to_owned(),
                // The v1 value is memory plus swap; the v2 value is only swap.
                (_, Some(limit)) if limit > 0 && swap >= limit => (swap - limit).to_string(),
                _ => {
                    return Err(CgroupError::Unsupported {
                        what: format!("swap {swap} without a memory limit that is at most as large"),
                    });
                }
            };
            match self.controller_file("memory", "memory.swap.max") {
                // As in runc, ignore these values without swap accounting: swap cannot be limited, and engines send them by
                // default.
                Err(CgroupError::Unsupported { .. }) if matches!(value.as_str(), "max" | "0") => {}
                file => write(&file?, &value)?,
            }
        }
        if let Some(limit) = limit {
            self.write_controller_file("memory", "memory.max", &format_v2_limit(limit))?;
        }
        if let Some(low) = memory.reservation().filter(|low| *low != 0) {
            self.write_controller_file("memory", "memory.low", &format_v2_limit(low))?;
        }
        if memory.swappiness().is_some() || memory.disable_oom_killer() == Some(true) {
            return Err(CgroupError::Unsupported {
                what: "swappiness or disableOOMKiller with cgroup v2".into(),
            });
        }
        Ok(())
    }

    fn set_devices(&self, rules: &[oci_spec::runtime::LinuxDeviceCgroup]) -> Result<(), CgroupError> {
        // Engines list only additional devices. The runtime adds the defaults (config-linux.md, Default Devices).
        let defaults = crate::defaults::device_rules();
        let all = rules.iter().chain(&defaults);
        if self.layout.is_v2() {
            let directory = self.controller("").unwrap_or_default();
            return attach_device_program(&directory, &devices::compile_program(all));
        }
        let mut allow = (None, self.controller_file("devices", "devices.allow")?);
        let mut deny = (None, self.controller_file("devices", "devices.deny")?);
        for rule in all {
            let (file, path) = if rule.allow() { &mut allow } else { &mut deny };
            write_reusing_file(file, path, &devices::format_v1_rule(rule))?;
        }
        Ok(())
    }
}

fn attach_device_program(directory: &Path, program: &[sys::bpf::Instruction]) -> Result<(), CgroupError> {
    use std::os::fd::AsFd;
    let fail = file_error("set the device program of", directory);
    let group = std::fs::File::open(directory).map_err(fail)?;
    let program = sys::bpf::load_device_program(program).map_err(fail)?;
    sys::bpf::attach_device_program(group.as_fd(), program.as_fd()).map_err(fail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_shares_map_onto_the_weight_range() {
        for (shares, weight) in [
            (0, 1),
            (2, 1),
            (3, 2),
            (100, 17),
            (1024, 100),
            (2048, 174),
            (262_143, 10_000),
            (262_144, 10_000),
            (u64::MAX, 10_000),
        ] {
            assert_eq!(shares_to_weight(shares), weight, "{shares}");
        }
    }

    /// memory.swap.max exists only if swap accounting is enabled.
    #[test]
    fn zero_or_unlimited_swap_needs_no_swap_accounting() {
        let mount = tempfile::tempdir().unwrap();
        let directory = mount.path().join("c");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("memory.max"), "").unwrap();
        let layout = crate::cgroup::Layout::V2 {
            mount: mount.path().to_owned(),
        };
        let group = Cgroup::open(&layout, Path::new("/c")).unwrap();
        let set = |swap: i64| {
            let resources = serde_json::json!({ "memory": { "limit": 4096, "swap": swap } });
            group.update(&serde_json::from_value(resources).unwrap())
        };
        set(-1).unwrap();
        set(4096).unwrap();
        assert_eq!(
            std::fs::read_to_string(directory.join("memory.max")).unwrap(),
            "4096"
        );
        assert!(matches!(set(8192), Err(CgroupError::Unsupported { .. })));
    }
}
