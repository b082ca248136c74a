//! A cluster and an nginx with equivalent configurations. That nginx also plays the backends and the authentication service.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Command};

use serde_json::{Map, Value, json};
use tests::cluster::run;
use tests::{Cluster, patient, wait_for};

use super::super::{MINUTE, NODE};
use super::sites::{HTTP_DIRECTIVES, Site};

/// The machine that hosts the nodes. nginx listens here, and the cluster expects the PROXY protocol from this address.
pub(super) const OUTSIDE: &str = "10.89.0.1";
/// More addresses of that machine. `TRUSTED` is a trusted proxy, and the first two are also the endpoints of the Service `pair`.
pub(super) const INSIDER: &str = "10.89.0.201";
pub(super) const STRANGER: &str = "10.89.0.202";
pub(super) const TRUSTED: &str = "10.89.0.203";
/// The password of each user is `secret`. `htpasswd` wrote the hashes with `-m`, `-B`, `-s` and `-5`.
pub(super) const HTPASSWD: &str = "apr1:$apr1$4Y2OaPEc$byKOE4/IyjAbxsPLsXc/l.
bcrypt:$2y$05$g1tUsBqqR3QTxNg5HmA16.Y.CUxhxHiVELIEeSPpcCwk.h/Qvfami
sha1:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=
sha512:$6$xvfSLxDHJYhxfzEQ$4U6iZ9h2fKzqVBzl50L2bNgMROEki/QvefdBKEc2uomBptfwlorgzF73il9/cJxwTLsWjv1uRrocvnGPikLys1
";
/// The response headers that both proxies must agree on, by prefix.
const COMPARED_HEADERS: [&str; 4] = ["access-control-", "location", "set-cookie", "www-authenticate"];

/// The backends `main` and `canary` describe the request. The authentication service decides by the cookie `session`.
const SERVERS: &str = r#"
  server {
    listen 9001; listen 9002;
    underscores_in_headers on;
    location = /large { root .; }
    location / {
      return 200 "$server_addr:$server_port $request_uri for=$http_x_forwarded_for proto=$http_x_forwarded_proto user=$http_x_user authorization=$http_authorization";
    }
  }
  server {
    listen 9003;
    add_header X-User "$request_method $host $request_uri about $http_x_original_method $http_x_original_url from $http_x_real_ip" always;
    add_header Set-Cookie renewed=1 always;
    add_header WWW-Authenticate Bearer always;
    if ($cookie_session = valid) { return 202; }
    if ($cookie_session = banned) { return 403; }
    if ($cookie_session = confusing) { return 302 /login; }
    return 401;
  }
"#;

/// One of the two proxies.
#[derive(Clone, Copy, Debug)]
pub(super) enum Proxy {
    Bulkhead,
    Nginx,
}

/// The parts of a response that an annotation determines.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Response {
    /// 0 if there was no response.
    pub(super) status: u16,
    /// In order, with lower-case names.
    pub(super) headers: Vec<String>,
    /// Empty unless the status is 200.
    pub(super) body: String,
}

pub(super) struct Testbed {
    nginx: Child,
    pub(super) cluster: Cluster,
}

impl Testbed {
    pub(super) fn start(sites: &[Site]) -> Self {
        let cluster = Cluster::up_with(1, 1, &[]);
        for address in [INSIDER, STRANGER, TRUSTED] {
            let added = run(Command::new("ip").args(["address", "add", address, "dev", "lo"]));
            assert_eq!(added.code, 0, "{}", added.stderr);
        }
        cluster.write_file("htpasswd", HTPASSWD);
        // No socket buffer holds this file, so a request for it stays in progress until its client disconnects.
        let large = File::create(cluster.directory().join("large")).expect("a file");
        large.set_len(1 << 30).expect("a sparse file");
        let nginx = Command::new("nginx")
            .args(["-e", "stderr", "-p"])
            .arg(cluster.directory())
            .arg("-c")
            .arg(cluster.write_file("nginx.conf", &nginx_configuration(sites)))
            .spawn()
            .expect("nginx");
        let testbed = Self { nginx, cluster };
        wait_for("nginx", MINUTE, || TcpStream::connect((OUTSIDE, 9003)).ok());
        testbed.cluster.ctl_ok(&[
            "annotate",
            "ingressclass/bulkhead",
            &format!("ingress.bulkhead.io/trusted-proxies={TRUSTED}"),
            &format!("ingress.bulkhead.io/proxy-protocol={OUTSIDE}"),
        ]);
        testbed.apply(&[backends(), sites.iter().flat_map(Site::ingresses).collect()].concat());
        testbed
    }

