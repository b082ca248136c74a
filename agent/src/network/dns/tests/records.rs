//! Checks DNS responses against the examples of Kubernetes' DNS specification.

use std::sync::Arc;

use bytes::Bytes;
use domain::base::iana::{Class, Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use domain::rdata::AllRecordData;
use rpc::v1::{Endpoint, ServiceView, ServiceViewPort};

use crate::items::ClusterItems;
use crate::network::dns::message::{InvalidQuery, Query};
use crate::network::dns::resolve::{Resolution, resolve_query};
use crate::network::dns::zone::{Zone, ZoneConfig};

const TCP: usize = 65_535;

fn port(name: &str, protocol: &str, port: u32) -> ServiceViewPort {
    ServiceViewPort {
        name: name.to_owned(),
        protocol: protocol.to_owned(),
        port,
        node_port: 0,
        app_protocol: String::new(),
    }
}

pub(crate) fn endpoint(address: &str, hostname: &str, ports: &[u32]) -> Endpoint {
    Endpoint {
        address: address.to_owned(),
        ports: ports.to_vec(),
        node: "n1".to_owned(),
        hostname: hostname.to_owned(),
        near_only: false,
    }
}

pub(crate) fn services(views: impl IntoIterator<Item = ServiceView>) -> Arc<ClusterItems> {
    let by_key = views.into_iter().map(|view| {
        (
            format!("Service/{}/{}", view.namespace, view.name),
            Arc::new(view),
        )
    });
    Arc::new(ClusterItems {
        revision: 1,
        services: by_key.collect(),
        ..ClusterItems::default()
    })
}

pub(crate) fn view(namespace: &str, name: &str, cluster_ip: &str) -> ServiceView {
    ServiceView {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        cluster_ip: cluster_ip.to_owned(),
        ..ServiceView::default()
    }
}

fn external_name_service(name: &str, other: &str) -> ServiceView {
    ServiceView {
        external_name: other.to_owned(),
        ..view("default", name, "")
    }
}

fn headless_service(count: u32) -> ServiceView {
    ServiceView {
        endpoints: (0..count)
            .map(|number| {
                endpoint(
                    &format!("10.244.{}.{}", number / 200 + 5, number % 200 + 2),
                    "",
                    &[],
                )
            })
            .collect(),
        ..view("default", "many", "")
    }
}

/// Returns a zone with the Services of the specification's examples, and a few more.
fn zone() -> Zone {
    let facts = ZoneConfig {
        domain: "cluster.local".to_owned(),
        server: [10, 3, 0, 10].into(),
        ranges: vec!["10.244.0.0/16".parse().unwrap(), "10.3.0.0/16".parse().unwrap()],
    };
    let kubernetes = ServiceView {
        ports: vec![port("https", "TCP", 443), port("", "UDP", 5000)],
        endpoints: vec![endpoint("192.0.2.1", "", &[7443, 5001])],
        ..view("default", "kubernetes", "10.3.0.1")
    };
    let headless = ServiceView {
        ports: vec![port("https", "TCP", 443), port("peers", "UDP", 7000)],
        endpoints: vec![
            endpoint("10.244.0.100", "my-pet", &[8443, 0]),
            endpoint("10.244.0.101", "my-pet-2", &[8443, 7000]),
            endpoint("10.244.0.102", "", &[8443, 7000]),
        ],
        ..view("default", "headless", "")
    };
    let aliases = [
        ("foo", "www.example.com"),
        ("inner", "Kubernetes.default.svc.cluster.local."),
        ("round", "about.default.svc.cluster.local"),
        ("about", "round.default.svc.cluster.local"),
    ];
    let aliases = aliases.map(|(name, other)| external_name_service(name, other));
    let others = [
        kubernetes,
        headless,
        view("default", "idle", ""),
        headless_service(300),
    ];
    Zone::new(facts, services(others.into_iter().chain(aliases)))
}

pub(crate) fn encode_query(name: &str, kind: Rtype, bytes: Option<u16>) -> Vec<u8> {
    let mut builder = MessageBuilder::new_bytes();
    builder.header_mut().set_id(7);
    builder.header_mut().set_rd(true);
    let mut question = builder.question();
    question
        .push((name.parse::<Name<Bytes>>().unwrap(), kind))
        .unwrap();
    let mut additional = question.additional();
    if let Some(bytes) = bytes {
        let told = additional.opt(|opt| {
            opt.set_udp_payload_size(bytes);
            Ok(())
        });
        told.unwrap();
    }
    additional.finish().to_vec()
}

/// The records of the answer section, as `NAME TTL CLASS TYPE DATA`, sorted.
pub(crate) fn records(bytes: &[u8]) -> Vec<String> {
    let message = Message::from_slice(bytes).unwrap();
    let records = message.answer().unwrap().map(|record| {
        let record = record.unwrap();
        let data = record.to_any_record::<AllRecordData<_, _>>().unwrap();
        format!(
            "{} {} {} {} {}",
            record.owner(),
            record.ttl().as_secs(),
            record.class(),
            record.rtype(),
            data.data().to_string().trim_end_matches('.')
        )
    });
    let mut records: Vec<String> = records.collect();
    records.sort();
    records
}

fn resolve_locally(zone: &Zone, bytes: &[u8], size_limit: Option<usize>) -> Bytes {
    let query = Query::parse(bytes).unwrap();
    match resolve_query(&query, zone, 3) {
        Resolution::Local(reply) => query.local_response(
            &reply,
            &zone.config,
            size_limit.unwrap_or_else(|| query.udp_size_limit()),
        ),
        Resolution::Forward { aliases } => panic!("a cluster name was forwarded: {aliases:?}"),
    }
}

#[test]
fn records_match_the_kubernetes_dns_specification() {
    let zone = zone();
    let headless = "headless.default.svc.cluster.local";
    let table: &[(&str, Rtype, Rcode, &[&str])] = &[
        // Section 2.2 of the specification.
        (
            "dns-version.cluster.local",
            Rtype::TXT,
            Rcode::NOERROR,
            &["dns-version.cluster.local 5 IN TXT \"1.1.0\""],
        ),
        // Sections 2.3.1 to 2.3.3.
        (
            "kubernetes.default.svc.cluster.local",
            Rtype::A,
            Rcode::NOERROR,
            &["kubernetes.default.svc.cluster.local 5 IN A 10.3.0.1"],
        ),
        (
            "_https._tcp.kubernetes.default.svc.cluster.local",
            Rtype::SRV,
            Rcode::NOERROR,
            &[
                "_https._tcp.kubernetes.default.svc.cluster.local 5 IN SRV 0 100 443 kubernetes.default.svc.cluster.local",
            ],
        ),
        (
            "1.0.3.10.in-addr.arpa",
            Rtype::PTR,
            Rcode::NOERROR,
            &["1.0.3.10.in-addr.arpa 5 IN PTR kubernetes.default.svc.cluster.local"],
        ),
        // Sections 2.4.1 to 2.4.3.
        (
            headless,
            Rtype::A,
            Rcode::NOERROR,
            &[
                "headless.default.svc.cluster.local 5 IN A 10.244.0.100",
                "headless.default.svc.cluster.local 5 IN A 10.244.0.101",
                "headless.default.svc.cluster.local 5 IN A 10.244.0.102",
            ],
        ),
        (
            "my-pet.headless.default.svc.cluster.local",
            Rtype::A,
            Rcode::NOERROR,
            &["my-pet.headless.default.svc.cluster.local 5 IN A 10.244.0.100"],
        ),
        (
            "_peers._udp.headless.default.svc.cluster.local",
            Rtype::SRV,
            Rcode::NOERROR,
            &[
                "_peers._udp.headless.default.svc.cluster.local 5 IN SRV 0 100 7000 10-244-0-102.headless.default.svc.cluster.local",
                "_peers._udp.headless.default.svc.cluster.local 5 IN SRV 0 100 7000 my-pet-2.headless.default.svc.cluster.local",
            ],
        ),
        (
            "100.0.244.10.in-addr.arpa",
            Rtype::PTR,
            Rcode::NOERROR,
            &["100.0.244.10.in-addr.arpa 5 IN PTR my-pet.headless.default.svc.cluster.local"],
        ),
        ("idle.default.svc.cluster.local", Rtype::A, Rcode::NXDOMAIN, &[]),
        // Section 2.6, for existing pods only.
        (
            "10-244-0-101.default.pod.cluster.local",
            Rtype::A,
            Rcode::NOERROR,
            &["10-244-0-101.default.pod.cluster.local 5 IN A 10.244.0.101"],
        ),
        (
            "10-244-9-9.default.pod.cluster.local",
            Rtype::A,
            Rcode::NXDOMAIN,
            &[],
        ),
        (
            "10-244-0-101.other.pod.cluster.local",
            Rtype::A,
            Rcode::NXDOMAIN,
            &[],
        ),
        // An ExternalName that stays in the cluster
        (
            "inner.default.svc.cluster.local",
            Rtype::A,
            Rcode::NOERROR,
            &[
                "inner.default.svc.cluster.local 5 IN CNAME kubernetes.default.svc.cluster.local",
                "kubernetes.default.svc.cluster.local 5 IN A 10.3.0.1",
            ],
        ),
        // Names with records of other types only. musl stops at NXDOMAIN, even if its query for another type succeeds.
        (
            "kubernetes.default.svc.cluster.local",
            Rtype::AAAA,
            Rcode::NOERROR,
            &[],
        ),
        (headless, Rtype::AAAA, Rcode::NOERROR, &[]),
        (
            "_tcp.kubernetes.default.svc.cluster.local",
            Rtype::SRV,
            Rcode::NOERROR,
            &[],
        ),
        ("default.svc.cluster.local", Rtype::A, Rcode::NOERROR, &[]),
        ("svc.cluster.local", Rtype::A, Rcode::NOERROR, &[]),
        ("cluster.local", Rtype::A, Rcode::NOERROR, &[]),
        // Names that do not exist
        ("none.default.svc.cluster.local", Rtype::A, Rcode::NXDOMAIN, &[]),
        ("example.com.cluster.local", Rtype::A, Rcode::NXDOMAIN, &[]),
        (
            "example.com.default.svc.cluster.local",
            Rtype::AAAA,
            Rcode::NXDOMAIN,
            &[],
        ),
        (
            "_udp.kubernetes.default.svc.cluster.local",
            Rtype::SRV,
            Rcode::NXDOMAIN,
            &[],
        ),
        (
            "_http._tcp.kubernetes.default.svc.cluster.local",
            Rtype::SRV,
            Rcode::NXDOMAIN,
            &[],
        ),
        ("none.svc.cluster.local", Rtype::A, Rcode::NXDOMAIN, &[]),
        ("9.9.244.10.in-addr.arpa", Rtype::PTR, Rcode::NXDOMAIN, &[]),
    ];
    for (name, kind, rcode, wanted) in table {
        let reply = resolve_locally(&zone, &encode_query(name, *kind, None), None);
        let message = Message::from_slice(&reply).unwrap();
        assert_eq!(message.header().rcode(), *rcode, "{name} {kind}");
        assert_eq!(records(&reply), *wanted, "{name} {kind}");
        let authorities = message.authority().unwrap().count();
        assert_eq!(authorities, usize::from(wanted.is_empty()), "{name} {kind}");
        assert!(message.header().aa() && message.header().ra() && message.header().rd());
    }
}

#[test]
fn only_names_outside_the_cluster_domain_are_forwarded() {
    let zone = zone();
    let elsewhere = |name: &str, kind| {
        let query = Query::parse(&encode_query(name, kind, None)).unwrap();
        match resolve_query(&query, &zone, 0) {
            Resolution::Forward { aliases } => Some(aliases),
            Resolution::Local(_) => None,
        }
    };
    for name in ["example.com", "xcluster.local", "local", "1.2.0.192.in-addr.arpa"] {
        assert_eq!(elsewhere(name, Rtype::A), Some(Vec::new()), "{name}");
    }
    let foo = "foo.default.svc.cluster.local";
    assert_eq!(
        elsewhere(foo, Rtype::AAAA),
        Some(vec!["www.example.com".to_owned()])
    );
    assert_eq!(elsewhere(foo, Rtype::CNAME), None);
    for name in [
        "a.b.CLUSTER.Local",
        "cluster.local",
        "\\000.cluster.local",
        "x\\.y.cluster.local",
    ] {
        assert_eq!(elsewhere(name, Rtype::A), None, "{name}");
    }
    let reply = resolve_locally(
        &zone,
        &encode_query("round.default.svc.cluster.local", Rtype::A, None),
        None,
    );
    let circle = Message::from_slice(&reply).unwrap().header().rcode();
    assert_eq!(circle, Rcode::SERVFAIL);
}

#[test]
fn response_preserves_the_case_of_the_query() {
    let query_bytes = encode_query("KuberNetes.default.SVC.cluster.LOCAL", Rtype::A, None);
    let reply = resolve_locally(&zone(), &query_bytes, None);
    assert_eq!(reply[12..query_bytes.len()], query_bytes[12..]);
    assert_eq!(
        records(&reply),
        ["KuberNetes.default.SVC.cluster.LOCAL 5 IN A 10.3.0.1"]
    );
}

#[test]
fn response_is_truncated_to_the_clients_udp_size() {
    let zone = zone();
    let query_bytes = |bytes| encode_query("many.default.svc.cluster.local", Rtype::A, bytes);
    let mut told = Vec::new();
    for (bytes, size_limit) in [
        (None, 512),
        (Some(100), 512),
        (Some(1000), 1000),
        (Some(4096), 1232),
    ] {
        let reply = resolve_locally(&zone, &query_bytes(bytes), None);
        let message = Message::from_slice(&reply).unwrap();
        // An address takes 16 bytes.
        assert!(
            reply.len() <= size_limit && reply.len() + 16 >= size_limit,
            "{} of {size_limit}",
            reply.len()
        );
        assert!(message.header().tc());
        assert_eq!(message.opt().is_some(), bytes.is_some());
        told.push(records(&reply));
    }
    assert!(told[0].len() >= 20);
    let whole = resolve_locally(&zone, &query_bytes(None), Some(TCP));
    assert!(!Message::from_slice(&whole).unwrap().header().tc());
    assert_eq!(records(&whole).len(), 300);
}

#[test]
fn headless_service_endpoints_are_shuffled_evenly() {
    let zone = zone();
    let query = Query::parse(&encode_query(
        "headless.default.svc.cluster.local",
        Rtype::A,
        None,
    ))
    .unwrap();
    let first = |order| match resolve_query(&query, &zone, order) {
        Resolution::Local(reply) => format!("{:?}", reply.records[0]),
        Resolution::Forward { .. } => panic!("a cluster name was forwarded"),
    };
    let mut firsts = std::collections::BTreeMap::<_, u32>::new();
    for order in 0..3_000 {
        *firsts.entry(first(order * 7_919)).or_default() += 1;
    }
    assert_eq!(firsts.len(), 3);
    assert!(firsts.values().all(|count| *count > 800), "{firsts:?}");
}

#[test]
fn invalid_query_is_rejected_or_ignored() {
    let good = encode_query("kubernetes.default.svc.cluster.local", Rtype::A, Some(1232));
    let changed = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = good.clone();
        change(&mut bytes);
        match Query::parse(&bytes) {
            Ok(_) => None,
            Err(InvalidQuery::Ignored) => Some(None),
            Err(InvalidQuery::ErrorResponse(reply)) => {
                let message = Message::from_slice(&reply).unwrap();
                assert_eq!(message.header().id(), 7);
                Some(Some(message.opt_rcode().to_int()))
            }
        }
    };
    assert_eq!(changed(&|_| {}), None);
    assert_eq!(changed(&|bytes| bytes.truncate(11)), Some(None));
    assert_eq!(
        changed(&|bytes| bytes[2] |= 0x80),
        Some(None),
        "a response is ignored"
    );
    assert_eq!(changed(&|bytes| bytes[2] |= 0x28), Some(Some(4)), "an update");
    assert_eq!(changed(&|bytes| bytes[5] = 0), Some(Some(1)));
    assert_eq!(changed(&|bytes| bytes.truncate(20)), Some(Some(1)));
    let class = good.len() - 11 - 1;
    assert_eq!(
        changed(&|bytes| bytes[class] = Class::CH.to_int() as u8),
        Some(Some(5))
    );
    let version = good.len() - 5;
    assert_eq!(
        changed(&|bytes| bytes[version] = 1),
        Some(Some(16)),
        "a later EDNS"
    );
}

proptest::proptest! {
    /// Every input produces either a response within the size limit or no response.
    #[test]
    fn response_to_any_input_fits_the_size_limit(
        mut bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200),
        name in "[a-z.]{0,20}",
        flip in 0..400usize,
    ) {
        let name = name.split('.').filter(|label| !label.is_empty()).collect::<Vec<_>>().join(".");
        let mut known = encode_query(format!("{name}.default.svc.cluster.local").trim_start_matches('.'), Rtype::A, Some(1232));
        let length = known.len();
        if let Some(byte) = known.get_mut(flip % (2 * length)) {
            *byte ^= 1 << (flip % 8);
        }
        let zone = zone();
        bytes.extend(&known);
        for bytes in [&bytes, &known] {
            if let Ok(query) = Query::parse(bytes)
                && let Resolution::Local(reply) = resolve_query(&query, &zone, 0)
            {
                let reply = query.local_response(&reply, &zone.config, query.udp_size_limit());
                assert!(reply.len() <= 1232);
            }
        }
    }
}
