//! Fixtures for Ingresses, and a table that tests send requests to without a socket.

mod gateways;
mod guards;
mod ingresses;
mod properties;

use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use proto::v1::object::Object as Any;
use proto::v1::{
    HttpIngressPath, HttpIngressRuleValue, Ingress, IngressBackend, IngressRule, IngressServiceBackend,
    IngressTls, Object, ObjectMeta, Secret, ServiceBackendPort,
};
use rpc::v1::{Desired, Endpoint, Item, ServiceView, ServiceViewPort, item};

use super::{Decision, Exchange, TableBuilder, Upstream};
use crate::proxy::head::{ClientInfo, Fields, Host, RequestHead};
use crate::proxy::pool::Pool;
use crate::proxy::subrequest::Subrequests;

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

/// Returns an Ingress with one rule.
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
    ingress
}

/// Adds the certificate `tls` for the hosts of an Ingress.
pub(crate) fn with_tls(mut ingress: Ingress) -> Ingress {
    ingress.spec.get_or_insert_default().tls.push(IngressTls {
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
    let meta = ingress.metadata.as_ref().unwrap();
    Item {
        key: format!("Ingress/{}/{}", meta.namespace, meta.name),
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

/// Returns an Ingress with these ingress-nginx annotations.
pub(crate) fn annotated(mut ingress: Ingress, annotations: &[(&str, &str)]) -> Ingress {
    let all = &mut ingress.metadata.get_or_insert_default().annotations;
    for (name, value) in annotations {
        all.insert(format!("nginx.ingress.kubernetes.io/{name}"), (*value).to_owned());
    }
    ingress
}

/// Returns a client of a listener such as `192.0.2.1:80`. It uses TLS if it has a server name.
pub(crate) fn client(local: &str, server_name: Option<&str>) -> ClientInfo {
    ClientInfo {
        peer: "192.0.2.7:40000".parse().unwrap(),
        local: local.parse().unwrap(),
        is_secure: server_name.is_some(),
        is_tls_offloaded: false,
        server_name: server_name.map(Into::into),
    }
}

/// Parses a request such as `POST a.test/path?query name:value`. The method and the host are optional.
pub(crate) fn request(text: &str) -> RequestHead {
    let mut words = text.split(' ').peekable();
    let method = words.next_if(|word| !word.contains('/')).unwrap_or("GET");
    let url = words.next().unwrap();
    let (host, target) = url.split_at(url.find('/').unwrap());
    RequestHead {
        method: method.parse().unwrap(),
        target: target.to_owned(),
        host: Host::parse(host).unwrap_or_default(),
        fields: words
            .map(|field| field.split_once(':').unwrap())
            .collect::<Fields>(),
        ..RequestHead::default()
    }
}

/// A request after routing.
pub(crate) struct Routed {
    pub(crate) exchange: Exchange,
    pub(crate) head: RequestHead,
    decision: Decision,
}

impl Routed {
    fn upstream(&self) -> &Upstream {
        match &self.decision {
            Decision::Forward(upstream) => upstream,
            Decision::Respond(response) => panic!("{response:?}"),
        }
    }

    /// Returns the port of the first pod, or the status of the proxy's own response. Tests give their pods ports below 100.
    fn result(&self) -> u16 {
        match &self.decision {
            Decision::Forward(upstream) => upstream.pods[0].port(),
            Decision::Respond(response) => response.head.status.as_u16(),
        }
    }

    /// Returns a field of the proxy's own response.
    fn field(&self, name: &str) -> Option<&str> {
        match &self.decision {
            Decision::Forward(_) => None,
            Decision::Respond(response) => response.head.fields.get_str(name),
        }
    }
}

impl TableBuilder {
    /// Returns a table with these items, and the Services `1` to `9`, each with one pod on the port of its name.
    pub(crate) fn with_items(items: impl IntoIterator<Item = Item>) -> Self {
        let mut builder = Self::default();
        builder.put((1..10).map(|port| service(&port.to_string(), "", &[port])));
        builder.put(items);
        builder
    }

    fn put(&mut self, items: impl IntoIterator<Item = Item>) {
        self.apply(Desired {
            items: items.into_iter().collect(),
            ..Desired::default()
        });
    }

    fn delete(&mut self, key: &str) {
        self.apply(Desired {
            removed_items: vec![key.to_owned()],
            ..Desired::default()
        });
    }

    /// Routes a plain request at a shared address. See [`request`] for the text.
    pub(crate) fn send(&self, text: &str) -> Routed {
        self.send_as(&client("192.0.2.1:80", None), text)
    }

    fn send_as(&self, client: &ClientInfo, text: &str) -> Routed {
        let (mut exchange, mut head, subrequests) = (
            Exchange::begin(),
            request(text),
            Subrequests::new(Rc::new(Pool::new(0))),
        );
        let polled = pin!(exchange.on_request(&self.table, &mut head, client, &subrequests))
            .poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(decision) = polled else {
            panic!("routing waits only for external authentication")
        };
        Routed {
            exchange,
            head,
            decision,
        }
    }

    /// Asserts the [`Routed::result`] of each request.
    #[track_caller]
    fn assert_results(&self, cases: &[(&str, u16)]) {
        let results = cases.iter().map(|(text, _)| (*text, self.send(text).result()));
        assert_eq!(Vec::from_iter(results), cases);
    }

    /// Returns how many of `requests` equal requests have this result.
    fn count(&self, text: &str, requests: usize, result: u16) -> usize {
        (0..requests)
            .filter(|_| self.send(text).result() == result)
            .count()
    }
}
