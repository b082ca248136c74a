//! Runs the cases of `core.yaml` and `extended.yaml`. The header of `core.yaml` describes their format.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use rcgen::{CertifiedKey, KeyPair};
use serde::Deserialize;
use serde_json::{Value, json};
use tests::cluster::run;
use tests::{Cluster, patient, patient_seconds};
use tokio::runtime::Runtime;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tonic::metadata::AsciiMetadataKey;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use super::{GROUP, MINUTE, backends};

const BACKENDS: [&str; 3] = ["one", "two", "three"];
const CERTIFIED_HOSTS: [&str; 3] = ["shop.example.com", "*.secure.test", "*.tunnel.test"];
/// The number of requests that measure the shares of backends, and the tolerance in percent: six standard deviations of a random choice.
const SAMPLES: usize = 400;
const TOLERANCE: usize = 15;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    objects: BTreeMap<String, Value>,
    requests: Vec<String>,
}

pub(super) struct Cases(Vec<Case>);

impl Cases {
    pub(super) fn parse(files: &[&str]) -> Self {
        let mut text = files.concat();
        text = text.replace("$main", "parentRefs: [{namespace: infra, name: main}]");
        for name in BACKENDS {
            text = text.replace(
                &format!("${name}"),
                &format!("backendRefs: [{{name: {name}, port: 80}}]"),
            );
        }
        let cases: BTreeMap<String, Case> = serde_saphyr::from_str(&text).expect("the cases");
        Self(cases.into_values().collect())
    }

    pub(super) fn manifests(&self) -> Vec<Value> {
        let objects = self.0.iter().flat_map(|case| &case.objects);
        objects.map(|(target, spec)| manifest(target, spec)).collect()
    }

    pub(super) fn requests(&self) -> Vec<&str> {
        self.0
            .iter()
            .flat_map(|case| &case.requests)
            .map(String::as_str)
            .collect()
    }

    /// Returns the names of the Gateways that receive requests.
    pub(super) fn gateways(&self) -> BTreeSet<&str> {
        let requests = self.requests().into_iter();
        requests.filter_map(|request| request.split(' ').next()).collect()
    }
}

