//! Plans the container's process: program, environment, user, privileges, rlimits and standard streams.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc;
use oci_spec::runtime::{LinuxCapabilities, LinuxSeccomp, PosixRlimitType, Process};
use sys::cred::{self, CapSets, Rlimit};
use sys::path::{self, Resolve};
use sys::process::CStrings;

use super::plan_types::{Plan, ProcessPlan, StdioPlan};
use super::seccomp_agent::SeccompAgent;
use super::{Options, StartError, Stdio, above_stdio, host_error, scheduling};
use crate::cgroup::Cgroup;
use crate::seccomp;
use crate::{apparmor, binary, capability};

pub(super) fn invalid(field: impl Into<String>, reason: impl Into<String>) -> StartError {
    StartError::Invalid {
        field: field.into(),
        reason: reason.into(),
    }
}

/// Whether SELinux is enabled on this host.
pub fn selinux_enabled() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

pub(super) fn c_string(field: &str, value: &str) -> Result<CString, StartError> {
    CString::new(value).map_err(|_| invalid(field, "NUL byte"))
}

pub(crate) fn has_variable(process: &Process, name: &str) -> bool {
    variable(process, name).is_some_and(|value| !value.is_empty())
}

/// Deduplicates variables and keeps the last value. environ(7) does not define which duplicate applies, and programs use the
/// first.
fn dedup_environment<'a>(environment: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    let name = |entry: &'a str| entry.split_once('=').map_or(entry, |(name, _)| name);
    let mut entries: Vec<&str> = Vec::new();
    let mut places: HashMap<&str, usize> = HashMap::new();
    for entry in environment {
        match places.entry(name(entry)) {
            Entry::Occupied(place) => entries[*place.get()] = entry,
            Entry::Vacant(place) => {
                place.insert(entries.len());
                entries.push(entry);
            }
        }
    }
    entries.into_iter()
}

fn variable<'a>(process: &'a Process, name: &str) -> Option<&'a str> {
    let env = process.env().as_deref().unwrap_or_default();
    env.iter()
        .rev()
        .find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
}

/// Returns the user's home directory from the image's /etc/passwd, or "/" if there is none.
pub(crate) fn home_directory(root: BorrowedFd<'_>, uid: u32) -> Result<String, StartError> {
    let fallback = "/".to_owned();
    // A missing or invalid /etc/passwd is no reason to reject the image.
    let Ok(found) = path::open(root, c"etc/passwd", libc::O_PATH, 0, Resolve::InRoot) else {
        return Ok(fallback);
    };
    if !path::stat(found.as_fd())
        .map_err(host_error("stat /etc/passwd"))?
        .is_file()
    {
        return Ok(fallback);
    }
    // Open the file only after the type check: a container with MKNOD may have put a device there. Opening a device (a watchdog,
    // a tape) can have side effects, and this process is outside the cgroup that would deny it. O_NONBLOCK avoids waiting for a
    // file lease (fcntl(2)) that the container holds.
    let file = fs::OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(format!("/proc/self/fd/{}", found.as_raw_fd()));
    let Ok(file) = file else {
        return Ok(fallback);
    };
    let mut text = Vec::new();
    let mut limited = io::Read::take(file, PASSWD_BYTES_MAX);
    io::Read::read_to_end(&mut limited, &mut text).map_err(host_error("read /etc/passwd"))?;
    let text = String::from_utf8_lossy(&text);
    let found = text.lines().find_map(|line| {
        let mut fields = line.split(':');
        let id: u32 = fields.nth(2)?.parse().ok()?;
        (id == uid).then(|| fields.nth(2)).flatten()
    });
    Ok(found
        .filter(|home| home.starts_with('/'))
        .map_or(fallback, str::to_owned))
}

/// Read limit for /etc/passwd, which the image controls.
const PASSWD_BYTES_MAX: u64 = 1 << 20;

