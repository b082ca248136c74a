//! Read-only commands.

use serde_json::Value;
use tests::cluster::text;
use tests::{Release, Tools, wait_for};

use super::{MINUTE, Row};

pub(crate) const ROWS: &[Row] = &[
    ("version", version),
    ("api-resources", resources),
    ("get", tables),
    ("get -o", forms),
    ("get -w", watches),
    ("get all", all),
    ("describe", describe),
    ("auth", auth),
    ("explain", explain),
];

fn words(table: &str) -> Vec<Vec<&str>> {
    table
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect()
}

fn version(tools: &Tools) {
    let said: Value = serde_json::from_str(&tools.kubectl("version -o json")).expect("JSON");
    let minor = format!("v1.{}.", tools.release as u8);
    assert!(
        text(&said, "/clientVersion/gitVersion").starts_with(&minor),
        "{said}"
    );
    assert!(
        text(&said, "/serverVersion/gitVersion").contains("+bulkhead"),
        "{said}"
    );
}

fn resources(tools: &Tools) {
    let table = tools.kubectl("api-resources");
    let wanted = vec!["deployments", "deploy", "apps/v1", "true", "Deployment"];
    assert!(words(&table).contains(&wanted), "{table}");
    // Every kind that discovery marks as listable must be listable as a Table.
    let listed = tools.kubectl("api-resources --verbs=list -o name");
    let listed: Vec<&str> = listed.lines().collect();
    tools.says(&format!("get -A {}", listed.join(",")), "pod/echo");
    tools.refuses("get gadgets", "doesn't have a resource type");
}

fn tables(tools: &Tools) {
    let table = tools.kubectl("get pods");
    let rows = words(&table);
    assert_eq!(rows[0], ["NAME", "READY", "STATUS", "RESTARTS", "AGE"]);
    assert_eq!(rows[1][..4], ["echo", "1/1", "Running", "0"]);
    let wide = tools.kubectl("get pods -A -o wide -l app=echo -L app --no-headers");
    let row = &words(&wide)[0];
    assert_eq!(
        (row[0], row[7], row[row.len() - 1]),
        ("default", "node-1", "echo")
    );
    // Use a page size of one, and sort by a field that is not a column.
    let sorted =
        tools.kubectl("get pods --chunk-size=1 --sort-by=.spec.containers[0].command[2] --no-headers");
    let names: Vec<&str> = words(&sorted).iter().map(|row| &row[0][..3]).collect();
    assert_eq!(names, ["web", "ech"]);
}

fn forms(tools: &Tools) {
    assert_eq!(tools.get("pod echo")["status"]["phase"], "Running");
    tools.says("get deployment web -o yaml", "\n  replicas: 1\n");
    let named = tools.kubectl("get pods --field-selector=metadata.name=echo,spec.nodeName=node-1 -o name");
    assert_eq!(named, "pod/echo\n");
    assert_eq!(
        tools.kubectl(
            "get nodes --field-selector=spec.unschedulable=false -o jsonpath={.items[*].metadata.name}"
        ),
        "node-1"
    );
    tools.refuses(
        "get deployment none",
        r#"(NotFound): deployments.apps "none" not found"#,
    );
}

fn watches(tools: &Tools) {
    tools.kubectl("create configmap watched");
    let all = tools.follow("get configmaps -w --output-watch-events");
    let one = tools.follow("get configmap watched -w -L seen");
    assert!(all.until("watched").starts_with("ADDED"));
    one.until("watched");
    tools.kubectl("label configmap watched seen=indeed");
    assert!(all.until("watched").starts_with("MODIFIED"));
    one.until("indeed");
    tools.kubectl("delete configmap watched");
    assert!(all.until("watched").starts_with("DELETED"));
}

fn all(tools: &Tools) {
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

fn describe(tools: &Tools) {
    for (what, parts) in [
        ("pod echo", &["Running", "tcp-socket :7000", "Started"][..]),
        ("deployment web", &["1 available", "NewReplicaSet:   web-"]),
        ("node node-1", &["Non-terminated Pods", " echo ", "Ready"]),
        ("service web", &[":8080"]),
    ] {
        let said = tools.kubectl(&format!("describe {what}"));
        assert!(parts.iter().all(|part| said.contains(part)), "{parts:?}\n{said}");
    }
    match tools.release {
        Release::Old => tools.says("get events --field-selector=involvedObject.name=echo", "Started"),
        _ => tools.says("events --for pod/echo", "Started"),
    }
}

fn auth(tools: &Tools) {
    tools.says("auth can-i --list", "*.*");
    tools.kubectl("create serviceaccount robot");
    tools.kubectl("create role reader --verb=get,list --resource=pods");
    tools.kubectl("create rolebinding robot --role=reader --serviceaccount=default:robot");
    let robot = "--as=system:serviceaccount:default:robot";
    tools.says(&format!("auth can-i list pods {robot}"), "yes");
    let no = tools.run(&format!("auth can-i delete pods {robot}"));
    assert!(no.code == 1 && no.stdout.starts_with("no"), "{no:?}");
    tools.refuses("get pods --as=ann", "Forbidden");

    tools.kubectl("create clusterrolebinding asks --clusterrole=system:auth-delegator --user=vault");
    tools.says(
        "auth can-i create tokenreviews.authentication.k8s.io --as=vault",
        "yes",
    );

    let token = tools.kubectl("create token robot");
    tools.kubectl(&format!("config set-credentials robot --token={token}"));
    tools.says("--user=robot get pods", "echo");
    tools.refuses("--user=robot get secrets", "Forbidden");
    tools.refuses(&format!("get pods --token={token}"), "You must be logged in");
    if tools.release > Release::Old {
        tools.says("--user=robot auth whoami", "system:serviceaccount:default:robot");
    }
}

fn explain(tools: &Tools) {
    tools.says(
        "explain deployment.spec.template.spec.containers",
        "imagePullPolicy",
    );
    tools.says("explain pod.spec --recursive", "secretKeyRef");
}

pub(crate) fn top(tools: &Tools) {
    for (what, name) in [("nodes", "node-1"), ("pod echo", "echo")] {
        let table = wait_for("the node's metrics", MINUTE, || {
            let top = tools.run(&format!("top {what}"));
            (top.code == 0).then_some(top.stdout)
        });
        let row = &words(&table)[1];
        assert!(row[0] == name && row[1].ends_with('m'), "{table}");
    }
}
