//! The cluster's DNS records, according to Kubernetes' DNS specification 1.1. Pure.
//!
//! Lookups read the table of Services directly, so a change costs nothing here. The indexes for reverse lookups and pod names are
//! built on first use, once per state of the Services.

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

use domain::base::iana::Rtype;
use ipnet::Ipv4Net;
use rpc::v1::{Endpoint, ServiceView, ServiceViewPort};

use crate::items::ClusterItems;

/// The version of the specification, for the `dns-version` record.
const VERSION: &str = "1.1.0";
/// The suffix of reverse lookups (RFC 1035, section 3.5).
const REVERSE_SUFFIX: &str = ".in-addr.arpa";
/// Namespace and name of Kubernetes' DNS Service. Charts configure it as the resolver of nginx and HAProxy.
const KUBE_DNS: (&str, &str) = ("kube-system", "kube-dns");

/// One state of the cluster's records.
#[derive(Debug)]
pub(super) struct Zone {
    pub(super) config: ZoneConfig,
    services: Arc<ClusterItems>,
    /// Stands in for [`KUBE_DNS`] unless a Service of that name exists.
    kube_dns: ServiceView,
    /// The names of each address, for reverse lookups.
    reverse_names: OnceLock<HashMap<Ipv4Addr, Vec<String>>>,
    /// Addresses of pods, with their namespaces.
    pods: OnceLock<HashSet<(Ipv4Addr, String)>>,
}

/// The settings of the zone, which do not depend on Services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ZoneConfig {
    /// The cluster's domain, in lower case and without a dot at its end.
    pub(super) domain: String,
    /// The address of the DNS server.
    pub(super) server: Ipv4Addr,
    /// The cluster's address ranges. Reverse lookups in them are never forwarded.
    pub(super) ranges: Vec<Ipv4Net>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The name is not the cluster's.
    NotInCluster,
    /// Neither the name nor any name below it exists (NXDOMAIN).
    NxDomain,
    /// The records of the queried type; empty if the name has only other types.
    Records(Vec<RecordData>),
    /// The target of a CNAME.
    Alias(String),
}

/// The data of a record. Names are fully qualified, without a trailing dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecordData {
    Address(Ipv4Addr),
    Srv {
        number: u16,
        target: String,
        /// The target's address, which saves the client a query.
        address: Option<Ipv4Addr>,
    },
    Pointer(String),
    Text(&'static str),
    /// The name server of the zone.
    NameServer(String),
    /// The SOA record.
    Soa,
}

impl Zone {
    pub(super) fn new(facts: ZoneConfig, services: Arc<ClusterItems>) -> Self {
        Self {
            kube_dns: kube_dns(facts.server),
            config: facts,
            services,
            reverse_names: OnceLock::new(),
            pods: OnceLock::new(),
        }
    }

    /// Looks a name up: in lower case, without a dot at its end.
    pub(super) fn find(&self, name: &str, kind: Rtype) -> Lookup {
        if let Some(address) = parse_reverse_name(name) {
            return self.find_reverse(address, kind);
        }
        let Some(labels) = self.labels_below_domain(name) else {
            return Lookup::NotInCluster;
        };
        match labels.as_slice() {
            [] => Lookup::Records(match kind {
                Rtype::SOA => vec![RecordData::Soa],
                Rtype::NS => vec![RecordData::NameServer(self.config.server_name())],
                _ => Vec::new(),
            }),
            ["dns-version"] => Lookup::record_if(kind == Rtype::TXT, || RecordData::Text(VERSION)),
            ["dns", "ns"] => Lookup::record_if(kind == Rtype::A, || RecordData::Address(self.config.server)),
            ["dns" | "svc" | "pod"] => Lookup::Records(Vec::new()),
            ["svc" | "pod", namespace] if self.has_namespace(namespace) => Lookup::Records(Vec::new()),
            ["svc", namespace, service, rest @ ..] => match self.service(namespace, service) {
                Some(view) => self.find_in_service(view, rest, kind),
                None => Lookup::NxDomain,
            },
            ["pod", namespace, pod] => {
                match parse_dashed_address(pod).filter(|pod| self.has_pod(*pod, namespace)) {
                    Some(address) => Lookup::record_if(kind == Rtype::A, || RecordData::Address(address)),
                    None => Lookup::NxDomain,
                }
            }
            _ => Lookup::NxDomain,
        }
    }

