//! Ingress classes, Ingress status addresses, and conflicts over the ingress ports.

use model::Kind;
use model::kinds::ingress::{NODE_LABEL, NODE_UNAVAILABLE_CONDITION, format_addresses};
use model::object::{self, from};
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, NodeStatusUpdate, SetStatus, StatusBatch};
use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, ContainerPort, Ingress, IngressBackend, IngressClass, IngressClassSpec, IngressServiceBackend,
    IngressSpec, IngressTls, NodeAddress, NodeStatus, NodeSystemInfo, Object, ObjectMeta, ReplicaSet,
    ServiceBackendPort,
};
use state::node_view::NodeView;
use state::rbac::{ADMINS, RbacUser};
use state::{SCHEMA_LEVEL, State, warnings};

use crate::incremental::Leader;
use crate::service::service_of_type;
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
            parameters: None,
        }),
        ..Default::default()
    })
}

/// Builds an agent's node status report.
fn node_report(name: &str, level: u32, trouble: bool) -> Command {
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
            r#type: NODE_UNAVAILABLE_CONDITION.to_owned(),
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

fn status_addresses(state: &State, name: &str) -> String {
    format_addresses(&object::into(get(state, "Ingress", name)).unwrap())
}

/// Creates a cluster with the default objects and four nodes. The last node's agent is too old for Ingresses.
fn four_node_cluster() -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for (name, level) in [
        ("n1", SCHEMA_LEVEL),
        ("n2", SCHEMA_LEVEL),
        ("n3", SCHEMA_LEVEL),
        ("n4", Feature::Ingresses.level() - 1),
    ] {
        assert_applied(&state.apply(&join(0, name)));
        assert_applied(&state.apply(&node_report(name, level, false)));
        make_ready(&mut state, name);
    }
    reconcile_until_idle(&mut state);
    state
}

#[test]
fn status_lists_the_nodes_that_serve_the_ingress() {
    let mut state = four_node_cluster();
    run(&mut state, 1, vec![put(ingress("shop", ""))]);
    reconcile_until_idle(&mut state);
    assert_eq!(status_addresses(&state, "shop"), "192.0.2.1,192.0.2.2,192.0.2.3");
    let shop: Ingress = object::into(get(&state, "Ingress", "shop")).unwrap();
    assert_eq!(shop.spec.unwrap().ingress_class_name, "bulkhead", "the default");

    let mut node = get(&state, "Node", "n2");
    let labels = &mut object::meta_mut(&mut node).labels;
    labels.insert(NODE_LABEL.to_owned(), "false".to_owned());
    run(&mut state, 1, vec![put(node)]);
    assert_applied(&state.apply(&node_report("n3", SCHEMA_LEVEL, true)));
    reconcile_until_idle(&mut state);
    assert_eq!(status_addresses(&state, "shop"), "192.0.2.1");
}

#[test]
fn ingress_of_a_foreign_or_missing_class_is_not_served() {
    let mut state = four_node_cluster();
    run(
        &mut state,
        1,
        vec![
            put(class("theirs", "example.com/x")),
            put(ingress("shop", "theirs")),
            put(ingress("old", "kong")),
        ],
    );
    reconcile_until_idle(&mut state);
    for (name, why) in [
        ("shop", "belongs to example.com/x"),
        ("old", "there is no IngressClass kong"),
    ] {
        let ingress: Ingress = object::into(get(&state, "Ingress", name)).unwrap();
        assert_eq!(status_addresses(&state, name), "");
        let said = &ingress.status.unwrap().conditions[0];
        assert!(said.status == "False" && said.message.contains(why), "{said:?}");
    }
    run(&mut state, 1, vec![put(class("kong", "bulkhead.io/ingress"))]);
    reconcile_until_idle(&mut state);
    assert_eq!(status_addresses(&state, "old"), "192.0.2.1,192.0.2.2,192.0.2.3");
}

