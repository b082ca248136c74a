//! Error messages for the child's failures before exec.

use std::io;

use nix::libc;

use super::plan_types::{self, Plan};
use super::status_record::{Step, StepFailure};
use super::{StartError, proc_mounts, process_plan};

/// The program and the working directory of a process, for error messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessNames {
    pub(crate) program: String,
    pub(crate) directory: String,
}

/// The data needed to describe a child's failure after the plan is dropped.
#[derive(Default)]
pub(super) struct FailureContext {
    names: ProcessNames,
    mounts: Vec<String>,
    masked: Vec<String>,
    readonly: Vec<String>,
    sysctls: Vec<String>,
    limits: Vec<u32>,
    /// For each security label, the AppArmor profile that it names.
    profiles: Vec<Option<String>>,
    searches_path: bool,
}

impl FailureContext {
    pub(super) fn new(plan: &Plan, names: &ProcessNames) -> FailureContext {
        let path = |target: &plan_types::Target| {
            target
                .prefixes
                .last()
                .map_or("/".to_owned(), |path| format!("/{}", path.to_string_lossy()))
        };
        let root = plan.root.as_ref();
        FailureContext {
            names: names.clone(),
            mounts: root
                .iter()
                .flat_map(|root| &root.mounts)
                .map(|mount| path(&mount.target))
                .collect(),
            masked: root.iter().flat_map(|root| &root.masked).map(path).collect(),
            readonly: root.iter().flat_map(|root| &root.readonly).map(path).collect(),
            sysctls: root
                .iter()
                .flat_map(|root| &root.sysctls)
                .map(|(name, _)| name.to_string_lossy().into_owned())
                .collect(),
            limits: plan.process.limits.iter().map(|limit| limit.resource).collect(),
            profiles: plan
                .process
                .labels
                .iter()
                .map(|(_, value)| Some(value.to_str().ok()?.strip_prefix("exec ")?.to_owned()))
                .collect(),
            searches_path: !names.program.contains('/'),
        }
    }