    /// Returns the labels below the cluster's domain in reverse order, or `None` for a name outside the domain.
    fn labels_below_domain<'a>(&self, name: &'a str) -> Option<Vec<&'a str>> {
        let rest = name.strip_suffix(self.config.domain.as_str())?;
        match rest {
            "" => Some(Vec::new()),
            _ => Some(rest.strip_suffix('.')?.rsplit('.').collect()),
        }
    }

    fn service(&self, namespace: &str, name: &str) -> Option<&ServiceView> {
        let found = self.services.services.get(&format!("Service/{namespace}/{name}"));
        let built_in = ((namespace, name) == KUBE_DNS).then_some(&self.kube_dns);
        found.map(|view| &**view).or(built_in)
    }

    /// Whether any name exists below this namespace. Clients apply NXDOMAIN to all names below the queried one (RFC 8020).
    fn has_namespace(&self, namespace: &str) -> bool {
        let first = format!("Service/{namespace}/");
        let mut from = self.services.services.range(first.clone()..);
        namespace == KUBE_DNS.0 || from.next().is_some_and(|(key, _)| key.starts_with(&first))
    }

    /// Looks up a name at or below a Service. `labels` precede the Service's name, in reverse order.
    fn find_in_service(&self, view: &ServiceView, labels: &[&str], kind: Rtype) -> Lookup {
        if !view.external_name.is_empty() {
            return match labels {
                [] => Lookup::Alias(view.external_name.trim_end_matches('.').to_ascii_lowercase()),
                _ => Lookup::NxDomain,
            };
        }
        let own = view.cluster_ip.parse().ok();
        if own.is_none() && endpoints(view).next().is_none() {
            return Lookup::NxDomain;
        }
        let is_of = |protocol: &str, label: &str| {
            let label = label.strip_prefix('_');
            label.is_some_and(|label| protocol.eq_ignore_ascii_case(label))
        };
        let ports = || view.ports.iter().enumerate();
        match labels {
            [] if kind == Rtype::A => Lookup::Records(match own {
                Some(address) => vec![RecordData::Address(address)],
                None => endpoints(view)
                    .filter_map(address)
                    .map(RecordData::Address)
                    .collect(),
            }),
            // The specification defines SRV records only for named ports, but clients also query the Service's name.
            [] if kind == Rtype::SRV => Lookup::Records(
                ports()
                    .flat_map(|(index, _)| self.srv_records(view, own, index))
                    .collect(),
            ),
            [] => Lookup::Records(Vec::new()),
            [protocol]
                if ports().any(|(_, port)| !port.name.is_empty() && is_of(&port.protocol, protocol)) =>
            {
                Lookup::Records(Vec::new())
            }
            [protocol, name] => {
                let named = ports().find(|(_, port)| {
                    !port.name.is_empty()
                        && name.strip_prefix('_') == Some(port.name.as_str())
                        && is_of(&port.protocol, protocol)
                });
                let records = named.map(|(index, _)| self.srv_records(view, own, index));
                match records.filter(|records| !records.is_empty()) {
                    Some(records) if kind == Rtype::SRV => Lookup::Records(records),
                    Some(_) => Lookup::Records(Vec::new()),
                    None => Lookup::NxDomain,
                }
            }
            [host] => {
                let hosts = endpoints(view).filter(|endpoint| hostname(endpoint) == *host);
                let addresses: Vec<_> = hosts.filter_map(address).map(RecordData::Address).collect();
                match kind {
                    _ if addresses.is_empty() => Lookup::NxDomain,
                    Rtype::A => Lookup::Records(addresses),
                    _ => Lookup::Records(Vec::new()),
                }
            }
            _ => Lookup::NxDomain,
        }
    }

    /// Returns the SRV records of a port: one for the cluster IP, or one per endpoint of a headless Service.
    fn srv_records(&self, view: &ServiceView, own: Option<Ipv4Addr>, index: usize) -> Vec<RecordData> {
        let name = self.service_name(view);
        if own.is_some() {
            let port = view.ports.get(index).map(|port| port.port);
            return Vec::from_iter(port.and_then(|port| srv_record(port, name, own)));
        }
        let each = endpoints(view).filter_map(|endpoint| {
            let port = endpoint.ports.get(index).copied().filter(|port| *port != 0)?;
            srv_record(port, format!("{}.{name}", hostname(endpoint)), address(endpoint))
        });
        each.collect()
    }

    fn service_name(&self, view: &ServiceView) -> String {
        format!("{}.{}.svc.{}", view.name, view.namespace, self.config.domain)
    }

    fn find_reverse(&self, address: Ipv4Addr, kind: Rtype) -> Lookup {
        match self
            .reverse_names
            .get_or_init(|| self.build_reverse_index())
            .get(&address)
        {
            Some(names) if kind == Rtype::PTR => {
                Lookup::Records(names.iter().cloned().map(RecordData::Pointer).collect())
            }
            Some(_) => Lookup::Records(Vec::new()),
            None if self.config.ranges.iter().any(|range| range.contains(&address)) => Lookup::NxDomain,
            None => Lookup::NotInCluster,
        }
    }

    fn build_reverse_index(&self) -> HashMap<Ipv4Addr, Vec<String>> {
        let mut names: HashMap<Ipv4Addr, Vec<String>> = HashMap::new();
        names.insert(self.config.server, vec![self.service_name(&self.kube_dns)]);
        for view in self.services.services.values() {
            let name = self.service_name(view);
            if let Ok(own) = view.cluster_ip.parse() {
                names.entry(own).or_default().push(name);
                continue;
            }
            for endpoint in endpoints(view) {
                if let Some(address) = address(endpoint) {
                    let name = format!("{}.{name}", hostname(endpoint));
                    names.entry(address).or_default().push(name);
                }
            }
        }
        names
    }

    /// Deviation: the specification (2.6, deprecated) resolves every address in every namespace, which lets any host pose as a pod
    /// of a namespace. Here the name exists only while the address is an endpoint of a Service in that namespace.
    fn has_pod(&self, pod: Ipv4Addr, namespace: &str) -> bool {
        let pods = self.pods.get_or_init(|| {
            let views = self.services.services.values();
            let endpoints = views.flat_map(|view| endpoints(view).map(move |endpoint| (view, endpoint)));
            endpoints
                .filter(|(_, endpoint)| !endpoint.node.is_empty())
                .filter_map(|(view, endpoint)| Some((address(endpoint)?, view.namespace.clone())))
                .collect()
        });
        pods.contains(&(pod, namespace.to_owned()))
    }
}

