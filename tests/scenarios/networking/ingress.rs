//! The built-in ingress controller, tested with clients outside the cluster.

mod annotations;
pub(crate) mod automatic_https;
mod browser;
mod certificates;
mod external_name;
mod limits;
mod monitoring;

use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tests::cluster::{run, string_at};
use tests::{Cluster, SetOnDrop, can_run, kernel, leaks, patient_seconds, timeout_flag, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
const HOST: &str = "hello.example.com";
/// The address of the first node of a development cluster.
const NODE: &str = "10.89.0.11";

/// The pod `web` on the first node, its Service, and an Ingress that routes `HOST` to it with the certificate `hello-tls`.
const SITE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 1
  containers: [{name: web, image: 'hello:1', command: [httpd, -f, -p, '8080', -h, /www]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: hello}
spec:
  tls: [{secretName: hello-tls}]
  rules: [{host: hello.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
";

/// Returns [`SITE`] without its `tls` section.
fn plain_site() -> String {
    SITE.replace("  tls: [{secretName: hello-tls}]\n", "")
}

/// Returns the pids of the ingress proxies of the first node.
fn proxy_pids(cluster: &Cluster) -> Vec<i32> {
    let directory = format!("{}/node-1", leaks::directories(&cluster.name)[0]);
    let is_proxy = |pid: &i32| matches!(&kernel::command_line(*pid)[..], [_, verb, path] if verb == "ingress" && path.starts_with(&directory));
    kernel::processes().into_iter().filter(is_proxy).collect()
}

/// Waits until the first node serves `path` with status 200.
fn wait_until_served(scheme: &str, path: &str, options: &[&str]) {
    wait_for(&format!("a response to {scheme} {path}"), MINUTE, || {
        curl(NODE, scheme, path, options)
            .1
            .ends_with(" 200")
            .then_some(())
    });
}

/// Creates a self-signed certificate for `HOST`, applies it as the Secret `hello-tls`, and returns its path.
fn apply_certificate(cluster: &Cluster, number: u32) -> PathBuf {
    let [certificate, key] = ["crt", "key"].map(|end| cluster.directory().join(format!("{number}.{end}")));
    let output = run(Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
        ])
        .args(["-days", "30", "-subj", "/CN=hello", "-addext"])
        .arg(format!("subjectAltName=DNS:{HOST}"))
        .arg("-keyout")
        .arg(&key)
        .arg("-out")
        .arg(&certificate));
    assert_eq!(output.code, 0, "openssl req: {}", output.stderr);
    let lines = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).expect("openssl's output");
        let lines = text.lines().map(|line| format!("    {line}\n"));
        lines.collect::<String>()
    };
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Secret\nmetadata:\n  name: hello-tls\ntype: kubernetes.io/tls\nstringData:\n  \
         tls.crt: |\n{}  tls.key: |\n{}",
        lines(&certificate),
        lines(&key)
    ));
    certificate
}

/// A TLS connection that stays open across requests.
struct KeepAliveConnection {
    process: std::process::Child,
    write: ChildStdin,
    read: BufReader<ChildStdout>,
}

impl KeepAliveConnection {
    fn open(node: &str, trusted: &PathBuf) -> Self {
        let mut process = Command::new("openssl")
            .args([
                "s_client",
                "-quiet",
                "-verify_return_error",
                "-servername",
                HOST,
                "-connect",
            ])
            .arg(format!("{node}:443"))
            .arg("-CAfile")
            .arg(trusted)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("openssl");
        let (write, read) = (process.stdin.take(), process.stdout.take());
        Self {
            process,
            write: write.expect("its input"),
            read: BufReader::new(read.expect("its output")),
        }
    }

    /// Sends a request, and returns the status line and the body.
    fn request(&mut self) -> std::io::Result<(String, String)> {
        write!(self.write, "GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n")?;
        self.write.flush()?;
        let (mut status, mut length) = (String::new(), 0);
        self.read.read_line(&mut status)?;
        loop {
            let mut line = String::new();
            if self.read.read_line(&mut line)? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            match line.trim().to_ascii_lowercase().split_once(": ") {
                Some(("content-length", bytes)) => length = bytes.parse().expect("a number"),
                None if line.trim().is_empty() => break,
                _ => {}
            }
        }
        let mut body = vec![0; length];
        self.read.read_exact(&mut body)?;
        Ok((status, String::from_utf8_lossy(&body).trim().to_owned()))
    }
}