/// The kind of user namespace that a process is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserNamespaceKind {
    /// The host's user namespace.
    Host,
    /// The container's or the pod's user namespace.
    Own,
    /// A rootless user namespace, in which setgroups is denied and processes keep their inherited groups.
    SetgroupsDenied,
}

impl UserNamespaceKind {
    /// Determines the kind for `pid`, which is a number or `self`.
    pub(crate) fn detect(pid: &str, own: bool) -> io::Result<UserNamespaceKind> {
        let groups = fs::read_to_string(format!("/proc/{pid}/setgroups"))?;
        Ok(match (own, groups.trim()) {
            (_, "deny") => UserNamespaceKind::SetgroupsDenied,
            (true, _) => UserNamespaceKind::Own,
            (false, _) => UserNamespaceKind::Host,
        })
    }
}

fn supplementary_groups(
    configured: Option<&[u32]>,
    user_namespace: UserNamespaceKind,
) -> Result<Option<Vec<u32>>, StartError> {
    let configured = configured.unwrap_or_default();
    match user_namespace {
        UserNamespaceKind::SetgroupsDenied if !configured.is_empty() => Err(invalid(
            "process.user.additionalGids",
            "cannot set any additional groups in a rootless container: setgroups is denied in its user namespace",
        )),
        UserNamespaceKind::SetgroupsDenied => Ok(None),
        _ => Ok(Some(configured.to_owned())),
    }
}

/// Plans the part that containers and exec processes have in common. The namespaces and the root stay empty.
pub(crate) fn plan_process(
    process: &Process,
    profile: Option<&LinuxSeccomp>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
    user_namespace: UserNamespaceKind,
    home: Option<String>,
) -> Result<Plan, StartError> {
    let arguments = process.args().as_deref().unwrap_or_default();
    let program = options.program.or(arguments.first().map(String::as_str));
    let program = program.filter(|program| !program.is_empty());
    let program = program.ok_or_else(|| invalid("process.args", "must name a program"))?;
    if !process.cwd().is_absolute() {
        return Err(invalid("process.cwd", "must be absolute"));
    }
    let strings = |field: &str, list: &[String]| -> Result<Vec<CString>, StartError> {
        list.iter().map(|value| c_string(field, value)).collect()
    };
    let environment = plan_environment(process, home)?;
    let user = process.user();
    let (capabilities, unbound, ambient) = plan_capabilities(
        process.capabilities().as_ref(),
        user_namespace != UserNamespaceKind::Host,
    )?;
    let (raise, limits) = plan_rlimits(process)?;
    let stdio = plan_stdio(process, stdio)?;
    let seccomp = match profile {
        Some(profile) => Some(seccomp::prepare(profile, options.seccomp_cache)?),
        None if options.default_seccomp => Some(seccomp::prepare_default(
            &capability::bounding(process),
            options.seccomp_cache,
        )?),
        None => None,
    };
    let notify = profile
        .map(|profile| SeccompAgent::from_profile(profile, options))
        .transpose()?
        .flatten();
    let listener = notify.is_some();
    let reporting = seccomp.as_ref().zip(options.seccomp_reporting);
    let reporting_filter =
        reporting.and_then(|((program, _), calls)| seccomp::ReportingFilter::new(program, calls));
    let file = options.exec_runtime_binary.then(binary::sealed_copy).transpose();
    Ok(Plan {
        cgroup_fds: cgroup.open_entry_fds()?,
        proc: open_proc().map_err(host_error("open /proc"))?,
        oom_score_adj: oom_score_adj(process)?,
        raised_rlimits: raise,
        initial_cpus: None,
        final_cpus: None,
        joins: Vec::new(),
        joins_user: false,
        inside_user_namespace: false,
        ids: None,
        unshare: 0,
        seccomp_agent: notify,
        interfaces: Vec::new(),
        clone_flags: 0,
        time_offsets: None,
        cgroup_namespace: false,
        root: None,
        chroot: None,
        process: ProcessPlan {
            candidates: match options.no_program || options.exec_runtime_binary {
                true => Vec::new(),
                false => executable_candidates(process, program)?,
            },
            file: file.map_err(host_error("copy the runtime's executable"))?,
            arguments: CStrings::new(strings("process.args", arguments)?),
            environment: CStrings::new(environment),
            working_directory: c_string("process.cwd", &process.cwd().to_string_lossy())?,
            uid: user.uid(),
            gid: user.gid(),
            groups: supplementary_groups(user.additional_gids().as_deref(), user_namespace)?,
            umask: user.umask().unwrap_or(0o022),
            limits,
            personality: None,
            scheduler: scheduling::scheduler(process)?,
            io_priority: scheduling::io_priority(process)?,
            memory_policy: None,
            dropped_bounding: unbound,
            capabilities,
            ambient,
            no_new_privs: process.no_new_privileges().unwrap_or(false),
            seccomp,
            listener,
            reporting_filter,
            labels: security_labels(process)?,
            stdio,
            preserve_fds: options.preserve_fds,
            die_with_parent: options.die_with_parent,
            new_keyring: !options.keep_keyring,
            key_label: selinux_label(process)?,
            release: None,
        },
    })
}

