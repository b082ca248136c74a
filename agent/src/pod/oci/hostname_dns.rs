//! Builds a pod's host name, /etc/hosts and /etc/resolv.conf. Pure.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use proto::v1::{Pod, PodSpec};

use crate::cluster::ClusterSettings;
use crate::network::gateway;
use crate::network::resolv_conf::ResolvConf;

/// The maximum length of a DNS label, to which a host name is truncated (RFC 1123, section 2.1).
const LABEL_BYTES_MAX: usize = 63;
/// The maximum length of a host name in the kernel (uname(2), __NEW_UTS_LEN).
const HOSTNAME_BYTES_MAX: usize = 64;
/// The default cluster domain.
const DOMAIN: &str = "cluster.local";

/// The cluster DNS settings for this node's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterDns {
    /// The node's own DNS server. It is the nearest one and needs no address translation.
    pub(crate) server: Ipv4Addr,
    pub(crate) domain: String,
}

impl ClusterDns {
    /// Returns `None` if the cluster does not support Services yet.
    pub(crate) fn from_settings(facts: &ClusterSettings) -> Option<Self> {
        facts.service_range.map(|_| Self {
            server: gateway(facts.pod_range),
            domain: facts.domain.clone(),
        })
    }
}

/// A pod's host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodHostname {
    /// A single label, unless it is the node's host name or the pod's `hostnameOverride`.
    pub(crate) host: String,
    /// The fully qualified name, if the pod has a `subdomain`.
    pub(crate) fqdn: Option<String>,
    /// The fully qualified name is the host name (`setHostnameAsFQDN`).
    hostname_as_fqdn: bool,
}

impl PodHostname {
    /// `of_node` returns the node's host name, which hostNetwork pods share, as with the kubelet and container engines.
    pub(crate) fn new(pod: &Pod, domain: &str, of_node: impl FnOnce() -> String) -> Self {
        let spec = pod.spec.as_ref();
        if spec.is_some_and(|spec| spec.host_network) {
            return Self {
                host: of_node(),
                fqdn: None,
                hostname_as_fqdn: false,
            };
        }
        let (default, none) = (PodSpec::default(), Default::default());
        let (spec, meta) = (spec.unwrap_or(&default), pod.metadata.as_ref().unwrap_or(&none));
        if !spec.hostname_override.is_empty() {
            return Self {
                host: spec.hostname_override.clone(),
                fqdn: None,
                hostname_as_fqdn: false,
            };
        }
        let host = truncate_to_label(match spec.hostname.as_str() {
            "" => &meta.name,
            given => given,
        });
        let below = |subdomain: &str| format!("{host}.{subdomain}.{}.svc.{domain}", meta.namespace);
        let whole = Some(spec.subdomain.as_str()).filter(|subdomain| !subdomain.is_empty());
        Self {
            fqdn: whole.map(below),
            hostname_as_fqdn: spec.set_hostname_as_fqdn,
            host,
        }
    }

    /// Returns the host name that programs see.
    pub(crate) fn hostname(&self) -> &str {
        match &self.fqdn {
            Some(whole) if self.hostname_as_fqdn => whole,
            _ => &self.host,
        }
    }

    /// Returns an error message if the host name is too long for the kernel.
    pub(crate) fn length_error(&self) -> Option<String> {
        let name = self.hostname();
        (name.len() > HOSTNAME_BYTES_MAX).then(|| {
            format!(
                "the host name {name} has {} characters, and Linux allows at most {HOSTNAME_BYTES_MAX}: write a shorter hostname or \
                 subdomain, or setHostnameAsFQDN: false",
                name.len()
            )
        })
    }
}

/// Truncates a name to one label, without a trailing dash or dot, as Kubernetes does.
fn truncate_to_label(name: &str) -> String {
    let mut end = name.len().min(LABEL_BYTES_MAX);
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    name[..end].trim_end_matches(['-', '.']).to_owned()
}

/// Returns the cluster domain, or the default if it is not known yet.
pub(crate) fn domain(facts: Option<&ClusterSettings>) -> String {
    let cluster_domain = facts.map(|facts| facts.domain.clone());
    cluster_domain
        .filter(|domain| !domain.is_empty())
        .unwrap_or_else(|| DOMAIN.to_owned())
}