    pub(super) fn to_error(&self, failure: StepFailure) -> StartError {
        let source = io::Error::from_raw_os_error(failure.errno);
        let index = failure.index as usize;
        let of = |list: &[String]| list.get(index).cloned().unwrap_or_default();
        let action = match failure.step {
            Step::FindExecutable | Step::Exec => {
                let reason = match failure.errno {
                    // The program was just found, so the missing file is its interpreter (execve(2), ENOENT).
                    libc::ENOENT if matches!(failure.step, Step::Exec) => format!(
                        "exec {}: no such file or directory: the program's interpreter is not in the container",
                        self.names.program
                    ),
                    libc::ENOENT if self.searches_path => "executable file not found in $PATH".to_owned(),
                    libc::ENOENT => format!("stat {}: no such file or directory", self.names.program),
                    libc::EACCES => "permission denied".to_owned(),
                    libc::ENOEXEC => "exec format error".to_owned(),
                    _ => source.to_string(),
                };
                return StartError::Program {
                    program: self.names.program.clone(),
                    reason,
                    errno: failure.errno,
                };
            }
            Step::InsideProc => return process_plan::invalid(of(&self.mounts), proc_mounts::INSIDE),
            Step::NotProc => return process_plan::invalid(of(&self.mounts), proc_mounts::NOT_PROC),
            Step::EnterCgroup => "enter the cgroup".to_owned(),
            Step::OomScore => "set oom_score_adj (lowering it requires CAP_SYS_RESOURCE)".to_owned(),
            Step::RaiseLimit => "raise a resource limit (requires CAP_SYS_RESOURCE)".to_owned(),
            Step::Affinity => "set the CPU affinity".to_owned(),
            Step::JoinNamespace => "join a namespace".to_owned(),
            Step::TimeNamespace => "create a time namespace with its offsets".to_owned(),
            Step::MapIds => "wait for the ID maps of the user namespace".to_owned(),
            Step::BecomeRoot => "become root of the user namespace".to_owned(),
            Step::Clone => "create the container's namespaces".to_owned(),
            Step::CgroupNamespace => "create a cgroup namespace".to_owned(),
            Step::Keyring => "create a session keyring".to_owned(),
            Step::Signals => "reset the signals".to_owned(),
            Step::Propagation => "make the mounts private".to_owned(),
            Step::Loopback => "bring the loopback interface up".to_owned(),
            Step::Hostname => "set the host name".to_owned(),
            Step::AttachRoot => "attach the root file system".to_owned(),
            Step::Target if failure.errno == libc::ELOOP => {
                format!(
                    "find {} in the root file system: a symbolic link is in the way; it must be mounted on ordinary \
                     directory",
                    of(&self.mounts)
                )
            }
            Step::Target if failure.errno == libc::EROFS => {
                format!("create {}, because its parent mount is read-only", of(&self.mounts))
            }
            Step::Target => format!("create {} in the root file system", of(&self.mounts)),
            Step::MakeFilesystem => format!("create the file system for {}", of(&self.mounts)),
            Step::AttachMount => format!("mount {}", of(&self.mounts)),
            Step::ChangeMount => format!("set the options of {}", of(&self.mounts)),
            Step::Console => "create a terminal".to_owned(),
            Step::Sysctl => format!("set the sysctl {}", of(&self.sysctls)),
            Step::Mask => format!("mask {}", of(&self.masked)),
            Step::ReadonlyPath => format!("make {} read-only", of(&self.readonly)),
            Step::Hooks => "wait for the hooks".to_owned(),
            Step::Pivot => "enter the root file system".to_owned(),
            Step::ReadonlyRoot => "make the root file system read-only".to_owned(),
            Step::RootPropagation => "set the propagation of the root file system".to_owned(),
            Step::Stdio => "connect the standard streams".to_owned(),
            Step::Label => match self.profiles.get(index) {
 Some(Some(profile)) => format!("apply the AppArmor profile {profile} (is it loaded?)"),
 _ => "set the security label".to_owned(),
},
            Step::Limit => {
                let resource = self.limits.get(index).copied().unwrap_or_default();
                format!("set the resource limit {}", process_plan::rlimit_name(resource))
            }
            // sched_setattr(2), EPERM: SCHED_DEADLINE requires an affinity that includes all CPUs.
            Step::Scheduler if failure.errno == libc::EPERM => {
                "set the scheduler (requires CAP_SYS_NICE; with SCHED_DEADLINE the process scheduler can't be used together \
                 with AllowedCPUs)"
                    .to_owned()
            }
            Step::Scheduler => "set the scheduler".to_owned(),
            Step::IoPriority => "set the I/O priority".to_owned(),
            Step::MemoryPolicy => "set the memory policy".to_owned(),
            Step::Personality => "set the personality".to_owned(),
            Step::Directory => format!("chdir to cwd ({:?}) set in config.json", self.names.directory),
            Step::DirectoryOutside => {
                format!(
                    "chdir to cwd ({:?}): it is outside the container",
                    self.names.directory
                )
            }
            Step::Ids => "set user and groups".to_owned(),
            Step::Capabilities => "set the capabilities".to_owned(),
            Step::NoNewPrivs => "set no_new_privs".to_owned(),
            Step::Ready => "report to the parent".to_owned(),
            Step::Seccomp => "load the seccomp filter".to_owned(),
            Step::CloseFds => "close the other descriptors".to_owned(),
        };
        StartError::Step { action, source }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_match_runc() {
        let names = ProcessNames {
            program: "/run.sh".into(),
            ..ProcessNames::default()
        };
        let explain = FailureContext {
            names,
            ..FailureContext::default()
        };
        for (step, errno, words) in [
            (
                Step::Exec,
                libc::ENOENT,
                "exec /run.sh: no such file or directory",
            ),
            (
                Step::Scheduler,
                libc::EPERM,
                "process scheduler can't be used together with AllowedCPUs",
            ),
        ] {
            let failure = StepFailure {
                step,
                index: 0,
                errno,
            };
            let message = explain.to_error(failure).to_string();
            assert!(message.contains(words), "{message}");
        }
    }
}
