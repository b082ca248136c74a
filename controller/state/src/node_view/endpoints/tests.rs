//! Tests which pods become endpoints, and that incremental updates match a full recomputation.

mod incremental;
mod routing;

use std::collections::BTreeMap;

use model::{Kind, object};
use proto::Feature;
use proto::node::v1::{ServiceView, item};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    Bind, ClusterSettings, Command, DeleteOp, Key, NodeJoin, Operation, PodStatusUpdate, Put, StatusBatch,
    Transaction,
};
use proto::v1::{
    self, Condition, Container, ContainerPort, EndpointSlice, Node, Object, ObjectMeta, Pod, PodSpec,
    PodStatus, Service, ServicePort, ServiceSpec,
};

use super::EndpointTracker;
use crate::change::Change;
use crate::key::ObjectKey;
use crate::node_view::slices::SliceGenerator;
use crate::node_view::{NodeView, items};
use crate::store::State;

const NODES: [&str; 2] = ["n1", "n2"];

fn command(kind: Body) -> Command {
    Command {
        time: Some(proto::Timestamp::default()),
        kind: Some(kind),
        ..Default::default()
    }
}

fn transaction(operation: Op) -> Command {
    let operation = Operation {
        operation: Some(operation),
    };
    command(Body::Transaction(Transaction {
        operations: vec![operation],
        ..Default::default()
    }))
}

fn put(object: Object) -> Command {
    transaction(Op::Put(Box::new(Put { object: Some(object) })))
}

fn key(kind: Kind, name: &str) -> Key {
    object::make_key(kind, "default", name)
}

fn meta(name: &str, uid: &str) -> ObjectMeta {
    ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        uid: uid.to_owned(),
        ..Default::default()
    }
}

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

fn cluster() -> State {
    let mut state = State::new();
    state.apply(&command(Body::Settings(ClusterSettings {
        cluster_id: "c".to_owned(),
        pod_cidr: "10.244.0.0/16".to_owned(),
        service_cidr: "10.96.0.0/16".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        ..Default::default()
    })));
    for name in NODES {
        let node = Node {
            metadata: Some(ObjectMeta {
                namespace: String::new(),
                ..meta(name, name)
            }),
            ..Default::default()
        };
        state.apply(&command(Body::NodeJoin(NodeJoin { node: Some(node) })));
    }
    state
}

/// Builds a headless Service, so that no address has to be allocated.
fn service(name: &str, spec: ServiceSpec) -> Object {
    let mut object = object::from(Service {
        metadata: Some(meta(name, &format!("uid-{name}"))),
        spec: Some(ServiceSpec {
            cluster_ip: "None".to_owned(),
            ..spec
        }),
        ..Default::default()
    });
    model::default::apply_defaults(&mut object);
    object
}

