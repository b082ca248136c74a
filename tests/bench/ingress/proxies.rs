//! Starts the backend and the proxies that are compared. All proxies have the same CPUs, threads, certificate and backend, keep their
//! backend connections open, and add the same header fields.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use agent_ingress::protocol::{self, Greeting};
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{Backlog, listen};
use nix::unistd::Pid;
use proto::v1::object::Object as Any;
use proto::v1::{
    HttpIngressPath, HttpIngressRuleValue, Ingress, IngressBackend, IngressRule, IngressServiceBackend,
    IngressSpec, IngressTls, Object, ObjectMeta, Secret, ServiceBackendPort,
};
use rpc::v1::{Desired, Endpoint, Item, ServiceView, ServiceViewPort, item};
use tempfile::TempDir;

const THREADS: usize = 2;
const BACKEND_PORT: u16 = 8_000;
pub(crate) const SMALL_BYTES: usize = 1 << 10;
const LARGE_BYTES: usize = 1 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The directory with the configuration files, and the backend: an nginx with one worker that serves `/small` and `/large`.
pub(crate) struct Site {
    _backend: Process,
    directory: TempDir,
    certificate: String,
    key: String,
}

/// A running proxy.
pub(crate) struct Proxy {
    pub(crate) name: &'static str,
    /// The port for HTTP. HTTPS has the next one.
    pub(crate) port: u16,
    /// The process and its children.
    pids: Vec<i32>,
    _process: Process,
}

/// A child that is stopped when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // SIGKILL would leave the workers of nginx running.
        kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM).expect("our child");
        self.0.wait().expect("our child");
    }
}

