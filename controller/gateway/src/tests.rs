//! A cluster in memory for the tests. After every change it writes the status, as the leader does, and compares the graph with a new one.

mod addresses;
mod gateways;
mod incremental;
mod routes;

use std::collections::{BTreeMap, BTreeSet};

use model::{Kind, crd, object};
use proto::Timestamp;
use proto::node::v1::{GatewayView, RouteView};
use proto::v1::{Ingress, Object};
use serde_json::{Value, json};

use crate::status::{items, stored_status};
use crate::{Cluster, Graph, Id, Name, Resource};

const HTTP: &str = "{name: http, port: 80, protocol: HTTP}";
const NODE_ADDRESS: &str = "192.0.2.1";
/// Only the format of a TLS Secret is checked here, so the content is arbitrary.
const KEY_PAIR: &str = r#"type: kubernetes.io/tls, stringData: {
    tls.crt: "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
    tls.key: "-----BEGIN EC PARAMETERS-----\nAAAA\n-----END EC PARAMETERS-----\n-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"}"#;

#[derive(Default)]
struct Store(BTreeMap<(Kind, String, String), Object>);

impl Cluster for Store {
    fn object(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Object> {
        self.0.get(&(kind, namespace.to_owned(), name.to_owned()))
    }

    fn is_built_in_ingress(&self, ingress: &Ingress) -> bool {
        model::kinds::ingress::class_name(ingress) == "bulkhead"
    }
}

/// Objects are named `KIND/NAMESPACE/NAME`, with an empty namespace for cluster-scoped kinds.
#[derive(Default)]
struct World {
    store: Store,
    graph: Graph,
    /// Seconds; each change takes one.
    now: i64,
    /// The result of the last refresh.
    affected: BTreeSet<Id>,
}

fn split(target: &str) -> [&str; 3] {
    target.split('/').collect::<Vec<_>>().try_into().unwrap()
}

fn id(target: &str) -> Id {
    let [kind, namespace, name] = split(target);
    Id::new(Resource::from_kind(kind).unwrap(), namespace, name)
}

fn key(target: &str) -> (Kind, String, String) {
    let [kind, namespace, name] = split(target);
    match Kind::from_name(kind) {
        Some(kind) => (kind, namespace.to_owned(), name.to_owned()),
        None => (
            id(target).resource.stored_kind(),
            namespace.to_owned(),
            id(target).stored_name(),
        ),
    }
}

/// Builds an object from the fields of its manifest.
fn build(target: &str, fields: &str) -> Object {
    let mut body: Value = serde_saphyr::from_str(&format!("{{{}}}", fields.replace('\n', " "))).unwrap();
    let (kind, namespace, name) = key(target);
    let mut object = object::with_key(kind, &namespace, &name);
    if kind.is_custom() {
        let annotations = body.as_object_mut().unwrap().remove("annotations");
        object::meta_mut(&mut object).annotations =
            serde_json::from_value(annotations.unwrap_or(json!({}))).unwrap();
        crd::set_body(&mut object, body);
        return object;
    }
    (body["apiVersion"], body["kind"]) = (kind.api_version().into(), kind.as_str().into());
    body["metadata"]["name"] = name.into();
    let manifests = model::read::manifests("test.json", body.to_string().as_bytes());
    object = manifests.unwrap().remove(0).object;
    object::meta_mut(&mut object).namespace = namespace;
    model::default::apply_defaults(&mut object);
    object
}

impl World {
    /// Returns a cluster with the class `edge`, and the namespaces `infra` and `shop`, each with a Service `web`.
    fn new() -> Self {
        let mut world = Self::default();
        world.put(
            "GatewayClass//edge",
            "spec: {controllerName: bulkhead.io/gateway}",
        );
        for namespace in ["infra", "shop"] {
            world.put(&format!("Namespace//{namespace}"), "");
            world.put(&format!("Service/{namespace}/web"), "spec: {ports: [{port: 80}]}");
        }
        world
    }

    fn put(&mut self, target: &str, fields: &str) {
        self.replace(target, Some(build(target, fields)));
    }

    fn delete(&mut self, target: &str) {
        self.replace(target, None);
    }

    fn gateway(&mut self, name: &str, listeners: &str) {
        let fields = format!("spec: {{gatewayClassName: edge, listeners: [{listeners}]}}");
        self.put(&format!("Gateway/{name}"), &fields);
    }

    /// Writes a route whose parent is the Gateway `infra/main`.
    fn route(&mut self, target: &str, spec: &str) {
        self.put(
            target,
            &format!("spec: {{parentRefs: [{{namespace: infra, name: main}}], {spec}}}"),
        );
    }