fn pod(name: &str, uid: &str, labels: BTreeMap<String, String>) -> Object {
    let port = ContainerPort {
        name: "http".to_owned(),
        container_port: 8080,
        protocol: "TCP".to_owned(),
        ..Default::default()
    };
    object::from(Pod {
        metadata: Some(ObjectMeta {
            labels,
            ..meta(name, uid)
        }),
        spec: Some(PodSpec {
            containers: vec![Container {
                name: "main".to_owned(),
                image: "web:1".to_owned(),
                ports: vec![port],
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn bind(name: &str, uid: &str, node: &str) -> Command {
    transaction(Op::Bind(Bind {
        pod: Some(key(Kind::Pod, name)),
        uid: uid.to_owned(),
        node: node.to_owned(),
    }))
}

fn delete(kind: Kind, name: &str) -> Command {
    transaction(Op::Delete(DeleteOp {
        key: Some(key(kind, name)),
        grace_period_seconds: (kind == Kind::Pod).then_some(30),
        ..Default::default()
    }))
}

fn report(uid: &str, node: &str, phase: &str, ready: bool, address: &str) -> Command {
    let condition = Condition {
        r#type: "Ready".to_owned(),
        status: if ready { "True" } else { "False" }.to_owned(),
        ..Default::default()
    };
    command(Body::Status(StatusBatch {
        pods: vec![PodStatusUpdate {
            uid: uid.to_owned(),
            node: node.to_owned(),
            status: Some(PodStatus {
                phase: phase.to_owned(),
                conditions: vec![condition],
                pod_ip: address.to_owned(),
                ..Default::default()
            }),
            gone: false,
        }],
        ..Default::default()
    }))
}

fn report_cleaned_up(uid: &str, node: &str) -> Command {
    command(Body::Status(StatusBatch {
        pods: vec![PodStatusUpdate {
            uid: uid.to_owned(),
            node: node.to_owned(),
            status: None,
            gone: true,
        }],
        ..Default::default()
    }))
}

fn view(state: &State, name: &str) -> Option<ServiceView> {
    EndpointTracker::from_state(state).service_view(state, &ObjectKey::new(Kind::Service, "default", name))
}

/// Returns the endpoint addresses; a star marks those that only serve their own node.
fn addresses(state: &State, name: &str) -> Vec<String> {
    let view = view(state, name).unwrap();
    let star = |near| if near { "*" } else { "" };
    view.endpoints
        .iter()
        .map(|one| format!("{}{}", one.address, star(one.near_only)))
        .collect()
}

fn parse(yaml: &str) -> Object {
    let mut parsed = model::read::manifests("f.yaml", yaml.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    let name = object::meta(&parsed).name.clone();
    *object::meta_mut(&mut parsed) = meta(&name, &name);
    model::default::apply_defaults(&mut parsed);
    parsed
}

#[test]
fn service_is_open_unless_a_policy_restricts_its_endpoints() {
    let mut state = cluster();
    let ports = vec![ServicePort {
        port: 8080,
        ..Default::default()
    }];
    let web = ServiceSpec {
        selector: labels(&[("app", "web")]),
        ports,
        ..Default::default()
    };
    let manual = "{apiVersion: v1, kind: Endpoints, metadata: {name: manual}, subsets: [{addresses: [{ip: 10.244.0.9}], ports: [{port: 80}]}]}";
    for object in [
        service("web", web),
        pod("a", "a", labels(&[("app", "web"), ("tier", "x")])),
        service("manual", ServiceSpec::default()),
        parse(manual),
    ] {
        assert!(state.apply(&put(object)).is_applied());
    }
    let mut tracker = EndpointTracker::from_state(&state);
    for (spec, wanted) in [
        ("podSelector: {matchLabels: {app: redis}}", [true, false]),
        ("podSelector: {matchLabels: {tier: x}}", [false, false]),
        ("podSelector: {}, policyTypes: [Egress]", [true, true]),
        (
            "podSelector: {}, ingress: [{ports: [{port: http}]}]",
            [true, false],
        ),
        (
            "podSelector: {}, ingress: [{ports: [{port: 81}]}]",
            [false, false],
        ),
        (
            "podSelector: {}, ingress: [{from: [{podSelector: {}}]}]",
            [false, false],
        ),
    ] {
        let policy = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: p}}, spec: {{{spec}}}}}"
        );
        let outcome = state.apply(&put(parse(&policy)));
        assert_eq!(
            tracker.observe(&outcome.changes[0]).len(),
            2,
            "both Services are recomputed"
        );
        assert_eq!(
            ["web", "manual"].map(|name| view(&state, name).unwrap().open_despite_policies),
            wanted,
            "{spec}"
        );
        assert!(state.apply(&delete(Kind::NetworkPolicy, "p")).is_applied());
    }
}

#[test]
fn terminating_pods_serve_only_if_none_is_ready() {
    let mut state = cluster();
    let web = ServiceSpec {
        selector: labels(&[("app", "web")]),
        ports: vec![ServicePort {
            port: 80,
            target_port: Some(v1::IntOrString {
                value: Some(v1::int_or_string::Value::Text("http".to_owned())),
            }),
            ..Default::default()
        }],
        ..Default::default()
    };
    let early = ServiceSpec {
        publish_not_ready_addresses: true,
        ..web.clone()
    };
    let near = ServiceSpec {
        internal_traffic_policy: "Local".to_owned(),
        ..web.clone()
    };
    for (name, spec) in [("web", web), ("early", early), ("near", near)] {
        assert!(state.apply(&put(service(name, spec))).is_applied());
    }
    for (name, node) in [("a", "n1"), ("b", "n1"), ("c", "n2")] {
        state.apply(&put(pod(name, name, labels(&[("app", "web"), ("tier", "x")]))));
        state.apply(&bind(name, name, node));
    }
    state.apply(&put(pod("other", "other", labels(&[("app", "db")]))));
    let none: [&str; 0] = [];
    assert_eq!(addresses(&state, "early"), none, "no pod has an address yet");
    state.apply(&report("a", "n1", "Running", true, "10.244.0.2"));
    state.apply(&report("b", "n1", "Running", false, "10.244.0.3"));
    state.apply(&report("c", "n2", "Running", true, "10.244.1.2"));
    assert_eq!(addresses(&state, "web"), ["10.244.0.2", "10.244.1.2"]);
    assert_eq!(
        addresses(&state, "early"),
        ["10.244.0.2", "10.244.0.3", "10.244.1.2"]
    );
    let endpoint = view(&state, "web").unwrap().endpoints.remove(0);
    assert_eq!(
        (endpoint.ports, endpoint.node.as_str()),
        (vec![8080], "n1"),
        "the port by its name"
    );

    state.apply(&delete(Kind::Pod, "c"));
    assert_eq!(addresses(&state, "web"), ["10.244.0.2"]);
    assert_eq!(
        addresses(&state, "near"),
        ["10.244.0.2", "10.244.1.2*"],
        "n2 has no better one"
    );
    assert!(!view(&state, "near").unwrap().draining);
    state.apply(&delete(Kind::Pod, "a"));
    assert!(view(&state, "near").unwrap().draining);
    assert_eq!(
        addresses(&state, "web"),
        ["10.244.0.2", "10.244.1.2"],
        "terminating pods serve while none is ready"
    );
    state.apply(&report("a", "n1", "Failed", true, "10.244.0.2"));
    state.apply(&report("c", "n2", "Running", false, "10.244.1.2"));
    assert_eq!(addresses(&state, "web"), none);
}

#[test]
fn terminating_endpoint_is_announced_until_removed() {
    let mut state = cluster();
    let web = ServiceSpec {
        selector: labels(&[("app", "web")]),
        ..Default::default()
    };
    state.apply(&put(service("web", web)));
    for (name, app) in [("a", "web"), ("b", "db")] {
        state.apply(&put(pod(name, name, labels(&[("app", app)]))));
        state.apply(&bind(name, name, "n1"));
        state.apply(&report(name, "n1", "Running", true, "10.244.0.2"));
    }
    let announced = |state: &State| -> Vec<String> {
        let items = items(state, "n2").into_iter();
        let ending = items.filter(|item| matches!(item.item, Some(item::Item::Ending(_))));
        ending
            .map(|item| format!("{} {}", item.key, item.version))
            .collect()
    };
    assert!(announced(&state).is_empty());
    state.apply(&delete(Kind::Pod, "a"));
    state.apply(&delete(Kind::Pod, "b"));
    state.apply(&report("a", "n1", "Running", false, "10.244.0.2"));
    assert_eq!(announced(&state), ["Pod/default/a 10.244.0.2"]);
    state.apply(&report_cleaned_up("a", "n1"));
    assert!(announced(&state).is_empty());
}

#[test]
fn force_deleted_pod_is_announced_until_its_ip_is_reused() {
    let mut state = cluster();
    let web = ServiceSpec {
        selector: labels(&[("app", "web")]),
        ..Default::default()
    };
    state.apply(&put(service("web", web)));
    let begin = |state: &mut State, name: &str, app: &str, address: &str| {
        let made = state.apply(&put(pod(name, name, labels(&[("app", app)]))));
        let bound = state.apply(&bind(name, name, "n1"));
        let ready = state.apply(&report(name, "n1", "Running", true, address));
        [made.changes, bound.changes, ready.changes].concat()
    };
    begin(&mut state, "a", "web", "10.244.0.2");
    begin(&mut state, "b", "other", "10.244.0.3");
    let mut view = NodeView::from_state(&state);
    let gone = |state: &State, view: &mut NodeView, changes: &[Change]| -> Vec<String> {
        for change in changes {
            view.observe(change);
        }
        view.refresh(state);
        let all = view.items().all().filter_map(|item| match &item.item {
            Some(item::Item::Gone(pod)) => Some(pod.address.clone()),
            _ => None,
        });
        all.collect()
    };
    for name in ["a", "b"] {
        let at_once = transaction(Op::Delete(DeleteOp {
            key: Some(key(Kind::Pod, name)),
            grace_period_seconds: Some(0),
            ..Default::default()
        }));
        let changes = state.apply(&at_once).changes;
        assert_eq!(gone(&state, &mut view, &changes), ["10.244.0.2"], "{name}");
    }
    let changes = begin(&mut state, "c", "web", "10.244.0.2");
    assert_eq!(gone(&state, &mut view, &changes), [""; 0]);
}

#[test]
fn endpoint_slices_report_each_pods_conditions() {
    let mut state = cluster();
    let web = ServiceSpec {
        selector: labels(&[("app", "web")]),
        ports: vec![ServicePort {
            name: "http".to_owned(),
            port: 80,
            target_port: Some(v1::IntOrString {
                value: Some(v1::int_or_string::Value::Text("http".to_owned())),
            }),
            ..Default::default()
        }],
        ..Default::default()
    };
    state.apply(&put(service("web", web)));
    for (name, ready, address) in [
        ("a", true, "10.244.0.2"),
        ("b", false, "10.244.0.3"),
        ("c", true, "10.244.0.4"),
    ] {
        state.apply(&put(pod(name, name, labels(&[("app", "web")]))));
        state.apply(&bind(name, name, "n1"));
        state.apply(&report(name, "n1", "Running", ready, address));
    }
    state.apply(&delete(Kind::Pod, "c"));
    let slices = SliceGenerator {
        state: &state,
        controllers: &[],
    };
    let all = slices.list(Kind::EndpointSlice, Some("default"));
    let all: Vec<EndpointSlice> = all.into_iter().filter_map(object::into).collect();
    let web = all
        .iter()
        .find(|slice| slice.metadata.as_ref().unwrap().name.starts_with("web-"));
    let web = web.expect("one for the Service");
    assert_eq!((web.ports[0].name.as_str(), web.ports[0].port), ("http", 8080));
    let announced = web.endpoints.iter().map(|endpoint| {
        let is = endpoint.conditions.unwrap();
        let pod = endpoint.target_ref.clone().unwrap().name;
        (
            pod,
            is.ready.unwrap(),
            is.serving.unwrap(),
            is.terminating.unwrap(),
        )
    });
    let expected = [
        ("a", true, true, false),
        ("b", false, false, false),
        ("c", false, true, true),
    ];
    let expected = expected.map(|(pod, ready, serving, ends)| (pod.to_owned(), ready, serving, ends));
    assert_eq!(announced.collect::<Vec<_>>(), expected);
    let key = |kind, name: &str| object::make_key(kind, "default", name);
    let name = &web.metadata.as_ref().unwrap().name;
    assert!(
        slices
            .get(Kind::EndpointSlice, &key(Kind::EndpointSlice, name))
            .is_some()
    );
    let endpoints = slices.get(Kind::Endpoints, &key(Kind::Endpoints, "web"));
    let subset = object::into::<v1::Endpoints>(endpoints.unwrap())
        .unwrap()
        .subsets
        .remove(0);
    assert_eq!((subset.addresses.len(), subset.not_ready_addresses.len()), (1, 1));
}

#[test]
fn manual_endpoint_slice_backs_its_service() {
    let mut state = cluster();
    let ports = vec![ServicePort {
        name: "sql".to_owned(),
        port: 5432,
        ..Default::default()
    }];
    state.apply(&put(service(
        "db",
        ServiceSpec {
            ports,
            ..Default::default()
        },
    )));
    let mut followed = NodeView::from_state(&state);
    let endpoint = |address: &str, ready| v1::Endpoint {
        addresses: vec![address.to_owned()],
        conditions: Some(v1::EndpointConditions {
            ready: Some(ready),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut slice = object::from(EndpointSlice {
        metadata: Some(ObjectMeta {
            labels: labels(&[("kubernetes.io/service-name", "db")]),
            ..meta("outside", "uid-outside")
        }),
        address_type: "IPv4".to_owned(),
        endpoints: vec![endpoint("192.0.2.7", true), endpoint("192.0.2.8", false)],
        ports: vec![v1::EndpointPort {
            name: "sql".to_owned(),
            port: 6543,
            ..Default::default()
        }],
        ..Default::default()
    });
    model::default::apply_defaults(&mut slice);
    let applied = state.apply(&put(slice));
    assert!(applied.is_applied());
    assert_eq!(addresses(&state, "db"), ["192.0.2.7"]);
    assert_eq!(view(&state, "db").unwrap().endpoints[0].ports, [6543]);
    let news = applied.changes.iter().map(|change| followed.observe(change));
    assert_eq!(news.filter(|is_news| *is_news).count(), 1);
    assert!(followed.refresh(&state), "the item changes");
}

#[test]
fn first_service_address_routes_to_the_members() {
    let state = cluster();
    let mut endpoints = EndpointTracker::from_state(&state);
    let key = endpoints.set_api_endpoints(vec!["192.0.2.1:7443".parse().unwrap()]);
    assert_eq!(key.to_string(), "Service default/kubernetes");
    let view = endpoints.service_view(&state, &key).unwrap();
    assert_eq!((view.cluster_ip.as_str(), view.ports[0].port), ("10.96.0.1", 443));
    assert_eq!(
        (view.endpoints[0].address.as_str(), &view.endpoints[0].ports),
        ("192.0.2.1", &vec![7443])
    );
}

#[test]
fn slice_with_an_excluding_label_is_ignored_unless_it_predates_that_rule() {
    let level = Feature::IgnoredSlices.level();
    let slice = |name: &str, address: &str, label: (&'static str, &'static str)| {
        let mut slice = parse(&format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, endpoints: [{{addresses: [{address}]}}], \
             ports: [{{port: 80}}], metadata: {{name: {name}}}}}"
        ));
        object::meta_mut(&mut slice).labels = labels(&[("kubernetes.io/service-name", "db"), label]);
        put(slice)
    };
    let headless = ("service.kubernetes.io/headless", "");
    let managed = (
        "endpointslice.kubernetes.io/managed-by",
        "endpointslice-controller.k8s.io",
    );
    for (label, field, expected) in [
        (headless, "clusterIP: 10.96.0.77", &["192.0.2.1"][..]),
        (headless, "clusterIP: None", &["192.0.2.1", "192.0.2.2"]),
        (managed, "clusterIP: None, selector: {app: db}", &["192.0.2.1"]),
        (managed, "clusterIP: 10.96.0.77", &["192.0.2.1", "192.0.2.2"]),
    ] {
        let mut state = cluster();
        state.level = level - 1;
        let db = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: db}}, spec: {{{field}, ports: [{{port: 80}}]}}}}"
        );
        let raise = command(Body::RaiseLevel(proto::state::v1::RaiseLevel { level }));
        for step in [
            put(parse(&db)),
            slice("early", "192.0.2.1", label),
            raise.clone(),
            slice("late", "192.0.2.2", label),
            raise,
        ] {
            assert!(state.apply(&step).is_applied());
        }
        assert_eq!(addresses(&state, "db"), expected);
    }
}
