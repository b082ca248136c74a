//! The checks of the `baseline` level. Bulkhead refuses `windowsOptions`, so there is no check for host processes.

use std::collections::BTreeSet;

use proto::v1::{
    AppArmorProfile, Container, SeLinuxOptions, SeccompProfile, lifecycle_handler, probe, volume,
};

use super::{
    EvaluatedPod, Failure, USER_NAMESPACES_SINCE, describe_setters, format_names, format_names_with_verb,
    plural, quoted, restricted,
};
use crate::annotations::wellknown::APP_ARMOR_PREFIX;

/// Capabilities that a container may add.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Allowed SELinux types, each with the minor release that first allows it.
const SELINUX_TYPES: [(&str, u32); 5] = [
    ("", 0),
    ("container_t", 0),
    ("container_init_t", 0),
    ("container_kvm_t", 0),
    ("container_engine_t", 31),
];
/// Allowed sysctls, each with the minor release that first allows it.
const SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];
const UNCONFINED: &str = "Unconfined";

/// Runs the checks in Kubernetes' order, which is the order of the message.
pub(super) fn check(pod: &EvaluatedPod<'_>) -> Vec<Failure> {
    let failures = [
        app_armor(pod),
        capabilities(pod).filter(|_| !pod.is_restricted_since(restricted::CAPABILITIES_SINCE)),
        host_namespaces(pod),
        host_paths(pod).filter(|_| !pod.is_restricted_since(0)),
        host_ports(pod),
        probe_hosts(pod).filter(|_| pod.standard.version.is_at_least(34)),
        privileged(pod),
        proc_mount(pod).filter(|_| !pod.is_relaxed() && !pod.is_restricted_since(USER_NAMESPACES_SINCE)),
        se_linux(pod),
        seccomp(pod).filter(|_| !pod.is_restricted_since(restricted::SECCOMP_SINCE)),
        sysctls(pod),
    ];
    failures.into_iter().flatten().collect()
}

fn is_allowed(pod: &EvaluatedPod<'_>, table: &[(&str, u32)], value: &str) -> bool {
    let mut rows = table.iter();
    rows.any(|(allowed, since)| *allowed == value && pod.standard.version.is_at_least(*since))
}

fn app_armor(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let is_off = |profile: Option<&AppArmorProfile>| profile.is_some_and(|it| it.r#type == UNCONFINED);
    let context = pod.spec.security_context.as_ref();
    let in_pod = is_off(context.and_then(|context| context.app_armor_profile.as_ref()));
    let containers = pod.containers_where(|context| is_off(context.app_armor_profile.as_ref()));
    let mut places = Vec::from_iter(describe_setters(in_pod, &containers));
    let mut values = Vec::from_iter(places.first().map(|_| UNCONFINED.to_owned()));
    let annotations = pod.meta.into_iter().flat_map(|meta| &meta.annotations);
    let annotations = annotations.filter(|(key, value)| {
        let is_confined = value.is_empty() || *value == "runtime/default" || value.starts_with("localhost/");
        key.starts_with(APP_ARMOR_PREFIX) && !is_confined
    });
    let annotations = Vec::from_iter(annotations.map(|(key, value)| format!("{key}={value:?}")));
    if !annotations.is_empty() {
        places.push(plural("annotation", annotations.len()));
        values.extend(annotations);
    }
    let reason = match values.len() {
        0 => return None,
        1 => "forbidden AppArmor profile",
        _ => "forbidden AppArmor profiles",
    };
    let (places, values) = (places.join(" and "), quoted(values));
    let detail = format!("{places} must not set AppArmor profile type to {values}");
    Some(Failure { reason, detail })
}

fn capabilities(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    Some(Failure {
        reason: "non-default capabilities",
        detail: added_capabilities(pod, &CAPABILITIES)?,
    })
}

/// Describes the containers that add capabilities outside `allowed`.
pub(super) fn added_capabilities(pod: &EvaluatedPod<'_>, allowed: &[&str]) -> Option<String> {
    let mut forbidden = BTreeSet::new();
    let containers = pod.containers_where(|context| {
        let added = context.capabilities.iter().flat_map(|sets| &sets.add);
        let added = Vec::from_iter(added.filter(|name| !allowed.contains(&name.as_str())));
        forbidden.extend(added.iter().copied().cloned());
        !added.is_empty()
    });
    let (containers, forbidden) = (describe_setters(false, &containers)?, quoted(forbidden));
    Some(format!(
        "{containers} must not include {forbidden} in securityContext.capabilities.add"
    ))
}

fn host_namespaces(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let fields = [
        (pod.spec.host_network, "hostNetwork=true"),
        (pod.spec.host_pid, "hostPID=true"),
        (pod.spec.host_ipc, "hostIPC=true"),
    ];
    let shared = Vec::from_iter(
        fields
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, text)| text),
    );
    (!shared.is_empty()).then(|| Failure {
        reason: "host namespaces",
        detail: shared.join(", "),
    })
}

fn host_paths(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let volumes = pod.spec.volumes.iter();
    let volumes = volumes.filter(|one| matches!(one.source, Some(volume::Source::HostPath(_))));
    let names = Vec::from_iter(volumes.map(|one| one.name.as_str()));
    (!names.is_empty()).then(|| Failure {
        reason: "hostPath volumes",
        detail: format_names("volume", &names),
    })
}

