//! TLS Secrets as OpenSSL writes them, and their lifetime on a node.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::run;
use tests::{Cluster, can_run, leaks, machine, wait_for};

use super::{MINUTE, NODE, SITE, apply_certificate, curl, proxy_pids, wait_until_served};

/// Writes a CA, an intermediate CA, and certificates with their keys.
const GENERATE_CERTIFICATES: &str = r#"
set -e
ec='-newkey ec -pkeyopt ec_paramgen_curve'
name=subjectAltName=DNS:hello.example.com
new() { file=$1; shift; openssl req -x509 -nodes -days 30 -subj "/CN=$file" -keyout "$file.key" -out "$file.crt" "$@"; }
new root $ec:P-256
new middle $ec:P-256 -CA root.crt -CAkey root.key
new leaf $ec:P-384 -CA middle.crt -CAkey middle.key -addext $name -addext basicConstraints=CA:FALSE
new p521 $ec:P-521 -addext $name
new rsa1024 -newkey rsa:1024 -addext $name
cat root.crt middle.crt leaf.crt >reversed.crt
openssl pkey -in leaf.key -aes128 -passout pass:secret -out encrypted.key
# A request without extensions yields X.509 version 1 before OpenSSL 3.2. The key is SEC 1, after its parameters.
openssl ecparam -name prime256v1 -genkey -out old.key
openssl req -new -key old.key -subj /CN=hello.example.com | openssl x509 -req -days 30 -signkey old.key -out old.crt
"#;

/// Applies the Secret `hello-tls`, and returns the warnings.
fn apply_secret(cluster: &Cluster, certificate: &str, key: &str) -> String {
    let read = |name: String| fs::read_to_string(cluster.directory().join(name)).expect("a generated file");
    let secret = serde_json::json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "hello-tls"}, "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": read(format!("{certificate}.crt")), "tls.key": read(format!("{key}.key"))},
    });
    cluster.write_file("secret.json", &secret.to_string());
    let applied = cluster.ctl(&["apply", "-f", "secret.json"]);
    assert_eq!(applied.code, 0, "{}", applied.stderr);
    applied.stderr
}

#[test]
fn tls_secret_is_served_or_reported() {
    if !can_run(
        "tls_secret_is_served_or_reported",
        &["ip", "nft", "curl", "openssl"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let generated = run(Command::new("bash")
        .args(["-c", GENERATE_CERTIFICATES])
        .current_dir(cluster.directory()));
    assert_eq!(generated.code, 0, "{}", generated.stderr);
    cluster.apply(SITE);
    let why = || cluster.ctl(&["why", "ingress/hello"]).stdout;
    for (certificate, key, problem) in [
        ("leaf", "middle", "does not match any certificate"),
        ("p521", "p521", "not a supported key"),
        ("rsa1024", "rsa1024", "not a supported key"),
        ("leaf", "encrypted", "encrypted with a passphrase"),
    ] {
        let warnings = apply_secret(&cluster, certificate, key);
        assert!(warnings.contains(problem), "{certificate} with {key}: {warnings}");
        assert!(why().contains(problem), "{certificate} with {key}: {}", why());
    }
    cluster.write_file("site.yaml", SITE);
    let warnings = cluster.ctl(&["apply", "-f", "site.yaml"]).stderr;
    assert!(warnings.contains("spec.tls[0].secretName"), "{warnings}");

    let file = |name: &str| cluster.directory().join(name).display().to_string();
    assert_eq!(apply_secret(&cluster, "old", "old"), "");
    wait_until_served("https", "/", &["--cacert", &file("old.crt")]);
    assert_eq!(apply_secret(&cluster, "reversed", "leaf"), "");
    wait_until_served("https", "/", &["--cacert", &file("root.crt")]);
    assert!(why().contains("nothing is wrong"), "{}", why());
}

/// Resumes a stopped process when this value is dropped.
struct ResumeOnDrop(Pid);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        kill(self.0, Signal::SIGCONT).expect("the stopped process");
    }
}

/// Restarts the agent, and calls `check` after the agent has configured the proxy and before a controller responds.
fn restart_agent_without_controller(cluster: &Cluster, check: impl FnOnce()) {
    let log = format!("{}/node-1.log", leaks::directories(&cluster.name)[2]);
    let count = || {
        fs::read_to_string(&log)
            .expect("the agent's log")
            .matches("Ingresses")
            .count()
    };
    let controller = Pid::from_raw(cluster.process("controller-1").pid);
    cluster.stop("node-1");
    let before = count();
    std::thread::scope(|scope| {
        kill(controller, Signal::SIGSTOP).expect("the controller");
        let _frozen = ResumeOnDrop(controller);
        scope.spawn(|| cluster.bring_up());
        wait_for("the configuration of the proxy", MINUTE, || {
            (count() > before).then_some(())
        });
        check();
    });
}

#[test]
fn certificates_survive_a_restart_and_an_upgrade_of_the_agent_without_a_controller() {
    let name = "certificates_survive_a_restart_and_an_upgrade_of_the_agent_without_a_controller";
    if !can_run(name, &["ip", "nft", "curl", "openssl", "grep"]) {
        return;
    }
    let programs = tempfile::tempdir().expect("a directory");
    for program in ["ctl", "bulkhead-controller", "bulkhead-agent", "bulkhead-runtime"] {
        symlink(machine::binaries().join(program), programs.path().join(program)).expect("a link");
    }
    let cluster = Cluster::up_from(programs.path(), 1, 1, &[]);
    cluster.import_hello();
    let certificate = apply_certificate(&cluster, 1).display().to_string();
    let trusted = ["--cacert", &certificate];
    cluster.apply(SITE);
    wait_until_served("https", "/", &trusted);
    let first = proxy_pids(&cluster);
    // Only the handshake is checked: after a long stop, the controller briefly marks the pod as not ready.
    let is_served = || assert_eq!(curl(NODE, "https", "/", &trusted).0, 0, "the exit code of curl");

    restart_agent_without_controller(&cluster, is_served);
    assert_eq!(
        proxy_pids(&cluster),
        first,
        "an agent adopts a proxy of its own version"
    );

    // Simulate an upgrade: the agent treats a different executable file as a different version.
    let agent = programs.path().join("bulkhead-agent");
    fs::remove_file(&agent).expect("the link");
    fs::copy(machine::binaries().join("bulkhead-agent"), &agent).expect("a copy");
    restart_agent_without_controller(&cluster, is_served);
    wait_for("the replacement of the proxy", MINUTE, || {
        is_served();
        let now = proxy_pids(&cluster);
        (now.len() == 1 && now != first).then_some(())
    });
    is_served();
    wait_until_served("https", "/", &trusted);

    let key = fs::read_to_string(cluster.directory().join("1.key")).expect("the key");
    let directories = leaks::directories(&cluster.name);
    let found = run(Command::new("grep")
        .args([
            "-rlFs",
            "--devices=skip",
            "--exclude-dir=controller-1",
            "--exclude-dir=pods",
            "-e",
        ])
        .arg(key.lines().nth(1).expect("the key"))
        .args(directories));
    assert_eq!(found.stdout, "", "the key is on the node's disk");
}