    pub(super) fn apply(&self, objects: &[Value]) {
        let documents: Vec<String> = objects.iter().map(|object| format!("---\n{object}\n")).collect();
        self.cluster.apply(&documents.concat());
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // An error means that nginx has exited.
        drop(self.nginx.kill());
        drop(self.nginx.wait());
    }
}

impl Proxy {
    pub(super) const BOTH: [Self; 2] = [Self::Bulkhead, Self::Nginx];

    /// Requests `http://URL` from the address `client`. `options` are arguments of curl.
    pub(super) fn get(self, client: &str, url: &str, options: &[&str]) -> Response {
        let address = match self {
            Self::Bulkhead => NODE,
            Self::Nginx => OUTSIDE,
        };
        let output = run(Command::new("curl")
            .args([
                "-si",
                "--path-as-is",
                "--noproxy",
                "*",
                "--max-time",
                "60",
                "--interface",
                client,
            ])
            .args(["--connect-to", &format!("::{address}:80")])
            .args(options)
            .arg(format!("http://{url}")));
        Response::parse(&output.stdout)
    }

    /// Sends a request after a PROXY protocol header. Returns the connection once the response has begun.
    pub(super) fn send_proxied(self, header: &[u8], host: &str, path: &str) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(match self {
            Self::Bulkhead => (NODE, 80),
            Self::Nginx => (OUTSIDE, 81),
        })
        .expect("a connection");
        stream.set_read_timeout(Some(patient(MINUTE))).expect("a socket");
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream
            .write_all(&[header, request.as_bytes()].concat())
            .expect("a request");
        let mut reader = BufReader::new(stream);
        // A refused connection is reset, which the caller sees as a missing response.
        drop(reader.fill_buf());
        reader
    }

    /// Returns the whole response to [`Self::send_proxied`].
    pub(super) fn get_proxied(self, header: &[u8], host: &str) -> Response {
        Response::parse(&std::io::read_to_string(self.send_proxied(header, host, "/")).unwrap_or_default())
    }
}

impl Response {
    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
        let status = head
            .split(' ')
            .nth(1)
            .and_then(|code| code.parse().ok())
            .unwrap_or(0);
        let fields = head.lines().filter_map(|line| line.split_once(": "));
        let fields = fields.map(|(name, value)| format!("{}: {value}", name.to_ascii_lowercase()));
        let mut headers: Vec<String> = fields
            .filter(|line| COMPARED_HEADERS.iter().any(|name| line.starts_with(name)))
            .collect();
        headers.sort();
        let body = if status == 200 { body } else { "" }.to_owned();
        Self {
            status,
            headers,
            body,
        }
    }
}

/// Returns an Ingress for one host and path. The names of `annotations` lack the prefix of ingress-nginx.
pub(super) fn ingress(
    name: &str,
    annotations: &[(&str, &str)],
    host: &str,
    path: &str,
    service: &str,
) -> Value {
    let annotations = annotations.iter();
    let annotations: Map<String, Value> = annotations
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value)))
        .collect();
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name, "annotations": annotations},
        "spec": {"rules": [{"host": host, "http": {"paths": [{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]}}]},
    })
}

pub(super) fn secret(name: &str, key: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {key: value}})
}

/// Returns the Services, whose endpoints are nginx's servers, and the Secrets.
fn backends() -> Vec<Value> {
    let (user, hash) = HTPASSWD
        .lines()
        .next()
        .and_then(|line| line.split_once(':'))
        .expect("a user");
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "sso"}}),
        secret("file", "auth", HTPASSWD),
        secret("map", user, hash),
    ];
    for (namespace, name, addresses, port) in [
        ("default", "main", &[OUTSIDE][..], 9001),
        ("default", "canary", &[OUTSIDE], 9002),
        ("default", "pair", &[INSIDER, STRANGER], 9001),
        ("default", "auth", &[OUTSIDE], 9003),
        ("sso", "auth", &[OUTSIDE], 9003),
    ] {
        let metadata =
            json!({"name": name, "namespace": namespace, "labels": {"kubernetes.io/service-name": name}});
        let endpoints: Vec<Value> = addresses
            .iter()
            .map(|address| json!({"addresses": [address]}))
            .collect();
        objects.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}}));
        objects.push(json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": port}],
        }));
    }
    objects
}

fn nginx_configuration(sites: &[Site]) -> String {
    let servers: String = sites.iter().map(Site::nginx_server).collect();
    let paths = ["client_body", "proxy", "fastcgi", "scgi", "uwsgi"]
        .map(|kind| format!("{kind}_temp_path nginx-temp;"));
    format!(
        "daemon off; master_process off; user root; pid nginx.pid; error_log stderr crit; events {{}}
        http {{ access_log off; {} {HTTP_DIRECTIVES} {SERVERS} {servers} }}",
        paths.concat()
    )
}
