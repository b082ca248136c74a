//! Tests of the elements that Services produce, against a model of the kernel's sets.

use proptest::prelude::*;
use rpc::v1::ServiceViewPort;

use super::*;
use crate::network::Backend;
use crate::network::nft::{Data, Entry};

const NODE: &str = "n1";

fn table() -> ServicePlanner {
    let config = NetworkConfig {
        bridge: "bulkhead0".to_owned(),
        backend: Backend::Vxlan,
        range: "10.244.1.0/24".parse().unwrap(),
        cluster: "10.244.0.0/16".parse().unwrap(),
        services: Some("10.96.0.0/16".parse().unwrap()),
        node_address: Ipv4Addr::new(192, 0, 2, 1),
        underlay: Default::default(),
    };
    ServicePlanner::new(NODE, &config)
}

fn endpoint(address: &str, node: &str) -> Endpoint {
    Endpoint {
        address: address.to_owned(),
        ports: vec![8080, 53],
        node: node.to_owned(),
        ..Endpoint::default()
    }
}

fn port(protocol: &str, port: u32, node_port: u32) -> ServiceViewPort {
    ServiceViewPort {
        protocol: protocol.to_owned(),
        port,
        node_port,
        ..ServiceViewPort::default()
    }
}

fn service(cluster_ip: &str, endpoints: impl IntoIterator<Item = Endpoint>) -> ServiceView {
    ServiceView {
        cluster_ip: cluster_ip.to_owned(),
        ports: vec![port("TCP", 80, 0)],
        endpoints: endpoints.into_iter().collect(),
        ..ServiceView::default()
    }
}