/// Builds /etc/hosts. `of_node` is the node's file, for hostNetwork pods. The comments in the file are the kubelet's
/// (pkg/kubelet/kubelet_pods.go, ensureHostsFile).
pub(crate) fn build_hosts(
    spec: &PodSpec,
    name: &PodHostname,
    address: Option<Ipv4Addr>,
    of_node: Option<String>,
) -> String {
    let own = address
        .filter(|_| !spec.host_network)
        .map(|address| match &name.fqdn {
            Some(whole) => format!("{address}\t{whole}\t{}\n", name.host),
            None => format!("{address}\t{}\n", name.host),
        });
    let mut text = match own {
        Some(own) => default_hosts(&own),
        None => match of_node {
            Some(hosts) => format!("# Kubernetes-managed hosts file (host network).\n{hosts}"),
            None => default_hosts(""),
        },
    };
    if !spec.host_aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in &spec.host_aliases {
        // Writing to a String cannot fail.
        writeln!(text, "{}\t{}", alias.ip, alias.hostnames.join("\t")).unwrap_or_default();
    }
    text
}

/// The first line is the kubelet's (pkg/kubelet/kubelet_pods.go, `managedHostsHeader`), by which programs recognize a generated file.
fn default_hosts(own: &str) -> String {
    format!(
        "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n{own}"
    )
}

/// Builds /etc/resolv.conf. `of_node` is the node's resolv.conf, with name servers that pods can reach.
pub(crate) fn build_resolv_conf(pod: &Pod, names: &ClusterDns, of_node: &str) -> String {
    let default = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&default);
    let namespace = pod.metadata.as_ref().map(|meta| meta.namespace.as_str());
    let mut resolver = match spec.dns_policy.as_str() {
        "None" => ResolvConf::default(),
        "Default" => ResolvConf::parse(of_node),
        "" | "ClusterFirst" if spec.host_network => ResolvConf::parse(of_node),
        _ => {
            let ClusterDns { server, domain } = names;
            let namespace = namespace.unwrap_or_default();
            let mut searches = vec![
                format!("{namespace}.svc.{domain}"),
                format!("svc.{domain}"),
                domain.clone(),
            ];
            searches.extend(ResolvConf::parse(of_node).searches);
            ResolvConf {
                servers: vec![server.to_string()],
                searches,
                options: vec!["ndots:5".to_owned()],
                other_lines: Vec::new(),
            }
        }
    };
    // Pods cannot reach the node's loopback or IPv6 resolvers. The node's DNS server forwards queries to them.
    let is_ipv6 = |server: &String| server.contains(':');
    let is_ipv6_only = !resolver.servers.is_empty() && resolver.servers.iter().all(is_ipv6);
    if !spec.host_network && (is_ipv6_only || has_loopback_server(&resolver.render())) {
        resolver.servers = vec![names.server.to_string()];
    }
    if let Some(config) = &spec.dns_config {
        resolver.servers.extend(config.nameservers.iter().cloned());
        resolver.searches.extend(config.searches.iter().cloned());
        for option in &config.options {
            resolver.set_option(&option.name, &option.value);
        }
    }
    resolver.render()
}

