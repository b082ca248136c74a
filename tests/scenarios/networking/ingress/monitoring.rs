//! The manual's rewrites and canary, observed through the access log and the request metrics.

use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{RouteMetricsRequest, RouteSeries};
use serde_json::Value;
use tests::rest::KubeClient;
use tests::{Access, Cluster, can_run, leaks, wait_for};

use super::{HOST, MINUTE, NODE, curl, proxy_pids};

const SECOND_NODE: &str = "10.89.0.12";
/// The Host header for the Ingress `shop`. `HOST` itself matches only rules without a host.
const SHOP: [&str; 2] = ["-H", "Host: shop.example.com"];

/// The main Ingress of the manual's canary, and a rewrite with a general regular expression.
const INGRESSES: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  tls: [{hosts: [shop.example.com], secretName: shop-tls}]
  rules:
    - host: shop.example.com
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: front, port: {name: http}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: versions
  annotations: {nginx.ingress.kubernetes.io/rewrite-target: '/$2?version=$1'}
spec:
  rules:
    - http: {paths: [{path: '/v([0-9]+)/(.*)', pathType: ImplementationSpecific, backend: {service: {name: front, port: {number: 80}}}}]}
";

/// A pod that serves only `/cart`, behind the Services of the manual.
const BACKEND: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: web
      image: 'hello:1'
      command: [sh, -c, 'mkdir /tmp/www && echo cart > /tmp/www/cart && exec httpd -f -p 8080 -h /tmp/www']
      volumeMounts: [{name: tmp, mountPath: /tmp}]
  volumes: [{name: tmp, emptyDir: {}}]
---
{apiVersion: v1, kind: Service, metadata: {name: front}, spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: front-next}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
"#;

