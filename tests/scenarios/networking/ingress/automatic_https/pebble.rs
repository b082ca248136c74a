//! Pebble, the ACME server that Let's Encrypt publishes for tests, and its DNS server. Both run in the cluster's network namespace.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};

use serde_json::json;
use tests::cluster::run;
use tests::{Cluster, wait_for};

use super::super::{MINUTE, NODE};

const DNS: &str = "127.0.0.1:8053";
const DNS_MANAGEMENT: &str = "127.0.0.1:8055";
/// The external account that every Pebble requires.
pub(crate) const EXTERNAL_ACCOUNT: (&str, &str) = (
    "customer-1",
    "YSBNQUMga2V5IHRoYXQgb25seSB0aGlzIHRlc3QgdXNlcyBvbmNl",
);
/// The host that every Pebble refuses.
pub(super) const BLOCKED_HOST: &str = "blocked.example.com";

/// A process that logs to a file, and is killed on drop.
pub(crate) struct Server {
    child: Child,
    log: PathBuf,
}

impl Server {
    pub(crate) fn start(command: &mut Command, log: PathBuf) -> Self {
        let file = File::create(&log).expect("the log");
        let child = command
            .stderr(file.try_clone().expect("the log"))
            .stdout(file)
            .spawn();
        let child = child.expect("the server");
        Self { child, log }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("the log")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let mut last = Vec::from_iter(log.lines().rev().take(30));
            last.reverse();
            eprintln!("{}:\n{}", self.log.display(), last.join("\n"));
        }
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot stop the writer of {}: {error}", self.log.display());
        }
    }
}

/// Resolves every name to the first node, unless [`Dns::add`] says otherwise.
pub(crate) struct Dns {
    _server: Server,
}

impl Dns {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let mut command = Command::new("pebble-challtestsrv");
        command.args(["-dns01", DNS, "-management", DNS_MANAGEMENT, "-defaultIPv4", NODE]);
        // The nodes answer the challenges, so all of this server's own responders are off.
        command.args(["-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="]);
        let _server = Server::start(&mut command, cluster.directory().join("dns.log"));
        Self { _server }
    }

    pub(crate) fn add(&self, host: &str, address: &str) {
        let record = json!({ "host": format!("{host}."), "addresses": [address] }).to_string();
        fetch(&["--data", &record, &format!("http://{DNS_MANAGEMENT}/add-a")]);
    }
}

/// A CA that validates challenges at the nodes' ports 80 and 443.
pub(crate) struct Pebble {
    server: Server,
    pub(super) port: u16,
    /// The file with the certificate of the ACME endpoint.
    pub(crate) bundle: String,
}

impl Pebble {
    /// Listens on `port` at every address of the namespace and on the next port at loopback, and issues certificates that are valid for `lifetime` seconds.
    pub(crate) fn start(cluster: &Cluster, port: u16, lifetime: u32) -> Self {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1", "10.89.0.1"].map(str::to_owned))
            .expect("a certificate");
        let file = |end: &str, text: &str| cluster.write_file(&format!("pebble-{port}.{end}"), text);
        let bundle = file("crt", &own.cert.pem()).display().to_string();
        let config = json!({ "pebble": {
            "listenAddress": format!(":{port}"),
            "managementListenAddress": format!("127.0.0.1:{}", port + 1),
            "certificate": bundle,
            "privateKey": file("key", &own.signing_key.serialize_pem()),
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": lifetime,
            "domainBlocklist": [BLOCKED_HOST],
            "externalAccountBindingRequired": true,
            "externalAccountMACKeys": { EXTERNAL_ACCOUNT.0: EXTERNAL_ACCOUNT.1 },
        }});
        let mut command = Command::new("pebble");
        command
            .args(["-strict", "-dnsserver", DNS, "-config"])
            .arg(file("json", &config.to_string()));
        // By default, Pebble sleeps for up to 15 seconds before each validation and rejects only 5 % of the nonces.
        command
            .env_clear()
            .env("PEBBLE_VA_NOSLEEP", "1")
            .env("PEBBLE_WFE_NONCEREJECT", "20");
        let server = Server::start(&mut command, file("log", ""));
        Self { server, port, bundle }
    }

    /// Writes a certificate that Pebble has generated at its start, `roots` or `intermediates`, to a file.
    pub(crate) fn save(&self, cluster: &Cluster, kind: &str) -> PathBuf {
        let url = format!("https://127.0.0.1:{}/{kind}/0", self.port + 1);
        cluster.write_file(
            &format!("{kind}-{}.pem", self.port),
            &fetch(&["--cacert", &self.bundle, &url]),
        )
    }

    /// Returns the number of lines in Pebble's log that contain all of `parts`.
    pub(super) fn count_logged(&self, parts: &[&str]) -> usize {
        let log = self.server.log();
        log.lines()
            .filter(|line| parts.iter().all(|part| line.contains(part)))
            .count()
    }
}

/// Repeats a request until the server has started.
fn fetch(arguments: &[&str]) -> String {
    wait_for(&format!("a response to {arguments:?}"), MINUTE, || {
        let output = run(Command::new("curl")
            .args(["-sf", "--noproxy", "*"])
            .args(arguments));
        (output.code == 0).then_some(output.stdout)
    })
}
