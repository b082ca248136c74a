//! The claims and ReplicaSets that the cluster creates from templates.

use serde_json::{Value, json};
use tests::rest::PatchType;
use tests::webhook::WebhookServer;

use super::{Check, MUTATING, Setup, VALIDATING, add, pod, workload};

pub(super) const CHECKS: &[Check] = &[
    ("set-claims", claims_of_a_stateful_set_are_reviewed),
    ("replica-sets", replica_sets_of_a_deployment_are_reviewed),
    ("ephemeral", claims_of_ephemeral_volumes_are_reviewed),
    ("limit-range", mutating_webhook_sees_limit_range_defaults),
    ("deletions", deletions_of_controllers_are_reviewed),
];

fn claim(size: &str) -> Value {
    json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": size } } })
}

/// Installs webhooks that record the user in the annotation `by`, and deny objects that contain `1Gi`.
fn install(setup: &Setup) -> [WebhookServer; 2] {
    let stamp = WebhookServer::on_loopback(|call| {
        call.patch(&add(
            "/metadata/annotations",
            json!({ "by": call.request()["userInfo"]["username"] }),
        ))
    });
    let limit =
        WebhookServer::on_loopback(
            |call| match call.request()["object"].to_string().contains("1Gi") {
                true => call.deny("too large"),
                false => call.allow(),
            },
        );
    for (collection, server) in [(MUTATING, &stamp), (VALIDATING, &limit)] {
        setup.install(
            collection,
            &[setup.webhook(
                "template",
                server.url_config("/"),
                &["persistentvolumeclaims"],
                json!({}),
            )],
        );
    }
    [stamp, limit]
}

#[track_caller]
fn assert_written_by(object: &Value, account: &str) {
    assert_eq!(
        object["metadata"]["annotations"]["by"],
        format!("system:serviceaccount:kube-system:{account}")
    );
}

fn wait_for_denial(setup: &Setup, owner: &str) {
    let events = setup.core(&format!("events?fieldSelector=involvedObject.name={owner}"));
    setup
        .api
        .wait_until(&events, |it| it.to_string().contains("too large"));
}

fn claims_of_a_stateful_set_are_reviewed(setup: &Setup) {
    let (api, _servers) = (&setup.api, install(setup));
    let templates = |size| json!([{ "metadata": { "name": "data" }, "spec": claim(size) }]);
    for (name, size) in [("small", "16Mi"), ("large", "1Gi")] {
        let mut set = workload(name, Some(1));
        set["spec"]["volumeClaimTemplates"] = templates(size);
        api.post(&setup.apps("statefulsets"), &set).ok();
    }
    setup.cluster.wait_for_output(
        &["-n", setup.namespace, "why", "statefulset/large"],
        &["too large"],
    );
    for denied in ["persistentvolumeclaims/data-large-0", "pods/large-0"] {
        assert_eq!(api.get(&setup.core(denied)).code, 404);
    }
    api.wait_until(&setup.core("pods/small-0"), tests::cluster::is_ready);
    let small = setup.core("persistentvolumeclaims/data-small-0");
    assert_written_by(&api.get(&small).ok(), "statefulset-controller");

    let expand = |size| {
        let patch = json!({ "spec": { "volumeClaimTemplates": templates(size) } });
        api.patch(&setup.apps("statefulsets/small"), PatchType::Merge, &patch)
            .ok()
    };
    let is_expanded_once = |it: &Value| it["spec"]["resources"]["requests"]["storage"] == "32Mi";
    expand("32Mi");
    api.wait_until(&small, is_expanded_once);
    expand("1Gi");
    wait_for_denial(setup, "small");
    assert!(is_expanded_once(&api.get(&small).ok()));
}

fn claims_of_ephemeral_volumes_are_reviewed(setup: &Setup) {
    let (api, _servers) = (&setup.api, install(setup));
    let volumes = |size| json!([{ "name": "scratch", "ephemeral": { "volumeClaimTemplate": { "spec": claim(size) } } }]);
    let mut bare = pod("bare");
    bare["spec"]["volumes"] = volumes("1Gi");
    api.post(&setup.core("pods"), &bare).fails(403, "too large");
    (bare["apiVersion"], bare["kind"]) = ("v1".into(), "Pod".into());
    api.apply(&setup.core("pods/bare"), "test", &bare)
        .fails(403, "too large");
    bare["spec"]["volumes"] = volumes("16Mi");
    api.post(&setup.core("pods"), &bare).ok();
    let created = api.get(&setup.core("persistentvolumeclaims/bare-scratch")).ok();
    assert_written_by(&created, "ephemeral-volume-controller");

    let mut set = workload("large", Some(1));
    set["spec"]["template"]["spec"]["volumes"] = volumes("1Gi");
    api.post(&setup.apps("replicasets"), &set).ok();
    wait_for_denial(setup, "large");
}

