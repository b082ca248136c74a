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

use crate::objects::Services;

/// The version of the specification, for the `dns-version` record.
const VERSION: &str = "1.1.0";
/// The suffix of reverse lookups (RFC 1035, section 3.5).
const REVERSE: &str = ".in-addr.arpa";
/// Namespace and name of Kubernetes' DNS Service. Charts configure it as the resolver of nginx and HAProxy.
const KUBE_DNS: (&str, &str) = ("kube-system", "kube-dns");

/// One state of the cluster's records.
#[derive(Debug)]
pub(super) struct Zone {
    pub(super) facts: ZoneFacts,
    services: Arc<Services>,
    /// Stands in for [`KUBE_DNS`] unless a Service of that name exists.
    kube_dns: ServiceView,
    /// Names of addresses.
    names: OnceLock<HashMap<Ipv4Addr, Vec<String>>>,
    /// Addresses of pods, with their namespaces.
    pods: OnceLock<HashSet<(Ipv4Addr, String)>>,
}

/// The settings of the zone, which do not depend on Services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ZoneFacts {
    /// The cluster's domain, in lower case and without a dot at its end.
    pub(super) domain: String,
    /// The address of the DNS server.
    pub(super) server: Ipv4Addr,
    /// The cluster's address ranges. Reverse lookups in them are never forwarded.
    pub(super) ranges: Vec<Ipv4Net>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The name is not the cluster's.
    Elsewhere,
    /// Neither the name nor any name below it exists (NXDOMAIN).
    Nothing,
    /// The records of the queried type; empty if the name has only other types.
    Records(Vec<Data>),
    /// The target of a CNAME.
    Alias(String),
}

/// The data of a record. Names are fully qualified, without a trailing dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Data {
    Address(Ipv4Addr),
    Port {
        number: u16,
        target: String,
        /// The target's address, which saves the client a query.
        address: Option<Ipv4Addr>,
    },
    Pointer(String),
    Text(&'static str),
    /// The name server of the zone.
    Server(String),
    /// The SOA record.
    Authority,
}

impl Zone {
    pub(super) fn new(facts: ZoneFacts, services: Arc<Services>) -> Self {
        Self {
            kube_dns: kube_dns(facts.server),
            facts,
            services,
            names: OnceLock::new(),
            pods: OnceLock::new(),
        }
    }

    /// Looks a name up: in lower case, without a dot at its end.
    pub(super) fn find(&self, name: &str, kind: Rtype) -> Found {
        if let Some(address) = address_in(name) {
            return self.name_of(address, kind);
        }
        let Some(labels) = self.below(name) else {
            return Found::Elsewhere;
        };
        match labels.as_slice() {
            [] => Found::Records(match kind {
                Rtype::SOA => vec![Data::Authority],
                Rtype::NS => vec![Data::Server(self.facts.server_name())],
                _ => Vec::new(),
            }),
            ["dns-version"] => Found::only(kind == Rtype::TXT, || Data::Text(VERSION)),
            ["dns", "ns"] => Found::only(kind == Rtype::A, || Data::Address(self.facts.server)),
            ["dns" | "svc" | "pod"] => Found::Records(Vec::new()),
            ["svc" | "pod", namespace] if self.has_namespace(namespace) => Found::Records(Vec::new()),
            ["svc", namespace, service, rest @ ..] => match self.service(namespace, service) {
                Some(view) => self.of_service(view, rest, kind),
                None => Found::Nothing,
            },
            ["pod", namespace, pod] => match dashed(pod).filter(|pod| self.has_pod(*pod, namespace)) {
                Some(address) => Found::only(kind == Rtype::A, || Data::Address(address)),
                None => Found::Nothing,
            },
            _ => Found::Nothing,
        }
    }

