//! Webhooks that are slow, dead or broken, and a leader that fails during admission.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use serde_json::{Value, json};
use tests::rest::KubeClient;
use tests::webhook::{Answer, WebhookServer, base64};
use tests::{Access, Cluster, can_run, wait_for};

use super::{Check, MUTATING, Setup, VALIDATING, add, config_map, workload};

pub(super) const CHECKS: &[Check] = &[
    ("broken", failed_call_follows_the_failure_policy),
    ("patches", inapplicable_patch_is_never_ignored),
    ("optional", unknown_field_of_an_optional_webhook_is_dropped),
    ("deletable", dead_webhook_can_be_deleted),
    ("shop", example_of_the_manual_blocks_its_namespace),
];

fn failed_call_follows_the_failure_policy(setup: &Setup) {
    let server =
        WebhookServer::on_loopback(|call| match call.request()["name"].as_str().unwrap_or_default() {
            "hang" => Answer::Hang,
            "garbage" => Answer::Raw(200, b"<html>".to_vec()),
            "error" => Answer::Raw(503, b"overloaded".to_vec()),
            "huge" => Answer::Raw(200, vec![b' '; 5 << 20]),
            "text" => call
                .respond(json!({ "allowed": true, "patchType": "JSONPatch", "patch": base64(b"nonsense") })),
            "single" => call.patch(&json!({ "op": "remove", "path": "/data" })),
            "empty" => Answer::Json(json!({})),
            _ => Answer::Json(json!({ "response": { "uid": "another", "allowed": true } })),
        });
    let cases = [
        ("hang", "/slow?timeout=1s\": context deadline exceeded"),
        ("garbage", "is not JSON"),
        ("error", "503 Service Unavailable: overloaded"),
        ("huge", "the response has more than"),
        ("text", "the patch is not JSON"),
        ("single", "the patch is not a list"),
        ("empty", "webhook response was absent"),
        ("stranger", "response.uid differs"),
    ];
    for policy in ["Fail", "Ignore"] {
        for (name, problem) in cases {
            // Only the hanging call gets a short timeout, which a busy machine could otherwise reach.
            let fields =
                json!({ "failurePolicy": policy, "timeoutSeconds": if name == "hang" { 1 } else { 30 } });
            setup.install(
                MUTATING,
                &[setup.webhook("bad", server.url_config("/slow"), &["configmaps"], fields)],
            );
            let reply = setup
                .api
                .post(&setup.core("configmaps"), &config_map(name, json!({})));
            if policy == "Fail" {
                assert_eq!(reply.fails(500, problem)["reason"], "InternalError");
                reply.fails(
                    500,
                    r#"Internal error occurred: failed calling webhook "bad.example.com""#,
                );
            } else {
                reply.ok(); // so the failed attempt has created nothing
            }
            setup.remove_webhooks();
        }
    }
    let stranger = WebhookServer::on_loopback(|call| call.allow());
    let mut client = stranger.url_config("/");
    client["caBundle"] = server.ca_bundle().into();
    setup.install(
        VALIDATING,
        &[setup.webhook("ca", client, &["configmaps"], json!({}))],
    );
    setup
        .api
        .post(&setup.core("configmaps"), &config_map("ca", json!({})))
        .fails(500, "certificate");
    assert!(stranger.calls().is_empty());
}

fn inapplicable_patch_is_never_ignored(setup: &Setup) {
    let server =
        WebhookServer::on_loopback(|call| match call.request()["name"].as_str().unwrap_or_default() {
            "missing" => call.patch(&add("/no/such/path", json!(1))),
            "number" => call.patch(&add("/data", json!(1))),
            // Each operation doubles the object.
            "bomb" => call.patch(&Value::from_iter((0..64).map(
                |number| json!({ "op": "copy", "from": "/data", "path": format!("/data/{number}") }),
            ))),
            _ => call.patch(&add("/data/big", json!("x".repeat(2 << 20)))),
        });
    let fields = json!({ "failurePolicy": "Ignore", "timeoutSeconds": 30 });
    setup.install(
        MUTATING,
        &[setup.webhook("bad", server.url_config("/"), &["configmaps"], fields)],
    );
    for (name, problem) in [
        ("missing", "the path does not exist"),
        ("number", "data: "),
        ("bomb", "the patch copies more than"),
    ] {
        let reply = setup
            .api
            .post(&setup.core("configmaps"), &config_map(name, json!({ "k": "v" })));
        reply.fails(
            500,
            r#"admission webhook "bad.example.com" returned an invalid patch"#,
        );
        reply.fails(500, problem);
    }
    let large = setup.api.post(
        &setup.core("configmaps"),
        &config_map("large", json!({ "k": "v" })),
    );
    assert!(large.code >= 400, "{}", large.code);
    let names = setup
        .api
        .get(&setup.core("configmaps?fieldSelector=metadata.name!=kube-root-ca.crt"))
        .ok();
    assert_eq!(names["items"], json!([]));
}