    fn grant(&mut self, name: &str, from: &str, to: &str) {
        let from = format!("{{group: gateway.networking.k8s.io, {from}}}");
        let fields = format!("spec: {{from: [{from}], to: [{{group: '', {to}}}]}}");
        self.put(&format!("ReferenceGrant/{name}"), &fields);
    }

    fn replace(&mut self, target: &str, new: Option<Object>) {
        self.store_only(target, new);
        self.settle();
        let mut rebuilt = Graph::default();
        self.store
            .0
            .values()
            .for_each(|object| rebuilt.observe(None, Some(object)));
        for id in rebuilt.refresh(&self.store) {
            assert_eq!(self.status_update(&id), None, "{id:?} has an outdated status");
        }
        assert_eq!(self.graph, rebuilt);
    }

    fn store_only(&mut self, target: &str, mut new: Option<Object>) {
        self.now += 1;
        let old = self.store.0.remove(&key(target));
        if let Some(new) = &mut new {
            let meta = object::meta_mut(new);
            let before = old.as_ref().map(object::meta);
            meta.uid = before.map_or(format!("{:08x}", self.now), |it| it.uid.clone());
            meta.creation_timestamp = before.map_or(Some(self.time()), |it| it.creation_timestamp);
            meta.generation = before.map_or(1, |it| it.generation + 1);
            if let Some(old) = old.as_ref().filter(|old| object::kind(old).is_custom()) {
                object::copy_status(new, old);
            }
        }
        self.graph.observe(old.as_ref(), new.as_ref());
        self.store.0.extend(new.map(|new| (key(target), new)));
    }

    fn settle(&mut self) {
        self.affected = self.graph.refresh(&self.store);
        for id in self.affected.clone() {
            if let Some(status) = self.status_update(&id) {
                self.set_status(&id, status);
            }
        }
    }

    fn set_status(&mut self, id: &Id, status: Value) {
        let key = (
            id.resource.stored_kind(),
            id.name.namespace.clone(),
            id.stored_name(),
        );
        crd::set_status(self.store.0.get_mut(&key).unwrap(), Some(status));
    }

    fn status_update(&self, id: &Id) -> Option<Value> {
        let object = self
            .store
            .object(id.resource.stored_kind(), &id.name.namespace, &id.stored_name())?;
        self.graph
            .status_update(object, &|| Ok(vec![NODE_ADDRESS.to_owned()]), &self.time())
    }

    fn time(&self) -> Timestamp {
        Timestamp {
            seconds: self.now,
            nanos: 0,
        }
    }

    fn status(&self, target: &str) -> Value {
        stored_status(&self.store.0[&key(target)])
    }

    /// Returns the status of a listener.
    fn listener(&self, gateway: &str, name: &str) -> Value {
        let status = self.status(&format!("Gateway/{gateway}"));
        let found = items(&status["listeners"]).find(|it| it["name"] == name);
        found.cloned().unwrap_or_default()
    }

    /// Returns the status of a route for its first parent.
    fn parent(&self, route: &str) -> Value {
        self.status(route)["parents"][0].clone()
    }

    fn gateway_view(&self, name: &str) -> Option<GatewayView> {
        self.graph.gateway_view(&Name::parse(name).unwrap())
    }

    fn route_view(&self, route: &str) -> Option<RouteView> {
        self.graph.route_view(&id(route))
    }

    /// Returns the Services that nodes receive as the backends of a route.
    fn backends(&self, route: &str) -> Vec<String> {
        let rules = self.route_view(route).unwrap().rules.into_iter();
        rules
            .flat_map(|rule| rule.backends)
            .map(|it| it.service)
            .collect()
    }
}

fn find<'a>(holder: &'a Value, kind: &str) -> &'a Value {
    let found = items(&holder["conditions"]).find(|it| it["type"] == kind);
    found.unwrap_or(&Value::Null)
}

/// Returns the status and reason of a condition, as in `False RefNotPermitted`.
fn condition(holder: &Value, kind: &str) -> String {
    let [status, reason] = ["status", "reason"].map(|field| find(holder, kind)[field].as_str());
    format!("{} {}", status.unwrap_or("absent"), reason.unwrap_or_default())
}

fn message(holder: &Value, kind: &str) -> String {
    find(holder, kind)["message"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Returns the distinct values of `observedGeneration` anywhere in a status.
fn generations(value: &Value) -> BTreeSet<u64> {
    let children = items(value).chain(value.as_object().into_iter().flat_map(|fields| fields.values()));
    let nested = children.flat_map(generations);
    nested.chain(value["observedGeneration"].as_u64()).collect()
}
