//! A real browser logs in through a TLS Ingress.

use std::path::Path;
use std::process::Command;

use tests::cluster::{run, string_at};
use tests::{Cluster, can_run, wait_for};

use super::{HOST, MINUTE, NODE, SITE, apply_certificate, curl};

const OTHER_NODE: &str = "10.89.0.12";

/// Replaces the pod of `SITE`. The server is BusyBox's httpd, which reads one `Cookie` line, as most HTTP/1.1 servers do.
const APPLICATION: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: site}
data:
  index.html: |
    <body><script>
    function call(method, path, body) {
      const request = new XMLHttpRequest();
      request.open(method, path, false);
      request.send(body);
      return request.status + ' ' + request.responseText.trim();
    }
    const protocol = performance.getEntriesByType('navigation')[0].nextHopProtocol;
    document.body.textContent = [protocol, call('GET', '/cgi-bin/account'), call('POST', '/cgi-bin/login', 'ada')].join(' | ');
    </script></body>
  login: |
    #!/bin/sh
    printf 'Status: 303 See Other\r\nLocation: /cgi-bin/account\r\n'
    for cookie in theme=dark "session=$(head -c "$CONTENT_LENGTH")" csrf=token; do
      printf 'Set-Cookie: %s; Path=/; Secure; HttpOnly\r\n' "$cookie"
    done
    printf '\r\n'
  account: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\nCache-Control: no-store\r\n\r\n'
    echo "cookies:" $(echo "$HTTP_COOKIE" | tr ';' '\n' | tr -d ' ' | sort)
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 1
  volumes: [{name: site, configMap: {name: site}}]
  containers:
    - name: web
      image: hello:1
      command: [sh, -c, 'cd /www && mkdir cgi-bin && cp /site/index.html . && cp /site/login /site/account cgi-bin && chmod +x cgi-bin/* && exec httpd -f -p 8080']
      volumeMounts: [{name: site, mountPath: /site}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow-ingress}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
    - from: [{namespaceSelector: {matchLabels: {bulkhead.io/ingress-controller: "true"}}}]
      ports: [{port: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: stranger}
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 1
  containers: [{name: idle, image: 'hello:1', command: [sleep, '600']}]
"#;

/// Loads the site through one node with a new profile, and returns the document after its script has run.
pub(super) fn browse(cluster: &Cluster, node: &str, certificate: &Path) -> String {
    let pin = "openssl x509 -pubkey -noout -in \"$0\" | openssl pkey -pubin -outform der | openssl dgst -sha256 -binary | openssl base64";
    let pin = run(Command::new("sh").args(["-c", pin]).arg(certificate)).stdout;
    let profile = cluster.directory().join(node);
    let output = run(Command::new("timeout")
        .args([
            "--kill-after",
            "5",
            "120",
            "chromium",
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
        ])
        .args([
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-proxy-server",
        ])
        // Chromium does not start as root with its sandbox.
        .args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"))
        .arg(format!("--user-data-dir={}", profile.display()))
        .arg(format!(
            "--host-resolver-rules=MAP {HOST} {node}, MAP * ~NOTFOUND"
        ))
        .arg(format!("--ignore-certificate-errors-spki-list={}", pin.trim()))
        // The first request has no TLS, so the browser also follows the proxy's redirect.
        .args(["--dump-dom", &format!("http://{HOST}/")])
        .env("HOME", &profile));
    assert_eq!(output.code, 0, "chromium: {}", output.stderr);
    output.stdout
}

#[test]
fn chromium_logs_in_with_several_cookies_through_both_nodes_under_a_network_policy() {
    let name = "chromium_logs_in_with_several_cookies_through_both_nodes_under_a_network_policy";
    if !can_run(name, &["ip", "nft", "curl", "openssl", "chromium"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let certificate = apply_certificate(&cluster, 1);
    let (_pod, routes) = SITE.split_once("---\n").expect("several objects");
    cluster.apply(&format!("{APPLICATION}---\n{routes}"));
    let pod = string_at(&cluster.wait_ready("web"), "/status/podIP");
    let trusted = ["--cacert", &certificate.display().to_string()];
    for node in [NODE, OTHER_NODE] {
        wait_for(&format!("a response through {node}"), MINUTE, || {
            curl(node, "https", "/", &trusted)
                .1
                .ends_with(" 200")
                .then_some(())
        });
        let page = browse(&cluster, node, &certificate);
        let expected = "h2 | 200 cookies: | 200 cookies: csrf=token session=ada theme=dark";
        assert!(page.contains(expected), "through {node}: {page}");
    }
    cluster.wait_ready("stranger");
    let connect = format!("nc -w 1 {pod} 8080 </dev/null || echo blocked");
    let outcome = cluster.ctl_ok(&["exec", "stranger", "--", "sh", "-c", &connect]);
    assert_eq!(outcome.trim(), "blocked", "the policy is enforced");
}
