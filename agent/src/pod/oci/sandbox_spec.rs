//! Converts a pod to the runtime's sandbox specification. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use model::pod_spec::sidecar;
use proto::v1::{Pod, PodSpec};
use runtime::spec::{CgroupSpec, FenceSpec, IdRange, NamespaceMode, PidNamespaceMode, SandboxSpec, WarmSpec};

use super::resources::{self, ResourceError};
use crate::ledger::{Slot, SlotRequest};
use crate::network::{Bandwidth, HostPort, Protocol};
use crate::pod::lifecycle::fence;
use crate::pod::plan::RestartPolicy;

/// The annotations for a pod's bandwidth limits, in bits per second.
const INGRESS: &str = "kubernetes.io/ingress-bandwidth";
const EGRESS: &str = "kubernetes.io/egress-bandwidth";

/// The ids, address and categories that the pod needs from the node.
pub(crate) fn slot_request(spec: &PodSpec, selinux: bool) -> SlotRequest {
    SlotRequest {
        ids: has_user_namespace(spec),
        address: !spec.host_network,
        categories: selinux,
    }
}

/// Whether the pod has a user namespace of its own.
pub(crate) fn has_user_namespace(spec: &PodSpec) -> bool {
    spec.host_users != Some(true)
}

/// Whether containers see each other's processes.
pub(crate) fn shares_process_namespace(spec: &PodSpec) -> bool {
    spec.share_process_namespace == Some(true)
}

pub(crate) fn restart_policy(spec: &PodSpec) -> RestartPolicy {
    RestartPolicy::parse(&spec.restart_policy).unwrap_or(RestartPolicy::Always)
}

/// The pod's default termination grace period.
pub(crate) fn grace_ms(spec: &PodSpec) -> i64 {
    let seconds = spec.termination_grace_period_seconds;
    i64::from(seconds.unwrap_or(model::default::GRACE_SECONDS)).max(0) * 1_000
}

/// The sysctls that container engines set in a pod's network namespace (containerd, internal/cri/server/podsandbox, and dockerd). They
/// allow ports below 1024 for any user, and `ping` without a capability for all of the pod's groups. The pod's own sysctls override
/// them.
fn sysctls(spec: &PodSpec, groups: u32) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    if !spec.host_network {
        all.insert("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned());
        let last = groups.saturating_sub(1);
        all.insert("net.ipv4.ping_group_range".to_owned(), format!("0 {last}"));
    }
    let own = spec.security_context.iter().flat_map(|context| &context.sysctls);
    all.extend(own.map(|sysctl| (sysctl.name.replace('/', "."), sysctl.value.clone())));
    all
}

/// The number of groups of a pod without a user namespace. It is the kernel's maximum (Documentation/networking/ip-sysctl.rst,
/// ping_group_range).
const GROUPS_MAX: u32 = 1 << 31;

/// The namespaces of a pod with default settings.
pub(crate) fn spare_spec(users: IdRange) -> WarmSpec {
    let sysctls = sysctls(&PodSpec::default(), users.count);
    WarmSpec { users, sysctls }
}

/// The specification of the namespaces and the cgroup that the pod's containers share.
pub(crate) fn sandbox(
    uid: &str,
    pod: &Pod,
    hostname: &str,
    slot: &Slot,
    cgroup: PathBuf,
) -> Result<SandboxSpec, ResourceError> {
    let spec = pod.spec.clone().unwrap_or_default();
    let share = |host: bool| {
        if host {
            NamespaceMode::Host
        } else {
            NamespaceMode::Pod
        }
    };
    let users = slot.ids.filter(|_| has_user_namespace(&spec));
    Ok(SandboxSpec {
        id: uid.to_owned(),
        hostname: (!spec.host_network).then(|| hostname.to_owned()),
        users,
        network: share(spec.host_network),
        ipc: share(spec.host_ipc),
        pid: match (spec.host_pid, shares_process_namespace(&spec)) {
            (true, _) => PidNamespaceMode::Host,
            (false, true) => PidNamespaceMode::Pod,
            (false, false) => PidNamespaceMode::Container,
        },
        cgroup: CgroupSpec {
            path: cgroup,
            resources: resources::initial_pod_resources(pod, &spec)?,
        },
        sysctls: sysctls(&spec, users.map_or(GROUPS_MAX, |range| range.count)),
        fence: fence::is_at_most_once(pod).then(|| FenceSpec {
            grace_ms: grace_ms(&spec).unsigned_abs(),
        }),
    })
}