fn unknown_field_of_an_optional_webhook_is_dropped(setup: &Setup) {
    let server = WebhookServer::on_loopback(|call| {
        call.patch(&Value::from_iter(
            ["/dta", "/data"].map(|path| add(path, json!({ "k": "v" }))[0].take()),
        ))
    });
    let [required, optional] = ["Fail", "Ignore"].map(|policy| {
        let fields = json!({ "failurePolicy": policy, "timeoutSeconds": 30 });
        setup.install(
            MUTATING,
            &[setup.webhook("new", server.url_config("/"), &["configmaps"], fields)],
        );
        let reply = setup
            .api
            .post(&setup.core("configmaps"), &config_map("a", json!({})));
        setup.remove_webhooks();
        reply
    });
    required.fails(500, "dta: unknown field");
    assert!(optional.warnings().concat().contains("dta: unknown field"));
    assert_eq!(optional.ok()["data"]["k"], "v");
}

fn dead_webhook_can_be_deleted(setup: &Setup) {
    let client = json!({ "service": { "namespace": setup.namespace, "name": "absent" } });
    let everything = setup.webhook("dead", client, &["*/*"], json!({ "namespaceSelector": {} }));
    setup.install(VALIDATING, std::slice::from_ref(&everything));
    setup.install(MUTATING, &[everything]);
    let create = || {
        setup
            .api
            .post(&setup.core("configmaps"), &config_map("a", json!({})))
    };
    create().fails(500, r#""absent" not found"#);
    for kind in ["mutatingwebhookconfiguration", "validatingwebhookconfiguration"] {
        let target = format!("{kind}/{}", setup.namespace);
        let why = setup.cluster.ctl(&["why", &target]).stdout;
        assert!(
            why.contains("dead.example.com") && why.contains("does not exist"),
            "{why}"
        );
        setup.cluster.ctl_ok(&["delete", &target]);
    }
    create().ok();
}

fn example_of_the_manual_blocks_its_namespace(setup: &Setup) {
    let page = tests::machine::root().join("docs/guides/operators.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let manifest = page
        .split("```")
        .filter_map(|it| it.strip_prefix("yaml"))
        .find(|it| it.contains("kind: ValidatingWebhookConfiguration"));
    setup.cluster.apply(manifest.expect("a manifest"));
    let (path, object) = (setup.core("configmaps"), config_map("a", json!({})));
    setup.api.post(&path, &object).fails(500, "check.example.com");
    let target = "validatingwebhookconfiguration/checker";
    let why = setup.cluster.ctl(&["why", target]).stdout;
    assert!(why.contains("default/checker does not exist"), "{why}");
    setup.cluster.ctl_ok(&["delete", target]);
    setup.api.post(&path, &object).ok();
}

#[test]
fn admission_survives_the_loss_of_the_leader() {
    if !can_run("admission_survives_the_loss_of_the_leader", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(3, 1, &[]);
    let mut setup = Setup::new(&cluster, "failover");
    let gate = Arc::new(RwLock::new(()));
    let waiting = gate.clone();
    let server = WebhookServer::on_loopback(move |call| {
        drop(waiting.read().expect("no panic"));
        call.patch(&add("/metadata/annotations", json!({ "admitted": "yes" })))
    });
    let rules = json!([{ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods", "configmaps"] }]);
    let fields = json!({ "timeoutSeconds": 30, "rules": rules });
    let leader = cluster.leader();
    setup.api = KubeClient::new(Access::for_admin(&cluster), usize::from(leader == "controller-1"));
    setup.install(
        MUTATING,
        &[setup.webhook("slow", server.url_config("/"), &[], fields)],
    );

    let closed = gate.write().expect("no panic");
    setup
        .api
        .post(&setup.apps("deployments"), &workload("web", Some(3)))
        .ok();
    let (api, path) = (setup.api.clone(), setup.core("configmaps"));
    let writer = std::thread::spawn(move || api.post(&path, &config_map("a", json!({}))));
    let wait_for_calls = |count: usize| {
        wait_for("calls to the webhook", Duration::from_secs(60), || {
            (server.calls().len() >= count).then_some(())
        });
    };
    wait_for_calls(2);
    cluster.kill(&leader);
    wait_for_calls(3); // the new leader admits the first pod again
    drop(closed);

    let written = writer.join().expect("a response").ok();
    assert_eq!(written["metadata"]["annotations"]["admitted"], "yes");
    setup
        .api
        .wait_until(&setup.apps("deployments/web"), |it| it["status"]["replicas"] == 3);
    let pods = setup.api.get(&setup.core("pods")).ok();
    let marks = pods["items"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|pod| &pod["metadata"]["annotations"]["admitted"]);
    assert_eq!(marks.collect::<Vec<_>>(), ["yes"; 3]);
}