impl ZoneConfig {
    /// The name server's own name, below a label that no Service has.
    pub(super) fn server_name(&self) -> String {
        format!("ns.dns.{}", self.domain)
    }
}

impl Lookup {
    fn record_if(wanted: bool, data: impl FnOnce() -> RecordData) -> Self {
        Self::Records(wanted.then(data).into_iter().collect())
    }
}

fn kube_dns(address: Ipv4Addr) -> ServiceView {
    let port = |(name, protocol): (&str, &str)| ServiceViewPort {
        name: name.to_owned(),
        protocol: protocol.to_owned(),
        port: super::PORT.into(),
        ..ServiceViewPort::default()
    };
    ServiceView {
        namespace: KUBE_DNS.0.to_owned(),
        name: KUBE_DNS.1.to_owned(),
        cluster_ip: address.to_string(),
        ports: [("dns", "UDP"), ("dns-tcp", "TCP")].map(port).into(),
        ..ServiceView::default()
    }
}

fn srv_record(port: u32, target: String, address: Option<Ipv4Addr>) -> Option<RecordData> {
    Some(RecordData::Srv {
        number: port.try_into().ok()?,
        target,
        address,
    })
}

/// Returns the endpoints that accept traffic from all nodes.
fn endpoints(view: &ServiceView) -> impl Iterator<Item = &Endpoint> {
    view.endpoints.iter().filter(|endpoint| !endpoint.near_only)
}

fn address(endpoint: &Endpoint) -> Option<Ipv4Addr> {
    endpoint.address.parse().ok()
}

/// Returns an endpoint's DNS label: its hostname, or else its address.
fn hostname(endpoint: &Endpoint) -> String {
    match endpoint.hostname.as_str() {
        "" => endpoint.address.replace('.', "-"),
        name => name.to_ascii_lowercase(),
    }
}

/// Parses a label such as `10-244-1-5`.
fn parse_dashed_address(label: &str) -> Option<Ipv4Addr> {
    label.replace('-', ".").parse().ok()
}

/// The address that a name like 5.1.244.10.in-addr.arpa stands for.
fn parse_reverse_name(name: &str) -> Option<Ipv4Addr> {
    let reversed: Ipv4Addr = name.strip_suffix(REVERSE_SUFFIX)?.parse().ok()?;
    let [a, b, c, d] = reversed.octets();
    Some(Ipv4Addr::new(d, c, b, a))
}