fn host_ports(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let (mut containers, mut ports) = (Vec::<&str>::new(), BTreeSet::<String>::new());
    for container in pod.containers() {
        let numbers = container.ports.iter().map(|port| port.host_port);
        let mut numbers = numbers.filter(|number| *number != 0).peekable();
        containers.extend(numbers.peek().map(|_| container.name.as_str()));
        // Kubernetes sorts them as strings.
        ports.extend(numbers.map(|number| number.to_string()));
    }
    (!ports.is_empty()).then(|| {
        let (containers, noun) = (
            format_names_with_verb("container", &containers),
            plural("hostPort", ports.len()),
        );
        Failure {
            reason: "hostPort",
            detail: format!("{containers} {noun} {}", Vec::from_iter(ports).join(", ")),
        }
    })
}

/// The node sends probes and hooks, so a `host` would let a pod direct the node's requests.
fn probe_hosts(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let (mut containers, mut hosts) = (BTreeSet::new(), BTreeSet::new());
    for container in pod.containers() {
        for host in handler_hosts(container).filter(|host| !host.is_empty()) {
            containers.insert(container.name.as_str());
            hosts.insert(host);
        }
    }
    let reason = "probe or lifecycle host";
    (!hosts.is_empty()).then(|| {
        let containers = format_names_with_verb("container", &Vec::from_iter(containers));
        let detail = format!("{containers} {}", format_names(reason, &Vec::from_iter(hosts)));
        Failure { reason, detail }
    })
}

fn handler_hosts(container: &Container) -> impl Iterator<Item = &str> {
    let probes = [
        &container.liveness_probe,
        &container.readiness_probe,
        &container.startup_probe,
    ];
    let probes = probes.into_iter().flatten();
    let probes = probes.filter_map(|one| match one.handler.as_ref()? {
        probe::Handler::HttpGet(get) => Some(get.host.as_str()),
        probe::Handler::TcpSocket(socket) => Some(socket.host.as_str()),
        probe::Handler::Exec(_) | probe::Handler::Grpc(_) => None,
    });
    let hooks = container.lifecycle.iter();
    let hooks = hooks.flat_map(|hooks| hooks.post_start.iter().chain(&hooks.pre_stop));
    probes.chain(hooks.filter_map(|hook| match hook.handler.as_ref()? {
        lifecycle_handler::Handler::HttpGet(get) => Some(get.host.as_str()),
        lifecycle_handler::Handler::Exec(_) | lifecycle_handler::Handler::Sleep(_) => None,
    }))
}

fn privileged(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let containers = pod.containers_where(|context| context.privileged == Some(true));
    let containers = describe_setters(false, &containers)?;
    Some(Failure {
        reason: "privileged",
        detail: format!("{containers} must not set securityContext.privileged=true"),
    })
}

pub(super) fn proc_mount(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let containers = pod.containers_where(|context| context.proc_mount == "Unmasked");
    let containers = describe_setters(false, &containers)?;
    Some(Failure {
        reason: "procMount",
        detail: format!("{containers} must not set securityContext.procMount to \"Unmasked\""),
    })
}

fn se_linux(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let (mut types, mut has_user, mut has_role) = (BTreeSet::new(), false, false);
    let mut is_forbidden = |options: Option<&SeLinuxOptions>| {
        let Some(options) = options else { return false };
        let has_type = !is_allowed(pod, &SELINUX_TYPES, &options.r#type);
        types.extend(has_type.then(|| options.r#type.clone()));
        has_user |= !options.user.is_empty();
        has_role |= !options.role.is_empty();
        has_type || !options.user.is_empty() || !options.role.is_empty()
    };
    let context = pod.spec.security_context.as_ref();
    let in_pod = is_forbidden(context.and_then(|context| context.se_linux_options.as_ref()));
    let containers = pod.containers_where(|context| is_forbidden(context.se_linux_options.as_ref()));
    let places = describe_setters(in_pod, &containers)?;
    let fields = [
        (!types.is_empty()).then(|| format!("{} {}", plural("type", types.len()), quoted(&types))),
        has_user.then(|| "user may not be set".to_owned()),
        has_role.then(|| "role may not be set".to_owned()),
    ];
    let fields = Vec::from_iter(fields.into_iter().flatten()).join("; ");
    Some(Failure {
        reason: "seLinuxOptions",
        detail: format!("{places} set forbidden securityContext.seLinuxOptions: {fields}"),
    })
}

/// Before 1.19 Kubernetes checks annotations instead of fields. Bulkhead checks the fields at every version, because only the
/// fields can disable seccomp here.
pub(super) fn seccomp(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let is_off = |profile: Option<&SeccompProfile>| profile.is_some_and(|it| it.r#type == UNCONFINED);
    let context = pod.spec.security_context.as_ref();
    let in_pod = is_off(context.and_then(|context| context.seccomp_profile.as_ref()));
    // Defaulting sets `Unconfined` on a privileged container, which another check rejects. The user did not write that field.
    let containers = pod.containers_where(|context| {
        is_off(context.seccomp_profile.as_ref()) && context.privileged != Some(true)
    });
    let places = describe_setters(in_pod, &containers)?;
    Some(Failure {
        reason: "seccompProfile",
        detail: format!("{places} must not set securityContext.seccompProfile.type to \"{UNCONFINED}\""),
    })
}

fn sysctls(pod: &EvaluatedPod<'_>) -> Option<Failure> {
    let all = pod
        .spec
        .security_context
        .iter()
        .flat_map(|context| &context.sysctls);
    let names = all.map(|sysctl| sysctl.name.as_str());
    let forbidden = Vec::from_iter(names.filter(|name| !is_allowed(pod, &SYSCTLS, name)));
    (!forbidden.is_empty()).then(|| Failure {
        reason: "forbidden sysctls",
        detail: forbidden.join(", "),
    })
}
