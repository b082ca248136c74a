//! What nodes receive of Ingresses whose annotations restrict access.

use model::kinds::ingress::{IngressOptions, Redirect};
use model::object;
use proto::node::v1::item::Item;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{NodeStatusUpdate, StatusBatch};
use proto::v1::{Ingress, NodeStatus, NodeSystemInfo, Object};
use state::{SCHEMA_LEVEL, State, node_view};

use crate::support::*;

fn parse(name: &str, text: &str) -> Object {
    let mut object = testkit_state::parse(text);
    object::meta_mut(&mut object).uid = uid(name);
    object
}

fn ingress(annotation: &str, path: &str) -> Object {
    let backend = "backend: {service: {name: web, port: {number: 80}}}";
    let rule = format!(
        "{{host: shop.test, http: {{paths: [{{path: '{path}', pathType: ImplementationSpecific, {backend}}}]}}}}"
    );
    let meta = format!("{{name: shop, annotations: {{{annotation}}}}}");
    parse(
        "shop",
        &format!(
            "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {meta}, spec: {{ingressClassName: nginx, rules: [{rule}]}}}}"
        ),
    )
}

fn cluster_with_node() -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    assert_applied(&state.apply(&join(0, "n1")));
    state
}

fn ingress_sent_to_node(state: &State) -> Option<Ingress> {
    node_view::items(state, "n1")
        .into_iter()
        .find_map(|item| match item.item? {
            Item::Object(object) => object::into(*object),
            _ => None,
        })
}

#[test]
fn protected_paths_have_no_backend_when_the_built_in_controller_takes_over() {
    let mut state = cluster_with_node();
    let class = "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: nginx}, spec: {controller: k8s.io/ingress-nginx}}";
    let class = parse("class", class);
    let protected = ingress("nginx.ingress.kubernetes.io/auth-type: basic", "/admin.*");
    run(&mut state, 1, vec![put(class.clone()), put(protected)]);
    assert_eq!(ingress_sent_to_node(&state), None);

    let removal = proto::state::v1::DeleteOp {
        key: Some(object::key(&class)),
        ..Default::default()
    };
    run(
        &mut state,
        2,
        vec![proto::state::v1::operation::Operation::Delete(removal)],
    );
    reconcile_until_idle(&mut state);
    let path = ingress_sent_to_node(&state)
        .unwrap()
        .spec
        .unwrap()
        .rules
        .remove(0)
        .http
        .unwrap()
        .paths
        .remove(0);
    assert_eq!(path.path, "/admin");
    assert_eq!(path.backend.unwrap().service.unwrap().name, "(unsupported)");
    let stored = get(&state, "Ingress", "shop");
    let served = &object::conditions(&stored)[0];
    assert!(
        served.status == "False" && served.message.contains("auth-type"),
        "{served:?}"
    );
}

#[test]
fn https_only_annotations_become_a_forced_redirect() {
    for annotation in [
        "traefik.ingress.kubernetes.io/router.entrypoints: websecure",
        "traefik.ingress.kubernetes.io/router.tls: 'true'",
        "traefik.ingress.kubernetes.io/router.tls.domains.0.main: shop.test",
        r#"alb.ingress.kubernetes.io/listen-ports: '[{"HTTPS": 443}]'"#,
        "haproxy.org/ssl-redirect: 'True'",
        "ingress.cilium.io/force-https: enabled",
        "konghq.com/protocols: 'https,grpcs'",
        "kubernetes.io/ingress.allow-http: 'false'",
        "ingress.kubernetes.io/force-ssl-redirect: 'true'",
    ] {
        let mut state = cluster_with_node();
        run(&mut state, 1, vec![put(ingress(annotation, "/"))]);
        let annotations = ingress_sent_to_node(&state)
            .unwrap()
            .metadata
            .unwrap()
            .annotations;
        assert_eq!(
            IngressOptions::from_annotations(&annotations).redirect,
            Redirect::Always,
            "{annotation}"
        );
    }
}

#[test]
fn request_filters_are_refused_until_controllers_and_agents_are_upgraded() {
    let filtered = ingress(
        "nginx.ingress.kubernetes.io/allowlist-source-range: 192.0.2.0/24",
        "/",
    );
    let refusal = |state: &State| {
        state
            .unsupported_features(&filtered)
            .pop()
            .map(|error| error.message)
    };
    let report_agent = |state: &mut State, schema_level| {
        let node_info = Some(NodeSystemInfo {
            schema_level,
            agent_version: "1".to_owned(),
            ..Default::default()
        });
        let nodes = vec![NodeStatusUpdate {
            name: "n1".to_owned(),
            status: Some(NodeStatus {
                node_info,
                ..Default::default()
            }),
        }];
        let batch = StatusBatch {
            nodes,
            ..Default::default()
        };
        assert_applied(&state.apply(&command(1, Body::Status(batch))));
    };
    let mut state = cluster();
    raise_level(&mut state, 18);
    assert_applied(&state.apply(&join(1, "n1")));
    report_agent(&mut state, 18);
    assert!(refusal(&state).unwrap().contains("upgrade the controllers"));
    raise_level(&mut state, SCHEMA_LEVEL);
    assert!(refusal(&state).unwrap().contains("upgrade the agent of node n1"));
    report_agent(&mut state, SCHEMA_LEVEL);
    assert_eq!(refusal(&state), None);
}