#[test]
fn status_of_another_ingress_controller_is_kept() {
    let mut state = four_node_cluster();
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
    reconcile_until_idle(&mut state);
    assert_eq!(status_addresses(&state, "shop"), "lb.example.com");
    let (admin, shop) = (
        RbacUser::authenticated("root", &[ADMINS.to_owned()]),
        get(&state, "Ingress", "shop"),
    );
    let warned = warnings::for_applied(&state, &admin, &[Some(&shop)]);
    assert!(
        warned
            .iter()
            .all(|advice| !advice.message.contains("no ingress controller serves")),
        "{warned:?}"
    );
    run(&mut state, 1, vec![put(class("theirs", "bulkhead.io/ingress"))]);
    reconcile_until_idle(&mut state);
    assert_eq!(status_addresses(&state, "shop"), "192.0.2.1,192.0.2.2,192.0.2.3");
}

#[test]
fn well_known_classes_are_served_until_they_are_defined() {
    let mut state = four_node_cluster();
    let mut older = cluster();
    raise_level(&mut older, Feature::Ingresses.level());
    for (name, class) in [("shop", "nginx"), ("blog", "traefik")] {
        for state in [&mut state, &mut older] {
            run(state, 1, vec![put(ingress(name, class))]);
            reconcile_until_idle(state);
        }
        assert_eq!(status_addresses(&state, name), "192.0.2.1,192.0.2.2,192.0.2.3");
        let old: Ingress = object::into(get(&older, "Ingress", name)).unwrap();
        assert_eq!(
            old.status.unwrap().conditions[0].status,
            "False",
            "the older level does not serve it"
        );
    }
    run(&mut state, 1, vec![put(class("nginx", "k8s.io/ingress-nginx"))]);
    reconcile_until_idle(&mut state);
    assert_eq!(status_addresses(&state, "shop"), "");
    assert_eq!(status_addresses(&state, "blog"), "192.0.2.1,192.0.2.2,192.0.2.3");
}

#[test]
fn ingress_ports_conflict_with_services_and_host_ports() {
    let mut state = four_node_cluster();
    let web = || put(from(service_of_type("web", "LoadBalancer", "10.96.1.1")));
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
        let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![put(ingress("shop", ""))])));
        assert!(message.contains(name), "{message}");
        // An Ingress of another class causes no conflict.
        run(&mut state, 1, vec![put(ingress("shop", "kong"))]);
    }
    run(
        &mut state,
        1,
        vec![put(ingress("shop", "")), put(ingress("more", ""))],
    );
    let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![with_port()])));
    assert!(message.contains("taken by ingress default/more"), "{message}");
    run(&mut state, 1, vec![web()]);
    assert_eq!(state.services().pending_balancers().len(), 1);
}

#[test]
fn replica_set_reports_a_port_conflict_and_recovers() {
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
    leader.converge();
    assert!(leader.run(vec![put(ingress("shop", "")), put(from(web))]));
    leader.converge();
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
    leader.converge();
    let made = status(&leader.state);
    assert_eq!((made.replicas, made.conditions), (1, Vec::new()));
}

#[test]
fn serving_nodes_receive_ingresses_and_certificates() {
    let mut state = four_node_cluster();
    let objects = vec![put(ingress("shop", "")), put(ingress("other", "kong"))];
    run(&mut state, 1, objects);
    let mut node = get(&state, "Node", "n2");
    let labels = &mut object::meta_mut(&mut node).labels;
    labels.insert(NODE_LABEL.to_owned(), "false".to_owned());
    run(&mut state, 1, vec![put(node)]);
    let view = NodeView::from_state(&state);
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
fn unserved_ingress_and_missing_secret_get_warnings() {
    let mut state = four_node_cluster();
    let told = |object: &Object| {
        let who = RbacUser::authenticated("ada", &[ADMINS.to_owned()]);
        let said = warnings::for_applied(&state, &who, &[Some(object)]).into_iter();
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
        NodeView::from_state(&state).items().certificates("n1"),
        Default::default(),
        "a Secret without a name is asked for"
    );
}