#[test]
fn requests_are_counted_on_all_nodes_and_logged_on_demand() {
    if !can_run(
        "requests_are_counted_on_all_nodes_and_logged_on_demand",
        &["ip", "nft", "curl"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let page = manual("guides/ingress");
    let examples = page
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    let examples = examples.filter(|example| example.contains("kind: Ingress\n"));
    cluster.apply(&Vec::from_iter(examples.chain([INGRESSES, BACKEND])).join("---\n"));
    // The Ingress `shop` has a `tls` section, and these requests use plain HTTP.
    let plain_http = "nginx.ingress.kubernetes.io/ssl-redirect=false";
    cluster.ctl_ok(&["annotate", "ingress/shop", plain_http]);
    for (node, path) in [(NODE, "/shop/cart"), (SECOND_NODE, "/V2/cart")] {
        wait_for("the rewritten path to be served", MINUTE, || {
            (curl(node, "http", path, &[]).1 == "cart\n 200").then_some(())
        });
    }
    metrics_add_up_all_nodes(&cluster);
    assert!(!log_path(&cluster).exists(), "the log is off by default");
    access_log_has_the_requests_of_its_node(&cluster);
    counters_survive_a_restart_of_the_proxy(&cluster);
    last_request_is_logged_when_the_proxy_stops(&cluster);
}

fn manual(page: &str) -> String {
    let path = tests::machine::root().join(format!("docs/{page}.md"));
    std::fs::read_to_string(path).expect("the manual")
}

fn log_path(cluster: &Cluster) -> PathBuf {
    format!(
        "{}/node-1/ingress/access.log",
        leaks::directories(&cluster.name)[2]
    )
    .into()
}

/// Requests a path of the Ingress `shop`, from its canary if `canary` is `always`.
fn request_shop(node: &str, path: &str, canary: &str) -> String {
    let header = format!("X-Canary: {canary}");
    curl(node, "http", path, &[SHOP[0], SHOP[1], "-H", &header]).1
}

fn route_metrics(cluster: &Cluster, name: &str) -> Vec<RouteSeries> {
    let request = RouteMetricsRequest {
        kind: "Ingress".to_owned(),
        namespace: "default".to_owned(),
        name: name.to_owned(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let response = runtime.expect("a runtime").block_on(async {
        let channel = Access::for_admin(cluster).channel(0).expect("a channel");
        ApiClient::new(channel).route_metrics(request).await
    });
    response.expect("the metrics").into_inner().series
}

/// Returns the numbers of 2xx and 4xx responses.
fn statuses(series: &RouteSeries) -> [u64; 2] {
    [1, 3].map(|class| series.samples.iter().map(|sample| sample.statuses[class]).sum())
}

fn metrics_add_up_all_nodes(cluster: &Cluster) {
    for node in [NODE, SECOND_NODE] {
        assert_eq!(request_shop(node, "/cart", "never"), "cart\n 200");
        assert_eq!(request_shop(node, "/cart", "always"), "cart\n 200");
    }
    assert!(request_shop(SECOND_NODE, "/missing", "never").ends_with(" 404"));
    wait_for("the requests in the overview", MINUTE, || {
        let all = route_metrics(cluster, "");
        let rows = all.iter().filter(|series| series.name.starts_with("shop"));
        let rows = Vec::from_iter(rows.map(|series| (&*series.name, statuses(series))));
        (rows == [("shop", [2, 1]), ("shop-canary", [2, 0])]).then_some(())
    });
    let history = route_metrics(cluster, "shop");
    let rows = Vec::from_iter(history.iter().map(|series| (&*series.service, statuses(series))));
    assert_eq!(rows, [("", [2, 1]), ("default/front", [2, 1])]);
    let sample = &history[0].samples[0];
    assert!(sample.p50_micros > 0 && sample.response_bytes >= 5, "{sample:?}");
}

fn access_log_has_the_requests_of_its_node(cluster: &Cluster) {
    let guide = manual("guides/ingress");
    let mut commands = guide.lines().filter_map(|line| line.strip_prefix("ctl "));
    let command = commands.find(|line| line.contains("access-log"));
    cluster.ctl_ok(&Vec::from_iter(command.expect("the manual's command").split(' ')));
    let agent = "a \"quoted\" \\ é";
    let line = wait_for("a line in the access log", MINUTE, || {
        curl(NODE, "http", "/shop/cart?token=secret", &["-A", agent]);
        let log = std::fs::read_to_string(log_path(cluster)).ok()?;
        Some(log.split_once('\n')?.0.to_owned())
    });
    assert!(line.is_ascii() && !line.contains("secret"), "{line}");
    let line: Value = serde_json::from_str(&line).expect("JSON");
    let values = ["client", "host", "path", "name", "user_agent"].map(|name| line[name].as_str());
    assert_eq!(
        values,
        ["10.89.0.1", HOST, "/shop/cart", "strip-prefix", agent].map(Some)
    );
    assert_eq!(
        (&line["status"], &line["response_bytes"]),
        (&200.into(), &5.into())
    );
    let page = manual("reference/ingress");
    let example = page
        .lines()
        .find(|line| line.starts_with('{'))
        .expect("the manual's line");
    let example: Value = serde_json::from_str(example).expect("JSON");
    let names = |line: &Value| Vec::from_iter(line.as_object().expect("an object").keys().cloned());
    assert_eq!(names(&line), names(&example));
}

fn counters_survive_a_restart_of_the_proxy(cluster: &Cluster) {
    let old = proxy_pids(cluster);
    kill(Pid::from_raw(old[0]), Signal::SIGKILL).expect("the proxy of this test's cluster");
    wait_for("a new proxy", MINUTE, || {
        let is_replaced = proxy_pids(cluster).iter().any(|pid| !old.contains(pid));
        (is_replaced && request_shop(NODE, "/cart", "always") == "cart\n 200").then_some(())
    });
    let labels = r#"kind="Ingress",namespace="default",name="shop-canary",service="default/front-next""#;
    let wanted = format!("\nbulkhead_ingress_requests_total{{{labels},status=\"2xx\"}} 2\n");
    let api = KubeClient::admin(cluster);
    let metrics = wait_for(
        "the requests of both proxies in the node's metrics",
        MINUTE,
        || Some(api.get("/api/v1/nodes/node-1/proxy/metrics").text()).filter(|text| text.contains(&wanted)),
    );
    let page = manual("reference/ingress");
    for name in page
        .split('`')
        .filter(|word| word.starts_with("bulkhead_ingress_"))
    {
        assert!(
            metrics.contains(&format!("# TYPE {name} ")),
            "{name} is not in {metrics}"
        );
    }
}

fn last_request_is_logged_when_the_proxy_stops(cluster: &Cluster) {
    assert!(request_shop(NODE, "/last", "never").ends_with(" 404"));
    // The proxy stops only when no Ingress is left.
    cluster.ctl_ok(&[
        "delete",
        "ingress",
        "admin",
        "shop",
        "shop-canary",
        "strip-prefix",
        "versions",
    ]);
    wait_for("the last request in the access log", MINUTE, || {
        let log = std::fs::read_to_string(log_path(cluster)).expect("the log");
        log.contains(r#""path":"/last""#).then_some(())
    });
}