/// Whether a resolv.conf lists a loopback name server, which only the node can reach.
pub(crate) fn has_loopback_server(resolver: &str) -> bool {
    let servers = ResolvConf::parse(resolver).servers;
    let mut addresses = servers.iter().filter_map(|server| server.parse().ok());
    addresses.any(|address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use proto::v1::{HostAlias, ObjectMeta, PodDnsConfig, PodDnsConfigOption};

    use super::*;

    const NODE: &str = "nameserver 192.0.2.53\nsearch corp.example\noptions timeout:1\n";

    fn cluster_dns() -> ClusterDns {
        ClusterDns {
            server: Ipv4Addr::new(10, 244, 1, 1),
            domain: "cluster.local".to_owned(),
        }
    }

    fn pod(name: &str, spec: PodSpec) -> Pod {
        Pod {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: "shop".to_owned(),
                ..ObjectMeta::default()
            }),
            spec: Some(spec),
            ..Pod::default()
        }
    }

    #[test]
    fn each_dns_policy_selects_its_name_servers() {
        let cluster = "nameserver 10.244.1.1\nsearch shop.svc.cluster.local svc.cluster.local cluster.local corp.example\n\
                       options ndots:5\n";
        let table = [
            ("", false, cluster),
            ("ClusterFirst", false, cluster),
            ("ClusterFirst", true, NODE),
            ("ClusterFirstWithHostNet", true, cluster),
            ("Default", false, NODE),
            ("None", false, ""),
        ];
        for (policy, host_network, wanted) in table {
            let spec = PodSpec {
                dns_policy: policy.to_owned(),
                host_network,
                ..PodSpec::default()
            };
            assert_eq!(
                build_resolv_conf(&pod("web", spec), &cluster_dns(), NODE),
                wanted,
                "{policy}, {host_network}"
            );
        }
    }

    #[test]
    fn dns_config_is_merged_with_the_policy() {
        let option = |name: &str, value: &str| PodDnsConfigOption {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let spec = |policy: &str| PodSpec {
            dns_policy: policy.to_owned(),
            dns_config: Some(PodDnsConfig {
                nameservers: ["192.0.2.7", "192.0.2.53"].map(str::to_owned).into(),
                searches: vec!["own.example".to_owned()],
                options: vec![option("ndots", "2"), option("edns0", "")],
            }),
            ..PodSpec::default()
        };
        let text = |policy| build_resolv_conf(&pod("web", spec(policy)), &cluster_dns(), NODE);
        assert_eq!(
            text(""),
            "nameserver 10.244.1.1\nnameserver 192.0.2.7\nnameserver 192.0.2.53\n\
             search shop.svc.cluster.local svc.cluster.local cluster.local corp.example own.example\noptions ndots:2 edns0\n"
        );
        assert_eq!(
            text("Default"),
            "nameserver 192.0.2.53\nnameserver 192.0.2.7\nsearch corp.example own.example\noptions timeout:1 ndots:2 edns0\n"
        );
        assert_eq!(
            text("None"),
            "nameserver 192.0.2.7\nnameserver 192.0.2.53\nsearch own.example\noptions ndots:2 edns0\n"
        );
    }

    #[test]
    fn loopback_name_server_is_replaced_by_the_nodes_dns() {
        assert!(has_loopback_server("# x\nnameserver 127.0.0.53\n") && has_loopback_server("nameserver ::1"));
        assert!(!has_loopback_server("nameserver 192.0.2.1\nsearch example\n"));
        let spec = |host_network| PodSpec {
            dns_policy: "Default".to_owned(),
            host_network,
            ..PodSpec::default()
        };
        let text = |host_network| {
            build_resolv_conf(
                &pod("web", spec(host_network)),
                &cluster_dns(),
                "nameserver 127.0.0.1\n",
            )
        };
        assert_eq!(
            text(false),
            "nameserver 10.244.1.1\n",
            "the node's DNS server forwards queries"
        );
        assert_eq!(text(true), "nameserver 127.0.0.1\n");
    }

    #[test]
    fn hostname_follows_the_pods_spec() {
        let named = |name: &str, spec: PodSpec| {
            PodHostname::new(&pod(name, spec), "cluster.local", || "node".to_owned())
        };
        let long = format!("{}-b", "a".repeat(62));
        assert_eq!(named(&long, PodSpec::default()).hostname(), "a".repeat(62));
        let mut spec = PodSpec {
            hostname: "own".to_owned(),
            subdomain: "db".to_owned(),
            ..PodSpec::default()
        };
        let name = named("web", spec.clone());
        assert_eq!(name.hostname(), "own");
        assert_eq!(name.fqdn.as_deref(), Some("own.db.shop.svc.cluster.local"));
        spec.set_hostname_as_fqdn = true;
        let name = named("web", spec.clone());
        assert_eq!(
            (name.hostname(), name.length_error()),
            ("own.db.shop.svc.cluster.local", None)
        );
        let hosts = build_hosts(&spec, &name, Some([10, 244, 1, 7].into()), None);
        assert!(
            hosts.ends_with("10.244.1.7\town.db.shop.svc.cluster.local\town\n"),
            "{hosts}"
        );
        spec.hostname = String::new();
        assert!(
            named(&long, spec.clone())
                .length_error()
                .is_some_and(|why| why.contains("64"))
        );
        spec.host_network = true;
        assert_eq!(named(&long, spec).hostname(), "node");
    }

    #[test]
    fn host_aliases_are_appended() {
        let alias = |ip: &str, hostnames: &[&str]| HostAlias {
            ip: ip.to_owned(),
            hostnames: hostnames.iter().map(|name| (*name).to_owned()).collect(),
        };
        let spec = PodSpec {
            host_network: true,
            host_aliases: vec![alias("192.0.2.1", &["a", "b.example"]), alias("::1", &["c"])],
            ..PodSpec::default()
        };
        let name = PodHostname::new(&pod("web", spec.clone()), "cluster.local", || "node".to_owned());
        let text = build_hosts(&spec, &name, None, Some("127.0.0.1 localhost".to_owned()));
        assert_eq!(
            text,
            "# Kubernetes-managed hosts file (host network).\n127.0.0.1 localhost\n\
             # Entries added by HostAliases.\n192.0.2.1\ta\tb.example\n::1\tc\n"
        );
    }
}
