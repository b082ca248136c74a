//! Computes the messages that keep the proxy up to date. Pure.
//!
//! The cost of a message is proportional to the change, not to the number of routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_ingress::references::{References, backend_keys, parse_auth_service_key, secret_keys};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use proto::v1::Secret;
use rpc::v1::{Desired, Item, ServiceView, item};

use super::external_name::{self, Addresses, Dependency};
use crate::items::{ClusterItems, Policies};

/// The state that one connection has sent to the proxy.
#[derive(Debug, Default)]
pub(super) struct UpdateTracker {
    is_started: bool,
    /// The inputs of the last message.
    items: OrdMap<String, Arc<item::Item>>,
    services: OrdMap<String, Arc<ServiceView>>,
    certificates: OrdMap<String, Option<Arc<Secret>>>,
    addresses: Addresses,
    policies: Arc<Policies>,
    /// The Services and Secrets that the items reference.
    backends: References,
    secrets: References,
    sent_backends: BTreeMap<String, Arc<ServiceView>>,
    sent_secrets: BTreeMap<String, Option<Arc<Secret>>>,
    /// The inputs of each ExternalName backend, and the reverse index.
    dependencies: BTreeMap<String, Vec<Dependency>>,
    dependents: BTreeMap<Dependency, BTreeSet<String>>,
}

impl UpdateTracker {
    /// Returns the next message, or `None` if the proxy is up to date. `domain` is the cluster's DNS domain.
    ///
    /// The first message is complete except for certificates: the proxy may hold some that this agent has not received yet.
    pub(super) fn next_message(
        &mut self,
        now: &ClusterItems,
        addresses: &Addresses,
        domain: &str,
    ) -> Option<Desired> {
        let mut message = Desired {
            items_complete: !std::mem::replace(&mut self.is_started, true),
            ..Desired::default()
        };
        let (mut backends, mut secrets) = self.add_items(&mut message, now);
        let dependents = |dependency| self.dependents.get(&dependency).into_iter().flatten().cloned();
        for key in changed_keys(&self.services, &now.services) {
            backends.insert(key.clone());
            backends.extend(dependents(Dependency::Service(key.clone())));
        }
        for name in changed_keys(&self.addresses, addresses) {
            backends.extend(dependents(Dependency::Name(name.clone())));
        }
        if !Arc::ptr_eq(&self.policies, &now.policies) {
            for (dependency, aliases) in self.dependents.range(Dependency::Policies(String::new())..) {
                if let Dependency::Policies(namespace) = dependency
                    && external_name::has_policy(&self.policies, namespace)
                        != external_name::has_policy(&now.policies, namespace)
                {
                    backends.extend(aliases.iter().cloned());
                }
            }
        }
        secrets.extend(changed_keys(&self.certificates, &now.certificates).cloned());
        for key in backends {
            let service = now.services.get(&key).cloned().or_else(|| implied_service(&key));
            let service = service.filter(|_| self.backends.contains(&key));
            let resolved = service.map(|service| external_name::resolve(&service, now, addresses, domain));
            let (view, dependencies) = resolved.unzip();
            self.set_dependencies(&key, dependencies.unwrap_or_default());
            self.add_backend(&mut message, key, view);
        }
        for key in secrets {
            self.add_secret(&mut message, key, now);
        }
        self.items = now.proxy_items.clone();
        self.services = now.services.clone();
        self.certificates = now.certificates.clone();
        self.addresses = addresses.clone();
        self.policies = Arc::clone(&now.policies);
        (message != Desired::default()).then_some(message)
    }

    /// Returns whether a backend needs the addresses of this DNS name.
    pub(super) fn needs_name(&self, name: &str) -> bool {
        self.dependents.contains_key(&Dependency::Name(name.to_owned()))
    }

