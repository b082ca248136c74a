//! Automatic rollback and canaries, with the manual's manifests, while a client sends requests through the ingress proxy.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tests::cluster::{Output, string_at};
use tests::{Cluster, SetOnDrop, can_run, patient, wait_for};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The ingress port of a development cluster's first node.
const INGRESS: &str = "10.89.0.11:80";
/// The pause between two requests of a client, which leaves CPU time for the cluster.
const REQUEST_PAUSE: Duration = Duration::from_millis(10);

const COMMAND: &str = r#"command: [httpd, -f, -p, "8080", -h, /www]"#;
/// A server that is ready, but responds to every request with status 500.
const FAILING_COMMAND: &str = r#"command:
        - sh
        - -c
        - |
          mkdir -p /tmp/www/cgi-bin
          printf '#!/bin/sh\nprintf "Status: 500 Error\\r\\n\\r\\ncanary"\n' > /tmp/www/cgi-bin/index.cgi
          chmod +x /tmp/www/cgi-bin/index.cgi
          exec httpd -f -p 8080 -h /tmp/www"#;
/// A server whose port comes from a ConfigMap.
const CONFIGURED_COMMAND: &str = r#"command: [httpd, -f, -p, "$(PORT)", -h, /www]
        envFrom: [{configMapRef: {name: settings}}]"#;

const ROUTE: &str = "---
{apiVersion: v1, kind: Service, metadata: {name: APP}, spec: {selector: {app: APP}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: APP}
spec:
  rules: [{host: APP.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: APP, port: {number: 80}}}}]}}]
";

#[test]
fn bad_revisions_are_rolled_back_while_clients_are_served() {
    if !can_run(
        "bad_revisions_are_rolled_back_while_clients_are_served",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    std::thread::scope(|scope| {
        scope.spawn(|| bad_image_misses_its_deadline(&App::new(&cluster, "web")));
        scope.spawn(|| bad_config_map_crash_loops(&App::new(&cluster, "configured")));
        scope.spawn(|| canary_with_errors_is_aborted(&App::new(&cluster, "shop")));
        scope.spawn(|| closed_port_is_found_despite_session_affinity(&App::new(&cluster, "sticky")));
    });
}

fn bad_image_misses_its_deadline(app: &App) {
    let good = example("Automatic rollback");
    let bad = good.replace("hello:1", "127.0.0.1:1/absent:1");
    let failures = app.failed_responses(&good, || {
        app.apply(&bad, &[]);
        // The deadline is shortened only now, so that the evidence does not depend on the machine's speed.
        wait_for("the failed pull", TIMEOUT, || {
            app.ctl(&["why"]).stdout.contains("ImagePull").then_some(())
        });
        let bad = bad.replace("progressDeadlineSeconds: 120", "progressDeadlineSeconds: 1");
        // During another attempt to pull, the waiting reason is ContainerCreating.
        let evidence = [
            "revision 2 failed (ProgressDeadlineExceeded)",
            "container web of pod",
            "is waiting",
        ];
        assert_output(&app.apply(&bad, &["--wait"]), 1, &evidence);
        app.wait_for_phase("RolledBack");
        // A GitOps tool applies the manifest again.
        let pods = app.pods();
        assert_output(
            &app.apply(&bad, &["--wait"]),
            1,
            &["unchanged", "rolled back to revision 1"],
        );
        assert_output(&app.ctl(&["rollout", "status"]), 1, &evidence);
        assert_output(&app.ctl(&["rollout", "undo"]), 0, &[]);
        assert_output(&app.ctl(&["rollout", "status"]), 0, &[]);
        assert_eq!(app.pods(), pods);
    });
    assert_eq!(failures, Vec::<String>::new());
}

fn bad_config_map_crash_loops(app: &App) {
    let settings = |port: &str| {
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: settings}}, data: {{PORT: '{port}'}}}}")
    };
    let workload = example("Automatic rollback")
        .replace("web", app.name)
        .replace(COMMAND, CONFIGURED_COMMAND)
        .replace(
            "  annotations:\n",
            "  annotations:\n    bulkhead.io/config-rollout: 'true'\n",
        );
    let failures = app.failed_responses(&format!("{workload}---\n{}\n", settings("8080")), || {
        app.apply(&settings("eighty"), &[]);
        let evidence = ["revision 2 failed (CrashLoop)", "times, last with code 1"];
        assert_output(&app.ctl(&["rollout", "status"]), 1, &evidence);
        app.wait_for_phase("RolledBack");
        // A pod that is created after the rollback gets the old value too.
        let deleted = app.pods().remove(0);
        app.cluster.ctl_ok(&["delete", "pod", &deleted]);
        app.cluster.wait_all_ready("app=configured", 2, TIMEOUT);
    });
    assert_eq!(failures, Vec::<String>::new());
    log_needs_its_own_permission(app, "eighty");
}

