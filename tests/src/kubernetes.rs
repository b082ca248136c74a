//! Runs Kubernetes' own control plane, as the reference for differential tests and benchmarks.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rpc::tls::CONTROLLER_NAME;
use serde_json::json;

use crate::rest::{KubeClient, PORT_OFFSET, kubernetes_address};
use crate::tools::{download_directory, install_conda_packages};
use crate::{Access, Cluster, wait_for};

/// The directory of the programs in the cache of downloads.
const INSTALLATION: &str = "kubernetes-1.34";
/// The ports are fixed, because each cluster has its own network namespace.
const API_PORT: u16 = 16_443;
const ETCD_CLIENT_URL: &str = "http://127.0.0.1:22379";
const ETCD_PEER_URL: &str = "http://127.0.0.1:22380";
/// The default range of `bulkhead-controller`.
const SERVICE_CIDR: &str = "10.96.0.0/16";
/// kube-apiserver needs about 10 s of CPU time to start.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of lines of each log that are printed after a failure.
const LOG_LINES: usize = 15;

/// Programs of Kubernetes' control plane, in a cluster's network namespace. Dropping it kills the processes.
pub struct Kubernetes {
    directory: PathBuf,
    access: Access,
    processes: Vec<(&'static str, Child)>,
}

impl Kubernetes {
    /// Downloads the programs if necessary, and returns whether they are available. If not, `test` is recorded as skipped. Call it before
    /// the cluster starts: its network namespace has no route to a registry.
    pub fn ensure_downloaded(test: &str) -> bool {
        install_conda_packages(test, INSTALLATION, &["kubernetes-server=1.34", "etcd"])
    }

    /// Starts etcd and kube-apiserver, with additional arguments for kube-apiserver, and waits until it is ready.
    pub fn up(cluster: &Cluster, arguments: &[&str]) -> Self {
        let directory = cluster.directory().join("kubernetes");
        fs::create_dir(&directory).expect("a directory");
        let mut kubernetes = Self {
            access: write_credentials(&directory).expect("credentials"),
            directory,
            processes: Vec::new(),
        };
        kubernetes.spawn(
            "etcd",
            &[
                "--data-dir=etcd",
                &format!("--listen-client-urls={ETCD_CLIENT_URL}"),
                &format!("--advertise-client-urls={ETCD_CLIENT_URL}"),
                &format!("--listen-peer-urls={ETCD_PEER_URL}"),
                &format!("--initial-advertise-peer-urls={ETCD_PEER_URL}"),
                &format!("--initial-cluster=default={ETCD_PEER_URL}"),
            ],
        );
        let own: &[&str] = &[
            &format!("--etcd-servers={ETCD_CLIENT_URL}"),
            &format!("--secure-port={API_PORT}"),
            &format!("--service-cluster-ip-range={SERVICE_CIDR}"),
            "--bind-address=127.0.0.1",
            // A loopback address cannot be an endpoint of the `kubernetes` Service.
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--tls-cert-file=server.crt",
            "--tls-private-key-file=server.key",
            "--client-ca-file=ca.crt",
            "--authorization-mode=RBAC",
            "--allow-privileged",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            "--service-account-key-file=token.pub",
            "--service-account-signing-key-file=token.key",
        ];
        kubernetes.spawn("kube-apiserver", &[own, arguments].concat());
        let client = kubernetes.client();
        wait_for("kube-apiserver to be ready", START_TIMEOUT, || {
            kubernetes.assert_running();
            let reply = client.try_send("GET", "/readyz", &[], Vec::new());
            reply.is_ok_and(|reply| reply.code == 200).then_some(())
        });
        kubernetes
    }

