//! Automatic HTTPS with a real ACME server, which validates the challenges at the nodes.

pub(crate) mod pebble;
mod relay;

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use tests::cluster::{run, string_at};
use tests::{Cluster, SetOnDrop, can_run, machine, wait_for};

use super::super::gateway::install_crds;
use super::browser::browse;
use super::{HOST, MINUTE, NODE, SITE, curl};
use pebble::{BLOCKED_HOST, Dns, EXTERNAL_ACCOUNT, Pebble};
use relay::{Mode, Relay};

const NODES: [&str; 2] = [NODE, "10.89.0.12"];
/// An address of the test's own namespace, at which nothing listens on the ports 80 and 443.
const NO_NODE: &str = "10.89.0.1";
/// The directory in the manual.
const PUBLIC_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The lifetime of the certificates that the test renews on schedule, in seconds.
const SHORT_LIFETIME: u32 = 12;

/// A Gateway without a listener on port 80, where the CA validates its host.
const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: bulkhead}
spec: {controllerName: bulkhead.io/gateway}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: public, annotations: {acme.bulkhead.io/issuer: letsencrypt}}
spec:
  gatewayClassName: bulkhead
  listeners: [{name: https, port: 443, protocol: HTTPS, hostname: gateway.example.com, tls: {certificateRefs: [{name: public-tls}]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec: {parentRefs: [{name: public}], rules: [{backendRefs: [{name: web, port: 80}]}]}
";

/// A cluster, and a CA that its controllers reach through a relay.
struct Setup<'a> {
    cluster: &'a Cluster,
    dns: Dns,
    ca: Pebble,
    relay: Relay,
    /// The file with the CA's root certificate.
    root: String,
}

#[test]
fn certificates_are_issued_and_renewed_despite_faults_of_the_ca_and_the_leader() {
    let name = "certificates_are_issued_and_renewed_despite_faults_of_the_ca_and_the_leader";
    if !can_run(
        name,
        &[
            "ip",
            "nft",
            "curl",
            "openssl",
            "chromium",
            "pebble",
            "pebble-challtestsrv",
        ],
    ) {
        return;
    }
    let cluster = &Cluster::up(3, 2);
    let (dns, ca) = (Dns::start(cluster), Pebble::start(cluster, 14000, 90 * 86_400));
    let short_lived = Pebble::start(cluster, 14002, SHORT_LIFETIME);
    let (relay, root) = (
        Relay::start(ca.port),
        ca.save(cluster, "roots").display().to_string(),
    );
    let setup = Setup {
        cluster,
        dns,
        ca,
        relay,
        root,
    };
    cluster.apply(SITE.rsplit_once("---\n").expect("several objects").0);

    setup.request_short_lived_certificate(&short_lived);
    setup.manual_example_is_served_to_a_browser();
    setup.refusals_and_rejections_are_explained();
    setup.solver_of_cert_manager_is_reached();
    setup.gateway_gets_a_certificate();
    setup.without_failed_requests(|| {
        setup.renewal_waits_while_the_ca_is_down();
        setup.new_leader_completes_the_order();
    });
    wait_for("a scheduled renewal", 2 * MINUTE, || {
        (short_lived.count_logged(&["Issued certificate"]) >= 2).then_some(())
    });
    assert_eq!(short_lived.count_logged(&["validate w/ HTTP"]), 0);
}

/// Returns the first code block of the manual that has this language.
fn manual_block(language: &str) -> String {
    let manual = std::fs::read_to_string(machine::root().join("docs/guides/https.md"));
    let manual = manual.expect("the manual");
    let (_, rest) = manual
        .split_once(&format!("```{language}\n"))
        .expect("a code block");
    rest.split_once("```").expect("the end of the block").0.to_owned()
}

/// Returns the manual's Ingress with another name and host.
fn ingress(name: &str, host: &str) -> String {
    manual_block("yaml").replace(HOST, host).replace("hello", name)
}

/// Returns the certificate that a node serves for a host.
fn served_certificate(node: &str, host: &str) -> String {
    let script =
        "openssl s_client -connect \"$0:443\" -servername \"$1\" </dev/null 2>/dev/null | openssl x509";
    run(Command::new("sh").args(["-c", script, node, host])).stdout
}

impl Setup<'_> {
    /// Runs the manual's command for a local CA.
    fn create_issuer(&self, name: &str, ca: &Pebble, port: u16, more: &[&str]) {
        let command = manual_block("sh").replace("\\\n", "");
        assert!(command.contains(PUBLIC_DIRECTORY), "{command}");
        let command = command.replace(PUBLIC_DIRECTORY, &format!("https://127.0.0.1:{port}/dir"));
        let command = command.replace("letsencrypt", name);
        let mut arguments = Vec::from_iter(command.split_whitespace().skip(1));
        self.cluster
            .write_file("mac.key", &format!("{}\n", EXTERNAL_ACCOUNT.1));
        arguments.extend([
            "--ca-bundle",
            &ca.bundle,
            "--eab-key-id",
            EXTERNAL_ACCOUNT.0,
            "--eab-key-file",
            "mac.key",
        ]);
        arguments.extend(more);
        self.cluster.ctl_ok(&arguments);
    }

    fn request_short_lived_certificate(&self, ca: &Pebble) {
        self.dns.add("short.example.com", NODES[1]);
        self.create_issuer("short", ca, ca.port, &["--challenge", "TLS-ALPN-01"]);
        self.cluster
            .apply(&ingress("short", "short.example.com").replace("letsencrypt", "short"));
    }

    fn manual_example_is_served_to_a_browser(&self) {
        self.cluster.write_file("hello.yaml", &manual_block("yaml"));
        let warnings = self.cluster.ctl(&["apply", "-f", "hello.yaml"]).stderr;
        assert!(
            warnings.contains("there is no AcmeIssuer `letsencrypt`"),
            "{warnings}"
        );
        self.cluster
            .wait_for_diagnosis("ingress/hello", &["there is no AcmeIssuer letsencrypt"]);

        self.create_issuer("letsencrypt", &self.ca, self.relay.port, &[]);
        self.cluster.wait_for_diagnosis(
            "ingress/hello",
            &["the certificate is valid; its renewal starts in 59d"],
        );
        let listing = self
            .cluster
            .ctl_ok(&["get", "acmecertificates", "hello-tls", "--no-headers"]);
        let cells = Vec::from_iter(listing.split_whitespace().take(6));
        assert_eq!(cells, ["hello-tls", "True", "Ready", HOST, "letsencrypt", "89d"]);
        let pages = NODES.map(|node| {
            wait_for("a trusted response", MINUTE, || {
                self.get(node).1.strip_suffix(" 200").map(str::to_owned)
            })
        });
        let page = browse(
            self.cluster,
            NODES[1],
            &self.ca.save(self.cluster, "intermediates"),
        );
        assert!(page.contains(pages[1].trim()), "{page} lacks {}", pages[1]);
    }

    /// Requests the site with only the CA's root certificate as the trust anchor.
    fn get(&self, node: &str) -> (i32, String) {
        curl(node, "https", "/", &["--cacert", &self.root])
    }

    fn refusals_and_rejections_are_explained(&self) {
        self.dns.add("lost.example.com", NO_NODE);
        self.cluster.ctl_ok(&["create", "namespace", "other"]);
        self.cluster
            .ctl_ok(&["create", "secret", "generic", "taken-tls", "-n", "other"]);
        let cases = [
            ("foreign", HOST, "belongs to namespace default"),
            ("wildcard", "'*.wild.example.com'", "needs the DNS-01 challenge"),
            ("taken", "taken.example.com", "not of type kubernetes.io/tls"),
            (
                "blocked",
                BLOCKED_HOST,
                "(rejectedIdentifier); the next attempt is in",
            ),
            (
                "lost",
                "lost.example.com",
                "the CA cannot validate lost.example.com with",
            ),
        ];
        for (name, host, _) in cases {
            // A second rule for the path `/` of the site would compete for its requests.
            let manifest = manual_block("yaml").replace("hello-tls", &format!("{name}-tls"));
            let manifest = manifest
                .replace("name: hello", &format!("name: {name}"))
                .replace(HOST, host);
            self.cluster
                .write_file("case.yaml", &manifest.replace("path: /", "path: /other"));
            self.cluster.ctl_ok(&["apply", "-f", "case.yaml", "-n", "other"]);
        }
        for (name, _, explanation) in cases {
            self.cluster.wait_for_output(
                &["why", &format!("ingress/{name}"), "-n", "other"],
                &[explanation],
            );
        }
        let secrets = self
            .cluster
            .ctl_ok(&["get", "secrets", "-n", "other", "-o", "name"]);
        assert_eq!(secrets.trim(), "secret/taken-tls");
        self.cluster.ctl_ok(&["delete", "namespace", "other"]);
    }

    /// cert-manager creates an Ingress of this shape for each challenge (pkg/issuer/acme/http/ingress.go).
    fn solver_of_cert_manager_is_reached(&self) {
        let path = "/.well-known/acme-challenge/token";
        let write = format!("mkdir -p /www/.well-known/acme-challenge && printf solved >/www{path}");
        self.cluster.ctl_ok(&["exec", "web", "--", "sh", "-c", &write]);
        self.cluster.apply(&format!(
            "apiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata:\n  name: cm-acme-http-solver\n  \
             annotations: {{nginx.ingress.kubernetes.io/whitelist-source-range: '0.0.0.0/0,::/0'}}\n\
             spec: {{rules: [{{host: {HOST}, http: {{paths: [{{path: {path}, pathType: Exact, \
             backend: {{service: {{name: web, port: {{number: 80}}}}}}}}]}}}}]}}"
        ));
        wait_for("the solver's response", MINUTE, || {
            (curl(NODE, "http", path, &[]).1 == "solved 200").then_some(())
        });
    }

    fn gateway_gets_a_certificate(&self) {
        install_crds(self.cluster);
        self.cluster.apply(GATEWAY);
        let resolve = format!("gateway.example.com:443:{NODE}");
        wait_for("a trusted response of the Gateway", 2 * MINUTE, || {
            let arguments = [
                "-sf",
                "--cacert",
                &self.root,
                "--resolve",
                &resolve,
                "https://gateway.example.com/",
            ];
            (run(Command::new("curl").args(arguments)).code == 0).then_some(())
        });
        self.cluster
            .wait_for_diagnosis("gateway/public", &["the certificate is valid"]);
    }

    /// Sends requests on new connections to both nodes while `work` runs.
    fn without_failed_requests(&self, work: impl FnOnce()) {
        let (is_done, root) = (AtomicBool::new(false), &self.root);
        let client = |node| {
            let mut responses = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                responses.push(curl(node, "https", "/", &["--cacert", root]));
            }
            responses
        };
        let responses = std::thread::scope(|scope| {
            let clients = NODES.map(|node| scope.spawn(move || client(node)));
            let done = SetOnDrop(&is_done);
            work();
            drop(done);
            clients.map(|client| client.join().expect("a client")).concat()
        });
        let failed = Vec::from_iter(responses.iter().filter(|(_, page)| !page.ends_with(" 200")));
        assert!(
            failed.is_empty() && !responses.is_empty(),
            "of {} requests: {failed:?}",
            responses.len()
        );
    }

    /// Runs `cause`, and waits until both nodes serve another certificate.
    fn expect_renewal(&self, cause: impl FnOnce()) {
        let old = served_certificate(NODE, HOST);
        cause();
        for node in NODES {
            wait_for("the new certificate", 2 * MINUTE, || {
                let now = served_certificate(node, HOST);
                (!now.is_empty() && now != old).then_some(())
            });
        }
    }

    fn renewal_waits_while_the_ca_is_down(&self) {
        self.expect_renewal(|| {
            self.relay.set(Mode::Down);
            self.cluster
                .ctl_ok(&["annotate", "secret/hello-tls", "acme.bulkhead.io/replace=1"]);
            self.cluster
                .wait_for_diagnosis("acmecertificate/hello-tls", &["cannot reach the CA at 127.0.0.1"]);
            self.relay.set(Mode::Open);
        });
    }

    /// Kills the leader while a slow CA has not yet received the request to validate a challenge.
    fn new_leader_completes_the_order(&self) {
        // Pebble may reuse the authorization of a known host, and then sends no challenge.
        let host = "guarded.example.com";
        let guarded = ingress("guarded", host).replace("guarded-tls", "hello-tls");
        let allow_list = "annotations:\n    nginx.ingress.kubernetes.io/whitelist-source-range: 192.0.2.0/24";
        let mut order = Value::Null;
        self.expect_renewal(|| {
            self.relay.set(Mode::Slow);
            self.cluster.apply(&guarded.replace("annotations:", allow_list));
            order = self.relay.step_until(|| {
                let order = self.cluster.get("acmecertificate/hello-tls")["status"]["order"].take();
                order["challenges"]
                    .as_array()
                    .is_some_and(|all| !all.is_empty())
                    .then_some(order)
            });
            let mut challenges = order["challenges"].as_array().into_iter().flatten();
            let challenge = challenges
                .find(|challenge| challenge["host"] == host)
                .expect("a challenge");
            every_node_answers(host, &string_at(challenge, "/keyAuthorization"));
            self.cluster.kill(&self.cluster.leader());
            self.relay.set(Mode::Open);
        });
        let url = string_at(&order, "/url");
        let id = url.rsplit('/').next().expect("the ID of the order");
        assert_eq!(self.ca.count_logged(&["Issued certificate", id]), 1, "{url}");
    }
}

/// Checks that a challenge is answered although the host redirects to HTTPS and admits no client.
fn every_node_answers(host: &str, key_authorization: &str) {
    let (token, _) = key_authorization.split_once('.').expect("a key authorization");
    let header = format!("Host: {host}");
    for node in NODES {
        let get = |token| {
            curl(
                node,
                "http",
                &format!("/.well-known/acme-challenge/{token}"),
                &["-H", &header],
            )
            .1
        };
        wait_for("the answer to the challenge", MINUTE, || {
            (get(token) == format!("{key_authorization} 200")).then_some(())
        });
        let other = get("other");
        assert!(other.ends_with(" 403") || other.ends_with(" 308"), "{other}");
    }
}