fn log_needs_its_own_permission(app: &App, line: &str) {
    let (cluster, target) = (app.cluster, format!("deployment/{}", app.name));
    assert_output(
        &app.ctl(&["rollout", "history"]),
        0,
        &["Stable", "Failed (CrashLoop)", line],
    );
    cluster.ctl_ok(&[
        "create",
        "role",
        "ann",
        "--verb",
        "get,list",
        "--resource",
        "deployments,replicasets",
    ]);
    cluster.ctl_ok(&["create", "rolebinding", "ann", "--role", "ann", "--user", "ann"]);
    cluster.ctl_ok(&["auth", "issue", "ann"]);
    let history = cluster.ctl_as("ann.yaml", &["rollout", "history", &target]);
    assert_output(&history, 0, &["(CrashLoop)", "cannot read the log", "pods/log"]);
    let stored = cluster.ctl_as("ann.yaml", &["get", &target, "-o", "yaml"]);
    assert!(!history.stdout.contains(line) && !stored.stdout.contains(line));
    assert_output(
        &cluster.ctl_as("ann.yaml", &["rollout", "retry", &target]),
        1,
        &["may not patch"],
    );
}

fn canary_with_errors_is_aborted(app: &App) {
    let good = example("Canaries");
    let failures = app.failed_responses(&good, || {
        let aborted = app.apply(&good.replace(COMMAND, FAILING_COMMAND), &["--wait"]);
        assert_output(&aborted, 1, &["revision 2 failed (ErrorRate)", "against 0 of"]);
        app.wait_for_phase("RolledBack");
        assert_output(
            &app.ctl(&["rollout", "promote"]),
            1,
            &["has no canary to promote"],
        );
        app.apply(&good.replace("-f, ", "-f, -v, "), &[]);
        app.wait_for_phase("Canary");
        assert_output(&app.ctl(&["rollout", "abort"]), 0, &["aborted"]);
        assert_output(
            &app.ctl(&["rollout", "status"]),
            1,
            &["revision 3 failed (Aborted)"],
        );
        let undo = || app.ctl(&["rollout", "undo", "--to-revision", "3"]);
        assert_output(&undo(), 1, &["already has the template of revision 3"]);
        assert_output(&app.ctl(&["rollout", "restart"]), 0, &["starts a canary"]);
        app.wait_for_phase("Canary");
        assert_output(&app.ctl(&["rollout", "pause"]), 0, &[]);
        assert_output(&app.ctl(&["rollout", "abort"]), 0, &["aborted"]);
        app.wait_for_phase("RolledBack");
        assert_output(&app.ctl(&["rollout", "retry"]), 0, &["retried", "is paused"]);
        assert_output(&app.ctl(&["rollout", "resume"]), 0, &[]);
        wait_for("an available canary", TIMEOUT, || {
            app.ctl(&["why"]).stdout.contains("1 of 1 pods").then_some(())
        });
        assert_output(&app.ctl(&["rollout", "promote"]), 0, &["promoted"]);
        // Revision 3 was aborted and never stable, but the user's choice needs no canary.
        assert_output(&undo(), 0, &["rolled back"]);
        assert_output(
            &app.ctl(&["rollout", "status", "--timeout", "2m"]),
            0,
            &["successfully rolled out"],
        );
    });
    assert!(
        !failures.is_empty() && failures.iter().all(|it| it.ends_with("canary")),
        "{failures:?}"
    );
}