fn plan_environment(process: &Process, home: Option<String>) -> Result<Vec<CString>, StartError> {
    let home = home.map(|home| format!("HOME={home}"));
    let environment = process.env().as_deref().unwrap_or_default();
    let environment = environment.iter().chain(&home).map(String::as_str);
    dedup_environment(environment)
        .map(|entry| c_string("process.env", entry))
        .collect()
}

fn plan_stdio(process: &Process, stdio: Stdio) -> Result<StdioPlan, StartError> {
    Ok(match stdio {
        Stdio::Fds([input, output, error]) => {
            let above = |fd| above_stdio(fd).map_err(host_error("duplicate the standard streams"));
            StdioPlan::Fds([above(input)?, above(output)?, above(error)?])
        }
        Stdio::Terminal {
            socket,
            size,
            bare_newlines,
        } => StdioPlan::Terminal {
            bare_newlines,
            socket: above_stdio(socket).map_err(host_error("duplicate the console socket"))?,
            size: size.or_else(|| {
                let size = process.console_size()?;
                Some(sys::tty::Size {
                    columns: u16::try_from(size.width()).unwrap_or(u16::MAX),
                    rows: u16::try_from(size.height()).unwrap_or(u16::MAX),
                })
            }),
        },
    })
}

/// Returns the candidate paths of the program, as execvp(3) does, using the PATH of the new process.
fn executable_candidates(process: &Process, program: &str) -> Result<Vec<CString>, StartError> {
    if program.contains('/') {
        return Ok(vec![c_string("process.args", program)?]);
    }
    let path = variable(process, "PATH").unwrap_or(crate::defaults::PATH);
    path.split(':')
        .map(|directory| if directory.is_empty() { "." } else { directory })
        .map(|directory| c_string("process.args", &format!("{directory}/{program}")))
        .collect()
}

/// Returns the value to write, or `None` if it is unset or equal to the inherited value.
fn oom_score_adj(process: &Process) -> Result<Option<CString>, StartError> {
    let Some(value) = process.oom_score_adj() else {
        return Ok(None);
    };
    if !(-1000..=1000).contains(&value) {
        return Err(invalid("process.oomScoreAdj", "must be -1000 to 1000"));
    }
    let own = fs::read_to_string("/proc/self/oom_score_adj")
        .map_err(host_error("read /proc/self/oom_score_adj"))?;
    if own.trim() == value.to_string() {
        return Ok(None);
    }
    c_string("process.oomScoreAdj", &value.to_string()).map(Some)
}

type CapabilityPlan = (CapSets, Vec<u32>, Vec<u32>);

