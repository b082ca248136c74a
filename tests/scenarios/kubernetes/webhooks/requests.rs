//! Creations and updates: the reviews that webhooks receive, and the effect of their responses.

use serde_json::{Value, json};
use tests::rest::PatchType;
use tests::webhook::{Call, WebhookServer};

use super::{Check, MUTATING, Setup, VALIDATING, add, config_map, pod};

pub(super) const CHECKS: &[Check] = &[
    ("review", review_describes_the_request),
    ("denial", denial_keeps_its_status_and_warnings),
    ("order", mutations_are_ordered_defaulted_and_reinvoked),
    ("selection", selectors_and_conditions_choose_the_requests),
    ("custom", custom_resources_are_converted_and_pruned),
    ("escalation", mutation_grants_nothing),
    ("atomic", denied_apply_writes_nothing),
];

fn review_describes_the_request(setup: &Setup) {
    let (api, server) = (&setup.api, WebhookServer::on_loopback(|call| call.allow()));
    let webhook = |path, fields| setup.webhook("see", server.url_config(path), &["configmaps"], fields);
    let stored = setup.install(
        MUTATING,
        &[webhook(
            "/before",
            json!({ "admissionReviewVersions": ["v9", "v1beta1"] }),
        )],
    );
    let defaults = [
        "failurePolicy",
        "matchPolicy",
        "timeoutSeconds",
        "reinvocationPolicy",
        "objectSelector",
    ];
    let defaults = defaults.map(|field| stored["webhooks"][0][field].clone());
    assert_eq!(json!(defaults), json!(["Fail", "Equivalent", 10, "Never", {}]));
    setup.install(VALIDATING, &[webhook("/after", json!({}))]);

    let generated = json!({ "metadata": { "generateName": "a-" }, "data": { "k": "1" } });
    let created = api
        .post(&setup.core("configmaps?fieldManager=tester"), &generated)
        .ok();
    let [before, after]: [Call; 2] = server.take_calls().try_into().expect("two calls");
    assert_eq!((&*before.path, &*before.query), ("/before", "timeout=10s"));
    assert_eq!(before.body["apiVersion"], "admission.k8s.io/v1beta1");
    let request = before.request();
    assert_eq!(request["operation"], "CREATE");
    assert_eq!(
        request["resource"],
        json!({ "group": "", "version": "v1", "resource": "configmaps" })
    );
    assert_eq!(
        (&request["name"], &request["oldObject"]),
        (&Value::Null, &Value::Null)
    );
    assert_eq!(request["options"]["fieldManager"], "tester");
    assert!(
        request["userInfo"]["groups"]
            .to_string()
            .contains("system:authenticated")
    );
    for field in ["name", "uid"] {
        assert_eq!(
            after.request()["object"]["metadata"][field],
            created["metadata"][field]
        );
    }

    let path = setup.core(&format!(
        "configmaps/{}",
        created["metadata"]["name"].as_str().expect("a string")
    ));
    let change = json!({ "data": { "k": "2" } });
    api.patch(&format!("{path}?dryRun=All"), PatchType::Merge, &change)
        .ok();
    let request = server.take_calls()[1].request().clone();
    assert_eq!(
        (&request["operation"], &request["dryRun"]),
        (&json!("UPDATE"), &json!(true))
    );
    assert_eq!(
        (&request["oldObject"], &request["object"]["data"]),
        (&created, &change["data"])
    );
    assert_eq!(api.get(&path).ok(), created);

    api.delete_with(&path, &json!({ "propagationPolicy": "Background" }))
        .ok();
    let request = server.take_calls()[1].request().clone();
    assert_eq!(
        (&request["object"], &request["oldObject"]),
        (&Value::Null, &created)
    );
    assert_eq!(request["options"]["propagationPolicy"], "Background");
}