    /// Adds the changed items, and returns the keys of the Services and Secrets that they reference now or referenced before.
    fn add_items(
        &mut self,
        message: &mut Desired,
        now: &ClusterItems,
    ) -> (BTreeSet<String>, BTreeSet<String>) {
        let (mut backends, mut secrets) = (BTreeSet::new(), BTreeSet::new());
        for key in changed_keys(&self.items, &now.proxy_items) {
            if let Some(old) = self.items.get(key) {
                backends.extend(
                    backend_keys(old)
                        .into_iter()
                        .inspect(|key| self.backends.remove(key)),
                );
                secrets.extend(
                    secret_keys(old)
                        .into_iter()
                        .inspect(|key| self.secrets.remove(key)),
                );
            }
            let Some(new) = now.proxy_items.get(key) else {
                message.removed_items.push(key.clone());
                continue;
            };
            backends.extend(
                backend_keys(new)
                    .into_iter()
                    .inspect(|key| self.backends.add(key)),
            );
            secrets.extend(secret_keys(new).into_iter().inspect(|key| self.secrets.add(key)));
            message.items.push(Item {
                key: key.clone(),
                item: Some(item::Item::clone(new)),
                ..Item::default()
            });
        }
        (backends, secrets)
    }

    fn add_backend(&mut self, message: &mut Desired, key: String, view: Option<Arc<ServiceView>>) {
        if self.sent_backends.get(&key) == view.as_ref() {
            return;
        }
        let Some(view) = view else {
            self.sent_backends.remove(&key);
            return message.removed_items.push(key);
        };
        message.items.push(Item {
            key: key.clone(),
            item: Some(item::Item::Service(ServiceView::clone(&view))),
            ..Item::default()
        });
        self.sent_backends.insert(key, view);
    }

    fn add_secret(&mut self, message: &mut Desired, key: String, now: &ClusterItems) {
        // Send nothing for an unreferenced Secret, because the proxy drops it by itself. Send nothing for a Secret that this agent has not
        // received yet, so that the proxy keeps its copy.
        let Some(secret) = now.certificates.get(&key).filter(|_| self.secrets.contains(&key)) else {
            self.sent_secrets.remove(&key);
            return;
        };
        if self.sent_secrets.get(&key) == Some(secret) {
            return;
        }
        match secret {
            Some(secret) => message.secrets.push(Secret::clone(secret)),
            None => message.removed_secrets.push(key.clone()),
        }
        self.sent_secrets.insert(key, secret.clone());
    }

    fn set_dependencies(&mut self, backend: &str, dependencies: Vec<Dependency>) {
        for old in self.dependencies.remove(backend).unwrap_or_default() {
            if let Some(dependents) = self.dependents.get_mut(&old) {
                dependents.remove(backend);
                if dependents.is_empty() {
                    self.dependents.remove(&old);
                }
            }
        }
        for new in &dependencies {
            let dependents = self.dependents.entry(new.clone()).or_default();
            dependents.insert(backend.to_owned());
        }
        if !dependencies.is_empty() {
            self.dependencies.insert(backend.to_owned(), dependencies);
        }
    }
}

/// Returns the ExternalName Service for the host of an `auth-url`, so that the rules for such Services apply to it too.
fn implied_service(key: &str) -> Option<Arc<ServiceView>> {
    let (namespace, host) = parse_auth_service_key(key)?;
    Some(Arc::new(ServiceView {
        namespace: namespace.to_owned(),
        external_name: host.to_owned(),
        ..ServiceView::default()
    }))
}

fn changed_keys<'a, V: PartialEq>(
    old: &'a OrdMap<String, V>,
    new: &'a OrdMap<String, V>,
) -> impl Iterator<Item = &'a String> {
    old.diff(new).map(|change| match change {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. } => key,
    })
}

#[cfg(test)]
mod tests {
    use agent_ingress::references::service_key;
    use proto::v1::object::Object as Any;
    use proto::v1::{
        HttpIngressPath, HttpIngressRuleValue, Ingress, IngressBackend, IngressRule, IngressServiceBackend,
        IngressTls, Object, ObjectMeta,
    };
    use rpc::v1::{
        Endpoint, GatewayListener, GatewayView, RouteBackend, RouteRule, RouteView, ServiceViewPort,
    };

    use super::*;

    fn metadata(name: &str) -> Option<ObjectMeta> {
        Some(ObjectMeta {
            name: name.to_owned(),
            namespace: "default".to_owned(),
            ..ObjectMeta::default()
        })
    }