/// Returns the capability sets, the capabilities to drop from the bounding set, and the ambient capabilities.
fn plan_capabilities(
    sets: Option<&LinuxCapabilities>,
    in_user_namespace: bool,
) -> Result<CapabilityPlan, StartError> {
    let mask = |set: Option<&oci_spec::runtime::Capabilities>| set.map_or(0, capability::mask);
    let bounding = mask(sets.and_then(|sets| sets.bounding().as_ref()));
    let permitted = mask(sets.and_then(|sets| sets.permitted().as_ref()));
    let inheritable = mask(sets.and_then(|sets| sets.inheritable().as_ref()));
    let effective = mask(sets.and_then(|sets| sets.effective().as_ref()));
    let ambient = mask(sets.and_then(|sets| sets.ambient().as_ref()));
    if effective & !permitted != 0 {
        return Err(invalid(
            "process.capabilities.effective",
            "must be a subset of permitted",
        ));
    }
    let mut unbound = Vec::new();
    let mut have = 0u64;
    for number in 0..64 {
        let Ok(ours) = cred::has_bounding(number) else {
            break; // EINVAL: the kernel has no capability of this number.
        };
        // A process that enters a user namespace gets every capability in it, including those that the caller lacks.
        have |= u64::from(ours || in_user_namespace) << number;
        if bounding & 1 << number == 0 {
            unbound.push(number);
        }
    }
    // runtime-spec 1.2, config.md, Linux Process: "Runtimes SHOULD NOT fail if the container configuration requests capabilities
    // that cannot be granted". A caller can use `capability::grantable` to warn about them.
    let (effective, permitted) = (effective & have, permitted & have);
    let inheritable = inheritable & have;
    // An ambient capability must be both permitted and inheritable.
    let ambient = ambient & permitted & inheritable;
    let ambient = (0..64).filter(|bit| ambient & 1 << bit != 0).collect();
    Ok((
        CapSets {
            effective,
            permitted,
            inheritable,
        },
        unbound,
        ambient,
    ))
}

/// Returns the hard limits to raise with host privileges, and the final values of all limits.
pub(super) fn plan_rlimits(process: &Process) -> Result<(Vec<Rlimit>, Vec<Rlimit>), StartError> {
    let mut raise = Vec::new();
    let mut limits: Vec<Rlimit> = Vec::new();
    for limit in process.rlimits().iter().flatten() {
        let resource = RLIMITS
            .iter()
            .find(|(kind, _, _)| *kind == limit.typ())
            .map_or(u32::MAX, |(_, number, _)| *number);
        let field = format!("process.rlimits.{}", rlimit_name(resource));
        if limits.iter().any(|other| other.resource == resource) {
            return Err(invalid(field, "given twice"));
        }
        if limit.soft() > limit.hard() {
            return Err(invalid(field, "the soft limit is above the hard one"));
        }
        let now = cred::getrlimit(resource).map_err(host_error("read a resource limit"))?;
        let wanted = Rlimit {
            resource,
            soft: limit.soft(),
            hard: limit.hard(),
        };
        if wanted.hard > now.hard {
            raise.push(Rlimit {
                hard: wanted.hard,
                ..now
            });
        }
        limits.push(wanted);
    }
    Ok((raise, limits))
}

