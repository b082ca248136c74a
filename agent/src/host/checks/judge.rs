//! Turns the facts about a host into findings. Pure.

use std::path::Path;

use model::kinds::node::CLOCK_SKEW_MS_MAX;
use model::status::node_problems::{
    MEMORY_CGROUP_UNAVAILABLE, RUNTIME_UNAVAILABLE, SECCOMP_UNAVAILABLE, USER_NAMESPACES_UNAVAILABLE,
    VETH_UNAVAILABLE,
};

use super::Finding;
use super::Severity::{Error, Skipped, Warning};
use super::facts::{BoundPort, Facts, KernelFeature, Outcome, PortPurpose};
use super::firewall::judge_firewall;
use crate::host::clock_skew::Direction;

/// How far the runtime's modification time may lie in the future. The build machine's clock or time zone may have been wrong.
const FUTURE_SECONDS_MAX: i64 = 86_400;
const ENABLE_NTP: &str = "install an NTP client such as chrony, and run `timedatectl set-ntp true`";

/// Returns the findings, the worst first.
pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings = judge_cgroups(facts);
    findings.extend(judge_directories(facts));
    findings.extend(
        facts
            .trials
            .iter()
            .filter_map(|(feature, outcome)| judge_trial(*feature, outcome, facts)),
    );
    findings.extend(judge_installation(facts));
    findings.extend(judge_clock(facts));
    findings.extend(
        facts
            .bound_ports
            .iter()
            .filter_map(|port| judge_port(port, facts)),
    );
    findings.extend(judge_firewall(&facts.firewall));
    findings.extend(facts.apparmor.clone());
    findings.sort_by_key(|finding| finding.severity);
    findings.dedup(); // a DNS server has the same port for UDP and TCP
    findings
}

fn judge_cgroups(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let (memory, essential): (Vec<&str>, Vec<&str>) = facts
        .missing_controllers
        .iter()
        .copied()
        .partition(|name| *name == "memory");
    if !essential.is_empty() {
        let cause = format!(
            "every container needs these missing cgroup controllers: {}",
            essential.join(", ")
        );
        let fix = "remove `cgroup_disable` from the kernel command line, add `systemd.unified_cgroup_hierarchy=1`, and reboot";
        findings
            .push(Finding::new(Error, "CgroupControllerMissing", cause, fix).blocking(RUNTIME_UNAVAILABLE));
    }
    if !memory.is_empty() {
        // Raspberry Pi OS disables the controller by default (k3s-io/k3s#2067).
        let cause =
            "the memory cgroup controller is disabled, so pods with a memory request or limit cannot start";
        let fix = "add `cgroup_enable=memory cgroup_memory=1` to the kernel command line (/boot/firmware/cmdline.txt on a Raspberry Pi), \
                   and reboot";
        findings.push(
            Finding::new(Error, "MemoryCgroupDisabled", cause, fix).blocking(MEMORY_CGROUP_UNAVAILABLE),
        );
    }
    if let Some(path) = &facts.read_only_cgroup {
        let cause = format!("the cgroup {} is read-only, so no pod can start", path.display());
        findings.push(
            Finding::new(Error, "CgroupReadOnly", cause, remount(path, "rw")).blocking(RUNTIME_UNAVAILABLE),
        );
    }
    findings
}

fn judge_directories(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for path in &facts.read_only_directories {
        let cause = format!("{} is read-only, so no pod can start", path.display());
        let fix = format!("check `dmesg` for disk errors, then {}", remount(path, "rw"));
        findings.push(Finding::new(Error, "DirectoryReadOnly", cause, fix).blocking(RUNTIME_UNAVAILABLE));
    }
    // Programs in images still run, because an overlay does not inherit the flag from its layers.
    if let Some(path) = &facts.noexec_directory {
        let cause = format!(
            "{} is mounted noexec, so programs in volumes may fail to run",
            path.display()
        );
        let fix = format!("{}, and update /etc/fstab", remount(path, "exec"));
        findings.push(Finding::new(Warning, "DirectoryNoExec", cause, fix));
    }
    for path in &facts.volatile_directories {
        let cause = format!("{} is on tmpfs, so a reboot deletes its data", path.display());
        findings.push(Finding::new(
            Warning,
            "DirectoryInMemory",
            cause,
            "move it to a disk",
        ));
    }
    if let Some(pressure) = &facts.disk_pressure {
        let cause = format!(
            "the disk of {} is too full for new pods: {pressure}",
            facts.data_dir.display()
        );
        let fix = "free some space, or lower the thresholds in BULKHEAD_EVICTION_HARD";
        findings.push(Finding::new(Error, "DiskFull", cause, fix));
    }
    if let Some(path) = &facts.full_controller_directory {
        let cause = format!(
            "the disk of {} is almost full, so the controller may stop",
            path.display()
        );
        findings.push(Finding::new(Error, "DiskFull", cause, "free some space"));
    }
    findings
}