fn views(services: impl IntoIterator<Item = (&'static str, ServiceView)>) -> Views {
    let services = services.into_iter();
    services
        .map(|(key, view)| (key.to_owned(), Arc::new(view)))
        .collect()
}

fn frontend_at(address: &str, protocol: Protocol, port: u16) -> Frontend {
    Frontend {
        address: address.parse().unwrap(),
        protocol,
        port,
    }
}

/// A model of the kernel's sets that refuses the same operations.
#[derive(Default)]
struct Kernel(BTreeMap<(&'static str, Vec<u8>), Data>);

impl Kernel {
    fn commit(&mut self, change: &FrontendChange) {
        for element in &change.deleted {
            let Entry { set, key, .. } = element.encode(None);
            assert!(self.0.remove(&(set, key)).is_some(), "{element:?} is not there");
        }
        for (element, value) in &change.added {
            let Entry { set, key, data } = element.encode(Some(*value));
            let before = self.0.insert((set, key), data);
            assert_eq!(before, None, "{element:?} is there");
        }
    }

    fn elements(&self) -> BTreeMap<Element, Value> {
        let entries = self
            .0
            .clone()
            .into_iter()
            .map(|((set, key), data)| Entry { set, key, data });
        entries.map(|entry| Element::decode(&entry).unwrap()).collect()
    }

    /// Returns the table's content without endpoint numbers, and asserts that the numbers have no gaps.
    fn normalized(&self) -> BTreeSet<String> {
        let elements = self.elements();
        let has = |front, number| {
            elements.contains_key(&Element {
                frontend: front,
                kind: ElementKind::Endpoint(number),
            })
        };
        let lines = elements.iter().map(|(element, value)| {
            let Element {
                frontend: front,
                kind: part,
            } = *element;
            match (part, value) {
                (ElementKind::Endpoint(number), _) => {
                    assert!(
                        number % LOCAL_OFFSET == 0 || has(front, number - 1),
                        "{front:?} has a gap before {number}"
                    );
                    format!("{front:?} {} {value:?}", number / LOCAL_OFFSET)
                }
                (ElementKind::Size(count), _) | (ElementKind::ExternalLocal, &Value::ChooseAmong(count)) => {
                    let first = if part == ElementKind::ExternalLocal {
                        LOCAL_OFFSET
                    } else {
                        0
                    };
                    // Every number of the lower half has an endpoint.
                    assert!(has(front, first) && has(front, first + count / 2));
                    assert!(!has(front, first + count));
                    format!("{element:?} {value:?}")
                }
                _ => format!("{element:?} {value:?}"),
            }
        });
        lines.collect()
    }
}

fn any_service() -> impl Strategy<Value = ServiceView> {
    let address = prop::sample::select(vec!["", "10.96.0.1", "10.96.0.2"]);
    let ports = prop::sample::subsequence(
        vec![
            port("TCP", 80, 30080),
            port("UDP", 53, 0),
            port("SCTP", 80, 30080),
            port("TCP", 81, 30080),
        ],
        0..3,
    );
    let nodes = [
        ("10.244.1.2", NODE),
        ("10.244.1.3", NODE),
        ("10.244.2.2", "n2"),
        ("192.0.2.1", NODE),
    ];
    let mut endpoints: Vec<Endpoint> = nodes.map(|(address, node)| endpoint(address, node)).into();
    endpoints.extend((3..8).map(|number| endpoint(&format!("10.244.2.{number}"), "n2")));
    endpoints.extend([endpoint("203.0.113.1", ""), endpoint("2001:db8::1", "")]);
    endpoints.push(Endpoint {
        near_only: true,
        ..endpoint("10.244.1.4", NODE)
    });
    endpoints.push(Endpoint {
        ports: vec![0, 70_000],
        ..endpoint("10.244.1.5", NODE)
    });
    let most = endpoints.len();
    let endpoints = prop::sample::subsequence(endpoints, 0..=most);
    let external = prop::sample::subsequence(vec!["203.0.113.7", "10.96.0.1", "0.0.0.0", "x"], 0..3);
    let affinity = prop::sample::select(vec![0, 0, 10, 10_800]);
    let flags = prop::array::uniform5(any::<bool>());
    let sources = prop::sample::subsequence(vec!["192.0.2.0/24", "192.0.2.9/32", "10.0.0.0/8"], 0..3);
    (address, ports, endpoints, external, affinity, flags, sources).prop_map(
        |(
            address,
            ports,
            endpoints,
            external,
            affinity_seconds,
            [
                at_nodes,
                external_local,
                internal_local,
                prefers_node,
                prefers_zone,
            ],
            sources,
        )| {
            ServiceView {
                ports,
                affinity_seconds,
                external_i_ps: external.into_iter().map(str::to_owned).collect(),
                at_nodes,
                external_local,
                internal_local,
                prefers_node,
                prefers_zone,
                source_ranges: sources.into_iter().map(str::to_owned).collect(),
                ..service(address, endpoints)
            }
        },
    )
}

fn any_views() -> impl Strategy<Value = Views> {
    prop::collection::btree_map(prop::sample::select(vec!["a", "b", "c"]), any_service(), 0..3)
        .prop_map(views)
}

proptest! {
    #[test]
    fn incremental_updates_match_a_fresh_table(
        steps in prop::collection::vec((any_views(), any::<bool>()), 1..8),
    ) {
        let mut kernel = Kernel::default();
        let mut followed = table();
        for (wanted, restarts) in steps {
            if restarts {
                followed = table();
                followed.set_observed(kernel.elements());
            }
            followed.set_services(&wanted);
            for change in followed.take_changes() {
                kernel.commit(&change);
                // The table is consistent after every single transaction.
                kernel.normalized();
            }
            prop_assert_eq!(followed.take_changes(), []);
            let (mut new, mut fresh) = (Kernel::default(), table());
            fresh.set_services(&wanted);
            fresh.take_changes().iter().for_each(|change| new.commit(change));
            prop_assert_eq!(kernel.normalized(), new.normalized());
        }
    }
}

#[test]
fn removing_one_endpoint_changes_three_elements() {
    let endpoints = |but: u8| {
        (2..12)
            .filter(move |n| *n != but)
            .map(|n| endpoint(&format!("10.244.2.{n}"), "n2"))
    };
    let mut table = table();
    table.set_services(&views([("a", service("10.96.0.1", endpoints(0)))]));
    table.take_changes();
    table.set_services(&views([("a", service("10.96.0.1", endpoints(4)))]));
    let changes = table.take_changes();
    assert_eq!(
        (changes.len(), changes[0].deleted.len(), changes[0].added.len()),
        (1, 2, 1),
        "{changes:?}"
    );
    table.set_services(&views([("a", service("10.96.0.1", endpoints(0)))]));
    let changes = table.take_changes();
    assert_eq!(
        (changes[0].deleted.len(), changes[0].added.len()),
        (0, 1),
        "{changes:?}"
    );
}

#[test]
fn first_service_wins_a_shared_address_until_deleted() {
    let at = |address| service("10.96.0.1", [endpoint(address, "n2")]);
    let mut table = table();
    let served = |table: &ServicePlanner| {
        table
            .endpoints(frontend_at("10.96.0.1", Protocol::Tcp, 80))
            .unwrap()
            .all
    };
    table.set_services(&views([("b", at("10.244.2.2"))]));
    table.set_services(&views([("a", at("10.244.2.1")), ("b", at("10.244.2.2"))]));
    assert_eq!(served(&table), ["10.244.2.1:8080".parse().unwrap()].into());
    table.set_services(&views([("b", at("10.244.2.2"))]));
    assert_eq!(served(&table), ["10.244.2.2:8080".parse().unwrap()].into());
}

#[test]
fn only_flows_to_removed_endpoints_are_stale() {
    let mut table = table();
    let dns = ServiceView {
        ports: vec![port("UDP", 53, 30053)],
        ..service("10.96.0.10", [endpoint("10.244.2.2", "n2")])
    };
    table.set_services(&views([("dns", dns)]));
    let stale = |to: &str, port, endpoint: &str| {
        table.is_stale(&Flow {
            client: Ipv4Addr::new(10, 244, 1, 2),
            frontend: frontend_at(to, Protocol::Udp, port),
            endpoint: endpoint.parse().unwrap(),
        })
    };
    assert!(!stale("10.96.0.10", 53, "10.244.2.2:8080"));
    assert!(stale("10.96.0.10", 53, "10.244.2.3:8080"));
    assert!(
        stale("10.96.0.10", 53, "10.96.0.10:53"),
        "it began before the service did"
    );
    assert!(stale("10.96.0.10", 54, "10.244.2.2:8080"), "the port has gone");
    assert!(stale("192.0.2.1", 30053, "192.0.2.1:30053"));
    assert!(
        !stale("203.0.113.9", 30053, "203.0.113.9:30053"),
        "the same port number on another host"
    );
    assert!(!stale("203.0.113.9", 53, "203.0.113.9:53"));
}

#[test]
fn traffic_distribution_prefers_the_nearest_endpoints() {
    let all = [("10.244.1.2", NODE), ("10.244.2.2", "n2"), ("10.244.3.2", "n3")];
    let selected = |prefers_node, prefers_zone, without: &[&str]| -> Vec<String> {
        let there = all.iter().filter(|(_, node)| !without.contains(node));
        let mut table = table();
        let zones = [(NODE, "a"), ("n2", "a"), ("n3", "b")];
        let zones = zones.map(|(node, zone)| (format!("Zone/{node}"), zone.to_owned()));
        let view = ServiceView {
            prefers_node,
            prefers_zone,
            ..service("10.96.0.1", there.map(|(address, node)| endpoint(address, node)))
        };
        table.set_services(&views([("a", view)]));
        table.take_changes();
        // The nodes' zones may arrive after the endpoints.
        table.set_zones(&Arc::new(zones.into()));
        table.take_changes();
        let endpoints = table
            .endpoints(frontend_at("10.96.0.1", Protocol::Tcp, 80))
            .unwrap();
        let selected = endpoints.all.iter().map(|endpoint| endpoint.ip().to_string());
        assert_eq!(table.kernel.values().flatten().count(), endpoints.all.len() + 2);
        selected.collect()
    };
    let [own, beside, far] = all.map(|(address, _)| address);
    assert_eq!(selected(false, false, &[]), [own, beside, far]);
    assert_eq!(selected(true, true, &[]), [own]);
    assert_eq!(selected(true, true, &[NODE]), [beside]);
    assert_eq!(selected(false, true, &[]), [own, beside]);
    assert_eq!(
        selected(false, true, &[NODE, "n2"]),
        [far],
        "falls back to another zone"
    );
}

#[test]
fn external_ip_does_not_displace_a_cluster_ip() {
    let taker = ServiceView {
        external_i_ps: vec!["10.96.0.2".to_owned()],
        ..service("10.96.0.1", [endpoint("10.244.2.1", "n2")])
    };
    let mut table = table();
    table.set_services(&views([
        ("a", taker),
        ("b", service("10.96.0.2", [endpoint("10.244.2.2", "n2")])),
    ]));
    let served = table
        .endpoints(frontend_at("10.96.0.2", Protocol::Tcp, 80))
        .unwrap();
    assert_eq!(served.all, ["10.244.2.2:8080".parse().unwrap()].into());
}

#[test]
fn auto_topology_stays_in_the_zone_only_while_the_zones_are_balanced() {
    let view = ServiceView {
        prefers_balanced_zone: true,
        ..service(
            "10.96.0.1",
            [endpoint("10.244.1.2", NODE), endpoint("10.244.2.2", "n2")],
        )
    };
    let mut table = table();
    table.set_services(&views([("a", view)]));
    table.take_changes();
    let zones = [(NODE, "a"), ("n2", "b"), ("n3", "a")];
    let zones = zones.map(|(node, zone)| (format!("Zone/{node}"), zone.to_owned()));
    for (nodes, expected) in [(2, 1), (3, 2)] {
        table.set_zones(&Arc::new(zones[..nodes].iter().cloned().collect()));
        assert_eq!(table.take_changes().len(), 1);
        let endpoints = table.endpoints(frontend_at("10.96.0.1", Protocol::Tcp, 80));
        assert_eq!(endpoints.unwrap().all.len(), expected);
    }
}

#[test]
fn service_of_another_proxy_has_no_elements() {
    let mut table = table();
    for other_proxy in [false, true, false] {
        let view = ServiceView {
            other_proxy,
            ..service("10.96.0.1", [endpoint("10.244.1.2", NODE)])
        };
        table.set_services(&views([("a", view)]));
        table.take_changes();
        assert_eq!(table.kernel.is_empty(), other_proxy);
    }
}
