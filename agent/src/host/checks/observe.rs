//! Collects the facts about the host. A file that cannot be read is no evidence of a fault, and leaves its fact at the default.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use runtime::cgroup::{CgroupError, Layout};
use rustix::fs::StatVfsMountFlags;

use super::facts::{BoundPort, Facts, FirewallFacts, KernelFeature, Outcome, PortPurpose, Trials};
use super::firewall::CONTROLLER_PORTS;
use super::trials;
use crate::auth::identity::{Identity, IdentityError};
use crate::network::dns::{Transport, find_holders};
use crate::network::host_firewall::FIREWALLD_TABLE;
use crate::network::resolv_conf::ResolvConf;
use crate::network::{Backend, VXLAN_PORT};
use crate::settings::Settings;

/// The directory of the agent's overlay trial. A command appends its pid, because it may run beside the agent.
pub(super) const SCRATCH: &str = ".host-check";
/// The directories that the PATH of a systemd service has, and that the PATH of a shell may lack.
const SERVICE_PATH: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];
const CONTROLLER: &str = "bulkhead-controller";
const CONTROLLER_DIR: &str = "/var/lib/bulkhead/controller";
/// With less free space, a controller may be unable to write its next snapshot.
const CONTROLLER_FREE_BYTES_MIN: u64 = 256 << 20;

/// Returns the facts that the running agent checks periodically, except the trials.
pub(super) fn periodic_facts(settings: &Settings, layout: &Layout) -> Facts {
    let with_flag = |path: PathBuf, flag| {
        let path = existing_ancestor(&path);
        rustix::fs::statvfs(&path)
            .is_ok_and(|disk| disk.f_flag.contains(flag))
            .then_some(path)
    };
    let read_only = |path| with_flag(path, StatVfsMountFlags::RDONLY);
    let parent = settings
        .cgroup_parent
        .strip_prefix("/")
        .unwrap_or(&settings.cgroup_parent);
    let written = [settings.pods_dir(), settings.monitors_dir(), settings.logs_dir()];
    Facts {
        data_dir: settings.data_dir.clone(),
        missing_controllers: missing_controllers(layout),
        read_only_cgroup: layout
            .controller("pids")
            .and_then(|mount| read_only(mount.join(parent))),
        read_only_directories: written.into_iter().filter_map(read_only).collect(),
        noexec_directory: with_flag(settings.data_dir.clone(), StatVfsMountFlags::NOEXEC),
        unusable_runtime: (!may_be_executable(&settings.runtime)).then(|| settings.runtime.clone()),
        apparmor: crate::apparmor::host_finding(),
        lacks_nft: find_program("nft").is_none(),
        lacks_tc: find_program("tc").is_none(),
        lacks_nameserver: match fs::read_to_string("/etc/resolv.conf") {
            Ok(text) => ResolvConf::parse(&text).servers.is_empty(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        },
        now: jiff::Timestamp::now().as_second(),
        runtime_modified: fs::metadata(&settings.runtime).map_or(0, |file| file.mtime()),
        ..Facts::default()
    }
}

/// Also returns the facts that only predict a failure. The subsystems of a running agent report the failure itself.
pub(super) fn all_facts(settings: &Settings, kubelet_port: u16) -> Facts {
    let scratch = format!("{SCRATCH}-{}", std::process::id());
    let layout = Layout::detect();
    let mut facts = periodic_facts(settings, layout.as_ref().unwrap_or(&Layout::none()));
    facts.trials = repeat_trials(settings, &scratch, Trials::new());
    if let Err(error) = layout
        && !matches!(error, CgroupError::NoHierarchy)
    {
        tracing::warn!(cause = base::error_chain(&error), "failed to check the cgroups");
        facts.missing_controllers.clear();
    }
    facts.trials.insert(KernelFeature::Bridge, trials::bridge());
    if settings.backend == Backend::Vxlan {
        facts.trials.insert(KernelFeature::Vxlan, trials::vxlan());
    }
    if let Some(nft) = find_program("nft") {
        facts
            .trials
            .insert(KernelFeature::Nftables, trials::nftables(&nft));
    }
    match Identity::load(&settings.config_dir) {
        Ok(identity) => facts.certificate_begins = identity.validity().map_or(0, |validity| validity.begin),
        // A parse error could quote the node's key.
        Err(IdentityError::Damaged { path, .. }) => {
            facts.identity_error = Some(format!("{} is damaged", path.display()))
        }
        Err(IdentityError::Missing { .. }) => {}
        Err(error) => facts.identity_error = Some(base::error_chain(&error)),
    }
    let on_existing_disk = Settings {
        data_dir: existing_ancestor(&settings.data_dir),
        ..settings.clone()
    };
    let data_directories = [on_existing_disk.data_dir.clone(), CONTROLLER_DIR.into()];
    let is_on_tmpfs = |path: &PathBuf| statfs(path).is_ok_and(|disk| disk.filesystem_type() == TMPFS_MAGIC);
    Facts {
        volatile_directories: data_directories.into_iter().filter(is_on_tmpfs).collect(),
        lacks_root_certificates: !agent_image::has_system_roots(),
        disk_pressure: crate::pressure::initial_pressure(&on_existing_disk).disk,
        full_controller_directory: rustix::fs::statvfs(CONTROLLER_DIR)
            .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < CONTROLLER_FREE_BYTES_MIN)
            .then(|| CONTROLLER_DIR.into()),
        is_clock_unsynchronized: matches!(sys::time::is_wall_clock_synchronized(), Ok(false)),
        bound_ports: bound_ports(settings, kubelet_port),
        has_bridge: nix::net::if_::if_nametoindex(settings.bridge.as_str()).is_ok(),
        firewall: firewall_facts(settings, kubelet_port),
        ..facts
    }
}