/// The pod's host ports.
pub(crate) fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let ports = sidecar::long_running(spec).flat_map(|container| &container.ports);
    ports
        .filter_map(|port| {
            let host_port = u16::try_from(port.host_port).ok().filter(|port| *port != 0)?;
            Some(HostPort {
                host_ip: match port.host_ip.as_str() {
                    "" => None,
                    // An earlier version accepted values that are not IPv4 addresses. They must not mean all addresses.
                    text => Some(text.parse::<Ipv4Addr>().ok()?).filter(|address| !address.is_unspecified()),
                },
                host_port,
                container_port: u16::try_from(port.container_port).ok()?,
                protocol: match port.protocol.as_str() {
                    "UDP" => Protocol::Udp,
                    "SCTP" => Protocol::Sctp,
                    _ => Protocol::Tcp,
                },
            })
        })
        .collect()
}

/// The pod's ingress and egress limits, in bits per second.
pub(crate) fn bandwidth(pod: &Pod) -> Bandwidth {
    let annotations = pod.metadata.as_ref().map(|meta| &meta.annotations);
    let rate = |key: &str| {
        let amount = model::quantity::parse(annotations?.get(key)?).ok()?;
        u64::try_from(amount.bytes()).ok().filter(|rate| *rate > 0)
    };
    Bandwidth {
        ingress_bps: rate(INGRESS),
        egress_bps: rate(EGRESS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Container, ContainerPort, ObjectMeta, PodSecurityContext, Sysctl};
    use runtime::spec::IdRange;

    fn pod(spec: PodSpec) -> Pod {
        Pod {
            metadata: Some(ObjectMeta {
                name: "web".into(),
                annotations: [(INGRESS.to_owned(), "10M".to_owned())].into(),
                ..ObjectMeta::default()
            }),
            spec: Some(spec),
            ..Pod::default()
        }
    }

    const SLOT: Slot = Slot {
        ids: Some(IdRange {
            start: 100_000,
            count: 65_536,
        }),
        address: None,
        categories: None,
    };

    fn sandbox_of(spec: PodSpec) -> SandboxSpec {
        sandbox("u1", &pod(spec), "web", &SLOT, "/bulkhead/pod-u1".into()).unwrap()
    }

    #[test]
    fn a_plain_pod_shares_nothing_with_the_host() {
        let plain = sandbox_of(PodSpec {
            host_users: Some(false),
            ..PodSpec::default()
        });
        assert_eq!(plain.hostname.as_deref(), Some("web"));
        assert_eq!(plain.users, SLOT.ids);
        let sysctl = |name: &str| plain.sysctls.get(name).map(String::as_str);
        assert_eq!(sysctl("net.ipv4.ip_unprivileged_port_start"), Some("0"));
        assert_eq!(sysctl("net.ipv4.ping_group_range"), Some("0 65535"));
        assert_eq!(
            (plain.network, plain.ipc, plain.pid),
            (
                NamespaceMode::Pod,
                NamespaceMode::Pod,
                PidNamespaceMode::Container
            )
        );
    }

    #[test]
    fn namespaces_are_shared_as_specified() {
        let host = sandbox_of(PodSpec {
            host_users: Some(true),
            host_network: true,
            host_pid: true,
            host_ipc: true,
            ..PodSpec::default()
        });
        assert_eq!((host.users, host.hostname), (None, None));
        assert!(host.sysctls.is_empty(), "the node's stay as they are");
        assert_eq!(
            (host.network, host.ipc, host.pid),
            (NamespaceMode::Host, NamespaceMode::Host, PidNamespaceMode::Host)
        );
        let together = sandbox_of(PodSpec {
            share_process_namespace: Some(true),
            security_context: Some(PodSecurityContext {
                sysctls: vec![Sysctl {
                    name: "net/ipv4/ping_group_range".into(),
                    value: "1 0".into(),
                }],
                ..PodSecurityContext::default()
            }),
            ..PodSpec::default()
        });
        assert_eq!(together.pid, PidNamespaceMode::Pod);
        assert_eq!(
            together
                .sysctls
                .get("net.ipv4.ping_group_range")
                .map(String::as_str),
            Some("1 0")
        );
    }

    #[test]
    fn host_ports_and_bandwidth_are_parsed() {
        let spec = PodSpec {
            containers: vec![Container {
                ports: vec![
                    ContainerPort {
                        container_port: 80,
                        host_port: 8080,
                        protocol: "TCP".into(),
                        host_ip: "0.0.0.0".into(),
                        ..ContainerPort::default()
                    },
                    ContainerPort {
                        container_port: 81,
                        ..ContainerPort::default()
                    },
                    ContainerPort {
                        container_port: 82,
                        host_port: 8082,
                        host_ip: "::1".into(),
                        ..ContainerPort::default()
                    },
                ],
                ..Container::default()
            }],
            ..PodSpec::default()
        };
        let ports = host_ports(&spec);
        assert_eq!(ports.len(), 1);
        assert_eq!((ports[0].host_port, ports[0].host_ip), (8080, None));
        let limits = Bandwidth {
            ingress_bps: Some(10_000_000),
            egress_bps: None,
        };
        assert_eq!(bandwidth(&pod(spec)), limits);
    }
}