    /// Returns an Ingress that references the Service `web` and the Secret `tls`.
    fn ingress(name: &str) -> Ingress {
        let mut ingress = Ingress {
            metadata: metadata(name),
            ..Ingress::default()
        };
        let service = Some(IngressServiceBackend {
            name: "web".to_owned(),
            port: None,
        });
        let paths = vec![HttpIngressPath {
            backend: Some(IngressBackend { service }),
            ..HttpIngressPath::default()
        }];
        let spec = ingress.spec.get_or_insert_default();
        spec.rules.push(IngressRule {
            host: "a.example.com".to_owned(),
            http: Some(HttpIngressRuleValue { paths }),
        });
        spec.tls.push(IngressTls {
            hosts: Vec::new(),
            secret_name: "tls".to_owned(),
        });
        ingress
    }

    fn secret(name: &str) -> Secret {
        Secret {
            metadata: metadata(name),
            r#type: "kubernetes.io/tls".to_owned(),
            ..Secret::default()
        }
    }

    fn set_service(now: &mut ClusterItems, name: &str, view: ServiceView) {
        now.services.insert(service_key("default", name), Arc::new(view));
    }

    fn set_ingress(now: &mut ClusterItems, name: &str) {
        let object = Some(Any::Ingress(Box::new(ingress(name))));
        let ingress = Arc::new(item::Item::Object(Box::new(Object { object })));
        now.proxy_items.insert(format!("Ingress/default/{name}"), ingress);
    }

    fn keys(message: &Desired) -> Vec<&str> {
        message.items.iter().map(|item| item.key.as_str()).collect()
    }

    fn backend(message: Option<Desired>) -> ServiceView {
        match message.unwrap().items.pop().unwrap().item {
            Some(item::Item::Service(view)) => view,
            other => panic!("{other:?}"),
        }
    }

    fn alias(target: &str) -> ServiceView {
        ServiceView {
            external_name: target.to_owned(),
            ports: vec![port("mine", 80)],
            ..ServiceView::default()
        }
    }

    fn port(name: &str, port: u32) -> ServiceViewPort {
        ServiceViewPort {
            name: name.to_owned(),
            protocol: "TCP".to_owned(),
            port,
            ..ServiceViewPort::default()
        }
    }

    #[test]
    fn only_referenced_services_and_certificates_are_sent_and_each_once() {
        let (mut now, mut updates) = (ClusterItems::default(), UpdateTracker::default());
        let mut next = |now: &ClusterItems| updates.next_message(now, &Addresses::new(), "cluster.local");
        set_ingress(&mut now, "web");
        for (service, name) in [("web", "tls"), ("other", "other")] {
            set_service(&mut now, service, ServiceView::default());
            now.certificates
                .insert(format!("default/{name}"), Some(Arc::new(secret(name))));
        }
        let first = next(&now).unwrap();
        assert_eq!(keys(&first), ["Ingress/default/web", "Service/default/web"]);
        assert!(first.items_complete);
        assert_eq!(first.secrets, [secret("tls")]);
        assert_eq!(next(&now), None);

        set_ingress(&mut now, "second");
        let second = next(&now).unwrap();
        assert_eq!(
            (keys(&second), second.secrets.len()),
            (vec!["Ingress/default/second"], 0)
        );

        // The proxy forgets a Secret with its last reference.
        now.proxy_items.clear();
        assert_eq!(next(&now).unwrap().removed_items.len(), 3);
        set_ingress(&mut now, "web");
        assert_eq!(next(&now).unwrap().secrets, [secret("tls")]);

        now.services.remove("Service/default/web");
        now.certificates.insert("default/tls".to_owned(), None);
        let last = next(&now).unwrap();
        assert_eq!(last.removed_items, ["Service/default/web"]);
        assert_eq!(last.removed_secrets, ["default/tls"]);
        assert!(!last.items_complete && last.items.is_empty());
    }