fn remount(path: &Path, option: &str) -> String {
    let quoted = path.display().to_string().replace('\'', r"'\''");
    format!("run `mount -o remount,{option} \"$(findmnt -fno TARGET -T '{quoted}')\"`")
}

fn judge_trial(feature: KernelFeature, outcome: &Outcome, facts: &Facts) -> Option<Finding> {
    let load = |modules: &str| {
        format!("run `modprobe -a {modules}`; if that fails, install the kernel's extra modules and reboot")
    };
    // The network's reconciler sets NetworkUnavailable for the features that have no condition here.
    let (reason, action, condition, fix) = match feature {
        KernelFeature::UserNamespaces => (
            "UserNamespacesDisabled",
            "create a user namespace",
            Some(USER_NAMESPACES_UNAVAILABLE),
            "run `sysctl -w user.max_user_namespaces=65536`, and set it in /etc/sysctl.d; the kernel needs CONFIG_USER_NS".to_owned(),
        ),
        KernelFeature::Seccomp => (
            "SeccompUnsupported",
            "load a seccomp filter",
            Some(SECCOMP_UNAVAILABLE),
            "boot a kernel with CONFIG_SECCOMP_FILTER".to_owned(),
        ),
        KernelFeature::Overlay => (
            "OverlayUnsupported",
            "mount an overlay in the data directory",
            Some(RUNTIME_UNAVAILABLE),
            format!("run `modprobe overlay`, and put {} on ext4, XFS, btrfs, or ZFS 2.2 or later", facts.data_dir.display()),
        ),
        KernelFeature::Veth => ("VethUnsupported", "create a veth pair", Some(VETH_UNAVAILABLE), load("veth")),
        KernelFeature::Bridge => ("BridgeUnsupported", "create a bridge", None, load("bridge")),
        KernelFeature::Vxlan => ("VxlanUnsupported", "create a VXLAN interface", None, load("vxlan")),
        KernelFeature::Nftables => ("NftablesUnsupported", "load nftables rules", None, load("nf_tables nft_chain_nat nft_ct nft_masq")),
    };
    match outcome {
        Outcome::Works => None,
        Outcome::Refused(error) => Some(Finding {
            blocking_condition: condition,
            ..Finding::new(Error, reason, format!("cannot {action}: {error}"), fix)
        }),
        Outcome::Inconclusive(error) => {
            let cause = format!("could not try to {action}: {error}");
            Some(Finding::new(
                Skipped,
                "Inconclusive",
                cause,
                "fix that error, and check again",
            ))
        }
    }
}

fn judge_installation(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(path) = &facts.unusable_runtime {
        let cause = format!(
            "{} is missing or not executable, so no pod can start",
            path.display()
        );
        let fix = "reinstall bulkhead-agent, or set BULKHEAD_RUNTIME to the path of bulkhead-runtime";
        findings.push(Finding::new(Error, "RuntimeMissing", cause, fix).blocking(RUNTIME_UNAVAILABLE));
    }
    if let Some(cause) = &facts.identity_error {
        let fix = "run `bulkhead-agent join` with a token from `ctl token create --name NODE`";
        findings.push(Finding::new(Error, "IdentityUnusable", cause, fix));
    }
    if facts.lacks_nft {
        let cause = "the program nft is missing, so the agent cannot set up the pod network";
        findings.push(Finding::new(
            Error,
            "NftMissing",
            cause,
            "run `apt install nftables` or `dnf install nftables`",
        ));
    }
    if facts.lacks_tc {
        let cause = "the program tc is missing, so the agent cannot limit the bandwidth of pods";
        findings.push(Finding::new(
            Warning,
            "TcMissing",
            cause,
            "run `apt install iproute2` or `dnf install iproute-tc`",
        ));
    }
    if facts.lacks_root_certificates {
        let cause = "the host trusts no certificate authority, so pulls from public registries fail";
        findings.push(Finding::new(
            Warning,
            "RootCertificatesMissing",
            cause,
            "install the package ca-certificates",
        ));
    }
    if facts.lacks_nameserver {
        let cause = "/etc/resolv.conf lists no nameserver, so names outside the cluster may not resolve";
        findings.push(Finding::new(
            Warning,
            "NoNameserver",
            cause,
            "add the line `nameserver ADDRESS` to /etc/resolv.conf",
        ));
    }
    findings
}