impl Site {
    pub(crate) fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let top = directory.path();
        fs::set_permissions(top, fs::Permissions::from_mode(0o755)).expect("our directory"); // for the workers of nginx
        let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        let (certificate, key) = (pair.cert.pem(), pair.signing_key.serialize_pem());
        fs::write(top.join("pair.pem"), format!("{certificate}{key}")).expect("our directory");
        fs::write(top.join("large"), vec![b'x'; LARGE_BYTES]).expect("our directory");
        let server = format!(
            "server {{
                listen 127.0.0.1:{BACKEND_PORT} backlog=4096; root {}; sendfile on;
                location = /small {{ return 200 {}; }}
                location = /status {{ stub_status; }}
            }}",
            top.display(),
            "x".repeat(SMALL_BYTES)
        );
        let arguments = configure_nginx(top, "backend", 1, &server);
        let backend = Process(Command::new("nginx").args(arguments).spawn().expect("nginx"));
        wait_until_served(BACKEND_PORT);
        Self {
            _backend: backend,
            directory,
            certificate,
            key,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the number of requests that the backend has received.
    pub(crate) fn requests(&self) -> u64 {
        let page = get(BACKEND_PORT, "/status").expect("the backend");
        let counters = page.split_once("requests\n").expect("the page of stub_status").1;
        let requests = counters.split_whitespace().nth(2).map(str::parse);
        requests.and_then(Result::ok).expect("the page of stub_status")
    }

    pub(crate) fn nginx(&self, port: u16) -> Proxy {
        let server = format!(
            "upstream pods {{ server 127.0.0.1:{BACKEND_PORT}; keepalive 2048; keepalive_requests 1000000000; }}
            server {{
                listen 127.0.0.1:{port} reuseport backlog=4096; listen 127.0.0.1:{} reuseport backlog=4096 ssl http2;
                ssl_certificate {pair}; ssl_certificate_key {pair}; ssl_protocols TLSv1.2 TLSv1.3;
                location / {{
                    proxy_pass http://pods; proxy_http_version 1.1; proxy_max_temp_file_size 0; proxy_buffers 4 64k;
                    proxy_set_header Connection ''; proxy_set_header Host $http_host; proxy_set_header X-Request-Id $request_id;
                    proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
                    proxy_set_header X-Forwarded-Host $http_host; proxy_set_header X-Forwarded-Port $server_port;
                    proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Scheme $scheme;
                    proxy_set_header X-Scheme $scheme;
                }}
            }}",
            port + 1,
            pair = self.path("pair.pem").display(),
        );
        let arguments = configure_nginx(self.directory.path(), "nginx", THREADS, &server);
        let child = pinned(Path::new("nginx")).args(arguments).spawn();
        Proxy::wait("nginx", port, Process(child.expect("nginx")))
    }

    pub(crate) fn haproxy(&self, port: u16) -> Proxy {
        let config = format!(
            "global
                nbthread {THREADS}
                maxconn 4096
            defaults
                mode http
                http-reuse always
                timeout connect 3s
                timeout client 75s
                timeout server 60s
            listen site
                bind 127.0.0.1:{port}
                bind 127.0.0.1:{} ssl crt {} alpn h2,http/1.1
                http-request set-header X-Request-Id %[uuid]
                http-request set-header X-Forwarded-For %[src]
                http-request set-header X-Real-IP %[src]
                http-request set-header X-Forwarded-Host %[req.hdr(host)]
                http-request set-header X-Forwarded-Port %[dst_port]
                http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
                http-request set-header X-Forwarded-Scheme %[ssl_fc,iif(https,http)]
                http-request set-header X-Scheme %[ssl_fc,iif(https,http)]
                server pod 127.0.0.1:{BACKEND_PORT}\n",
            port + 1,
            self.path("pair.pem").display(),
        );
        let path = self.path("haproxy.cfg");
        fs::write(&path, config).expect("our directory");
        let child = pinned(Path::new("haproxy")).args(["-db", "-f"]).arg(path).spawn();
        Proxy::wait("HAProxy", port, Process(child.expect("haproxy")))
    }

    /// Starts the proxy of the `bulkhead-agent` in `binaries`, and configures it as an agent does.
    pub(crate) fn bulkhead(&self, name: &'static str, binaries: &Path, port: u16) -> Proxy {
        let root = self.path(name);
        fs::create_dir(&root).expect("our directory");
        let control = UnixListener::bind(root.join("socket")).expect("our directory");
        let mut command = pinned(&binaries.join("bulkhead-agent"));
        command.arg("ingress").arg(&root).env("BULKHEAD_LOG", "warn");
        let process = Process(command.stdin(OwnedFd::from(control)).spawn().expect("the proxy"));
        let ports = [port, port + 1].map(|port| {
            let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
            listener.set_nonblocking(true).expect("a socket");
            listen(&listener, Backlog::MAXALLOWABLE).expect("a socket");
            listener
        });
        let configure = async {
            let mut stream = tokio::net::UnixStream::connect(root.join("socket")).await?;
            protocol::send_greeting(&stream, Greeting::Serve, &ports.each_ref().map(AsFd::as_fd)).await?;
            protocol::send_message(&mut stream, &self.message()).await
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        runtime
            .expect("a runtime")
            .block_on(configure)
            .expect("the proxy accepts its configuration");
        Proxy::wait(name, port, process)
    }

    /// Returns an Ingress for `localhost`, its Service and its certificate.
    fn message(&self) -> Desired {
        let no_redirect = (
            "nginx.ingress.kubernetes.io/ssl-redirect".to_owned(),
            "false".to_owned(),
        );
        let metadata = Some(ObjectMeta {
            namespace: "default".to_owned(),
            name: "web".to_owned(),
            annotations: [no_redirect].into(),
            ..ObjectMeta::default()
        });
        let data = [("tls.crt", &self.certificate), ("tls.key", &self.key)];
        Desired {
            items: vec![ingress_item(metadata.clone()), service_item()],
            items_complete: true,
            secrets: vec![Secret {
                metadata,
                r#type: "kubernetes.io/tls".to_owned(),
                data: data
                    .map(|(key, pem)| (key.to_owned(), pem.clone().into_bytes()))
                    .into(),
                ..Secret::default()
            }],
            ..Desired::default()
        }
    }
}

impl Proxy {
    fn wait(name: &'static str, port: u16, process: Process) -> Self {
        wait_until_served(port);
        let (own, started) = (process.0.id(), Instant::now());
        let expected = if name == "nginx" { THREADS } else { 0 };
        let mut pids = children(own);
        while pids.len() < expected {
            assert!(started.elapsed() < START_TIMEOUT, "nginx lacks a worker");
            pids = children(own);
        }
        pids.push(own.cast_signed());
        Self {
            name,
            port,
            pids,
            _process: process,
        }
    }

    pub(crate) fn cpu_time(&self) -> Duration {
        self.pids.iter().copied().map(cpu_time).sum()
    }

    /// Returns the resident memory that is not backed by a file.
    pub(crate) fn memory_kib(&self) -> u64 {
        let sizes = self.pids.iter().map(|pid| status_number(*pid, "RssAnon:"));
        sizes.sum::<Option<u64>>().expect("a running process")
    }
}

/// Returns the CPU time of all threads of a process, in nanosecond resolution (clock_getcpuclockid(3)).
pub(crate) fn cpu_time(pid: i32) -> Duration {
    let clock = nix::time::clock_getcpuclockid(Pid::from_raw(pid));
    clock
        .and_then(nix::time::clock_gettime)
        .expect("a running process")
        .into()
}

fn children(parent: u32) -> Vec<i32> {
    let entries = fs::read_dir("/proc").expect("/proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| status_number(*pid, "PPid:") == Some(parent.into()))
        .collect()
}

fn status_number(pid: i32, key: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.split_once(key)?.1.split_whitespace().next()?.parse().ok()
}

/// Returns a command that runs on the first [`THREADS`] CPUs. Bulkhead starts one thread for each.
fn pinned(program: &Path) -> Command {
    let allowed = sched_getaffinity(Pid::from_raw(0)).expect("our affinity");
    let cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true));
    let cpus: Vec<String> = cpus.take(THREADS).map(|cpu| cpu.to_string()).collect();
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", &cpus.join(",")]).arg(program);
    command
}