impl Drop for KeepAliveConnection {
    fn drop(&mut self) {
        // An error means that the process has exited.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Requests a path of `HOST` from a node. Returns curl's exit code, and the body followed by the status.
fn curl(node: &str, scheme: &str, path: &str, more: &[&str]) -> (i32, String) {
    let port = if scheme == "https" { 443 } else { 80 };
    let output = run(Command::new("curl")
        .args([
            "-sS",
            "--max-time",
            &patient_seconds(10),
            "-w",
            " %{http_code}",
            "--resolve",
        ])
        .arg(format!("{HOST}:{port}:{node}"))
        .args(more)
        .arg(format!("{scheme}://{HOST}{path}")));
    (output.code, output.stdout)
}

#[test]
fn connection_survives_rollout_certificate_change_and_agent_restart() {
    let name = "connection_survives_rollout_certificate_change_and_agent_restart";
    if !can_run(name, &["ip", "nft", "curl", "openssl"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let first = apply_certificate(&cluster, 1);
    let example = tests::machine::root().join("deploy/examples/ingress.yaml");
    let example = std::fs::read_to_string(example).expect("the example");
    let tls = "name: hello\nspec:\n  tls:\n    - secretName: hello-tls\n";
    cluster.apply(&example.replacen("name: hello\nspec:\n", tls, 1));
    cluster.wait_all_ready("app=web", 2, MINUTE);
    cluster.wait_all_ready("app=clock", 1, MINUTE);
    let nodes = wait_for("two nodes that serve it", MINUTE, || {
        let ingress = cluster.get("ingress/hello");
        let at = |index| string_at(&ingress, &format!("/status/loadBalancer/ingress/{index}/ip"));
        let nodes = [at(0), at(1)];
        nodes.iter().all(|node| !node.is_empty()).then_some(nodes)
    });
    let trusted = ["--cacert", &first.display().to_string()].map(str::to_owned);
    let trusted: Vec<&str> = trusted.iter().map(String::as_str).collect();
    for node in &nodes {
        // A node receives the endpoints of each Service separately, some time after its pods are ready.
        for (path, content) in [("/", "web-"), ("/time/", "UTC")] {
            wait_for(&format!("a response for {path}"), MINUTE, || {
                let (_, page) = curl(node, "https", path, &trusted);
                (page.contains(content) && page.ends_with(" 200")).then_some(())
            });
        }
        assert!(curl(node, "http", "/", &[]).1.ends_with(" 308"));
    }

    let (stop, request_count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let mut connection = KeepAliveConnection::open(&nodes[0], &first);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let (status, page) = connection.request().expect("the connection stays open");
                assert!(
                    status.contains(" 200 ") && page.starts_with("web-"),
                    "{status}{page}"
                );
                request_count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _ends = SetOnDrop(&stop);
        cluster.ctl_ok(&["rollout", "restart", "deployment/web"]);
        cluster.ctl_ok(&["rollout", "status", "deployment/web", &timeout_flag(60)]);
        let second = apply_certificate(&cluster, 2);
        wait_for("the new certificate", MINUTE, || {
            let (code, _) = curl(
                &nodes[0],
                "https",
                "/",
                &["--cacert", &second.display().to_string()],
            );
            (code == 0).then_some(())
        });
        cluster.stop("node-1");
        let before = request_count.load(Ordering::Relaxed);
        wait_for("responses while the agent is down", MINUTE, || {
            (request_count.load(Ordering::Relaxed) > before + 10).then_some(())
        });
        cluster.bring_up();
        assert!(!client.is_finished(), "the client has failed");
    });
    assert!(
        cluster
            .ctl_ok(&["why", "ingress/hello"])
            .contains("nothing is wrong")
    );

    // Without an Ingress, the nodes close the ports.
    cluster.ctl_ok(&["delete", "ingress/hello"]);
    wait_for("closed ports", MINUTE, || {
        let closed = |node: &String| curl(node, "http", "/", &[]).0 == 7; // "failed to connect"
        nodes.iter().all(closed).then_some(())
    });
}
