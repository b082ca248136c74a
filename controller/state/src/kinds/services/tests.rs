//! Tests of the allocation of Service addresses and ports.

use std::collections::BTreeSet;

use super::*;

fn settings(service_cidr: &str) -> ClusterSettings {
    ClusterSettings {
        service_cidr: service_cidr.to_owned(),
        ..Default::default()
    }
}

fn service(name: &str, spec: ServiceSpec) -> Service {
    let mut object = object::from(Service {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..Default::default()
        }),
        spec: Some(ServiceSpec {
            ports: vec![ServicePort {
                port: 80,
                ..spec.ports.first().cloned().unwrap_or_default()
            }],
            ..spec
        }),
        ..Default::default()
    });
    model::default::apply_defaults(&mut object);
    object::into(object).unwrap()
}

fn of_type(name: &str, of: &str) -> Service {
    let spec = ServiceSpec {
        r#type: of.to_owned(),
        ..Default::default()
    };
    service(name, spec)
}

#[test]
fn addresses_are_unique_and_skip_built_in_ones() {
    let settings = settings("10.96.0.0/26");
    let mut services = ServiceIndex::default();
    let mut given = BTreeSet::new();
    for number in 0..60 {
        // The seeds repeat, which must not produce duplicates.
        let mut one = of_type(&format!("s{number}"), "ClusterIP");
        assert_eq!(services.allocate(&settings, &mut one, None, 7 * (number % 3)), []);
        let address = one.spec.unwrap().cluster_ip;
        assert!(given.insert(address.clone()), "{address} twice");
        // The lower part is reserved until the rest is exhausted.
        let place: u32 = address.rsplit('.').next().unwrap().parse().unwrap();
        assert_eq!(place > 16, number < 46, "{number}: {address}");
    }
    for built_in in ["10.96.0.0", "10.96.0.1", "10.96.0.10", "10.96.0.63"] {
        assert!(!given.contains(built_in), "{built_in}");
    }
    let refused = services.allocate(&settings, &mut of_type("late", "ClusterIP"), None, 0);
    assert_eq!(refused[0].message, "no address of 10.96.0.0/26 is free");
}

#[test]
fn service_cidr_must_be_large_ipv4_and_apart_from_pods() {
    for (services, pods, wrong) in [
        ("10.96.0.0/16", "10.244.0.0/16", ""),
        ("10.96.0.0/28", "10.96.0.16/28", ""),
        ("10.96.0.0/29", "10.244.0.0/16", "too small"),
        ("10.96.0.1/16", "10.244.0.0/16", "not an IPv4 network"),
        ("", "10.244.0.0/16", "not an IPv4 network"),
        ("fd00::/108", "10.244.0.0/16", "not an IPv4 network"),
        ("10.244.0.0/16", "10.244.0.0/16", "overlaps"),
        ("10.244.7.0/24", "10.244.0.0/16", "overlaps"),
        ("10.0.0.0/8", "10.244.0.0/16", "overlaps"),
    ] {
        let checked = validate_service_cidr(&ClusterSettings {
            pod_cidr: pods.to_owned(),
            ..settings(services)
        });
        let message = checked.err().map(String::from).unwrap_or_default();
        assert!(message.contains(wrong), "{services}, {pods}: {message}");
        assert_eq!(
            message.is_empty(),
            wrong.is_empty(),
            "{services}, {pods}: {message}"
        );
    }
}

#[test]
fn conflict_names_the_holding_service() {
    let settings = settings("10.96.0.0/16");
    let mut services = ServiceIndex::default();
    let mut first = service(
        "first",
        ServiceSpec {
            r#type: "NodePort".to_owned(),
            cluster_ip: "10.96.0.7".to_owned(),
            ports: vec![ServicePort {
                node_port: 30_080,
                ..Default::default()
            }],
            ..Default::default()
        },
    );
    assert_eq!(services.allocate(&settings, &mut first, None, 0), []);
    // Updating the Service with another port keeps its address and frees the old port.
    let before = first.clone();
    first.spec.as_mut().unwrap().ports[0].node_port = 30_081;
    assert_eq!(services.allocate(&settings, &mut first, Some(&before), 0), []);
    let request = |address: &str, node_port| {
        let mut other = before.clone();
        "other".clone_into(&mut other.metadata.as_mut().unwrap().name);
        let spec = other.spec.as_mut().unwrap();
        address.clone_into(&mut spec.cluster_ip);
        spec.ports[0].node_port = node_port;
        let refusals = services.conflicts(&settings, &other).into_iter();
        refusals
            .map(|taken| format!("{}: {}", taken.path, taken.message))
            .collect::<Vec<_>>()
    };
    let by_first = "is taken by service default/first";
    assert_eq!(
        request("10.96.0.7", 30_080),
        [format!("spec.clusterIP: 10.96.0.7 {by_first}")]
    );
    assert_eq!(
        request("10.96.0.8", 30_081),
        [format!(
            "spec.ports[0].nodePort: port 30081/TCP of the nodes {by_first}"
        )]
    );
    assert_eq!(request("10.96.0.8", 30_080), [""; 0]);
    for (address, why) in [
        ("10.97.0.1", "outside the Service CIDR"),
        ("10.96.0.10", "DNS"),
        ("10.96.0.1", "kubernetes"),
    ] {
        let refused = request(address, 30_080);
        assert!(refused.len() == 1 && refused[0].contains(why), "{refused:?}");
    }
}

#[test]
fn administrative_ports_are_reserved() {
    let settings = settings("10.96.0.0/16");
    let mut ssh = of_type("git", "LoadBalancer");
    ssh.spec.as_mut().unwrap().ports[0].port = 22;
    let refused = ServiceIndex::default().allocate(&settings, &mut ssh, None, 0);
    assert_eq!(refused[0].path, "spec.ports[0].port");
    assert!(refused[0].message.contains("ssh"), "{refused:?}");
}
