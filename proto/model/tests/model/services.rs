//! Defaulting and validation of Services, and the values that an update preserves.

use crate::helpers::assert_single_error;
use model::kinds::service::carry_over_allocations;
use model::read::manifests;
use model::{default, object, validate};
use proto::v1::int_or_string::Value;
use proto::v1::{Object, Service, ServiceSpec};

const PORT: &str = "ports: [{port: 80}]";

fn manifest(spec: &str) -> String {
    format!("{{apiVersion: v1, kind: Service, metadata: {{name: s}}, spec: {{{spec}}}}}\n")
}

fn read(spec: &str) -> Object {
    let mut read =
        manifests("f.yaml", manifest(spec).as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"));
    let mut object = read.remove(0).object;
    default::apply_defaults(&mut object);
    object
}

fn service(spec: &str) -> Service {
    object::into(read(spec)).unwrap()
}

fn spec(service: &Service) -> &ServiceSpec {
    service.spec.as_ref().unwrap()
}

#[test]
fn kubernetes_defaults_are_filled_in() {
    let plain = service(PORT);
    let it = spec(&plain);
    assert_eq!(
        (it.r#type.as_str(), it.session_affinity.as_str()),
        ("ClusterIP", "None")
    );
    assert_eq!(it.internal_traffic_policy, "Cluster");
    assert_eq!(it.external_traffic_policy, "", "it is not externally reachable");
    assert_eq!(it.ports[0].protocol, "TCP");
    assert_eq!(
        it.ports[0].target_port.as_ref().unwrap().value,
        Some(Value::Number(80))
    );
    let sticky = service("sessionAffinity: ClientIP, type: NodePort, ports: [{port: 80}]");
    let config = spec(&sticky).session_affinity_config.as_ref().unwrap();
    assert_eq!(config.client_ip.as_ref().unwrap().timeout_seconds, Some(10_800));
    assert_eq!(spec(&sticky).external_traffic_policy, "Cluster");
}

/// Each case has a spec and the only expected error: its path relative to the spec, and the start of its message.
const INVALID: &[(&str, &str, &str)] = &[
    (
        "type: NodePorts, ports: [{port: 80}]",
        "type",
        "must be ClusterIP, NodePort",
    ),
    ("selector: {app: web}", "ports", "at least one port is required"),
    (
        "ports: [{port: 80}, {port: 81, name: a}]",
        "ports[0].name",
        "is required where there are several",
    ),
    (
        "ports: [{port: 80, name: a}, {port: 81, name: a}]",
        "ports[1].name",
        "`a` is the name of spec.ports[0] too",
    ),
    (
        "ports: [{port: 80, name: a}, {port: 80, name: b}]",
        "ports[1].port",
        "80/TCP is the port of spec.ports[0] too",
    ),
    (
        "ports: [{port: 80, name: A}]",
        "ports[0].name",
        "`A` is not a DNS-1123 label",
    ),
    ("ports: [{name: a}]", "ports[0].port", "is required"),
    (
        "ports: [{port: 80, targetPort: 70000}]",
        "ports[0].targetPort",
        "must be from 1 to 65535",
    ),
    (
        "ports: [{port: 80, targetPort: no_port}]",
        "ports[0].targetPort",
        "`no_port` is not a valid port name",
    ),
    (
        "ports: [{port: 80, nodePort: 30000}]",
        "ports[0].nodePort",
        "is for types NodePort and LoadBalancer only",
    ),
    (
        "type: NodePort, ports: [{port: 80, nodePort: 80}]",
        "ports[0].nodePort",
        "must be from 30000 to 32767, is 80",
    ),
    (
        "clusterIP: none, ports: [{port: 80}]",
        "clusterIP",
        "must be an IPv4 address or None, is `none`",
    ),
    (
        "clusterIP: None, type: NodePort, ports: [{port: 80}]",
        "clusterIP",
        "must not be None with type NodePort",
    ),
    ("type: ExternalName", "externalName", "is required"),
    (
        "type: ExternalName, externalName: 10.0.0.1",
        "externalName",
        "10.0.0.1 is an address",
    ),
    (
        "externalName: a.example, ports: [{port: 80}]",
        "externalName",
        "is for type: ExternalName only",
    ),
    (
        "type: ExternalName, externalName: a.b, clusterIP: 10.96.0.7",
        "clusterIP",
        "a service of type ExternalName",
    ),
    (
        "externalIPs: [169.254.169.254], ports: [{port: 80}]",
        "externalIPs[0]",
        "169.254.169.254 is a loopback, link-local",
    ),
    (
        "externalIPs: ['::1'], ports: [{port: 80}]",
        "externalIPs[0]",
        "`::1` is not an IPv4 address",
    ),
    (
        "externalTrafficPolicy: Local, ports: [{port: 80}]",
        "externalTrafficPolicy",
        "is for services that are reached",
    ),
    (
        "sessionAffinity: ClientIP, sessionAffinityConfig: {clientIP: {timeoutSeconds: 0}}, ports: [{port: 80}]",
        "sessionAffinityConfig.clientIP.timeoutSeconds",
        "must be from 1 to 86400, is 0",
    ),
    (
        "loadBalancerClass: x, ports: [{port: 80}]",
        "loadBalancerClass",
        "is for type: LoadBalancer only",
    ),
    (
        "loadBalancerIP: here, type: LoadBalancer, ports: [{port: 80}]",
        "loadBalancerIP",
        "`here` is not an IPv4 address",
    ),
    (
        "loadBalancerSourceRanges: [10.0.0.0/8], ports: [{port: 80}]",
        "loadBalancerSourceRanges",
        "is for type: LoadBalancer only",
    ),
    (
        "loadBalancerSourceRanges: [192.0.2.0/24, 192.0.2.1], type: LoadBalancer, ports: [{port: 80}]",
        "loadBalancerSourceRanges[1]",
        "must be a CIDR",
    ),
    (
        "trafficDistribution: PreferFar, ports: [{port: 80}]",
        "trafficDistribution",
        "must be PreferClose, PreferSameZone or PreferSameNode",
    ),
    (
        "ipFamilies: [IPv6], ports: [{port: 80}]",
        "ipFamilies",
        "not supported yet",
    ),
    (
        "ipFamilyPolicy: RequireDualStack, ports: [{port: 80}]",
        "ipFamilyPolicy",
        "not supported yet",
    ),
    (
        "clusterIPs: [10.96.0.9], clusterIP: 10.96.0.8, ports: [{port: 80}]",
        "clusterIPs",
        "not supported yet",
    ),
    (
        "healthCheckNodePort: 31000, ports: [{port: 80}]",
        "healthCheckNodePort",
        "may only be set when",
    ),
];

#[test]
fn invalid_services_are_rejected_with_their_field_path() {
    for (spec, path, message) in INVALID {
        assert_single_error(&manifest(spec), &format!("spec.{path}"), message);
    }
}

/// Builds a stored Service with an allocated cluster IP and node port.
fn allocated(spec: &str, address: &str, node_port: i32) -> Service {
    let mut service = service(spec);
    let it = service.spec.as_mut().unwrap();
    address.clone_into(&mut it.cluster_ip);
    it.ports[0].node_port = node_port;
    service
}

/// Changes only the type, as a patch would.
fn with_type(before: &Service, of: &str) -> Service {
    let mut service = before.clone();
    of.clone_into(&mut service.spec.as_mut().unwrap().r#type);
    service
}

#[test]
fn allocations_are_kept_while_the_type_uses_them() {
    let before = allocated("type: NodePort, ports: [{port: 80}]", "10.96.3.4", 31_000);
    let mut named = with_type(&before, "ExternalName");
    "mail.example".clone_into(&mut named.spec.as_mut().unwrap().external_name);
    for (after, address, node_port) in [
        (
            service("type: NodePort, ports: [{port: 80}]"),
            "10.96.3.4",
            31_000,
        ),
        (
            service("type: NodePort, ports: [{port: 8080}]"),
            "10.96.3.4",
            31_000,
        ),
        (
            service("type: LoadBalancer, ports: [{port: 80}]"),
            "10.96.3.4",
            31_000,
        ),
        (
            service("type: NodePort, ports: [{port: 80, nodePort: 30500}]"),
            "10.96.3.4",
            30_500,
        ),
        (service(PORT), "10.96.3.4", 0),
        (with_type(&before, "ClusterIP"), "10.96.3.4", 0),
        (named, "", 0),
    ] {
        let mut object = object::from(after);
        default::apply_defaults(&mut object);
        let mut service: Service = object::into(object).unwrap();
        carry_over_allocations(&mut service, &before);
        let it = spec(&service);
        assert_eq!(
            (it.cluster_ip.as_str(), it.ports[0].node_port),
            (address, node_port),
            "{it:?}"
        );
        let object = object::from(service);
        assert_eq!(validate::object(&object), []);
        assert_eq!(validate::update(&object::from(before.clone()), &object), []);
    }
}

#[test]
fn cluster_ip_is_immutable() {
    let before = object::from(allocated(PORT, "10.96.3.4", 0));
    let after = object::from(allocated(PORT, "10.96.3.5", 0));
    let errors = validate::update(&before, &after);
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert_eq!(errors[0].path, "spec.clusterIP");
    assert!(
        errors[0].message.starts_with("cannot change from 10.96.3.4"),
        "{errors:?}"
    );
}

#[test]
fn endpoint_slices_reject_special_addresses() {
    let slice = |rest: &str| {
        format!("{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: s}}, {rest}}}\n")
    };
    let good =
        slice("addressType: IPv4, ports: [{port: 80}], endpoints: [{addresses: [192.0.2.1], nodeName: n1}]");
    manifests("f.yaml", good.as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"));
    for address in ["127.0.0.1", "169.254.169.254", "0.0.0.0", "224.0.0.1"] {
        let text = slice(&format!(
            "addressType: IPv4, endpoints: [{{addresses: [{address}]}}]"
        ));
        assert_single_error(
            &text,
            "endpoints[0].addresses[0]",
            &format!("{address} is a loopback, link-local"),
        );
    }
    for (rest, path, message) in [
        (
            "addressType: IPv6, endpoints: [{addresses: [192.0.2.1]}]",
            "endpoints[0].addresses[0]",
            "`192.0.2.1` is not an IPv6 address",
        ),
        (
            "addressType: IPv4, endpoints: [{addresses: [192.0.2.1, 127.0.0.1]}]",
            "endpoints[0].addresses[1]",
            "127.0.0.1 is a loopback",
        ),
        (
            "addressType: IPv4, endpoints: [{addresses: [a]}]",
            "endpoints[0].addresses[0]",
            "`a` is not",
        ),
        (
            "addressType: IPv4, ports: [{port: 1}, {port: 2}]",
            "ports[1].name",
            "`` appears twice",
        ),
    ] {
        assert_single_error(&slice(rest), path, message);
    }
}

/// `kubectl patch`, `kubectl apply` and `ctl edit` send all other fields back unchanged.
#[test]
fn type_change_tolerates_leftovers_of_the_old_type() {
    let before = read("type: LoadBalancer, clusterIP: 10.96.0.8, ports: [{port: 80, nodePort: 30080}]");
    let changed = |kind: &str, node_port: u16| {
        let mut after = model::write::json(&before);
        after["spec"]["type"] = kind.into();
        after["spec"]["ports"][0]["nodePort"] = node_port.into();
        model::read::edited_manifests("f.json", after.to_string().as_bytes(), &before).map(drop)
    };
    assert_eq!(changed("NodePort", 30080), Ok(()));
    assert_eq!(changed("ClusterIP", 30080), Ok(()));
    assert!(
        changed("ClusterIP", 30081).is_err(),
        "the update changed the node port"
    );
}
