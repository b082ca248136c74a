//! Read-only commands.

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Release, Tools, wait_for};

use super::{Check, MINUTE};

pub(crate) const CHECKS: &[Check] = &[
    ("version", check_version),
    ("api-resources", check_api_resources),
    ("get", check_tables),
    ("get -o", check_output_formats),
    ("get -w", check_watch),
    ("get all", check_get_all),
    ("describe", check_describe),
    ("auth", check_auth),
    ("explain", check_explain),
];

fn split_table(table: &str) -> Vec<Vec<&str>> {
    table
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect()
}

fn check_version(tools: &Tools) {
    let output: Value = serde_json::from_str(&tools.kubectl("version -o json")).expect("JSON");
    let minor = format!("v1.{}.", tools.release as u8);
    assert!(
        string_at(&output, "/clientVersion/gitVersion").starts_with(&minor),
        "{output}"
    );
    assert!(
        string_at(&output, "/serverVersion/gitVersion").contains("+bulkhead"),
        "{output}"
    );
}

fn check_api_resources(tools: &Tools) {
    let table = tools.kubectl("api-resources");
    let wanted = vec!["deployments", "deploy", "apps/v1", "true", "Deployment"];
    assert!(split_table(&table).contains(&wanted), "{table}");
    // Every kind that discovery marks as listable must be listable as a Table.
    let listed = tools.kubectl("api-resources --verbs=list -o name");
    let listed: Vec<&str> = listed.lines().collect();
    tools.assert_prints(&format!("get -A {}", listed.join(",")), "pod/echo");
    tools.assert_fails("get gadgets", "doesn't have a resource type");
}

fn check_tables(tools: &Tools) {
    let table = tools.kubectl("get pods");
    let rows = split_table(&table);
    assert_eq!(rows[0], ["NAME", "READY", "STATUS", "RESTARTS", "AGE"]);
    assert_eq!(rows[1][..4], ["echo", "1/1", "Running", "0"]);
    let wide = tools.kubectl("get pods -A -o wide -l app=echo -L app --no-headers");
    let row = &split_table(&wide)[0];
    assert_eq!(
        (row[0], row[7], row[row.len() - 1]),
        ("default", "node-1", "echo")
    );
    // Use a page size of one, and sort by a field that is not a column.
    let sorted =
        tools.kubectl("get pods --chunk-size=1 --sort-by=.spec.containers[0].command[2] --no-headers");
    let names: Vec<&str> = split_table(&sorted).iter().map(|row| &row[0][..3]).collect();
    assert_eq!(names, ["web", "ech"]);
}

fn check_output_formats(tools: &Tools) {
    assert_eq!(tools.get("pod echo")["status"]["phase"], "Running");
    tools.assert_prints("get deployment web -o yaml", "\n  replicas: 1\n");
    let named = tools.kubectl("get pods --field-selector=metadata.name=echo,spec.nodeName=node-1 -o name");
    assert_eq!(named, "pod/echo\n");
    assert_eq!(
        tools.kubectl(
            "get nodes --field-selector=spec.unschedulable=false -o jsonpath={.items[*].metadata.name}"
        ),
        "node-1"
    );
    tools.assert_fails(
        "get deployment none",
        r#"(NotFound): deployments.apps "none" not found"#,
    );
}

fn check_watch(tools: &Tools) {
    tools.kubectl("create configmap watched");
    let all = tools.spawn("get configmaps -w --output-watch-events");
    let one = tools.spawn("get configmap watched -w -L seen");
    assert!(all.wait_for_line("watched").starts_with("ADDED"));
    one.wait_for_line("watched");
    tools.kubectl("label configmap watched seen=indeed");
    assert!(all.wait_for_line("watched").starts_with("MODIFIED"));
    one.wait_for_line("indeed");
    tools.kubectl("delete configmap watched");
    assert!(all.wait_for_line("watched").starts_with("DELETED"));
}

fn check_get_all(tools: &Tools) {
    let table = tools.kubectl("get all");
    for name in [
        "pod/echo",
        "service/web",
        "deployment.apps/web",
        "replicaset.apps/web-",
    ] {
        assert!(table.contains(name), "{table}");
    }
}

fn check_describe(tools: &Tools) {
    for (what, parts) in [
        ("pod echo", &["Running", "tcp-socket :7000", "Started"][..]),
        ("deployment web", &["1 available", "NewReplicaSet:   web-"]),
        ("node node-1", &["Non-terminated Pods", " echo ", "Ready"]),
        ("service web", &[":8080"]),
    ] {
        let output = tools.kubectl(&format!("describe {what}"));
        assert!(
            parts.iter().all(|part| output.contains(part)),
            "{parts:?}\n{output}"
        );
    }
    match tools.release {
        Release::Old => {
            tools.assert_prints("get events --field-selector=involvedObject.name=echo", "Started")
        }
        _ => tools.assert_prints("events --for pod/echo", "Started"),
    }
}

fn check_auth(tools: &Tools) {
    tools.assert_prints("auth can-i --list", "*.*");
    tools.kubectl("create serviceaccount robot");
    tools.kubectl("create role reader --verb=get,list --resource=pods");
    tools.kubectl("create rolebinding robot --role=reader --serviceaccount=default:robot");
    let robot = "--as=system:serviceaccount:default:robot";
    tools.assert_prints(&format!("auth can-i list pods {robot}"), "yes");
    let no = tools.run(&format!("auth can-i delete pods {robot}"));
    assert!(no.code == 1 && no.stdout.starts_with("no"), "{no:?}");
    tools.assert_fails("get pods --as=ann", "Forbidden");

    tools.kubectl("create clusterrolebinding asks --clusterrole=system:auth-delegator --user=vault");
    tools.assert_prints(
        "auth can-i create tokenreviews.authentication.k8s.io --as=vault",
        "yes",
    );

    let token = tools.kubectl("create token robot");
    tools.kubectl(&format!("config set-credentials robot --token={token}"));
    tools.assert_prints("--user=robot get pods", "echo");
    tools.assert_fails("--user=robot get secrets", "Forbidden");
    tools.assert_fails(&format!("get pods --token={token}"), "You must be logged in");
    if tools.release > Release::Old {
        tools.assert_prints("--user=robot auth whoami", "system:serviceaccount:default:robot");
    }
}

fn check_explain(tools: &Tools) {
    tools.assert_prints(
        "explain deployment.spec.template.spec.containers",
        "imagePullPolicy",
    );
    tools.assert_prints("explain pod.spec --recursive", "secretKeyRef");
}

pub(crate) fn check_top(tools: &Tools) {
    for (what, name) in [("nodes", "node-1"), ("pod echo", "echo")] {
        let table = wait_for("the node's metrics", MINUTE, || {
            let top = tools.run(&format!("top {what}"));
            (top.code == 0).then_some(top.stdout)
        });
        let row = &split_table(&table)[1];
        assert!(row[0] == name && row[1].ends_with('m'), "{table}");
    }
}