/// Returns the manifest of a Service or a Gateway API object, which is named KIND/NAMESPACE/NAME.
pub(super) fn manifest(target: &str, spec: &Value) -> Value {
    let [kind, namespace, name] = Vec::from_iter(target.split('/'))[..] else {
        panic!("{target} is not KIND/NAMESPACE/NAME");
    };
    let version = if kind == "Service" {
        "v1".to_owned()
    } else {
        format!("{GROUP}/v1")
    };
    json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

/// Sends requests with curl and tonic, and runs the backends.
pub(super) struct Client {
    runtime: Runtime,
    key_pair: CertifiedKey<KeyPair>,
    /// The file with the certificate, which curl trusts.
    trusted: PathBuf,
    addresses: BTreeMap<String, String>,
}

impl Client {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let key_pair =
            rcgen::generate_simple_self_signed(CERTIFIED_HOSTS.map(str::to_owned)).expect("a certificate");
        Self {
            runtime: Runtime::new().expect("a runtime"),
            trusted: cluster.write_file("trusted.pem", &key_pair.cert.pem()),
            key_pair,
            addresses: BTreeMap::new(),
        }
    }

    /// Gives an address the name with which requests begin.
    pub(super) fn name(&mut self, name: &str, address: &str) {
        self.addresses.insert(name.to_owned(), address.to_owned());
    }

    pub(super) fn secret(&self, namespace: &str, name: &str) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": namespace, "name": name}, "type": "kubernetes.io/tls",
            "stringData": {"tls.crt": self.key_pair.cert.pem(), "tls.key": self.key_pair.signing_key.serialize_pem()},
        })
    }

    /// Starts the backends of the namespaces. Returns each namespace with the Secret `site`, and the Services `one`, `two` and `three`.
    /// The Service `three` is headless. Port 81 of each Service uses HTTP/2.
    pub(super) fn fixtures(&self, namespaces: &[&str]) -> Vec<Value> {
        let key = PrivatePkcs8KeyDer::from(self.key_pair.signing_key.serialize_der());
        let tls = ServerConfig::builder_with_provider(Arc::new(rpc::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default TLS versions")
            .with_no_client_auth();
        let tls = tls.with_single_cert(vec![self.key_pair.cert.der().clone()], key.into());
        let tls = Arc::new(tls.expect("a TLS configuration"));
        let mut objects = Vec::new();
        for namespace in namespaces {
            objects.push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}));
            objects.push(self.secret(namespace, "site"));
            for name in BACKENDS {
                let port = backends::start(&self.runtime, format!("{namespace}/{name}"), tls.clone());
                let mut spec = json!({"ports": [
                    {"name": "plain", "port": 80}, {"name": "h2c", "port": 81, "appProtocol": "kubernetes.io/h2c"},
                ]});
                if name == "three" {
                    spec["clusterIP"] = "None".into();
                }
                objects.push(manifest(&format!("Service/{namespace}/{name}"), &spec));
                objects.push(json!({
                    "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                    "metadata": {"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}},
                    "ports": [{"name": "plain", "port": port}, {"name": "h2c", "port": port}],
                    "endpoints": [{"addresses": [backends::ADDRESS.to_string()]}],
                }));
            }
        }
        objects
    }

    /// Repeats the requests until all meet their expectations in one round. A 404 from an outdated routing table thus proves nothing.
    #[track_caller]
    pub(super) fn expect(&self, requests: &[&str]) {
        let (mut first_round_end, mut pending) = (None, requests.to_vec());
        loop {
            let failures = pending
                .iter()
                .filter_map(|request| Some((*request, self.check(request).err()?)));
            let (failed, reports): (Vec<_>, Vec<_>) = failures.unzip();
            let waited = first_round_end.get_or_insert_with(Instant::now).elapsed();
            match failed.is_empty() {
                true if pending.len() == requests.len() => return,
                true => pending = requests.to_vec(),
                false => pending = failed,
            }
            assert!(
                reports.is_empty() || waited < patient(MINUTE),
                "\n{}",
                reports.join("\n")
            );
        }
    }

    fn check(&self, line: &str) -> Result<(), String> {
        let (request, expectations) = line.split_once(" => ").expect("a request and its expectations");
        let [gateway, url, options @ ..] = &Vec::from_iter(request.split(' '))[..] else {
            panic!("{line} has no URL");
        };
        let (address, count) = (
            &self.addresses[*gateway],
            if line.ends_with('%') { SAMPLES } else { 1 },
        );
        let transcript = match url.strip_prefix("grpc") {
            Some(rest) => {
                let called = self
                    .runtime
                    .block_on(call(address, &format!("http{rest}"), options, count));
                called.unwrap_or_else(|error| format!("{error:#}"))
            }
            None => self.curl(address, url, options, count),
        };
        match expectations
            .split(" | ")
            .all(|expectation| is_met(expectation, &transcript))
        {
            true => Ok(()),
            false => Err(format!(
                "{line}\n    {}",
                Vec::from_iter(transcript.lines().take(30)).join("; ")
            )),
        }
    }

    fn curl(&self, address: &str, url: &str, options: &[&str], count: usize) -> String {
        let mut curl = Command::new("curl");
        curl.args([
            "-sSi",
            "--max-time",
            &patient_seconds(10),
            "--connect-to",
            &format!("::{address}:"),
        ]);
        let output = run(curl
            .arg("--cacert")
            .arg(&self.trusted)
            .args(options)
            .args(vec![url; count]));
        let (mut transcript, mut is_head) = (output.stderr, false);
        for line in output.stdout.lines() {
            transcript += &match (line.strip_prefix("HTTP/"), line.split_once(':')) {
                (Some(rest), _) => format!("status: {}\n", rest.split(' ').nth(1).unwrap_or_default()),
                (_, Some((name, value))) if is_head => format!("< {}:{value}\n", name.to_lowercase()),
                _ => format!("{line}\n"),
            };
            is_head = line.starts_with("HTTP/") || is_head && !line.is_empty();
        }
        transcript
    }
}

/// Makes unary gRPC calls on one connection.
async fn call(address: &str, url: &str, options: &[&str], count: usize) -> anyhow::Result<String> {
    let url: http::Uri = url.parse()?;
    let origin = format!("http://{}", url.host().unwrap_or_default()).parse()?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.origin(origin);
    let mut client = tonic::client::Grpc::new(endpoint.timeout(patient(MINUTE)).connect().await?);
    let mut transcript = String::new();
    for _ in 0..count {
        let mut request = tonic::Request::new(());
        for (name, value) in options
            .iter()
            .filter_map(|it| it.strip_prefix("-H")?.split_once(':'))
        {
            request
                .metadata_mut()
                .insert(name.parse::<AsciiMetadataKey>()?, value.parse()?);
        }
        client.ready().await?;
        let codec = ProstCodec::<(), String>::default();
        transcript += &match client.unary(request, url.path().parse()?, codec).await {
            Ok(response) => response.into_inner(),
            Err(status) => format!("status: {:?}\n{}\n", status.code(), status.message()),
        };
    }
    Ok(transcript)
}

fn is_met(expectation: &str, transcript: &str) -> bool {
    let count = |expected: &str| {
        let line = match expected {
            _ if expected.contains(' ') => expected.to_owned(),
            _ if expected.contains('/') => format!("backend: {expected}"),
            _ if BACKENDS.contains(&expected) => format!("backend: infra/{expected}"),
            _ => format!("status: {expected}"),
        };
        transcript.lines().filter(|other| *other == line).count()
    };
    if let Some(prefix) = expectation.strip_prefix("no ") {
        return !transcript.lines().any(|line| line.starts_with(prefix));
    }
    match expectation
        .strip_suffix('%')
        .and_then(|rest| rest.split_once(' '))
    {
        Some((expected, "0")) => count(expected) == 0,
        Some((expected, share)) => {
            let share: usize = share.parse().expect("a percentage");
            (count(expected) * 100 / SAMPLES).abs_diff(share) <= TOLERANCE
        }
        None => count(expectation) > 0,
    }
}
