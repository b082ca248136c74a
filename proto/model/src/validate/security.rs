//! Validates the security contexts of pods and containers.

use std::collections::BTreeSet;

use proto::v1::{PodSecurityContext, PodSpec, SecurityContext};

use super::{Cause, Errors, limits};
use crate::default::USER_NAMESPACE_IDS;
use crate::text::excerpt;

/// The capabilities of Linux 6.
const CAPABILITIES: [&str; 42] = [
    "ALL",
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_CHROOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "SYSLOG",
    "WAKE_ALARM",
];

/// The sysctls that affect only the pod, each with the values that the kernel accepts (ip-sysctl.rst, kernel.rst, net.rst). They are the
/// safe sysctls of Kubernetes 1.34 ("Using sysctls in a Kubernetes Cluster"), plus network sysctls that VPNs and busy servers need and that
/// Kubernetes allows only after configuration.
const SYSCTLS: [(&str, SysctlFormat); 19] = [
    ("kernel.shm_rmid_forced", SysctlFormat::UpTo(1, 1)),
    ("net.core.somaxconn", SysctlFormat::UpTo(1, INT_MAX)),
    ("net.ipv4.conf.all.rp_filter", SysctlFormat::UpTo(1, 2)),
    ("net.ipv4.conf.all.src_valid_mark", SysctlFormat::UpTo(1, 1)),
    ("net.ipv4.ip_forward", SysctlFormat::UpTo(1, 1)),
    ("net.ipv4.ip_local_port_range", SysctlFormat::UpTo(2, PORT_MAX)),
    ("net.ipv4.ip_local_reserved_ports", SysctlFormat::Ranges),
    (
        "net.ipv4.ip_unprivileged_port_start",
        SysctlFormat::UpTo(1, PORT_MAX),
    ),
    ("net.ipv4.ping_group_range", SysctlFormat::UpTo(2, u32::MAX)),
    ("net.ipv4.tcp_fin_timeout", SysctlFormat::UpTo(1, INT_MAX)),
    ("net.ipv4.tcp_keepalive_intvl", SysctlFormat::UpTo(1, INT_MAX)),
    ("net.ipv4.tcp_keepalive_probes", SysctlFormat::UpTo(1, 255)),
    ("net.ipv4.tcp_keepalive_time", SysctlFormat::UpTo(1, INT_MAX)),
    ("net.ipv4.tcp_rmem", SysctlFormat::UpTo(3, INT_MAX)),
    ("net.ipv4.tcp_syncookies", SysctlFormat::UpTo(1, 2)),
    ("net.ipv4.tcp_tw_reuse", SysctlFormat::UpTo(1, 2)),
    ("net.ipv4.tcp_wmem", SysctlFormat::UpTo(3, INT_MAX)),
    ("net.ipv6.conf.all.disable_ipv6", SysctlFormat::UpTo(1, 1)),
    ("net.ipv6.conf.all.forwarding", SysctlFormat::UpTo(1, 1)),
];
const PORT_MAX: u32 = 65_535;
const INT_MAX: u32 = i32::MAX as u32;

/// The format of a sysctl's value.
#[derive(Clone, Copy)]
enum SysctlFormat {
    /// The maximum count of numbers, and the maximum of each.
    UpTo(usize, u32),
    /// Ports and port ranges: `80,8000-8010`.
    Ranges,
}

impl SysctlFormat {
    fn check(self, text: &str) -> Result<(), String> {
        let within = |word: &str, most: u32| word.parse::<u32>().is_ok_and(|number| number <= most);
        let (good, wanted) = match self {
            SysctlFormat::UpTo(count, most) => {
                let words: Vec<&str> = text.split_whitespace().take(count + 1).collect();
                let good = words.len() <= count && words.iter().all(|word| within(word, most));
                let wanted = match count {
                    1 => format!("a number from 0 to {most}"),
                    _ => format!("{count} numbers from 0 to {most}, with a space between them"),
                };
                (good, wanted)
            }
            SysctlFormat::Ranges => {
                let mut ports = text.trim().split(',').flat_map(|range| range.splitn(2, '-'));
                let good = text.trim().is_empty() || ports.all(|port| within(port, PORT_MAX));
                (good, "ports and ranges, as 80,8000-8010".to_owned())
            }
        };
        match good {
            true => Ok(()),
            false => Err(format!("must be {wanted}, is `{}`", excerpt(text))),
        }
    }
}

