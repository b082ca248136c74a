//! Defaults for a pod's container: mounts, masked paths, devices, namespaces and process. The agent adds the rest.

use std::path::PathBuf;

use oci_spec::runtime::{
    Linux, LinuxDeviceCgroup, LinuxDeviceType, LinuxNamespace, LinuxNamespaceType, LinuxSeccomp, Mount,
    PosixRlimit, PosixRlimitBuilder, PosixRlimitType, Process, Spec,
};

use crate::capability;

/// Paths that are masked because they expose host information or hardware.
pub const MASKED_PATHS: [&str; 13] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
    "/sys/fs/selinux",
];

/// Paths that are read-only, even for root.
pub const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// Nodes in every /dev: name, major, minor (runtime-spec 1.2, config-linux.md, Default Devices).
pub const DEVICES: [(&str, u32, u32); 6] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
];

/// PATH of a process whose environment has none.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Soft limit of open files. select(2) cannot handle more, and some programs iterate over every possible descriptor.
const OPEN_FILES: u64 = 1_024;
/// Hard limit of open files.
const OPEN_FILES_MAX: u64 = 524_288;

/// Returns RLIMIT_NOFILE as systemd sets it for services (systemd-system.conf(5), DefaultLimitNOFILE=) and as engines pass it to
/// containers, instead of inheriting the caller's limit. Both values are capped at `most`.
pub fn open_files_rlimit(most: u64) -> PosixRlimit {
    let limit = PosixRlimitBuilder::default()
        .typ(PosixRlimitType::RlimitNofile)
        .soft(OPEN_FILES.min(most))
        .hard(OPEN_FILES_MAX.min(most));
    limit.build().expect("all fields are set")
}

/// The deny-all rule that starts a list of device rules. `device_rules` are appended automatically.
pub fn deny_all_devices() -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(false)
        .set_typ(Some(LinuxDeviceType::A))
        .set_access(Some("rwm".into()));
    rule
}

/// Device rules for every container: it may use the default devices and terminals. It may also create nodes for other devices, as
/// image tools do, but may not use them.
pub fn device_rules() -> Vec<LinuxDeviceCgroup> {
    let rule = |kind, major: Option<i64>, minor: Option<i64>, access: &str| {
        let mut rule = LinuxDeviceCgroup::default();
        rule.set_allow(true)
            .set_typ(Some(kind))
            .set_major(major)
            .set_minor(minor)
            .set_access(Some(access.into()));
        rule
    };
    let mut rules = vec![
        rule(LinuxDeviceType::C, None, None, "m"),
        rule(LinuxDeviceType::B, None, None, "m"),
        rule(LinuxDeviceType::C, Some(5), Some(1), "rwm"),
        rule(LinuxDeviceType::C, Some(5), Some(2), "rwm"),
        rule(LinuxDeviceType::C, Some(136), None, "rwm"),
    ];
    for (_, major, minor) in DEVICES {
        rules.push(rule(
            LinuxDeviceType::C,
            Some(major.into()),
            Some(minor.into()),
            "rwm",
        ));
    }
    rules
}

fn mount(destination: &str, kind: &str, options: &[&str]) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_destination(PathBuf::from(destination))
        .set_typ(Some(kind.to_owned()))
        .set_source(Some(PathBuf::from(kind)))
        .set_options(Some(options.iter().map(|option| (*option).to_owned()).collect()));
    mount
}

pub(crate) fn dev_mount() -> Mount {
    mount(
        "/dev",
        "tmpfs",
        &["nosuid", "noexec", "strictatime", "mode=755", "size=65536k"],
    )
}

/// The mounts of every container.
pub fn mounts() -> Vec<Mount> {
    vec![
        mount("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        dev_mount(),
        mount(
            "/dev/pts",
            "devpts",
            &[
                "nosuid",
                "noexec",
                "newinstance",
                "ptmxmode=0666",
                "mode=0620",
                "gid=5",
            ],
        ),
        mount(
            "/dev/shm",
            "tmpfs",
            &["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"],
        ),
        mount("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/sys", "sysfs", &["nosuid", "noexec", "nodev", "ro"]),
        mount(
            "/sys/fs/cgroup",
            "cgroup",
            &["nosuid", "noexec", "nodev", "relatime", "ro"],
        ),
    ]
}

/// The default configuration of a pod's container. It has its own mount, PID and cgroup namespaces and uses the sandbox's other
/// namespaces. It has the default mounts, masked paths, capabilities and seccomp profile, and no_new_privs. The agent sets
/// arguments, environment, user, resources and volumes, and removes `LinuxNamespaceType::Pid` if the pod shares a PID namespace.
pub fn spec() -> Spec {
    spec_with_seccomp(Some(crate::seccomp::default_profile(&capability::DEFAULT)))
}

/// Like `spec`, with a different seccomp profile or none.
pub fn spec_with_seccomp(seccomp: Option<LinuxSeccomp>) -> Spec {
    let namespace = |kind| {
        let mut namespace = LinuxNamespace::default();
        namespace.set_typ(kind).set_path(None);
        namespace
    };
    let mut linux = Linux::default();
    linux
        .set_namespaces(Some(
            [
                LinuxNamespaceType::Mount,
                LinuxNamespaceType::Pid,
                LinuxNamespaceType::Cgroup,
            ]
            .map(namespace)
            .into(),
        ))
        .set_masked_paths(Some(MASKED_PATHS.map(str::to_owned).into()))
        .set_readonly_paths(Some(READONLY_PATHS.map(str::to_owned).into()))
        .set_devices(None)
        .set_resources(None)
        .set_uid_mappings(None)
        .set_gid_mappings(None)
        .set_seccomp(seccomp);
    let mut process = Process::default();
    process
        .set_terminal(Some(false))
        .set_cwd(PathBuf::from("/"))
        .set_args(None)
        .set_env(Some(vec![format!("PATH={PATH}")]))
        .set_capabilities(Some(capability::sets(capability::DEFAULT)))
        .set_rlimits(None)
        .set_no_new_privileges(Some(true));
    let mut spec = Spec::default();
    spec.set_process(Some(process))
        .set_hostname(None)
        .set_root(None)
        .set_mounts(Some(mounts()))
        .set_linux(Some(linux));
    spec
}