fn firewall_facts(settings: &Settings, kubelet_port: u16) -> FirewallFacts {
    let run = |program: &str, arguments: &[&str]| {
        let output = Command::new(find_program(program)?).args(arguments).output();
        let output =
            output.inspect_err(|error| tracing::warn!(%error, "failed to list the firewall's rules"));
        let output = output.ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let is_ufw_enabled = fs::read_to_string("/etc/ufw/ufw.conf")
        .is_ok_and(|text| text.lines().any(|line| line == "ENABLED=yes"));
    FirewallFacts {
        bridge: settings.bridge.clone(),
        kubelet_port,
        has_controller: find_program(CONTROLLER).is_some(),
        ufw_rules: fs::read_to_string("/etc/ufw/user.rules")
            .ok()
            .filter(|_| is_ufw_enabled),
        firewalld_table: run("nft", &["--terse", "list", "table", FIREWALLD_TABLE]),
        iptables_input: run("iptables", &["-w", "1", "-S", "INPUT"]).unwrap_or_default(),
        chains: run("nft", &["list", "chains"]).unwrap_or_default(),
    }
}

/// Runs the trials of the running agent that have not succeeded yet.
pub(super) fn repeat_trials(settings: &Settings, scratch: &str, mut outcomes: Trials) -> Trials {
    if trials::are_user_namespaces_disabled() {
        outcomes.remove(&KernelFeature::UserNamespaces);
    }
    let mut repeat = |feature, trial: &dyn Fn() -> Outcome| {
        if outcomes.get(&feature) != Some(&Outcome::Works) {
            let outcome = trial();
            // An inconclusive trial does not clear a refusal.
            if !matches!(outcome, Outcome::Inconclusive(_)) || !outcomes.contains_key(&feature) {
                outcomes.insert(feature, outcome);
            }
        }
    };
    repeat(KernelFeature::UserNamespaces, &trials::user_namespaces);
    repeat(KernelFeature::Seccomp, &trials::seccomp);
    repeat(KernelFeature::Overlay, &|| {
        trials::overlay(&upper_layer_disk(settings).join(scratch))
    });
    repeat(KernelFeature::Veth, &trials::veth);
    outcomes
}

/// Returns a directory on the file system of the containers' writable layers. It avoids the pods' directory unless that is a separate
/// file system, because a starting agent treats each entry there as a pod.
fn upper_layer_disk(settings: &Settings) -> PathBuf {
    match crate::host::mounts::is_mounted(&settings.pods_dir()) {
        Ok(true) => settings.pods_dir(),
        Ok(false) | Err(_) => existing_ancestor(&settings.data_dir),
    }
}

fn missing_controllers(layout: &Layout) -> Vec<&'static str> {
    let mut needed = vec!["cpu", "pids", "memory"];
    match layout {
        Layout::V2 { mount } => match fs::read_to_string(mount.join("cgroup.controllers")) {
            Ok(available) => needed.retain(|name| !available.split_whitespace().any(|word| word == *name)),
            Err(_) => needed.clear(),
        },
        Layout::V1 { .. } => {
            needed.push("devices"); // cgroup v2 uses a BPF program instead
            needed.retain(|name| layout.controller(name).is_none());
        }
    }
    needed
}