/// Writes a configuration file, and returns the arguments that use it.
///
/// Without `multi_accept`, a saturated backend leaves new connections in its queue for seconds, and those would decide the p99.
fn configure_nginx(directory: &Path, name: &str, workers: usize, server: &str) -> [String; 4] {
    let prefix = directory.join(name).display().to_string();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary
        .map(|kind| format!("{kind}_temp_path {prefix}.{kind};"))
        .concat();
    let config = format!(
        "daemon off; pid {prefix}.pid; error_log stderr crit; worker_processes {workers}; worker_rlimit_nofile 16384;
        events {{ worker_connections 16000; multi_accept on; }}
        http {{ access_log off; keepalive_requests 1000000000; {temporary} {server} }}"
    );
    let path = format!("{prefix}.conf");
    fs::write(&path, config).expect("our directory");
    ["-e", "stderr", "-c", &path].map(str::to_owned)
}

fn ingress_item(metadata: Option<ObjectMeta>) -> Item {
    let service = Some(IngressServiceBackend {
        name: "web".to_owned(),
        port: Some(ServiceBackendPort {
            number: 80,
            ..ServiceBackendPort::default()
        }),
    });
    let backend = Some(IngressBackend { service });
    let paths = vec![HttpIngressPath {
        path: "/".to_owned(),
        path_type: "Prefix".to_owned(),
        backend,
    }];
    let spec = Some(IngressSpec {
        rules: vec![IngressRule {
            host: "localhost".to_owned(),
            http: Some(HttpIngressRuleValue { paths }),
        }],
        tls: vec![IngressTls {
            hosts: vec!["localhost".to_owned()],
            secret_name: "web".to_owned(),
        }],
        ..IngressSpec::default()
    });
    let object = Some(Any::Ingress(Box::new(Ingress {
        metadata,
        spec,
        ..Ingress::default()
    })));
    Item {
        key: "Ingress/default/web".to_owned(),
        item: Some(item::Item::Object(Box::new(Object { object }))),
        ..Item::default()
    }
}

fn service_item() -> Item {
    let view = ServiceView {
        ports: vec![ServiceViewPort {
            protocol: "TCP".to_owned(),
            port: 80,
            ..ServiceViewPort::default()
        }],
        endpoints: vec![Endpoint {
            address: "127.0.0.1".to_owned(),
            ports: vec![BACKEND_PORT.into()],
            ..Endpoint::default()
        }],
        ..ServiceView::default()
    };
    Item {
        key: "Service/default/web".to_owned(),
        item: Some(item::Item::Service(view)),
        ..Item::default()
    }
}

fn get(port: u16, path: &str) -> std::io::Result<String> {
    let (mut stream, mut page) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut page).map(|_| page)
}

fn wait_until_served(port: u16) {
    let started = Instant::now();
    while !get(port, "/small").is_ok_and(|page| page.contains(" 200 OK")) {
        assert!(
            started.elapsed() < START_TIMEOUT,
            "port {port}: {:?}",
            get(port, "/small")
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}