fn replica_sets_of_a_deployment_are_reviewed(setup: &Setup) {
    let server = WebhookServer::on_loopback(|call| {
        if call.request()["object"]["spec"]["replicas"] == 2 {
            return call.deny("too large");
        }
        let stamp = json!({ "by": call.request()["userInfo"]["username"] });
        let paths = ["/metadata/annotations", "/spec/template/metadata/annotations"];
        call.patch(&json!(paths.map(|path| add(path, stamp.clone())[0].take())))
    });
    let webhook = setup.webhook("sets", server.url_config("/"), &["replicasets"], json!({}));
    setup.install(MUTATING, &[webhook]);
    let (api, web) = (&setup.api, setup.apps("deployments/web"));
    api.post(&setup.apps("deployments"), &workload("web", Some(1)))
        .ok();
    api.wait_until(&web, |it| it["status"]["updatedReplicas"] == 1);
    api.patch(&web, PatchType::Merge, &json!({ "spec": { "replicas": 2 } }))
        .ok();
    setup
        .cluster
        .wait_for_output(&["-n", setup.namespace, "why", "deployment/web"], &["too large"]);

    api.wait_until(&setup.core("events"), |it| {
        it.to_string().contains("MutationDiscarded")
    });
    let sets = api.get(&setup.apps("replicasets")).ok();
    let [set] = sets["items"].as_array().expect("a list").as_slice() else {
        panic!("the mutation of the template created another revision: {sets}");
    };
    assert_written_by(set, "deployment-controller");
    assert_eq!(
        set["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
        "1"
    );
    assert_eq!(set["spec"]["replicas"], 1);
}

fn mutating_webhook_sees_limit_range_defaults(setup: &Setup) {
    let server =
        WebhookServer::on_loopback(
            |call| match call.request()["object"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
                .as_str()
            {
                Some(limit) => call.patch(&add("/metadata/labels/limit", json!(limit))),
                None => call.allow(),
            },
        );
    setup.install(
        MUTATING,
        &[setup.webhook("limit", server.url_config("/"), &["pods"], json!({}))],
    );
    let limits = json!([{ "type": "Container", "default": { "memory": "64Mi" } }]);
    let range = json!({ "metadata": { "name": "memory" }, "spec": { "limits": limits } });
    let api = &setup.api;
    api.post(&setup.core("limitranges"), &range).ok();
    api.post(&setup.core("pods"), &pod("bare")).ok();
    api.post(&setup.apps("replicasets"), &workload("web", Some(1)))
        .ok();
    api.wait_until(&setup.core("pods?labelSelector=limit=64Mi"), |it| {
        it["items"][1].is_object()
    });
}

fn deletions_of_controllers_are_reviewed(setup: &Setup) {
    let server = WebhookServer::on_loopback(|call| {
        let user = call.request()["userInfo"]["username"].to_string();
        match call.request()["operation"] == "DELETE" && !user.contains("namespace-controller") {
            true => call.deny(&format!("protected from {user}")),
            false => call.allow(),
        }
    });
    setup.install(
        VALIDATING,
        &[setup.webhook("protect", server.url_config("/"), &["pods"], json!({}))],
    );
    let (api, web) = (&setup.api, setup.apps("replicasets/web"));
    let assert_protected_from = |account: &str| {
        let user = format!("kube-system:{account}");
        api.wait_until(&setup.core("events"), |it| it.to_string().contains(&user));
        let pods = api.get(&setup.core("pods")).ok();
        let meta = &pods["items"][0]["metadata"];
        assert!(meta.is_object() && meta["deletionTimestamp"].is_null(), "{pods}");
    };
    api.post(&setup.apps("replicasets"), &workload("web", Some(1)))
        .ok();
    api.wait_until(&web, |it| it["status"]["readyReplicas"] == 1);
    api.patch(&web, PatchType::Merge, &json!({ "spec": { "replicas": 0 } }))
        .ok();
    assert_protected_from("replicaset-controller");
    api.delete(&web).ok();
    assert_protected_from("generic-garbage-collector");
    let namespace = format!("/api/v1/namespaces/{}", setup.namespace);
    api.delete(&namespace).ok();
    api.wait_deleted(&namespace);
}
