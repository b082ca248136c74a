//! Namespaces that are pre-created before their pod is known. Creating the network namespace takes as long as starting a minimal
//! process with all the other namespaces.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use nix::libc::CLONE_NEWUTS;
use sys::{cred, process};

use super::namespaces::{Namespaces, PendingNamespaces};
use super::{SandboxError, c_string, step_error, sysctl};
use crate::container::{precreate_dev, selinux_enabled};
use crate::spec::{CgroupSpec, NamespaceMode, PidNamespaceMode, SandboxSpec, WarmSpec};

/// Pre-created namespaces. Only the helper that created them has ever been in them.
#[derive(Debug)]
pub(crate) struct WarmNamespaces {
    spec: WarmSpec,
    namespaces: Namespaces,
    /// The caller's own UTS namespace, to which `assign_to` returns after setting the pod's host name.
    original_uts: File,
    /// The pre-created /dev for the first container.
    pub(super) dev: Option<OwnedFd>,
}

impl WarmSpec {
    /// Whether these namespaces match the ones that the sandbox would create.
    pub fn matches(&self, sandbox: &SandboxSpec) -> bool {
        let early = sandbox.sysctls.iter().filter(|(name, _)| sysctl::is_early(name));
        sandbox.users == Some(self.users)
            && (sandbox.network, sandbox.ipc) == (NamespaceMode::Pod, NamespaceMode::Pod)
            && sandbox.hostname.is_some()
            && early.eq(&self.sysctls)
    }
}

impl WarmNamespaces {
    pub(crate) fn create(spec: WarmSpec) -> Result<Self, SandboxError> {
        let placeholder = SandboxSpec {
            id: String::new(),
            hostname: Some(String::new()),
            users: Some(spec.users),
            network: NamespaceMode::Pod,
            ipc: NamespaceMode::Pod,
            pid: PidNamespaceMode::Container,
            cgroup: CgroupSpec {
                path: Default::default(),
                resources: Default::default(),
            },
            sysctls: spec.sysctls.clone(),
            fence: None,
        };
        super::validate(&placeholder)?;
        let home = File::open("/proc/self/ns/uts").map_err(step_error("open the monitor's UTS namespace"))?;
        let namespaces = PendingNamespaces::start(&placeholder)?
            .map_or(Ok(Namespaces::default()), PendingNamespaces::finish)?;
        // With SELinux, /dev must be created with its container's label, so it cannot be pre-created.
        let dev = (!selinux_enabled()).then(|| precreate_dev(spec.users.start));
        Ok(Self {
            dev: dev.transpose().map_err(step_error("create /dev"))?.flatten(),
            spec,
            namespaces,
            original_uts: home,
        })
    }

    /// Assigns the namespaces to a sandbox. The caller must be single-threaded and must exit after an error.
    pub(super) fn assign_to(self, sandbox: &SandboxSpec) -> Result<Namespaces, SandboxError> {
        let (true, Some(name), Some(uts)) = (
            self.spec.matches(sandbox),
            &sandbox.hostname,
            &self.namespaces.uts,
        ) else {
            return Err(SandboxError::Unsupported {
                reason: "the pre-created namespaces do not match the pod",
            });
        };
        let name = c_string("hostname", name)?;
        process::setns(uts.as_fd(), CLONE_NEWUTS)
            .and_then(|()| cred::sethostname(&name))
            .and_then(|()| process::setns(self.original_uts.as_fd(), CLONE_NEWUTS))
            .map_err(step_error("set the pod's host name"))?;
        Ok(self.namespaces)
    }
}