/// Reads the kernel's socket tables. Binding the ports instead could make a starting agent fail.
fn bound_ports(settings: &Settings, kubelet_port: u16) -> Vec<BoundPort> {
    let any = |port: u16| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let mut needed = vec![
        (settings.metrics_address, Transport::Tcp, PortPurpose::Health),
        (
            SocketAddr::from((settings.node_address, kubelet_port)),
            Transport::Tcp,
            PortPurpose::Kubelet,
        ),
        (any(53), Transport::Udp, PortPurpose::Dns),
        (any(53), Transport::Tcp, PortPurpose::Dns),
    ];
    if find_program(CONTROLLER).is_some() {
        needed.extend(CONTROLLER_PORTS.map(|port| (any(port), Transport::Tcp, PortPurpose::Controller)));
    }
    needed.extend(model::kinds::ingress::PORTS.map(|port| (any(port), Transport::Tcp, PortPurpose::Ingress)));
    let wireguard = model::annotations::encryption::DEFAULT_PORTS;
    needed.extend(wireguard.map(|port| (any(port), Transport::Udp, PortPurpose::Wireguard)));
    if settings.backend == Backend::Vxlan {
        needed.push((any(VXLAN_PORT), Transport::Udp, PortPurpose::Vxlan));
    }
    let bound = needed.into_iter().filter_map(|(address, transport, purpose)| {
        Some(BoundPort {
            port: address.port(),
            purpose,
            holders: find_holders(address, transport)?,
        })
    });
    bound.collect()
}

/// Returns the path, or the directory in which it would be created.
fn existing_ancestor(path: &Path) -> PathBuf {
    path.ancestors()
        .find(|path| path.exists())
        .unwrap_or(Path::new("."))
        .to_owned()
}

fn may_be_executable(path: &Path) -> bool {
    match rustix::fs::access(path, rustix::fs::Access::EXEC_OK) {
        Ok(()) => !path.is_dir(),
        Err(errno) => runtime::transient::is_transient(&errno.into()),
    }
}

fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(SERVICE_PATH.map(PathBuf::from));
    directories
        .map(|directory| directory.join(name))
        .find(|program| may_be_executable(program))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v2_lacks_only_the_controllers_that_its_root_does_not_list() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::V2 {
            mount: root.path().to_owned(),
        };
        assert_eq!(missing_controllers(&layout), [""; 0], "an unreadable list");
        for (available, missing) in [
            ("cpuset cpu io memory hugetlb pids\n", ""),
            ("cpuset cpu io pids\n", "memory"),
            ("cpuset memory\n", "cpu pids"),
        ] {
            fs::write(root.path().join("cgroup.controllers"), available).unwrap();
            assert_eq!(missing_controllers(&layout).join(" "), missing);
        }
    }
}