    /// Starts only kube-scheduler, with leader election. It binds Bulkhead's pods with this `schedulerName`, and authenticates with `token`.
    pub fn second_scheduler(cluster: &Cluster, name: &str, token: &str) -> Self {
        let (directory, access) = (
            cluster.directory().join("kube-scheduler"),
            Access::for_admin(cluster),
        );
        let server = kubernetes_address(&access, 0).expect("a controller");
        let configuration = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "clientConnection": { "kubeconfig": "kubeconfig" },
            "leaderElection": { "leaderElect": true },
            "profiles": [{ "schedulerName": name }],
        });
        fs::create_dir(&directory).expect("a directory");
        for (file, content) in [
            ("ca.crt", access.ca.clone()),
            (
                "kubeconfig",
                format_kubeconfig(&server.to_string(), &json!({ "token": token })),
            ),
            ("configuration", configuration.to_string()),
        ] {
            fs::write(directory.join(file), content).expect(file);
        }
        let mut kubernetes = Self {
            directory,
            access,
            processes: Vec::new(),
        };
        kubernetes.spawn("kube-scheduler", &["--config=configuration", "--secure-port=0"]);
        kubernetes
    }

    /// Returns the output of a program.
    pub fn read_log(&self, program: &str) -> String {
        fs::read_to_string(self.directory.join(format!("{program}.log"))).expect("a log file")
    }

    /// Starts kube-controller-manager and kube-scheduler, and waits until the `default` ServiceAccount exists.
    pub fn start_controllers(&mut self) {
        let common = [
            "--kubeconfig=kubeconfig",
            "--leader-elect=false",
            "--secure-port=0",
        ];
        let keys = [
            "--service-account-private-key-file=token.key",
            "--root-ca-file=ca.crt",
        ];
        self.spawn("kube-controller-manager", &[&common[..], &keys[..]].concat());
        self.spawn("kube-scheduler", &common);
        let client = self.client();
        wait_for("kube-controller-manager to run", START_TIMEOUT, || {
            self.assert_running();
            let account = client.get("/api/v1/namespaces/default/serviceaccounts/default");
            (account.code == 200).then_some(())
        });
    }

    /// Returns the administrator's credentials, for [`crate::rest::RestClient::connect_with_alpn`]. kube-apiserver has no gRPC API.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Returns a client, as the administrator.
    pub fn client(&self) -> KubeClient {
        KubeClient::new(self.access.clone(), 0)
    }

    /// Returns the administrator's kubeconfig file.
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("kubeconfig")
    }

    /// Returns the name and process id of each program.
    pub fn pids(&self) -> Vec<(&'static str, u32)> {
        let processes = self.processes.iter();
        processes.map(|(name, child)| (*name, child.id())).collect()
    }

    fn spawn(&mut self, program: &'static str, arguments: &[&str]) {
        let log = File::create(self.directory.join(format!("{program}.log"))).expect("a log file");
        let child = Command::new(download_directory(INSTALLATION).join("bin").join(program))
            .args(arguments)
            .current_dir(&self.directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a descriptor"))
            .stderr(log)
            .spawn();
        self.processes.push((program, child.expect(program)));
    }

    fn assert_running(&mut self) {
        for (program, child) in &mut self.processes {
            let status = child.try_wait().expect("the child's status");
            assert_eq!(status, None, "{program} has exited");
        }
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        for (program, child) in self.processes.iter_mut().rev() {
            if let Err(cause) = child.kill().and_then(|()| child.wait()) {
                eprintln!("cannot terminate {program}: {cause}");
            }
            if std::thread::panicking() {
                let log = fs::read_to_string(self.directory.join(format!("{program}.log")));
                let log = log.unwrap_or_else(|cause| cause.to_string());
                let lines: Vec<&str> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(LOG_LINES)..];
                eprintln!("--- {program}\n{}", tail.join("\n"));
            }
        }
    }
}

/// Writes a CA, the server's certificate, the key for tokens and a kubeconfig. The server has the same TLS name as a Bulkhead controller,
/// so that the same clients reach both.
fn write_credentials(directory: &std::path::Path) -> anyhow::Result<Access> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let issue = |name: &str, group: &str| -> anyhow::Result<(String, String)> {
        let mut subject = CertificateParams::new([name.to_owned()])?;
        subject.distinguished_name.push(DnType::CommonName, name);
        subject.distinguished_name.push(DnType::OrganizationName, group);
        let key = KeyPair::generate()?;
        Ok((subject.signed_by(&key, &authority)?.pem(), key.serialize_pem()))
    };
    let (server_cert, server_key) = issue(CONTROLLER_NAME, "servers")?;
    let (cert, key) = issue("admin", "system:masters")?;
    let user = json!({ "client-certificate": "admin.crt", "client-key": "admin.key" });
    let kubeconfig = format_kubeconfig(&format!("127.0.0.1:{API_PORT}"), &user);
    let (ca, token_key) = (authority.pem(), KeyPair::generate()?);
    for (name, content) in [
        ("ca.crt", &ca),
        ("server.crt", &server_cert),
        ("server.key", &server_key),
        ("admin.crt", &cert),
        ("admin.key", &key),
        ("token.key", &token_key.serialize_pem()),
        ("token.pub", &token_key.public_key_pem()),
        ("kubeconfig", &kubeconfig),
    ] {
        fs::write(directory.join(name), content)?;
    }
    let endpoints = vec![format!("127.0.0.1:{}", API_PORT + PORT_OFFSET)];
    Ok(Access {
        endpoints,
        ca,
        cert,
        key,
    })
}

/// Returns a kubeconfig that trusts the file `ca.crt` beside it.
fn format_kubeconfig(address: &str, user: &serde_json::Value) -> String {
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "own",
        "contexts": [{ "name": "own", "context": { "cluster": "own", "user": "own" } }],
        "users": [{ "name": "own", "user": user }],
        "clusters": [{ "name": "own", "cluster": {
            "server": format!("https://{address}"), "tls-server-name": CONTROLLER_NAME, "certificate-authority": "ca.crt",
        } }],
    });
    kubeconfig.to_string()
}
