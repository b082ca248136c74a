//! Ingress classes, Ingress status addresses, and conflicts over the ingress ports.

use model::Kind;
use model::kinds::ingress::{NODE_LABEL, NODE_TROUBLE, addresses};
use model::object::{self, from};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, NodeStatusUpdate, SetStatus, StatusBatch};
use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, ContainerPort, Ingress, IngressBackend, IngressClass, IngressClassSpec, IngressServiceBackend,
    IngressSpec, IngressTls, NodeAddress, NodeStatus, NodeSystemInfo, Object, ObjectMeta, ReplicaSet,
    ServiceBackendPort,
};
use state::level::INGRESSES;
use state::rbac::{ADMINS, Who};
use state::view::View;
use state::{SCHEMA_LEVEL, State, advice};

use crate::board::Leader;
use crate::service::balanced;
use crate::support::*;

fn ingress(name: &str, class: &str) -> Object {
    from(Ingress {
        metadata: Some(meta(name)),
        spec: Some(IngressSpec {
            default_backend: Some(IngressBackend {
                service: Some(IngressServiceBackend {
                    name: "web".to_owned(),
                    port: Some(ServiceBackendPort {
                        number: 80,
                        ..Default::default()
                    }),
                }),
            }),
            tls: vec![IngressTls {
                secret_name: format!("{name}-tls"),
                ..Default::default()
            }],
            ingress_class_name: class.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn class(name: &str, controller: &str) -> Object {
    from(IngressClass {
        metadata: Some(ObjectMeta {
            namespace: String::new(),
            ..meta(name)
        }),
        spec: Some(IngressClassSpec {
            controller: controller.to_owned(),
        }),
        ..Default::default()
    })
}

/// Builds an agent's node status report.
fn says(name: &str, level: u32, trouble: bool) -> Command {
    let status = NodeStatus {
        addresses: vec![NodeAddress {
            r#type: "InternalIP".to_owned(),
            address: format!("192.0.2.{}", &name[1..]),
        }],
        node_info: Some(NodeSystemInfo {
            schema_level: level,
            ..Default::default()
        }),
        conditions: vec![Condition {
            r#type: NODE_TROUBLE.to_owned(),
            status: if trouble { "True" } else { "False" }.to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let batch = StatusBatch {
        nodes: vec![NodeStatusUpdate {
            name: name.to_owned(),
            status: Some(status),
        }],
        ..Default::default()
    };
    command(0, Body::Status(batch))
}

fn reached(state: &State, name: &str) -> String {
    addresses(&object::into(get(state, "Ingress", name)).unwrap())
}

/// Creates a cluster with the default objects and four nodes. The last node's agent is too old for Ingresses.
fn whole() -> State {
    let mut state = cluster();
    raise(&mut state, SCHEMA_LEVEL);
    for (name, level) in [
        ("n1", SCHEMA_LEVEL),
        ("n2", SCHEMA_LEVEL),
        ("n3", SCHEMA_LEVEL),
        ("n4", INGRESSES - 1),
    ] {
        applied(&state.apply(&join(0, name)));
        applied(&state.apply(&says(name, level, false)));
        make_ready(&mut state, name);
    }
    settle(&mut state);
    state
}

#[test]
fn an_ingress_is_reached_at_the_nodes_that_serve_it() {
    let mut state = whole();
    run(&mut state, 1, vec![put(ingress("shop", ""))]);
    settle(&mut state);
    assert_eq!(reached(&state, "shop"), "192.0.2.1,192.0.2.2,192.0.2.3");
    let shop: Ingress = object::into(get(&state, "Ingress", "shop")).unwrap();
    assert_eq!(shop.spec.unwrap().ingress_class_name, "bulkhead", "the default");

    let mut node = get(&state, "Node", "n2");
    let labels = &mut object::meta_mut(&mut node).labels;
    labels.insert(NODE_LABEL.to_owned(), "false".to_owned());
    run(&mut state, 1, vec![put(node)]);
    applied(&state.apply(&says("n3", SCHEMA_LEVEL, true)));
    settle(&mut state);
    assert_eq!(reached(&state, "shop"), "192.0.2.1");
}

#[test]
fn nobody_serves_an_ingress_of_another_class_until_there_is_one_of_that_name() {
    let mut state = whole();
    run(
        &mut state,
        1,
        vec![
            put(class("theirs", "example.com/x")),
            put(ingress("shop", "theirs")),
            put(ingress("old", "kong")),
        ],
    );
    settle(&mut state);
    for (name, why) in [
        ("shop", "belongs to example.com/x"),
        ("old", "there is no IngressClass kong"),
    ] {
        let ingress: Ingress = object::into(get(&state, "Ingress", name)).unwrap();
        assert_eq!(reached(&state, name), "");
        let said = &ingress.status.unwrap().conditions[0];
        assert!(said.status == "False" && said.message.contains(why), "{said:?}");
    }
    run(&mut state, 1, vec![put(class("kong", "bulkhead.io/ingress"))]);
    settle(&mut state);
    assert_eq!(reached(&state, "old"), "192.0.2.1,192.0.2.2,192.0.2.3");
}

#[test]
fn where_another_controller_says_that_it_serves_an_ingress_stays() {
    let mut state = whole();
    run(&mut state, 1, vec![put(ingress("shop", "theirs"))]);
    let mut told: Ingress = object::into(get(&state, "Ingress", "shop")).unwrap();
    let balancer = told
        .status
        .get_or_insert_default()
        .load_balancer
        .get_or_insert_default();
    balancer.ingress.push(proto::v1::LoadBalancerIngress {
        hostname: "lb.example.com".to_owned(),
        ..Default::default()
    });
    let status = SetStatus {
        object: Some(from(told)),
        ..Default::default()
    };
    run(&mut state, 1, vec![Op::SetStatus(Box::new(status))]);
    settle(&mut state);
    assert_eq!(reached(&state, "shop"), "lb.example.com");
    let (admin, shop) = (
        Who::authenticated("root", &[ADMINS.to_owned()]),
        get(&state, "Ingress", "shop"),
    );
    let warned = advice::on(&state, &admin, &[Some(&shop)]);
    assert!(
        warned
            .iter()
            .all(|advice| !advice.message.contains("no ingress controller serves")),
        "{warned:?}"
    );
    run(&mut state, 1, vec![put(class("theirs", "bulkhead.io/ingress"))]);
    settle(&mut state);
    assert_eq!(reached(&state, "shop"), "192.0.2.1,192.0.2.2,192.0.2.3");
}

#[test]
fn classes_that_manifests_of_others_name_are_served_until_somebody_makes_them() {
    let mut state = whole();
    let mut older = cluster();
    raise(&mut older, INGRESSES);
    for (name, class) in [("shop", "nginx"), ("blog", "traefik")] {
        for state in [&mut state, &mut older] {
            run(state, 1, vec![put(ingress(name, class))]);
            settle(state);
        }
        assert_eq!(reached(&state, name), "192.0.2.1,192.0.2.2,192.0.2.3");
        let old: Ingress = object::into(get(&older, "Ingress", name)).unwrap();
        assert_eq!(
            old.status.unwrap().conditions[0].status,
            "False",
            "the older level does not serve it"
        );
    }
    run(&mut state, 1, vec![put(class("nginx", "k8s.io/ingress-nginx"))]);
    settle(&mut state);
    assert_eq!(reached(&state, "shop"), "");
    assert_eq!(reached(&state, "blog"), "192.0.2.1,192.0.2.2,192.0.2.3");
}

#[test]
fn the_ports_of_the_nodes_are_those_of_ingresses_or_of_one_other() {
    let mut state = whole();
    let web = || put(from(balanced("web", "LoadBalancer", "10.96.1.1")));
    let with_port = || {
        let mut pod = pod("p");
        let spec = pod.spec.insert(pod_spec("web:1", &[]));
        spec.containers[0].ports.push(ContainerPort {
            container_port: 80,
            host_port: 443,
            protocol: "TCP".to_owned(),
            ..Default::default()
        });
        put(from(pod))
    };
    for (other, name) in [(web(), "service default/web"), (with_port(), "pod default/p")] {
        let mut state = state.clone();
        run(&mut state, 1, vec![other]);
        let (_, message) = refused(&state.apply(&transaction(1, vec![put(ingress("shop", ""))])));
        assert!(message.contains(name), "{message}");
        // An Ingress of another class causes no conflict.
        run(&mut state, 1, vec![put(ingress("shop", "kong"))]);
    }
    run(
        &mut state,
        1,
        vec![put(ingress("shop", "")), put(ingress("more", ""))],
    );
    for other in [web(), with_port()] {
        let (_, message) = refused(&state.apply(&transaction(1, vec![other])));
        assert!(message.contains("taken by ingress default/more"), "{message}");
    }
}

#[test]
fn a_set_whose_pods_are_refused_says_so_and_gets_them_when_the_ports_are_free() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let mut web = deployment("web", 1, "web:1");
    let template = web.spec.as_mut().unwrap().template.as_mut().unwrap();
    template.spec.as_mut().unwrap().containers[0]
        .ports
        .push(ContainerPort {
            container_port: 80,
            host_port: 443,
            protocol: "TCP".to_owned(),
            ..Default::default()
        });
    assert!(leader.run(vec![delete("Service", "entrance")]));
    leader.rest();
    assert!(leader.run(vec![put(ingress("shop", "")), put(from(web))]));
    leader.rest();
    let status = |state: &State| {
        let set = state.list(Kind::ReplicaSet, None, None).next().unwrap();
        object::into::<ReplicaSet>(set).unwrap().status.unwrap()
    };
    let refused = status(&leader.state);
    assert_eq!((refused.observed_generation, refused.replicas), (1, 0));
    let failure = &refused.conditions[0];
    assert!(
        failure.message.contains("taken by ingress default/shop"),
        "{failure:?}"
    );

    assert!(leader.run(vec![delete("Ingress", "shop")]));
    leader.rest();
    let made = status(&leader.state);
    assert_eq!((made.replicas, made.conditions), (1, Vec::new()));
}

#[test]
fn nodes_that_serve_ingresses_are_told_of_them_and_need_their_certificates() {
    let mut state = whole();
    let objects = vec![put(ingress("shop", "")), put(ingress("other", "kong"))];
    run(&mut state, 1, objects);
    let mut node = get(&state, "Node", "n2");
    let labels = &mut object::meta_mut(&mut node).labels;
    labels.insert(NODE_LABEL.to_owned(), "false".to_owned());
    run(&mut state, 1, vec![put(node)]);
    let view = View::of(&state);
    let items = view.items();
    let keys: Vec<&str> = items.all().map(|item| item.key.as_str()).collect();
    assert_eq!(keys, ["Ingress/default/shop", "Node/n2"]);
    let secrets = |node: &str| {
        let (needed, none) = (items.certificates(node), Default::default());
        needed.changed_since(&none).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(secrets("n1"), ["default/shop-tls"]);
    assert!(secrets("n2").is_empty());
}

#[test]
fn whoever_applies_an_ingress_is_told_that_nobody_serves_it_or_trusts_its_certificate() {
    let mut state = whole();
    let told = |object: &Object| {
        let who = Who::authenticated("ada", &[ADMINS.to_owned()]);
        let said = advice::on(&state, &who, &[Some(object)]).into_iter();
        said.map(|advice| (advice.path, advice.message))
            .collect::<Vec<_>>()
    };
    let mut open = ingress("open", "nginx");
    let Some(Any::Ingress(inner)) = &mut open.object else {
        unreachable!()
    };
    inner.spec.as_mut().unwrap().tls[0].secret_name.clear();
    assert_eq!(told(&open)[0].0, "spec.tls[0].secretName");
    let unserved = told(&ingress("shop", "kong"));
    assert_eq!(unserved[0].0, "spec.ingressClassName");
    assert!(
        unserved[0].1.contains("there is no IngressClass kong"),
        "{unserved:?}"
    );
    for class in ["", "bulkhead", "traefik"] {
        assert_eq!(told(&ingress("shop", class)), []);
    }
    run(&mut state, 1, vec![put(open)]);
    assert_eq!(
        View::of(&state).items().certificates("n1"),
        Default::default(),
        "a Secret without a name is asked for"
    );
}