pub(super) fn validate_pod_context(
    errors: &mut Errors,
    path: &str,
    context: &PodSecurityContext,
    spec: &PodSpec,
) {
    validate_id(errors, format!("{path}.runAsUser"), context.run_as_user, spec);
    validate_id(errors, format!("{path}.runAsGroup"), context.run_as_group, spec);
    validate_id(errors, format!("{path}.fsGroup"), context.fs_group, spec);
    let groups = context.supplemental_groups.iter().take(limits::GROUPS_MAX);
    limits::report_excess(
        errors,
        &format!("{path}.supplementalGroups"),
        context.supplemental_groups.len(),
        limits::GROUPS_MAX,
        "groups",
    );
    for (index, group) in groups.enumerate() {
        validate_id(
            errors,
            format!("{path}.supplementalGroups[{index}]"),
            Some(*group),
            spec,
        );
    }
    validate_sysctls(errors, path, context, spec);
    if let Some(seccomp) = &context.seccomp_profile {
        validate_seccomp(errors, &format!("{path}.seccompProfile"), seccomp);
    }
    if let Some(armor) = &context.app_armor_profile {
        validate_profile(
            errors,
            &format!("{path}.appArmorProfile"),
            &armor.r#type,
            &armor.localhost_profile,
        );
    }
}

fn validate_sysctls(errors: &mut Errors, path: &str, context: &PodSecurityContext, spec: &PodSpec) {
    let mut names = BTreeSet::new();
    for (index, sysctl) in context.sysctls.iter().enumerate() {
        let path = format!("{path}.sysctls[{index}]");
        let value = format!("{path}.value");
        let path = format!("{path}.name");
        // Both forms are allowed: `net.ipv4.x` and `net/ipv4/x`.
        let dotted = sysctl.name.replace('/', ".");
        match SYSCTLS.iter().find(|(name, _)| *name == dotted) {
            Some((_, numbers)) => errors.check(value, numbers.check(&sysctl.value)),
            None if !is_sysctl_name(&dotted) => errors.add(
                &path,
                "must consist of lower-case letters, digits, `-` and `_`, with `.` or `/` between its parts",
            ),
            None => {
                let names = SYSCTLS.iter().map(|(name, _)| *name);
                let hint =
                    crate::schema::did_you_mean(crate::schema::closest_name(&dotted, names).as_deref());
                errors.add_as(
                    Cause::Forbidden,
                    &path,
                    format!("not supported yet: not one of the sysctls that affect only the pod{hint}"),
                );
            }
        }
        if spec.host_network && dotted.starts_with("net.") {
            errors.add(
                &path,
                "would change the node's network: not with hostNetwork: true",
            );
        }
        if spec.host_ipc && dotted.starts_with("kernel.") {
            errors.add(&path, "would change the node's IPC: not with hostIPC: true");
        }
        if !names.insert(dotted) {
            errors.add_duplicate(&path, format!("`{}` is written twice", excerpt(&sysctl.name)));
        }
    }
}

/// Whether a name with dots has the form of a sysctl (Kubernetes, pkg/apis/core/validation, `IsValidSysctlName`).
fn is_sysctl_name(name: &str) -> bool {
    let is_edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.split('.').all(|part| {
        part.starts_with(is_edge)
            && part.ends_with(is_edge)
            && part.chars().all(|c| is_edge(c) || matches!(c, '-' | '_'))
    })
}

