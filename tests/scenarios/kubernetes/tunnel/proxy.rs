//! The `proxy` subresources of pods and Services.

use std::time::Duration;

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::rest::KubeClient;
use tests::{Access, Cluster, wait_for};

use super::server::{PodServer, RawClient, Received, response, tls_config};
use super::{CORE, Check, create_service, start_pod, user_with_rule};

pub(super) const CHECKS: &[Check] = &[
    ("requests_and_responses_pass", requests_and_responses_pass),
    (
        "permissions_apply_and_credentials_stay",
        permissions_apply_and_credentials_stay,
    ),
    ("services_fail_over_between_pods", services_fail_over_between_pods),
    (
        "only_the_addresses_of_pods_are_dialled",
        only_the_addresses_of_pods_are_dialled,
    ),
    (
        "user_at_the_limit_does_not_delay_others",
        user_at_the_limit_does_not_delay_others,
    ),
];

const ANY: &str = "0.0.0.0:8080";
const MINUTE: Duration = Duration::from_secs(60);

fn respond(request: &Received) -> Vec<u8> {
    match request.line.split_once(' ') {
        Some(("HEAD", _)) => response(200, "", ""),
        Some((_, "/page")) => response(200, "content-type: text/html\r\n", r#"<a href="/next">next</a>"#),
        Some((_, "/old")) => response(
            302,
            "location: /new?a=b\r\naccess-control-allow-origin: *\r\n",
            "",
        ),
        Some((_, "/socket")) => b"HTTP/1.1 101 -\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n".to_vec(),
        Some((_, "/events")) => b"HTTP/1.1 200 -\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{}\n\r\n".to_vec(),
        Some((_, "/echo")) => response(201, "", &String::from_utf8_lossy(&request.body)),
        _ => response(200, "", &request.line),
    }
}

fn requests_and_responses_pass(cluster: &Cluster, api: &KubeClient) {
    let pod = start_pod(cluster, api, "web", "web");
    create_service(api, "web");
    let server = PodServer::start(cluster, &pod, ANY, None, respond);
    let _secure = PodServer::start(
        cluster,
        &pod,
        "0.0.0.0:8443",
        Some(tls_config("any", None).0),
        respond,
    );
    let root = format!("{CORE}/pods/web/proxy");
    for member in 0..3 {
        let api = KubeClient::new(Access::for_admin(cluster), member);
        for target in [
            "pods/web",
            "pods/web:web",
            "pods/https:web:8443",
            "services/web:main",
            "services/http:web:443",
        ] {
            let reply = api.get(&format!("{CORE}/{target}/proxy/a%2Fb/?c=%20"));
            assert_eq!(reply.text(), "GET /a%2Fb/?c=%20", "{target} at member {member}");
        }
    }
    let before = server.connections();
    for _ in 0..5 {
        for method in ["DELETE", "OPTIONS", "PATCH", "POST", "PUT"] {
            assert_eq!(
                api.send(method, &format!("{root}?m"), &[], "").text(),
                format!("{method} /?m")
            );
        }
    }
    assert!(
        server.connections() - before < 10,
        "25 requests reuse connections"
    );
    assert_eq!(api.send("HEAD", &format!("{root}/"), &[], "").code, 200);
    let moved = api.get(&format!("{root}?m"));
    assert_eq!(
        (moved.code, &moved.headers["location"]),
        (301, &format!("{root}/?m").parse().expect("a header"))
    );

    assert_eq!(
        api.get(&format!("{root}/page")).text(),
        format!(r#"<a href="{root}/next">next</a>"#)
    );
    let redirect = api.get(&format!("{root}/old"));
    assert_eq!(redirect.headers["location"], format!("{root}/new?a=b"));
    assert!(!redirect.headers.contains_key("access-control-allow-origin"));
    let large = "0123456789".repeat(200_000);
    let echoed = api.send("POST", &format!("{root}/echo"), &[], large.clone());
    assert!(echoed.code == 201 && echoed.text() == large);
    // The server never finishes this response.
    assert_eq!(api.watch(&format!("{root}/events")).next_event(), Some(json!({})));

    let (mut socket, head) = RawClient::get(
        cluster,
        &format!("{root}/socket"),
        "connection: upgrade\r\nupgrade: echo\r\n",
    );
    assert!(
        head[0].contains(" 101 ") && head.contains(&"upgrade: echo".to_owned()),
        "{head:?}"
    );
    for message in [b"ping", b"pong"] {
        socket.write(message);
        assert_eq!(socket.read(message.len()), message);
    }

    api.get(&format!("{CORE}/pods/none/proxy/"))
        .fails(404, r#"pods "none" not found"#);
    api.get(&format!("{CORE}/pods/ftp:web:80/proxy/"))
        .fails(400, "must be NAME");
    api.get(&format!("{CORE}/pods/web:70000/proxy/"))
        .fails(400, "from 1 to 65535");
    api.get(&format!("{CORE}/services/web:80/proxy/"))
        .fails(503, "no service port 80");
    let refused = api.get(&format!("{CORE}/pods/web:81/proxy/"));
    refused.fails(503, "error trying to reach service");
    assert!(!refused.headers.contains_key("retry-after"));
}

fn permissions_apply_and_credentials_stay(cluster: &Cluster, api: &KubeClient) {
    let pod = start_pod(cluster, api, "guarded", "guarded");
    let server = PodServer::start(cluster, &pod, ANY, None, respond);
    let rule = json!({ "apiGroups": [""], "resources": ["pods/proxy"], "verbs": ["get"], "resourceNames": ["guarded:web"] });
    let ann = user_with_rule(api, "ann", &rule);
    let path = format!("{CORE}/pods/guarded:web/proxy/ann");
    assert_eq!(ann.get(&path).text(), "GET /ann");
    ann.send("POST", &path, &[], "").fails(403, "pods/proxy");
    ann.get(&format!("{CORE}/pods/guarded:8080/proxy/"))
        .fails(403, "pods/proxy");
    assert_eq!(api.anonymous().get(&path).code, 401);
    assert_eq!(server.requests().len(), 1);

    api.post(
        &format!("{CORE}/serviceaccounts"),
        &json!({ "metadata": { "name": "robot" } }),
    )
    .ok();
    let binding = json!({
        "metadata": { "name": "robot" }, "subjects": [{ "kind": "ServiceAccount", "name": "robot", "namespace": "default" }],
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit" },
    });
    api.post(&format!("{}/rolebindings", super::RBAC), &binding).ok();
    let token = api
        .post(
            &format!("{CORE}/serviceaccounts/robot/token"),
            &json!({ "spec": {} }),
        )
        .ok();
    let robot = api
        .with_token(&string_at(&token, "/status/token"))
        .with_header("x-remote-user", "admin");
    assert_eq!(
        robot.get(&format!("{CORE}/pods/guarded/proxy/robot")).text(),
        "GET /robot"
    );
    for request in server.requests() {
        let is_credential = |line: &&String| {
            ["authorization", "impersonate", "x-remote"]
                .iter()
                .any(|name| line.starts_with(name))
        };
        assert_eq!(request.headers.iter().find(is_credential), None);
        assert_eq!(request.header("x-forwarded-for").len(), 1);
    }
    let command = cluster.process("controller-1").command;
    let data = command.iter().skip_while(|word| *word != "--data-dir").nth(1);
    let log = format!("{}/audit/audit.log", data.expect("a data directory"));
    wait_for("the audit entry", MINUTE, || {
        let text = std::fs::read_to_string(&log).expect("the audit log");
        text.lines()
            .any(|line| line.contains("\"Proxy\"") && line.contains("robot"))
            .then_some(())
    });
}

fn services_fail_over_between_pods(cluster: &Cluster, api: &KubeClient) {
    create_service(api, "pair");
    let path = format!("{CORE}/services/pair:main/proxy/");
    api.get(&path)
        .fails(503, r#"no endpoints available for service "pair""#);
    let pods = ["pair-1", "pair-2"].map(|name| start_pod(cluster, api, name, "pair"));
    // Each response closes its connection, so the requests take turns at starting with the pod that refuses them.
    let named = |name: &'static str| move |_: &Received| response(200, "connection: close\r\n", name);
    let first = PodServer::start(cluster, &pods[0], ANY, None, named("first"));
    for _ in 0..4 {
        assert_eq!(api.get(&path).text(), "first");
    }
    drop(first);
    let _second = PodServer::start(cluster, &pods[1], ANY, None, |_| response(200, "", "second"));
    assert_eq!(api.get(&path).text(), "second");
    // The pooled connection is not reused once its pod has left the Service.
    let unselect = json!({ "metadata": { "labels": { "app": "other" } } });
    api.patch(
        &format!("{CORE}/pods/pair-2"),
        tests::rest::PatchType::Merge,
        &unselect,
    )
    .ok();
    wait_for("the pod to leave the Service", MINUTE, || {
        (api.get(&path).code == 503).then_some(())
    });
}

fn only_the_addresses_of_pods_are_dialled(cluster: &Cluster, api: &KubeClient) {
    let pod = start_pod(cluster, api, "private", "private");
    let local = PodServer::start(cluster, &pod, "127.0.0.1:9000", None, respond);
    api.get(&format!("{CORE}/pods/private:9000/proxy/"))
        .fails(503, "refused");
    assert_eq!(local.connections(), 0);

    let _server = PodServer::start(cluster, &pod, ANY, None, respond);
    let service = json!({ "metadata": { "name": "manual" }, "spec": { "ports": [{ "port": 80 }] } });
    api.post(&format!("{CORE}/services"), &service).ok();
    let endpoints = |target: Value| {
        let address = json!({ "ip": pod["status"]["podIP"], "targetRef": target });
        json!({ "metadata": { "name": "manual" }, "subsets": [{ "addresses": [address], "ports": [{ "port": 8080 }] }] })
    };
    api.post(&format!("{CORE}/endpoints"), &endpoints(Value::Null))
        .ok();
    let path = format!("{CORE}/services/manual/proxy/");
    api.get(&path).fails(503, "no endpoints available");
    let named = endpoints(json!({ "kind": "Pod", "namespace": "default", "name": "private" }));
    api.put(&format!("{CORE}/endpoints/manual"), &named).ok();
    assert_eq!(api.get(&path).text(), "GET /");

    let alias = json!({ "metadata": { "name": "alias" }, "spec": { "type": "ExternalName", "externalName": "web.default.svc" } });
    api.post(&format!("{CORE}/services"), &alias).ok();
    api.get(&format!("{CORE}/services/alias:80/proxy/"))
        .fails(400, "ExternalName");
}

fn user_at_the_limit_does_not_delay_others(cluster: &Cluster, api: &KubeClient) {
    const USER_REQUESTS_MAX: usize = 64;
    let pod = start_pod(cluster, api, "busy", "busy");
    let server = PodServer::start(cluster, &pod, ANY, None, respond);
    let rule = json!({ "apiGroups": [""], "resources": ["pods/proxy"], "verbs": ["get"] });
    let (bob, root) = (
        user_with_rule(api, "bob", &rule),
        format!("{CORE}/pods/busy/proxy"),
    );
    let mut streams = Vec::from_iter((0..USER_REQUESTS_MAX).map(|_| bob.watch(&format!("{root}/events"))));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| bob.get(&format!("{root}/waiting")).text());
        assert_eq!(api.get(&format!("{root}/other")).text(), "GET /other");
        assert_eq!(server.requests().len(), USER_REQUESTS_MAX + 1);
        // A client that disconnects frees its place, although the server never ends the response.
        streams.pop();
        assert_eq!(waiting.join().expect("no panic"), "GET /waiting");
    });
}
