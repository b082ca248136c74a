//! Rarely used and rarely supported limits: huge pages, network classes and priorities, RDMA.

use oci_spec::runtime::{LinuxMemory, LinuxResources};

use super::{Cgroup, CgroupError, write};

impl Cgroup {
    pub(super) fn set_optional_limits(&self, resources: &LinuxResources) -> Result<(), CgroupError> {
        for page in resources.hugepage_limits().iter().flatten() {
            let name = format!("hugetlb.{}", page.page_size());
            if page.page_size().contains('/') {
                return Err(CgroupError::Unsupported { what: name });
            }
            let suffix = if self.layout.is_v2() {
                "max"
            } else {
                "limit_in_bytes"
            };
            self.enable_controller("hugetlb")?;
            let limit = page.limit().to_string();
            self.write_controller_file("hugetlb", &format!("{name}.{suffix}"), &limit)?;
            // Limit reservations too. They do not count as usage, and an excess would kill the process on first access. Kernels
            // before 5.7 lack this file.
            if let Ok(reserved) = self.controller_file("hugetlb", &format!("{name}.rsvd.{suffix}")) {
                write(&reserved, &limit)?;
            }
        }
        if let Some(network) = resources.network() {
            if let Some(class) = network.class_id().filter(|class| *class != 0) {
                write(&self.file_v1("net_cls", "net_cls.classid")?, &class.to_string())?;
            }
            for one in network.priorities().iter().flatten() {
                let line = format!("{} {}", one.name(), one.priority());
                write(&self.file_v1("net_prio", "net_prio.ifpriomap")?, &line)?;
            }
        }
        for (device, limit) in resources.rdma().iter().flatten() {
            let max = |value: Option<u32>| value.map_or_else(|| "max".to_owned(), |value| value.to_string());
            let line = format!(
                "{device} hca_handle={} hca_object={}",
                max(limit.hca_handles()),
                max(limit.hca_objects())
            );
            self.enable_controller("rdma")?;
            self.write_controller_file("rdma", "rdma.max", &line)?;
        }
        Ok(())
    }

    /// Like `controller_file`, for a controller that exists only in v1.
    fn file_v1(&self, controller: &str, name: &str) -> Result<std::path::PathBuf, CgroupError> {
        if self.layout.is_v2() {
            return Err(CgroupError::Unsupported {
                what: format!("{name} with cgroup v2"),
            });
        }
        self.controller_file(controller, name)
    }

    /// Rejects a limit below the current usage, which would otherwise cause OOM kills (runtime-spec 1.2, config-linux.md, Memory,
    /// checkBeforeUpdate).
    pub fn check_usage_below_limit(&self, memory: &LinuxMemory) -> Result<(), CgroupError> {
        if memory.check_before_update() != Some(true) {
            return Ok(());
        }
        let usage = self.read(|files| files.memory_usage())?.unwrap_or(0);
        // As in runc, check memory+swap first: if it is too low, the memory limit is too.
        for (what, limit) in [("memory+swap", memory.swap()), ("memory", memory.limit())] {
            if let Some(limit) = limit.filter(|limit| *limit > 0 && usage > limit.unsigned_abs()) {
                return Err(CgroupError::InUse { what, limit, usage });
            }
        }
        Ok(())
    }
}