/// Validates a user or group id, which must be within the pod's user namespace.
fn validate_id(errors: &mut Errors, path: String, id: Option<u32>, spec: &PodSpec) {
    let Some(id) = id else { return };
    if id > i32::MAX as u32 {
        errors.add(path, format!("must be from 0 to {}, is {id}", i32::MAX));
    } else if id >= USER_NAMESPACE_IDS && spec.host_users == Some(false) {
        let message = format!(
            "{id} is outside of the pod's user namespace (0 to {}); choose a smaller one or set hostUsers: true",
            USER_NAMESPACE_IDS - 1
        );
        errors.add(path, message);
    }
}

fn validate_seccomp(errors: &mut Errors, path: &str, profile: &proto::v1::SeccompProfile) {
    validate_profile(errors, path, &profile.r#type, &profile.localhost_profile);
    if let Some(Err(message)) = crate::pod_spec::seccomp::LearnedProfile::parse(&profile.localhost_profile) {
        errors.add(format!("{path}.localhostProfile"), message);
    }
}

fn validate_profile(errors: &mut Errors, path: &str, kind: &str, localhost: &str) {
    if !errors.required(format!("{path}.type"), kind) {
        return;
    }
    let path = format!("{path}.localhostProfile");
    if kind == "Localhost" {
        if localhost.is_empty() {
            errors.add_required(path, "is required with type: Localhost");
        } else if localhost.starts_with('/') || localhost.split('/').any(|part| part == "..") {
            errors.add(path, "must be a relative path without `..`");
        } else {
            errors.check(
                path,
                limits::validate_path(localhost, limits::INNER_PATH_BYTES_MAX),
            );
        }
    } else if !localhost.is_empty() {
        errors.add_forbidden(path, "is for type: Localhost only");
    }
}

pub(super) fn validate_container_context(
    errors: &mut Errors,
    path: &str,
    context: &SecurityContext,
    spec: &PodSpec,
) {
    validate_id(errors, format!("{path}.runAsUser"), context.run_as_user, spec);
    validate_id(errors, format!("{path}.runAsGroup"), context.run_as_group, spec);
    let mut admin = false;
    if let Some(sets) = &context.capabilities {
        for (field, names) in [("add", &sets.add), ("drop", &sets.drop)] {
            for (index, name) in names.iter().enumerate() {
                let short = name.strip_prefix("CAP_").unwrap_or(name);
                if !CAPABILITIES.contains(&short) {
                    let hint = crate::schema::did_you_mean(
                        crate::schema::closest_name(short, CAPABILITIES).as_deref(),
                    );
                    let path = format!("{path}.capabilities.{field}[{index}]");
                    errors.add(
                        path,
                        format!("`{}` is not a capability of Linux{hint}", excerpt(name)),
                    );
                }
                // Together with `allowPrivilegeEscalation: false`, Kubernetes rejects only the spelling with `CAP_`
                // (pkg/apis/core/validation, ValidateSecurityContext).
                admin |= field == "add" && name == "CAP_SYS_ADMIN";
            }
        }
    }
    let privileged = context.privileged == Some(true);
    if context.allow_privilege_escalation == Some(false) && (privileged || admin) {
        let with = if privileged {
            "privileged: true"
        } else {
            "the capability CAP_SYS_ADMIN"
        };
        errors.add(
            format!("{path}.allowPrivilegeEscalation"),
            format!("must not be false with {with}"),
        );
    }
    if privileged && spec.host_users == Some(false) {
        errors.add(
            format!("{path}.privileged"),
            "must not be true with hostUsers: false",
        );
    }
    if context.proc_mount == "Unmasked" && spec.host_users != Some(false) {
        errors.add(
            format!("{path}.procMount"),
            "may be Unmasked with hostUsers: false only",
        );
    }
    if let Some(seccomp) = &context.seccomp_profile {
        validate_seccomp(errors, &format!("{path}.seccompProfile"), seccomp);
    }
    if let Some(armor) = &context.app_armor_profile {
        validate_profile(
            errors,
            &format!("{path}.appArmorProfile"),
            &armor.r#type,
            &armor.localhost_profile,
        );
    }
}
