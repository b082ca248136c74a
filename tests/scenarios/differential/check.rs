//! `ctl check --from-kubeconfig` against kube-apiserver.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tests::kubernetes::Kubernetes;
use tests::rest::KubeClient;
use tests::{Cluster, Output, can_run, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);
/// More ConfigMaps than fit on one page.
const CONFIG_MAPS: usize = 130;
/// The value of the Secret, and the same in base64.
const SECRET: [&str; 2] = ["hunter2hunter2", "aHVudGVyMmh1bnRlcjI"];
const AUDIT_POLICY: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n";

/// The paths and the objects to create.
const OBJECTS: &str = r#"
- - /api/v1/namespaces/shop/secrets
  - metadata: {name: password, annotations: {kubectl.kubernetes.io/last-applied-configuration: hunter2hunter2}}
    stringData: {password: hunter2hunter2}
- [/api/v1/namespaces/shop/services, {metadata: {name: web}, spec: {type: NodePort, selector: {a: b}, ports: [{port: 80}]}}]
- [/api/v1/namespaces/shop/pods, {metadata: {name: bare}, spec: {nodeName: old, containers: [{name: c, image: i}]}}]
- - /api/v1/namespaces/shop/pods
  - metadata: {name: iscsi}
    spec:
      containers: [{name: c, image: i}]
      volumes: [{name: v, iscsi: {targetPortal: "192.0.2.1", iqn: "iqn.2001-04.com.example:disk", lun: 0}}]
- - /apis/batch/v1/namespaces/shop/jobs
  - metadata: {name: script}
    spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i, command: [kubectl, version]}]}}}
- - /apis/apps/v1/namespaces/shop/deployments
  - metadata: {name: app}
    spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}
- - /apis/apiextensions.k8s.io/v1/customresourcedefinitions
  - metadata: {name: widgets.example.com}
    spec:
      group: example.com
      scope: Namespaced
      names: {plural: widgets, kind: Widget}
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
- - /apis/rbac.authorization.k8s.io/v1/clusterroles
  - {metadata: {name: reader}, rules: [{apiGroups: [""], resources: [configmaps], verbs: [list]}]}
- - /apis/rbac.authorization.k8s.io/v1/clusterrolebindings
  - {metadata: {name: readers}, roleRef: {kind: ClusterRole, name: reader}, subjects: [{kind: User, name: reader}]}
"#;

fn create_objects(client: &KubeClient) {
    client
        .post("/api/v1/namespaces", &json!({"metadata": {"name": "shop"}}))
        .ok();
    wait_for("the default ServiceAccount", TIMEOUT, || {
        (client.get("/api/v1/namespaces/shop/serviceaccounts/default").code == 200).then_some(())
    });
    let objects: Vec<(String, Value)> = serde_saphyr::from_str(OBJECTS).expect("YAML");
    for (path, object) in objects {
        client.post(&path, &object).ok();
    }
    for number in 0..CONFIG_MAPS {
        let map = json!({"metadata": {"name": format!("map-{number}")}});
        client.post("/api/v1/namespaces/shop/configmaps", &map).ok();
    }
    let widgets = "/apis/example.com/v1/namespaces/shop/widgets";
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "widget"}});
    wait_for("the CRD in discovery", TIMEOUT, || {
        let is_listed = client.get("/apis").text().contains("example.com/v1");
        (is_listed && client.post(widgets, &widget).code == 201).then_some(())
    });
}

/// Runs the check with the administrator's kubeconfig, or with another user in it.
fn check(cluster: &Cluster, kubernetes: &Kubernetes, user: Option<Value>) -> Output {
    let mut config: Value =
        serde_json::from_slice(&fs::read(kubernetes.kubeconfig()).expect("a file")).expect("JSON");
    if let Some(user) = user {
        config["users"][0]["user"] = user;
    }
    let path = kubernetes.kubeconfig().with_extension("json");
    fs::write(&path, config.to_string()).expect("a file");
    cluster.ctl(&[
        "check",
        "-o=json",
        "--from-kubeconfig",
        path.to_str().expect("a UTF-8 path"),
    ])
}

fn verdicts(output: &Output) -> BTreeMap<String, String> {
    let report: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
    let field = |object: &Value, key: &str| object[key].as_str().expect(key).to_owned();
    let objects = report["objects"].as_array().expect("a list").iter();
    objects
        .map(|it| (field(it, "name"), field(it, "verdict")))
        .collect()
}

#[test]
fn check_reads_a_kubernetes_cluster_with_get_requests_only() {
    let test = "check_reads_a_kubernetes_cluster_with_get_requests_only";
    if !can_run(test, &["ip", "nft"]) || !Kubernetes::ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let flag =
        |name: &str, content: &str| format!("--{name}={}", cluster.write_file(name, content).display());
    let flags = [
        flag("token-auth-file", "reader-token,reader,1\n"),
        flag("audit-policy-file", AUDIT_POLICY),
        flag("audit-log-path", ""),
    ];
    let mut kubernetes = Kubernetes::up(&cluster, &flags.each_ref().map(String::as_str));
    kubernetes.start_controllers();
    create_objects(&kubernetes.client());
    kubernetes
        .client()
        .wait_until("/apis/apps/v1/namespaces/shop/deployments/app", |it| {
            it["status"]["replicas"] == 1
        });

    let full = check(&cluster, &kubernetes, None);
    let mut found = verdicts(&full);
    let maps = (0..CONFIG_MAPS).filter_map(|number| found.remove(&format!("map-{number}")));
    assert_eq!(maps.count(), CONFIG_MAPS);
    for name in [
        "shop",
        "password",
        "web",
        "bare",
        "app",
        "widgets.example.com",
        "widget",
    ] {
        assert_eq!(
            found.remove(name).as_deref(),
            Some("accepted"),
            "{name}: {}",
            full.stdout
        );
    }
    assert!(!found.keys().any(|name| name.starts_with("app-")), "{found:?}");
    found.retain(|_, verdict| verdict != "accepted");
    let expected = json!({"iscsi": "refused", "script": "affected"});
    assert_eq!((full.code, json!(found)), (1, expected), "{}", full.stdout);
    assert!(
        !SECRET
            .iter()
            .any(|it| full.stdout.contains(it) || full.stderr.contains(it))
    );

    let script = r#"case $KUBERNETES_EXEC_INFO in *ExecCredential*) echo "{\"status\": {\"token\": \"$TOKEN\"}}";; esac"#;
    let plugin = json!({
        "apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "args": ["-c", script],
        "env": [{"name": "TOKEN", "value": "reader-token"}],
    });
    for user in [json!({"token": "reader-token"}), json!({"exec": plugin})] {
        let partial = check(&cluster, &kubernetes, Some(user));
        assert_eq!(
            (partial.code, verdicts(&partial).len()),
            (5, CONFIG_MAPS),
            "{}",
            partial.stdout
        );
        assert!(
            partial.stdout.contains("\"subject\": \"deployments.apps\""),
            "{}",
            partial.stdout
        );
    }
    let stranger = check(&cluster, &kubernetes, Some(json!({"token": "wrong"})));
    assert_eq!(stranger.code, 1);
    assert!(
        stranger.stderr.contains("does not accept the credentials"),
        "{}",
        stranger.stderr
    );

    let audit = fs::read_to_string(cluster.directory().join("audit-log-path")).expect("the audit log");
    let events = audit.lines().filter(|line| line.contains("bulkhead-check/"));
    let events = events.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let verbs: BTreeSet<String> = events.map(|event| event["verb"].to_string()).collect();
    assert_eq!(Vec::from_iter(verbs), ["\"get\"", "\"list\""]);
}