fn judge_clock(facts: &Facts) -> Option<Finding> {
    if let Some(direction) = facts.clock_skew {
        let direction = match direction {
            Direction::Ahead => "ahead of",
            Direction::Behind => "behind",
        };
        let cause = format!(
            "the clock is more than {} s {direction} the controller's clock",
            CLOCK_SKEW_MS_MAX / 1_000
        );
        return Some(Finding::new(
            Warning,
            "ClockSkew",
            cause,
            format!("on both machines, {ENABLE_NTP}"),
        ));
    }
    let (severity, reason, cause) = if facts.now < facts.certificate_begins {
        (
            Error,
            "ClockBehind",
            "the clock shows a time before the node's certificate was issued",
        )
    } else if facts.now.saturating_add(FUTURE_SECONDS_MAX) < facts.runtime_modified {
        (
            Warning,
            "ClockBehind",
            "the clock shows a time before bulkhead-runtime was built",
        )
    } else if facts.is_clock_unsynchronized {
        (
            Warning,
            "ClockUnsynchronized",
            "no NTP client synchronizes the clock, on which certificates depend",
        )
    } else {
        return None;
    };
    Some(Finding::new(severity, reason, cause, ENABLE_NTP))
}

fn judge_port(bound: &BoundPort, facts: &Facts) -> Option<Finding> {
    // The agent's helper processes have the name `exe`, because they execute /proc/self/exe. The kernel truncates longer names.
    let (service, names): (_, &[&str]) = match bound.purpose == PortPurpose::Controller {
        true => ("controller", &["bulkhead-contro ("]),
        false => ("agent", &["bulkhead-agent (", "exe ("]),
    };
    let is_own = |holder: &String| names.iter().any(|name| holder.starts_with(name));
    let is_tunnel = matches!(bound.purpose, PortPurpose::Vxlan | PortPurpose::Wireguard);
    if bound.holders.iter().any(is_own) {
        return None;
    }
    let holder = match bound.holders.first() {
        Some(holder) => holder.as_str(),
        None if is_tunnel && !facts.has_bridge => "another tunnel",
        None => return None, // the agent's own tunnel, or a closed connection
    };
    let (severity, purpose, alternative) = match bound.purpose {
        PortPurpose::Controller => (Warning, "its APIs and Raft", "give it another port"),
        PortPurpose::Health => (Error, "its health checks", "set BULKHEAD_METRICS_ADDRESS"),
        PortPurpose::Dns => (Error, "the pods' DNS", "make it listen only on its own addresses"),
        PortPurpose::Kubelet => (Warning, "the kubelet's metrics", "set BULKHEAD_KUBELET_PORT"),
        PortPurpose::Ingress => (Warning, "Ingresses", "serve Ingresses on other nodes"),
        PortPurpose::Vxlan => (Warning, "VXLAN", "set BULKHEAD_BACKEND=host-gw on all nodes"),
        PortPurpose::Wireguard => (
            Warning,
            "WireGuard by default",
            "change the cluster's ports (docs/concepts/networking.md)",
        ),
    };
    let cause = format!(
        "{holder} uses port {}, which the {service} needs for {purpose}",
        bound.port
    );
    let fix = match bound.holders.is_empty() {
        true => format!("find it with `ip -details link` and delete it, or {alternative}"),
        false => format!("stop {holder}, or {alternative}"),
    };
    Some(Finding::new(severity, "PortInUse", cause, fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_of_a_running_agent_are_no_conflict() {
        for (purpose, holder, has_bridge, is_conflict) in [
            (PortPurpose::Ingress, Some("nginx (7)"), true, true),
            (PortPurpose::Ingress, Some("exe (7)"), true, false),
            (PortPurpose::Health, Some("bulkhead-agent (7)"), false, false),
            (PortPurpose::Controller, Some("bulkhead-contro (7)"), false, false),
            (PortPurpose::Health, None, false, false),
            (PortPurpose::Wireguard, None, true, false),
            (PortPurpose::Wireguard, None, false, true),
        ] {
            let port = BoundPort {
                port: 1,
                purpose,
                holders: holder.into_iter().map(str::to_owned).collect(),
            };
            let facts = Facts {
                has_bridge,
                ..Facts::default()
            };
            assert_eq!(judge_port(&port, &facts).is_some(), is_conflict, "{port:?}");
        }
    }

    #[test]
    fn clock_is_an_error_only_before_the_certificate_begins() {
        let severity = |now| {
            let facts = Facts {
                now,
                certificate_begins: 10,
                runtime_modified: 11 + FUTURE_SECONDS_MAX,
                ..Facts::default()
            };
            judge_clock(&facts).map(|finding| finding.severity)
        };
        assert_eq!([9, 10, 11].map(severity), [Some(Error), Some(Warning), None]);
    }
}