    /// Returns the labels below the cluster's domain in reverse order, or `None` for a name outside the domain.
    fn below<'a>(&self, name: &'a str) -> Option<Vec<&'a str>> {
        let rest = name.strip_suffix(self.facts.domain.as_str())?;
        match rest {
            "" => Some(Vec::new()),
            _ => Some(rest.strip_suffix('.')?.rsplit('.').collect()),
        }
    }

    fn service(&self, namespace: &str, name: &str) -> Option<&ServiceView> {
        let found = self.services.by_key.get(&format!("Service/{namespace}/{name}"));
        let built_in = ((namespace, name) == KUBE_DNS).then_some(&self.kube_dns);
        found.map(|view| &**view).or(built_in)
    }

    /// Whether any name exists below this namespace. Clients apply NXDOMAIN to all names below the queried one (RFC 8020).
    fn has_namespace(&self, namespace: &str) -> bool {
        let first = format!("Service/{namespace}/");
        let mut from = self.services.by_key.range(first.clone()..);
        namespace == KUBE_DNS.0 || from.next().is_some_and(|(key, _)| key.starts_with(&first))
    }

    /// Looks up a name at or below a Service. `labels` precede the Service's name, in reverse order.
    fn of_service(&self, view: &ServiceView, labels: &[&str], kind: Rtype) -> Found {
        if !view.external_name.is_empty() {
            return match labels {
                [] => Found::Alias(view.external_name.trim_end_matches('.').to_ascii_lowercase()),
                _ => Found::Nothing,
            };
        }
        let own = view.cluster_ip.parse().ok();
        if own.is_none() && endpoints(view).next().is_none() {
            return Found::Nothing;
        }
        let is_of = |protocol: &str, asked: &str| {
            let asked = asked.strip_prefix('_');
            asked.is_some_and(|asked| protocol.eq_ignore_ascii_case(asked))
        };
        let ports = || view.ports.iter().enumerate();
        match labels {
            [] if kind == Rtype::A => Found::Records(match own {
                Some(address) => vec![Data::Address(address)],
                None => endpoints(view).filter_map(address).map(Data::Address).collect(),
            }),
            // The specification defines SRV records only for named ports, but clients also query the Service's name.
            [] if kind == Rtype::SRV => Found::Records(
                ports()
                    .flat_map(|(index, _)| self.ways(view, own, index))
                    .collect(),
            ),
            [] => Found::Records(Vec::new()),
            [protocol]
                if ports().any(|(_, port)| !port.name.is_empty() && is_of(&port.protocol, protocol)) =>
            {
                Found::Records(Vec::new())
            }
            [protocol, name] => {
                let named = ports().find(|(_, port)| {
                    !port.name.is_empty()
                        && name.strip_prefix('_') == Some(port.name.as_str())
                        && is_of(&port.protocol, protocol)
                });
                let ways = named.map(|(index, _)| self.ways(view, own, index));
                match ways.filter(|ways| !ways.is_empty()) {
                    Some(ways) if kind == Rtype::SRV => Found::Records(ways),
                    Some(_) => Found::Records(Vec::new()),
                    None => Found::Nothing,
                }
            }
            [host] => {
                let hosts = endpoints(view).filter(|endpoint| hostname(endpoint) == *host);
                let addresses: Vec<_> = hosts.filter_map(address).map(Data::Address).collect();
                match kind {
                    _ if addresses.is_empty() => Found::Nothing,
                    Rtype::A => Found::Records(addresses),
                    _ => Found::Records(Vec::new()),
                }
            }
            _ => Found::Nothing,
        }
    }

    /// Returns the SRV records of a port: one for the cluster IP, or one per endpoint of a headless Service.
    fn ways(&self, view: &ServiceView, own: Option<Ipv4Addr>, index: usize) -> Vec<Data> {
        let name = self.name(view);
        if own.is_some() {
            let port = view.ports.get(index).map(|port| port.port);
            return Vec::from_iter(port.and_then(|port| way(port, name, own)));
        }
        let each = endpoints(view).filter_map(|endpoint| {
            let port = endpoint.ports.get(index).copied().filter(|port| *port != 0)?;
            way(port, format!("{}.{name}", hostname(endpoint)), address(endpoint))
        });
        each.collect()
    }

    fn name(&self, view: &ServiceView) -> String {
        format!("{}.{}.svc.{}", view.name, view.namespace, self.facts.domain)
    }

    fn name_of(&self, address: Ipv4Addr, kind: Rtype) -> Found {
        match self.names.get_or_init(|| self.names()).get(&address) {
            Some(names) if kind == Rtype::PTR => {
                Found::Records(names.iter().cloned().map(Data::Pointer).collect())
            }
            Some(_) => Found::Records(Vec::new()),
            None if self.facts.ranges.iter().any(|range| range.contains(&address)) => Found::Nothing,
            None => Found::Elsewhere,
        }
    }

    fn names(&self) -> HashMap<Ipv4Addr, Vec<String>> {
        let mut names: HashMap<Ipv4Addr, Vec<String>> = HashMap::new();
        names.insert(self.facts.server, vec![self.name(&self.kube_dns)]);
        for view in self.services.by_key.values() {
            let name = self.name(view);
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
            let views = self.services.by_key.values();
            let endpoints = views.flat_map(|view| endpoints(view).map(move |endpoint| (view, endpoint)));
            endpoints
                .filter(|(_, endpoint)| !endpoint.node.is_empty())
                .filter_map(|(view, endpoint)| Some((address(endpoint)?, view.namespace.clone())))
                .collect()
        });
        pods.contains(&(pod, namespace.to_owned()))
    }
}

impl ZoneFacts {
    /// The name server's own name, below a label that no Service has.
    pub(super) fn server_name(&self) -> String {
        format!("ns.dns.{}", self.domain)
    }
}

impl Found {
    fn only(wanted: bool, data: impl FnOnce() -> Data) -> Self {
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

fn way(port: u32, target: String, address: Option<Ipv4Addr>) -> Option<Data> {
    Some(Data::Port {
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
fn dashed(label: &str) -> Option<Ipv4Addr> {
    label.replace('-', ".").parse().ok()
}

/// The address that a name like 5.1.244.10.in-addr.arpa stands for.
fn address_in(name: &str) -> Option<Ipv4Addr> {
    let reversed: Ipv4Addr = name.strip_suffix(REVERSE)?.parse().ok()?;
    let [a, b, c, d] = reversed.octets();
    Some(Ipv4Addr::new(d, c, b, a))
}
