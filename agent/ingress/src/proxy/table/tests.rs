//! Test fixtures for Ingresses, and tests of the table.

use std::net::{IpAddr, Ipv4Addr};

use proto::Timestamp;
use proto::v1::object::Object as Any;
use proto::v1::{
    HttpIngressPath, HttpIngressRuleValue, Ingress, IngressBackend, IngressRule, IngressServiceBackend,
    IngressTls, Object, ObjectMeta, Secret, ServiceBackendPort,
};
use rpc::v1::{Desired, Endpoint, Item, ServiceView, ServiceViewPort, item};

use super::{HttpVersion, TableBuilder};

fn meta(name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        ..ObjectMeta::default()
    })
}

pub(crate) fn empty_ingress(name: &str) -> Ingress {
    Ingress {
        metadata: meta(name),
        ..Ingress::default()
    }
}

pub(crate) fn backend(service: &str) -> IngressBackend {
    IngressBackend {
        service: Some(IngressServiceBackend {
            name: service.to_owned(),
            port: Some(ServiceBackendPort {
                number: 80,
                ..ServiceBackendPort::default()
            }),
        }),
    }
}

/// Returns an Ingress with one rule and the certificate `tls` for its host.
pub(crate) fn ingress(name: &str, host: &str, path: &str, service: &str) -> Ingress {
    let mut ingress = empty_ingress(name);
    let spec = ingress.spec.get_or_insert_default();
    spec.rules.push(IngressRule {
        host: host.to_owned(),
        http: Some(HttpIngressRuleValue {
            paths: vec![HttpIngressPath {
                path: path.to_owned(),
                path_type: "Prefix".to_owned(),
                backend: Some(backend(service)),
            }],
        }),
    });
    spec.tls.push(IngressTls {
        hosts: Vec::new(),
        secret_name: "tls".to_owned(),
    });
    ingress
}

pub(crate) fn secret(name: &str) -> Secret {
    Secret {
        metadata: meta(name),
        r#type: "kubernetes.io/tls".to_owned(),
        ..Secret::default()
    }
}

/// Returns a TLS Secret for these hosts.
pub(crate) fn certificate(name: &str, hosts: &[&str]) -> Secret {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let made = rcgen::generate_simple_self_signed(hosts).unwrap();
    let data = [
        ("tls.crt".to_owned(), made.cert.pem().into_bytes()),
        (
            "tls.key".to_owned(),
            made.signing_key.serialize_pem().into_bytes(),
        ),
    ];
    Secret {
        data: data.into(),
        ..secret(name)
    }
}

pub(crate) fn ingress_item(ingress: &Ingress) -> Item {
    Item {
        key: format!("Ingress/default/{}", ingress.metadata.as_ref().unwrap().name),
        item: Some(item::Item::Object(Box::new(Object {
            object: Some(Any::Ingress(Box::new(ingress.clone()))),
        }))),
        ..Item::default()
    }
}

/// Returns a Service with port 80 whose endpoints are these loopback ports.
pub(crate) fn service(name: &str, app_protocol: &str, pods: &[u16]) -> Item {
    let endpoints = pods.iter().map(|port| Endpoint {
        address: "127.0.0.1".to_owned(),
        ports: vec![(*port).into()],
        ..Endpoint::default()
    });
    Item {
        key: format!("Service/default/{name}"),
        item: Some(item::Item::Service(ServiceView {
            ports: vec![ServiceViewPort {
                name: "http".to_owned(),
                protocol: "TCP".to_owned(),
                port: 80,
                app_protocol: app_protocol.to_owned(),
                ..ServiceViewPort::default()
            }],
            endpoints: endpoints.collect(),
            ..ServiceView::default()
        })),
        ..Item::default()
    }
}

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));

fn with_session_affinity(mut item: Item) -> Item {
    if let Some(item::Item::Service(view)) = &mut item.item {
        view.affinity_seconds = 10;
    }
    item
}

#[test]
fn endpoints_are_round_robin_unless_session_affinity_is_set() {
    let mut builder = TableBuilder::default();
    let web = ingress("web", "", "/", "web");
    builder.apply(Desired {
        items: vec![
            ingress_item(&web),
            service("web", "kubernetes.io/h2c", &[1, 2, 3]),
        ],
        ..Desired::default()
    });
    let route = builder.table.routes.find("", "/").unwrap().clone();
    let first = |builder: &TableBuilder, turn| {
        let choice = builder.table.select_endpoints(&route, CLIENT, turn, 2).unwrap();
        assert_eq!((choice.pods.len(), choice.http_version), (2, HttpVersion::Http2));
        choice.pods[0].port()
    };
    assert_eq!([0, 1, 2, 3].map(|turn| first(&builder, turn)), [1, 2, 3, 1]);

    builder.apply(Desired {
        items: vec![with_session_affinity(service("web", "grpc", &[1, 2, 3]))],
        ..Desired::default()
    });
    let own = first(&builder, 0);
    assert!((1..9).all(|turn| first(&builder, turn) == own));
    // Removing another pod does not move the client.
    let others: Vec<u16> = [1, 2, 3].into_iter().filter(|port| *port != own).collect();
    builder.apply(Desired {
        items: vec![with_session_affinity(service("web", "grpc", &[own, others[0]]))],
        ..Desired::default()
    });
    assert_eq!(first(&builder, 5), own);
}

#[test]
fn older_ingress_keeps_its_host_and_certificate() {
    let mut builder = TableBuilder::default();
    let aged = |name: &str, seconds| {
        let mut ingress = ingress(name, "a.example.com", "/", name);
        ingress.metadata.as_mut().unwrap().creation_timestamp = Some(Timestamp { seconds, nanos: 0 });
        ingress.spec.as_mut().unwrap().tls[0].secret_name = name.to_owned();
        ingress_item(&ingress)
    };
    builder.apply(Desired {
        items: vec![aged("a", 20), aged("b", 10)],
        secrets: vec![
            certificate("a", &["a.example.com"]),
            certificate("b", &["a.example.com"]),
        ],
        items_complete: true,
        ..Desired::default()
    });
    let route = |builder: &TableBuilder| {
        builder
            .table
            .routes
            .find("a.example.com", "/")
            .unwrap()
            .ingress
            .clone()
    };
    let shown = |builder: &TableBuilder| builder.table.certificates.find("a.example.com").cloned();
    assert_eq!(&*route(&builder), "default/b");
    let of_b = shown(&builder).unwrap();
    // The first message of a restarted agent, which has no certificates yet.
    builder.apply(Desired {
        items: vec![aged("a", 20), aged("b", 10)],
        items_complete: true,
        ..Desired::default()
    });
    assert_eq!(shown(&builder).unwrap().cert, of_b.cert);
    builder.apply(Desired {
        removed_items: vec!["Ingress/default/b".to_owned()],
        ..Desired::default()
    });
    assert_eq!(&*route(&builder), "default/a");
    assert_ne!(shown(&builder).unwrap().cert, of_b.cert);
    builder.apply(Desired {
        removed_secrets: vec!["default/a".to_owned()],
        ..Desired::default()
    });
    assert!(shown(&builder).is_none());
}