const RLIMITS: [(PosixRlimitType, u32, &str); 16] = [
    (PosixRlimitType::RlimitCpu, libc::RLIMIT_CPU, "RLIMIT_CPU"),
    (PosixRlimitType::RlimitFsize, libc::RLIMIT_FSIZE, "RLIMIT_FSIZE"),
    (PosixRlimitType::RlimitData, libc::RLIMIT_DATA, "RLIMIT_DATA"),
    (PosixRlimitType::RlimitStack, libc::RLIMIT_STACK, "RLIMIT_STACK"),
    (PosixRlimitType::RlimitCore, libc::RLIMIT_CORE, "RLIMIT_CORE"),
    (PosixRlimitType::RlimitRss, libc::RLIMIT_RSS, "RLIMIT_RSS"),
    (PosixRlimitType::RlimitNproc, libc::RLIMIT_NPROC, "RLIMIT_NPROC"),
    (
        PosixRlimitType::RlimitNofile,
        libc::RLIMIT_NOFILE,
        "RLIMIT_NOFILE",
    ),
    (
        PosixRlimitType::RlimitMemlock,
        libc::RLIMIT_MEMLOCK,
        "RLIMIT_MEMLOCK",
    ),
    (PosixRlimitType::RlimitAs, libc::RLIMIT_AS, "RLIMIT_AS"),
    (PosixRlimitType::RlimitLocks, libc::RLIMIT_LOCKS, "RLIMIT_LOCKS"),
    (
        PosixRlimitType::RlimitSigpending,
        libc::RLIMIT_SIGPENDING,
        "RLIMIT_SIGPENDING",
    ),
    (
        PosixRlimitType::RlimitMsgqueue,
        libc::RLIMIT_MSGQUEUE,
        "RLIMIT_MSGQUEUE",
    ),
    (PosixRlimitType::RlimitNice, libc::RLIMIT_NICE, "RLIMIT_NICE"),
    (
        PosixRlimitType::RlimitRtprio,
        libc::RLIMIT_RTPRIO,
        "RLIMIT_RTPRIO",
    ),
    (
        PosixRlimitType::RlimitRttime,
        libc::RLIMIT_RTTIME,
        "RLIMIT_RTTIME",
    ),
];

/// The name of a limit, for messages.
pub(super) fn rlimit_name(resource: u32) -> &'static str {
    RLIMITS
        .iter()
        .find(|(_, number, _)| *number == resource)
        .map_or("?", |(_, _, name)| name)
}

/// Returns the security labels for the exec. If SELinux is disabled, its label is ignored, as in other runtimes. If AppArmor is
/// disabled, a requested profile is rejected.
fn security_labels(process: &Process) -> Result<Vec<(CString, CString)>, StartError> {
    let mut labels = Vec::new();
    if let Some(label) = selinux_label(process)? {
        labels.push((c"thread-self/attr/exec".to_owned(), label));
    }
    if let Some(profile) = process
        .apparmor_profile()
        .as_deref()
        .filter(|name| !name.is_empty())
    {
        if apparmor::is_enabled() {
            let value = c_string("process.apparmorProfile", &format!("exec {profile}"))?;
            labels.push((c"thread-self/attr/apparmor/exec".to_owned(), value));
        } else if profile != apparmor::UNCONFINED {
            return Err(invalid(
                "process.apparmorProfile",
                "AppArmor is not enabled on this host",
            ));
        }
    }
    Ok(labels)
}

/// Returns the SELinux label of the process, which also applies to its keyring.
fn selinux_label(process: &Process) -> Result<Option<CString>, StartError> {
    let label = process.selinux_label().as_deref();
    label
        .filter(|label| !label.is_empty() && selinux_enabled())
        .map(|label| c_string("process.selinuxLabel", label))
        .transpose()
}

/// Opens the host's /proc and verifies that it is the root of a procfs.
pub(crate) fn open_proc() -> io::Result<OwnedFd> {
    let proc = path::open(
        path::cwd(),
        c"/proc",
        libc::O_RDONLY | libc::O_DIRECTORY,
        0,
        Resolve::Unrestricted,
    )?;
    // proc(5): the root directory of a procfs has inode 1.
    if path::fs_magic(proc.as_fd())? != path::PROC_MAGIC || path::stat(proc.as_fd())?.inode != 1 {
        return Err(io::Error::from_raw_os_error(libc::EXDEV));
    }
    assert!(proc.as_raw_fd() > 2, "descriptors 0 to 2 must be open");
    Ok(proc)
}