fn denial_keeps_its_status_and_warnings(setup: &Setup) {
    let server = WebhookServer::on_loopback(|call| {
        let status = match call.request()["name"].as_str() {
            Some("teapot") => {
                json!({ "code": 418, "reason": "Brewing", "message": "no coffee", "details": { "name": "pot" } })
            }
            _ => Value::Null,
        };
        call.respond(json!({
            "allowed": call.request()["name"] == "fine", "status": status,
            "warnings": ["use \"tea\""], "auditAnnotations": { "drink": "tea" },
        }))
    });
    setup.install(
        VALIDATING,
        &[setup.webhook("tea", server.url_config("/"), &["configmaps"], json!({}))],
    );
    let create = |name| {
        setup
            .api
            .post(&setup.core("configmaps"), &config_map(name, json!({})))
    };
    let denied = create("teapot");
    let status = denied.fails(
        418,
        r#"admission webhook "tea.example.com" denied the request: no coffee"#,
    );
    assert_eq!(
        (&status["reason"], &status["details"]),
        (&json!("Brewing"), &json!({ "name": "pot" }))
    );
    create("silent").fails(400, "denied the request without explanation");
    for reply in [denied, create("fine")] {
        assert_eq!(reply.warnings(), [r#"299 - "use \"tea\"""#]);
    }
    let command = setup.cluster.process("controller-1").command;
    let data = command
        .iter()
        .skip_while(|word| *word != "--data-dir")
        .nth(1)
        .expect("--data-dir");
    tests::wait_for("the audit annotation", std::time::Duration::from_secs(30), || {
        let log = std::fs::read_to_string(format!("{data}/audit/audit.log")).ok()?;
        log.contains(r#""tea.example.com/drink":"tea""#).then_some(())
    });
}

fn mutations_are_ordered_defaulted_and_reinvoked(setup: &Setup) {
    let server = WebhookServer::on_loopback(|call| {
        let spec = &call.request()["object"]["spec"];
        match call.path.as_str() {
            // A webhook in Go adds these empty values when it encodes a pod again.
            "/inject" => call.patch(&json!([
                { "op": "add", "path": "/spec/initContainers", "value": [{ "name": "init", "image": "hello:1", "resources": {} }] },
                { "op": "add", "path": "/metadata/creationTimestamp", "value": null },
                { "op": "add", "path": "/status", "value": {} },
            ])),
            _ => {
                let policy = spec["initContainers"][0]["terminationMessagePolicy"].as_str();
                call.patch(&add(&format!("/metadata/labels{}", call.path), json!(policy.unwrap_or("none"))))
            }
        }
    });
    let webhook =
        |name: &str, fields| setup.webhook(name, server.url_config(&format!("/{name}")), &["pods"], fields);
    let again = webhook("again", json!({ "reinvocationPolicy": "IfNeeded" }));
    setup.install(
        MUTATING,
        &[webhook("once", json!({})), again, webhook("inject", json!({}))],
    );
    let created = setup.api.post(&setup.core("pods?dryRun=All"), &pod("web")).ok();
    let paths: Vec<String> = server.calls().into_iter().map(|call| call.path).collect();
    assert_eq!(paths, ["/once", "/again", "/inject", "/again"]);
    assert_eq!(
        created["metadata"]["labels"],
        json!({ "app": "web", "once": "none", "again": "File" })
    );
    assert_eq!(
        created["spec"]["initContainers"][0]["terminationMessagePolicy"],
        "File"
    );
}

fn selectors_and_conditions_choose_the_requests(setup: &Setup) {
    let (api, server) = (
        &setup.api,
        WebhookServer::on_loopback(|call| call.deny("selected")),
    );
    let fields = json!({
        "objectSelector": { "matchLabels": { "guard": "on" } },
        "matchConditions": [{ "name": "not-exempt", "expression": "!object.metadata.name.startsWith('exempt')" }],
    });
    setup.install(
        VALIDATING,
        &[setup.webhook("pick", server.url_config("/"), &["configmaps"], fields)],
    );
    let labelled = |name: &str| json!({ "metadata": { "name": name, "labels": { "guard": "on" } } });
    api.post(&setup.core("configmaps"), &labelled("a"))
        .fails(403, "selected");
    api.post(&setup.core("configmaps"), &labelled("exempt")).ok();
    api.post(&setup.core("configmaps"), &config_map("plain", json!({})))
        .ok();
    api.post(&setup.core("secrets"), &labelled("a")).ok();
    api.post("/api/v1/namespaces/default/configmaps", &labelled("a"))
        .ok();
    assert_eq!(server.calls().len(), 1);
    // A deletion has no `object`, so the condition fails, and the failure policy applies.
    api.delete(&setup.core("configmaps/exempt"))
        .fails(403, "pick.example.com");
}

fn custom_resources_are_converted_and_pruned(setup: &Setup) {
    let api = &setup.api;
    let spec = json!({ "type": "object", "required": ["size"], "properties": {
        "size": { "type": "integer" }, "lid": { "type": "object", "properties": { "color": { "type": "string", "default": "red" } } },
    } });
    let version = |name: &str| {
        json!({
            "name": name, "served": true, "storage": name == "v1",
            "subresources": { "status": {}, "scale": { "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size" } },
            "schema": { "openAPIV3Schema": { "type": "object", "properties": {
                "spec": spec, "status": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
            } } },
        })
    };
    let definition = json!({ "metadata": { "name": "jars.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "plural": "jars", "kind": "Jar" }, "versions": [version("v1"), version("v2")],
    } });
    api.post(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &definition,
    )
    .ok();
    let server = WebhookServer::on_loopback(|call| match call.request()["subResource"].as_str() {
        Some("status") => call.patch(&add("/status/seen", json!(true))),
        Some(_) => call.patch(&add("/spec/replicas", json!(5))),
        None => call.patch(&add("/spec", json!({ "size": 3, "lid": {}, "unknown": 1 }))),
    });
    let rules = json!([{ "operations": ["CREATE", "UPDATE"], "apiGroups": ["example.com"], "apiVersions": ["v1"], "resources": ["jars/*"] }]);
    setup.install(
        MUTATING,
        &[setup.webhook("fill", server.url_config("/"), &[], json!({ "rules": rules }))],
    );

    let jars = format!("/apis/example.com/v2/namespaces/{}/jars", setup.namespace);
    let jar =
        json!({ "apiVersion": "example.com/v2", "kind": "Jar", "metadata": { "name": "a" }, "spec": {} });
    let created = api.post(&jars, &jar).ok();
    assert_eq!(created["spec"], json!({ "size": 3, "lid": { "color": "red" } }));
    let request = server.take_calls()[0].request().clone();
    assert_eq!(request["object"]["apiVersion"], "example.com/v1");
    assert_eq!(
        (&request["kind"]["version"], &request["requestKind"]["version"]),
        (&json!("v1"), &json!("v2"))
    );

    let written = api
        .patch(
            &format!("{jars}/a/status"),
            PatchType::Merge,
            &json!({ "status": { "size": 1 } }),
        )
        .ok();
    assert_eq!(written["status"], json!({ "size": 1, "seen": true }));
    let scale = api
        .patch(
            &format!("{jars}/a/scale"),
            PatchType::Merge,
            &json!({ "spec": { "replicas": 9 } }),
        )
        .ok();
    assert_eq!(scale["spec"]["replicas"], 5);
    assert_eq!(server.take_calls()[1].request()["object"]["kind"], "Scale");
}

fn mutation_grants_nothing(setup: &Setup) {
    let api = &setup.api;
    let server = WebhookServer::on_loopback(|call| match call.request()["kind"]["kind"].as_str() {
        Some("Pod") => call.patch(&add("/spec/hostPID", json!(true))),
        Some("RoleBinding") => call.patch(&add("/roleRef/name", json!("cluster-admin"))),
        _ => call.patch(&add("/metadata/namespace", json!("kube-system"))),
    });
    let binding = |name: &str, role: &str| {
        json!({
            "metadata": { "name": name }, "subjects": [{ "kind": "User", "name": "ann" }],
            "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role },
        })
    };
    let bindings = format!(
        "/apis/rbac.authorization.k8s.io/v1/namespaces/{}/rolebindings",
        setup.namespace
    );
    api.post(&bindings, &binding("owner", "admin")).ok();
    let label = json!({ "metadata": { "labels": { "pod-security.kubernetes.io/enforce": "baseline" } } });
    api.patch(
        &format!("/api/v1/namespaces/{}", setup.namespace),
        PatchType::Merge,
        &label,
    )
    .ok();
    let resources = ["pods", "rolebindings", "secrets"];
    setup.install(
        MUTATING,
        &[setup.webhook("raise", server.url_config("/"), &resources, json!({}))],
    );

    api.post(&setup.core("pods"), &pod("web"))
        .fails(403, "violates PodSecurity");
    api.impersonate("ann")
        .post(&bindings, &binding("more", "view"))
        .fails(403, "");
    assert_eq!(
        server.calls().len(),
        2,
        "the binding was valid until it was mutated"
    );
    let secret = json!({ "metadata": { "name": "moved" } });
    api.post(&setup.core("secrets"), &secret)
        .fails(500, "metadata.namespace cannot be changed");
}

fn denied_apply_writes_nothing(setup: &Setup) {
    let server = WebhookServer::on_loopback(|call| match call.request()["name"].as_str() {
        Some("bad") => call.deny("not this one"),
        _ => call.respond(json!({ "allowed": true, "warnings": ["noted"] })),
    });
    setup.install(
        VALIDATING,
        &[setup.webhook("all", server.url_config("/"), &["configmaps"], json!({}))],
    );
    // The webhook selects the namespace by a label that the same request sets.
    let manifests = |last: &str| {
        let text = format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: atomic-new, labels: {{check: atomic}}}}}}\n---\n\
             {{apiVersion: v1, kind: ConfigMap, metadata: {{name: good, namespace: atomic-new}}}}\n---\n\
             {{apiVersion: v1, kind: ConfigMap, metadata: {{name: {last}, namespace: atomic-new}}}}\n"
        );
        let file = setup.cluster.write_file("atomic.yaml", &text);
        setup
            .cluster
            .ctl(&["apply", "-f", file.to_str().expect("a UTF-8 path")])
    };
    let denied = manifests("bad");
    assert!(
        denied.code == 1 && denied.stderr.contains("atomic.yaml:5"),
        "{}",
        denied.stderr
    );
    assert!(denied.stderr.contains("not this one"), "{}", denied.stderr);
    setup
        .api
        .get("/api/v1/namespaces/atomic-new")
        .fails(404, "not found");
    let applied = manifests("fine");
    assert!(
        applied.code == 0 && applied.stderr.contains("noted"),
        "{}",
        applied.stderr
    );
}
