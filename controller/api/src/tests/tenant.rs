//! Admission rules that protect other namespaces and the nodes, tested through the API of a real member.

use model::{Kind, object, read};
use rpc::v1::api_server::Api;
use rpc::v1::{ApplyItem, ApplyRequest, RollbackRequest, UndoRequest};
use tonic::{Code, Status};

use super::rest::{TestUser, endpoint_with_roles, send_request};
use super::service::{TestMember, request_as};

/// The users that [`endpoint_with_roles`] binds to `cluster-admin` and `edit`.
pub(crate) const ADMIN: &str = "clusteradmin";
pub(crate) const TENANT: &str = "edit";

/// A member with the namespaces `shop`, which has these labels, and `other`.
pub(crate) async fn member_with_namespaces(labels: &str) -> (TestMember, kube_api::KubeEndpoint) {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let namespaces = format!("{}\n---\n{}", namespace("shop", labels), namespace("other", ""));
    apply(&one, ADMIN, &namespaces).await.unwrap();
    (one, endpoint)
}

pub(crate) const BASELINE: &str = "pod-security.kubernetes.io/enforce: baseline";

pub(crate) fn namespace(name: &str, labels: &str) -> String {
    format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}, labels: {{{labels}}}}}}}")
}

pub(crate) fn pod(image: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: shop}}, spec: {{containers: [{{name: c, image: {image}}}], {spec}}}}}"
    )
}

pub(crate) fn deployment(image: &str, spec: &str) -> String {
    let template = format!(
        "{{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: {image}}}], {spec}}}}}"
    );
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: d, namespace: shop}}, spec: {{selector: {{matchLabels: {{a: b}}}}, template: {template}}}}}"
    )
}

fn service(spec: &str) -> String {
    format!("{{apiVersion: v1, kind: Service, metadata: {{name: s, namespace: shop}}, spec: {{{spec}}}}}")
}

fn ingress(namespace: &str, annotations: &str, class: &str, host: &str, path: &str) -> String {
    let path = format!(
        "{{path: '{path}', pathType: ImplementationSpecific, backend: {{service: {{name: web, port: {{number: 80}}}}}}}}"
    );
    let spec =
        format!("{{ingressClassName: '{class}', rules: [{{host: '{host}', http: {{paths: [{path}]}}}}]}}");
    format!(
        "{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: i, namespace: {namespace}, annotations: {{{annotations}}}}}, spec: {spec}}}"
    )
}

/// Applies manifests and returns the warnings.
pub(crate) async fn apply(one: &TestMember, user: &str, text: &str) -> Result<Vec<String>, Status> {
    let manifests = read::manifests("test", text.as_bytes()).unwrap();
    let items = manifests.into_iter().map(|manifest| ApplyItem {
        object: Some(manifest.object),
        ..Default::default()
    });
    let request = ApplyRequest {
        items: items.collect(),
        ..Default::default()
    };
    let response = one
        .service
        .apply(request_as(user, &[], request))
        .await?
        .into_inner();
    Ok(response
        .warnings
        .into_iter()
        .map(|warning| warning.message)
        .collect())
}

pub(crate) async fn assert_refused(one: &TestMember, user: &str, text: &str, expected: &str) {
    let status = apply(one, user, text).await.expect_err(text);
    assert!(status.message().contains(expected), "{status:?}");
}