fn closed_port_is_found_despite_session_affinity(app: &App) {
    let good = example("Canaries")
        .replace("shop", app.name)
        .replace("replicas: 3", "replicas: 1")
        .replace("readinessProbe:", "#");
    let route = ROUTE
        .replace(
            "\nmetadata: {name: APP",
            "\nmetadata: {annotations: {nginx.ingress.kubernetes.io/affinity: cookie}, name: APP",
        )
        .replace("APP", app.name);
    assert_output(&app.apply(&format!("{good}{route}"), &["--wait"]), 0, &[]);
    let response = wait_for("the first response", TIMEOUT, || app.request("").ok());
    let line = response
        .lines()
        .find(|it| it.to_ascii_lowercase().starts_with("set-cookie:"));
    let cookie = line.and_then(|it| it.split([':', ';']).nth(1)).expect("a cookie");
    let wait_for_count = |field: &str| {
        wait_for(field, TIMEOUT, || {
            app.request(&format!("Cookie:{cookie}\r\n"))
                .expect("a response of the stable pod");
            let workload: serde_json::Value =
                serde_json::from_str(&app.ctl(&["get", "-o", "json"]).stdout).expect("JSON");
            workload["status"]["rollout"]["canary"]["traffic"][field]
                .as_i64()
                .filter(|count| *count > 0)
        })
    };
    let bad = good.replace("\"8080\"", "\"8081\"");
    app.apply(&bad, &[]);
    wait_for_count("stableRequests");
    app.apply(&bad.replace("10m", "1s"), &[]);
    assert_eq!(wait_for_count("canaryErrors"), 1);
}

/// Returns the first manifest below a heading of the guide to rollouts.
fn example(heading: &str) -> String {
    let path = tests::machine::root().join("docs/guides/rollouts.md");
    let text = std::fs::read_to_string(path).expect("the manual");
    let (_, section) = text
        .split_once(&format!("\n## {heading}\n"))
        .expect("the heading");
    let block = section
        .split("```yaml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    block.expect("a manifest").to_owned()
}

#[track_caller]
fn assert_output(output: &Output, code: i32, parts: &[&str]) {
    let text = format!("{}{}", output.stdout, output.stderr);
    let is_expected = output.code == code && parts.iter().all(|part| text.contains(part));
    assert!(
        is_expected,
        "expected {code} and {parts:?}, got {}: {text}",
        output.code
    );
}

/// A Deployment with a Service and an Ingress of the same name.
struct App<'a> {
    cluster: &'a Cluster,
    name: &'static str,
}

impl<'a> App<'a> {
    fn new(cluster: &'a Cluster, name: &'static str) -> Self {
        App { cluster, name }
    }

    /// Runs a command on the Deployment.
    fn ctl(&self, command: &[&str]) -> Output {
        self.cluster
            .ctl(&[command, &[&format!("deployment/{}", self.name)]].concat())
    }

    fn apply(&self, manifest: &str, flags: &[&str]) -> Output {
        let path = self.cluster.write_file(&format!("{}.yaml", self.name), manifest);
        self.cluster
            .ctl(&[&["apply", "-f", &path.display().to_string()], flags].concat())
    }

    fn wait_for_phase(&self, phase: &str) {
        let target = format!("deployment/{}", self.name);
        self.cluster
            .wait_for_field(&target, "/status/rollout/phase", phase);
    }

    /// Returns the names of the ready pods.
    fn pods(&self) -> Vec<String> {
        let pods = self.cluster.list("pods", &format!("app={}", self.name));
        let ready = pods.iter().filter(|pod| tests::cluster::is_ready(pod));
        ready.map(|pod| string_at(pod, "/metadata/name")).collect()
    }

    /// Sends a request with additional header lines. A response is an error unless its status is 200.
    fn request(&self, headers: &str) -> Result<String, String> {
        let exchange = || {
            let mut stream = TcpStream::connect(INGRESS)?;
            stream.set_read_timeout(Some(patient(TIMEOUT)))?;
            write!(
                stream,
                "GET / HTTP/1.0\r\nHost: {}.example.com\r\n{headers}\r\n",
                self.name
            )?;
            let mut response = String::new();
            stream.read_to_string(&mut response).map(|_| response)
        };
        let response = exchange().map_err(|error| error.to_string())?;
        match response.split(' ').nth(1) {
            Some("200") => Ok(response),
            _ => Err(response),
        }
    }

    /// Deploys a good revision, and returns the responses that failed while `changes` ran.
    fn failed_responses(&self, good: &str, changes: impl FnOnce()) -> Vec<String> {
        let deployed = self.apply(&format!("{good}{}", ROUTE.replace("APP", self.name)), &["--wait"]);
        assert_output(&deployed, 0, &[]);
        wait_for("the first response", TIMEOUT, || self.request("").ok());
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                let mut failures = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    failures.extend(self.request("").err());
                    std::thread::sleep(REQUEST_PAUSE);
                }
                failures
            });
            let stops = SetOnDrop(&stop);
            changes();
            drop(stops);
            client.join().expect("the client")
        })
    }
}
