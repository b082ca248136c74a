//! Namespaces that are pre-created before their pod is known. Creating the network namespace takes as long as starting a minimal
//! process with all the other namespaces.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use nix::libc::CLONE_NEWUTS;
use sys::{cred, process};

use super::namespaces::{Making, Namespaces};
use super::{SandboxError, c_string, step, sysctl};
use crate::container::{dev_ahead, selinux_enabled};
use crate::spec::{CgroupSpec, PidShare, SandboxSpec, Share, WarmSpec};

/// Pre-created namespaces. Only the helper that created them has ever been in them.
#[derive(Debug)]
pub(crate) struct Warm {
    spec: WarmSpec,
    namespaces: Namespaces,
    /// The caller's own UTS namespace.
    home: File,
    /// The pre-created /dev for the first container.
    pub(super) dev: Option<OwnedFd>,
}

impl WarmSpec {
    /// Whether these namespaces match the ones that the sandbox would create.
    pub fn suits(&self, sandbox: &SandboxSpec) -> bool {
        let early = sandbox.sysctls.iter().filter(|(name, _)| sysctl::is_early(name));
        sandbox.users == Some(self.users)
            && (sandbox.network, sandbox.ipc) == (Share::Pod, Share::Pod)
            && sandbox.hostname.is_some()
            && early.eq(&self.sysctls)
    }
}

impl Warm {
    pub(crate) fn create(spec: WarmSpec) -> Result<Self, SandboxError> {
        let nobodys = SandboxSpec {
            id: String::new(),
            hostname: Some(String::new()),
            users: Some(spec.users),
            network: Share::Pod,
            ipc: Share::Pod,
            pid: PidShare::Container,
            cgroup: CgroupSpec {
                path: Default::default(),
                resources: Default::default(),
            },
            sysctls: spec.sysctls.clone(),
            fence: None,
        };
        super::check(&nobodys)?;
        let home = File::open("/proc/self/ns/uts").map_err(step("open the monitor's UTS namespace"))?;
        let namespaces = Making::start(&nobodys)?.map_or(Ok(Namespaces::default()), Making::finish)?;
        // With SELinux, /dev must be created with its container's label, so it cannot be pre-created.
        let dev = (!selinux_enabled()).then(|| dev_ahead(spec.users.start));
        Ok(Self {
            dev: dev.transpose().map_err(step("create /dev"))?.flatten(),
            spec,
            namespaces,
            home,
        })
    }

    /// Assigns the namespaces to a sandbox. The caller must be single-threaded and must exit after an error.
    pub(super) fn take(self, sandbox: &SandboxSpec) -> Result<Namespaces, SandboxError> {
        let (true, Some(name), Some(uts)) =
            (self.spec.suits(sandbox), &sandbox.hostname, &self.namespaces.uts)
        else {
            return Err(SandboxError::Unsupported {
                reason: "the pre-created namespaces do not match the pod",
            });
        };
        let name = c_string("hostname", name)?;
        process::setns(uts.as_fd(), CLONE_NEWUTS)
            .and_then(|()| cred::sethostname(&name))
            .and_then(|()| process::setns(self.home.as_fd(), CLONE_NEWUTS))
            .map_err(step("set the pod's host name"))?;
        Ok(self.namespaces)
    }
}