async fn undo(one: &TestMember, user: &str, kind: Kind, name: &str) -> Result<(), Status> {
    let request = UndoRequest {
        key: Some(object::make_key(kind, "shop", name)),
        ..Default::default()
    };
    one.service.undo(request_as(user, &[], request)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_add_external_ips_where_a_level_is_enforced() {
    let (one, _) = member_with_namespaces("").await;
    let with = |address: &str| service(&format!("externalIPs: [{address}], ports: [{{port: 80}}]"));
    apply(&one, TENANT, &with("192.0.2.1")).await.unwrap();
    apply(&one, ADMIN, &namespace("shop", BASELINE)).await.unwrap();
    assert_refused(&one, TENANT, &with("192.0.2.2"), "only an administrator may add").await;
    let proxy = service("type: LoadBalancer, loadBalancerClass: bulkhead.io/ingress, ports: [{port: 80}]");
    assert_refused(&one, TENANT, &proxy, "only an administrator may write").await;
    apply(&one, TENANT, &with("192.0.2.1").replace("80", "81"))
        .await
        .unwrap();
    apply(&one, ADMIN, &with("192.0.2.2")).await.unwrap();
    let status = undo(&one, TENANT, Kind::Service, "s").await.unwrap_err();
    assert!(status.message().contains("192.0.2.1"), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_write_templates_with_system_priority() {
    let (one, _) = member_with_namespaces(BASELINE).await;
    let [class, _] = model::kinds::priority_class::builtin_classes();
    one.apply(vec![object::from(class)], "").await.unwrap();
    let (system, refusal) = (
        "priorityClassName: system-cluster-critical",
        "only an administrator may use",
    );
    assert_refused(&one, TENANT, &pod("a", system), refusal).await;
    assert_refused(&one, TENANT, &deployment("a", system), refusal).await;
    apply(&one, ADMIN, &deployment("a", system)).await.unwrap();
    assert_refused(&one, TENANT, &deployment("b", system), refusal).await;
    let scaled = deployment("a", system).replace("selector:", "replicas: 2, selector:");
    apply(&one, TENANT, &scaled).await.unwrap();

    // The earlier revision stays in a ReplicaSet, from which `rollout undo` would restore it.
    for manifest in [deployment("a", system), deployment("b", "")] {
        apply(&one, ADMIN, &manifest).await.unwrap();
        let state = one.service.node.local_state();
        for batch in reconcile::Reconciler::from_state(&state).reconcile_due(&state, host::clock::now_ms()) {
            one.service.node.propose(batch.command).await.unwrap();
        }
    }
    let rollback = RollbackRequest {
        key: Some(object::make_key(Kind::Deployment, "shop", "d")),
        revision: 0,
    };
    let status = one
        .service
        .rollback(request_as(TENANT, &[], rollback))
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
}

/// A StatefulSet creates pods from a ControllerRevision, so its template needs the same check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_write_revisions_with_system_priority() {
    let (one, _) = member_with_namespaces(BASELINE).await;
    let header = "apiVersion: rbac.authorization.k8s.io/v1, metadata: {name: revisions, namespace: shop}";
    let permission = format!(
        "{{{header}, kind: Role, rules: [{{apiGroups: [apps], resources: [controllerrevisions], verbs: ['*']}}]}}\n---\n\
         {{{header}, kind: RoleBinding, roleRef: {{kind: Role, name: revisions}}, subjects: [{{kind: User, name: {TENANT}}}]}}"
    );
    apply(&one, ADMIN, &permission).await.unwrap();
    let revision = |name: &str, class: &str| {
        let template =
            format!("{{spec: {{priorityClassName: {class}, containers: [{{name: c, image: a}}]}}}}");
        format!(
            "{{apiVersion: apps/v1, kind: ControllerRevision, metadata: {{name: {name}, namespace: shop}}, revision: 1, data: {{template: {template}}}}}"
        )
    };
    apply(&one, TENANT, &revision("a", "high")).await.unwrap();
    let system = revision("b", "system-cluster-critical");
    let refusal = "data.template.spec.priorityClassName: only an administrator may use";
    assert_refused(&one, TENANT, &system, refusal).await;
    apply(&one, ADMIN, &system).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingress_host_of_another_namespace_needs_its_consent() {
    let (one, _) = member_with_namespaces(BASELINE).await;
    let (refusal, share) = (
        "served by namespace other",
        "ingress.bulkhead.io/share-hosts-with: shop",
    );
    let own = |host: &str, path: &str| ingress("shop", "", "nginx", host, path);
    for (theirs, wanted) in [
        ("*.a.test", "www.a.test"),
        ("", ""),
        ("www.a.test", "*.a.test"),
        ("www.a.test", "www.a.test"),
    ] {
        apply(&one, ADMIN, &ingress("other", "", "nginx", theirs, "/"))
            .await
            .unwrap();
        assert_refused(&one, TENANT, &own(wanted, "/login"), refusal).await;
    }
    let certificate =
        own("b.test", "/").replace("rules:", "tls: [{hosts: [www.a.test], secretName: s}], rules:");
    assert_refused(&one, TENANT, &certificate, refusal).await;
    apply(&one, TENANT, &own("b.test", "/")).await.unwrap();

    apply(&one, ADMIN, &ingress("other", share, "nginx", "www.a.test", "/"))
        .await
        .unwrap();
    apply(&one, TENANT, &own("www.a.test", "/shop")).await.unwrap();
    apply(&one, ADMIN, &ingress("other", "", "nginx", "www.a.test", "/"))
        .await
        .unwrap();
    assert_refused(&one, TENANT, &own("www.a.test", "/login"), refusal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_on_a_tunnel_port_is_rejected() {
    let (one, _) = member_with_namespaces("").await;
    let balancer = |port: u16, protocol: &str| {
        service(&format!(
            "type: LoadBalancer, ports: [{{port: {port}, protocol: {protocol}}}]"
        ))
    };
    for port in [4789, 51820, 51821] {
        assert_refused(&one, ADMIN, &balancer(port, "UDP"), "tunnels between nodes").await;
    }
    apply(&one, ADMIN, &balancer(4789, "TCP")).await.unwrap();
    let moved = namespace("kube-system", "")
        .replace("labels: {", "annotations: {bulkhead.io/encryption-port: '52000'");
    apply(&one, ADMIN, &moved).await.unwrap();
    assert_refused(&one, ADMIN, &balancer(52001, "UDP"), "tunnels between nodes").await;
    apply(&one, ADMIN, &balancer(51820, "UDP")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingress_features_are_refused_only_for_built_in_classes() {
    let (one, _) = member_with_namespaces("").await;
    let built_in = model::kinds::ingress_class::builtin_class();
    one.apply(vec![object::from(built_in)], "").await.unwrap();
    let auth = "ingress.kubernetes.io/auth-type: basic";
    for class in ["", "bulkhead", "nginx"] {
        assert_refused(
            &one,
            TENANT,
            &ingress("shop", auth, class, "a.test", "/"),
            "not supported",
        )
        .await;
    }
    assert_refused(
        &one,
        TENANT,
        &ingress("shop", "", "", "a.test", "/*"),
        "looks like a pattern",
    )
    .await;
    let issuer = ingress("shop", "cert-manager.io/issuer: acme", "", "a.test", "/");
    let warnings = apply(&one, TENANT, &issuer).await.unwrap();
    assert!(
        warnings[0].contains("cert-manager is not installed"),
        "{warnings:?}"
    );

    let class = "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: nginx}, spec: {controller: k8s.io/ingress-nginx}}";
    let theirs = |class| {
        ingress(
            "shop",
            "nginx.ingress.kubernetes.io/server-snippet: deny",
            class,
            "a.test",
            "/*",
        )
    };
    apply(&one, ADMIN, &format!("{}\n---\n{class}", theirs("nginx")))
        .await
        .unwrap();
    assert_refused(&one, TENANT, &theirs("bulkhead"), "not supported").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalize_changes_only_finalizers_and_releases_a_stuck_namespace() {
    let (one, endpoint) = member_with_namespaces(BASELINE).await;
    let call = async |method: &str, path: &str, body: &str| {
        let path = format!("/api/v1/namespaces/shop{path}");
        let (code, answer) =
            send_request(&endpoint, TestUser::ClusterAdmin.identity(), method, &path, body).await;
        assert!(code < 300, "{answer}");
        answer
    };
    let held = "{apiVersion: v1, kind: ConfigMap, metadata: {name: held, namespace: shop, finalizers: [example.com/hold]}}";
    apply(&one, TENANT, held).await.unwrap();
    let both = serde_json::json!(["example.com/backup", "kubernetes"]);
    let answer = call(
        "PUT",
        "/finalize",
        r#"{"spec":{"finalizers":["example.com/backup"]}}"#,
    )
    .await;
    assert_eq!(answer["spec"]["finalizers"], both);
    assert_eq!(
        answer["metadata"]["labels"]["pod-security.kubernetes.io/enforce"],
        "baseline"
    );
    assert_eq!(call("PUT", "", "{}").await["spec"]["finalizers"], both);

    call("DELETE", "", "").await;
    call("PUT", "/finalize", r#"{"spec":{"finalizers":["kubernetes"]}}"#).await;
    let finalizers = async || call("GET", "/configmaps/held", "").await["metadata"]["finalizers"].clone();
    assert_eq!(finalizers().await[0], "example.com/hold");
    call("PUT", "/finalize", r#"{"spec":{"finalizers":[]}}"#).await;
    assert!(finalizers().await.is_null());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn editor_of_a_default_namespace_takes_no_host_or_address_of_another() {
    let (one, _) = member_with_namespaces("").await;
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: ann, namespace: shop}, \
                   roleRef: {kind: ClusterRole, name: edit}, subjects: [{kind: User, name: ann}]}";
    apply(&one, ADMIN, binding).await.unwrap();
    apply(&one, ADMIN, &ingress("other", "", "nginx", "a.test", "/"))
        .await
        .unwrap();
    let (own, refusal) = (
        |path| ingress("shop", "", "nginx", "a.test", path),
        "served by namespace other",
    );
    assert_refused(&one, "ann", &own("/shop"), refusal).await;
    // This user may edit both namespaces.
    let warnings = apply(&one, TENANT, &own("/shop")).await.unwrap();
    assert!(warnings.concat().contains(refusal), "{warnings:?}");
    apply(&one, "ann", &own("/shop").replace("web", "next"))
        .await
        .unwrap();
    assert_refused(&one, "ann", &own("/login"), refusal).await;
    for owner in [
        "{apiVersion: networking.bulkhead.io/v1, kind: AddressPool, metadata: {name: lan}, spec: {addresses: [192.0.2.7], namespaces: [other]}}",
        "{apiVersion: v1, kind: Endpoints, metadata: {name: e, namespace: other}, subsets: [{addresses: [{ip: 192.0.2.8}], ports: [{port: 80}]}]}",
    ] {
        apply(&one, ADMIN, owner).await.unwrap();
    }
    for address in ["10.96.0.77", "10.244.1.2", "192.0.2.7", "192.0.2.8"] {
        let taking = service(&format!("externalIPs: [{address}], ports: [{{port: 80}}]"));
        assert_refused(&one, "ann", &taking, "only an administrator may add").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_a_backup_hook_to_a_pod_needs_the_exec_permission() {
    let (one, _) = member_with_namespaces("").await;
    let role = "
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: pods, namespace: shop}, rules: [{apiGroups: [''], resources: [pods], verbs: ['*']}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: pods, namespace: shop}, roleRef: {kind: Role, name: pods},
 subjects: [{kind: User, name: annotator}]}";
    apply(&one, ADMIN, role).await.unwrap();
    apply(&one, "annotator", &pod("i", "")).await.unwrap();
    let hooked = pod("i", "").replace(
        "name: p,",
        "name: p, annotations: {bulkhead.io/backup-pre-hook: id},",
    );
    assert_refused(&one, "annotator", &hooked, "a backup hook runs a command").await;
    apply(&one, TENANT, &hooked).await.unwrap();
}