    #[test]
    fn gateways_and_routes_are_sent_with_their_references_in_other_namespaces() {
        let (mut now, mut updates) = (ClusterItems::default(), UpdateTracker::default());
        let gateway = item::Item::Gateway(GatewayView {
            listeners: vec![GatewayListener {
                certificates: vec!["default/tls".to_owned()],
                ..GatewayListener::default()
            }],
            ..GatewayView::default()
        });
        let backends = ["default/web", ""].map(|service| RouteBackend {
            service: service.to_owned(),
            ..RouteBackend::default()
        });
        let route = item::Item::Route(RouteView {
            rules: vec![RouteRule {
                backends: backends.into(),
                ..RouteRule::default()
            }],
            ..RouteView::default()
        });
        now.proxy_items
            .insert("Gateway/edge/main".to_owned(), Arc::new(gateway));
        now.proxy_items
            .insert("HTTPRoute/shop/web".to_owned(), Arc::new(route));
        now.certificates
            .insert("default/tls".to_owned(), Some(Arc::new(secret("tls"))));
        set_service(&mut now, "web", ServiceView::default());
        let first = updates
            .next_message(&now, &Addresses::new(), "cluster.local")
            .unwrap();
        assert_eq!(
            keys(&first),
            ["Gateway/edge/main", "HTTPRoute/shop/web", "Service/default/web"]
        );
        assert_eq!(first.secrets, [secret("tls")]);
        now.proxy_items.remove("HTTPRoute/shop/web");
        let second = updates
            .next_message(&now, &Addresses::new(), "cluster.local")
            .unwrap();
        assert_eq!(
            second.removed_items,
            ["HTTPRoute/shop/web", "Service/default/web"]
        );
    }

    #[test]
    fn external_name_follows_the_endpoints_of_a_cluster_service() {
        let (mut now, mut updates) = (ClusterItems::default(), UpdateTracker::default());
        let mut next =
            |now: &ClusterItems| backend(updates.next_message(now, &Addresses::new(), "cluster.local"));
        set_ingress(&mut now, "web");
        set_service(&mut now, "web", alias("target.default.svc.cluster.local."));
        assert_eq!(next(&now).endpoints, []);
        let target = ServiceView {
            cluster_ip: "10.96.0.9".to_owned(),
            ports: vec![port("theirs", 80)],
            endpoints: vec![Endpoint {
                address: "10.244.0.9".to_owned(),
                ports: vec![8080],
                ..Endpoint::default()
            }],
            ..ServiceView::default()
        };
        set_service(&mut now, "target", target.clone());
        let view = next(&now);
        assert_eq!(
            (view.endpoints, view.ports),
            (target.endpoints, vec![port("mine", 80)])
        );
        set_service(&mut now, "target", alias("web.default.svc"));
        assert_eq!(next(&now).endpoints, [], "a cycle of aliases");
    }

    #[test]
    fn external_name_never_yields_loopback_link_local_or_metadata_addresses() {
        let (mut now, mut updates) = (ClusterItems::default(), UpdateTracker::default());
        set_ingress(&mut now, "web");
        set_service(&mut now, "web", alias("a.test"));
        let pending = backend(updates.next_message(&now, &Addresses::new(), "cluster.local"));
        assert_eq!((&*pending.external_name, pending.endpoints.len()), ("a.test", 0));
        assert!(updates.needs_name("a.test"));
        let answer = "127.0.0.1 127.8.8.8 0.0.0.0 169.254.169.254 224.0.0.1 255.255.255.255 100.100.100.200 \
                      :: ::1 ::ffff:127.0.0.1 ::ffff:169.254.0.1 fe80::1 fd00:ec2::254 192.0.2.1";
        let answer = answer
            .split(' ')
            .map(|address| address.parse().unwrap())
            .collect();
        let addresses = Addresses::unit("a.test".to_owned(), answer);
        let view = backend(updates.next_message(&now, &addresses, "cluster.local"));
        let sent: Vec<&str> = view.endpoints.iter().map(|endpoint| &*endpoint.address).collect();
        assert_eq!(sent, ["192.0.2.1"]);
        now.proxy_items.clear();
        updates.next_message(&now, &addresses, "cluster.local");
        assert!(!updates.needs_name("a.test"));
    }
}
