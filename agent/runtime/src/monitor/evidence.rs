//! Collects the kernel's evidence that an isolation layer restricted a container.

use super::poller::Poller;
use super::protocol::Evidence;
use super::syscall_counts::SyscallCounts;
use super::tail::LINE_BYTES_MAX;
use crate::cgroup::Cgroup;
use crate::container::{RunningProcess, StartError};
use crate::seccomp::Reporting;
use crate::spec::{ContainerSpec, SECCOMP_REPORTING_ANNOTATION};

/// The evidence about one container that is not stored in its cgroup.
#[derive(Debug)]
pub(super) struct EvidenceCollector {
    reporting: Option<Reporting>,
    pub(super) syscalls: SyscallCounts,
    exec_error: Option<String>,
}

impl EvidenceCollector {
    pub(super) fn new(spec: &ContainerSpec) -> Self {
        let annotations = spec.config.annotations().as_ref();
        let reporting = annotations.and_then(|all| all.get(SECCOMP_REPORTING_ANNOTATION));
        Self {
            reporting: reporting.and_then(|text| Reporting::parse(text)),
            syscalls: SyscallCounts::default(),
            exec_error: None,
        }
    }

    /// Returns the calls that the filter of the container's next process should report.
    pub(super) fn reporting(&self) -> Option<Reporting> {
        self.reporting.filter(|_| self.syscalls.has_capacity())
    }

    /// Refuses an exec process in audit mode if it cannot get a listener. Its filter would flood the node's audit log.
    pub(super) fn check_exec_allowed(&self) -> Result<(), StartError> {
        if self.reporting == Some(Reporting::DeniedAndLogged) && !self.syscalls.has_capacity() {
            return Err(StartError::Host {
                action: "audit another exec process, because too many earlier ones are still running",
                path: None,
                source: std::io::ErrorKind::QuotaExceeded.into(),
            });
        }
        Ok(())
    }

    /// Records the result of starting an exec process, and serves the process's listener. On error, no process is left behind.
    pub(super) fn record_exec(
        &mut self,
        started: Result<RunningProcess, StartError>,
        container: u64,
        watch: &mut Poller,
    ) -> Result<RunningProcess, StartError> {
        if let Err(error @ StartError::Program { .. }) = &started {
            self.exec_error = Some(error.to_string().chars().take(LINE_BYTES_MAX).collect());
        }
        let mut running = started?;
        if let Err(source) = self.syscalls.add(running.listener.take(), container, watch) {
            super::container::kill_and_reap(&running);
            return Err(StartError::Host {
                action: "wait for seccomp notifications",
                path: None,
                source,
            });
        }
        Ok(running)
    }

    pub(super) fn collect(&self, cgroup: &Cgroup) -> Evidence {
        let is_audited = self.reporting == Some(Reporting::DeniedAndLogged);
        Evidence {
            denied: self.syscalls.denied(),
            audited: self.syscalls.audited().filter(|_| is_audited),
            pids: super::container::ok_or_log("read pids.events", cgroup.pids_limit_hits()).flatten(),
            cpu: super::container::ok_or_log("read cpu.stat", cgroup.cpu_throttling()).flatten(),
            exec_error: self.exec_error.clone(),
        }
    }
}
