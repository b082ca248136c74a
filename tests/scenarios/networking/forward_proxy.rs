//! Image pulls, ACME and S3 with a real forward proxy, Tinyproxy, which requires a password.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use tests::registry::{self, Registry, run_successfully};
use tests::s3::{ACCESS_KEY_ID, S3Server, SECRET_ACCESS_KEY};
use tests::{Cluster, can_run, wait_for};

use super::ingress::automatic_https::pebble::{Dns, EXTERNAL_ACCOUNT, Pebble, Server};
use crate::node::images::hello_layout;

/// The address of all servers, in the test's network namespace.
const HOST: &str = "10.89.0.1";
const PASSWORD: &str = "proxypassword";
const PROXY_PORT: u16 = 3128;
const REGISTRY_PORT: u16 = 5443;
const S3_PORT: u16 = 8443;
const CA_PORT: u16 = 14000;
/// The source address of the proxy's connections.
const PROXY_SOURCE: &str = "127.0.0.2";

const APPLICATION: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'IMAGE', volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, annotations: {acme.bulkhead.io/issuer: local}}
spec:
  tls: [{secretName: web-tls}]
  rules:
    - host: web.example.com
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
";

#[test]
fn pulls_acme_and_s3_reach_servers_that_accept_only_the_proxy() {
    let test = "pulls_acme_and_s3_reach_servers_that_accept_only_the_proxy";
    use_servers(test, &[REGISTRY_PORT, S3_PORT, CA_PORT]);
}

/// Earlier releases used `HTTPS_PROXY` only for pulls, so `NO_PROXY` may omit the local servers.
#[test]
fn local_ca_and_s3_server_work_although_the_proxy_refuses_them() {
    use_servers(
        "local_ca_and_s3_server_work_although_the_proxy_refuses_them",
        &[REGISTRY_PORT],
    );
}

/// Pulls an image, orders a certificate and creates backups. The `proxied` ports are reachable only through the proxy, and the other
/// ports only directly.
fn use_servers(test: &str, proxied: &[u16]) {
    let programs = ["tinyproxy", "nginx", "openssl", "pebble", "pebble-challtestsrv"];
    if !can_run(test, &[registry::PROGRAMS, programs].concat()) || !S3Server::can_run(test) {
        return;
    }
    let bucket = tempfile::tempdir().expect("a directory");
    let cluster = &Cluster::up_with(1, 1, &[]);
    let (_dns, ca) = (Dns::start(cluster), Pebble::start(cluster, CA_PORT, 86_400));
    let (registry, _s3) = (Registry::on_host(cluster), S3Server::start(bucket.path()));
    registry.push(&hello_layout(cluster), &[], "hello:1");
    let _tls = start_tls_front_end(cluster);
    let _proxy = start_proxy(cluster, proxied);

    let url = format!("http://user:{PASSWORD}@{HOST}:{PROXY_PORT}");
    let certificate = cluster.directory().join("tls.crt").display().to_string();
    let environment = [
        ("HTTPS_PROXY", url.as_str()),
        ("NO_PROXY", "other.test"),
        ("SSL_CERT_FILE", &certificate),
    ];
    cluster.stop("node-1");
    cluster.stop(&cluster.leader());
    let restarted = cluster.bring_up_with(&environment);
    assert_eq!(restarted.code, 0, "{restarted:?}");
    let ctl = |line: &str| {
        let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
        command
            .env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY);
        run_successfully(command.envs(environment).env_remove("AWS_CA_BUNDLE"))
    };

    cluster.write_file("mac.key", EXTERNAL_ACCOUNT.1);
    ctl(&format!(
        "create acmeissuer local --directory https://{HOST}:{CA_PORT}/dir --email admin@example.com --agree-to-terms \
         --ca-bundle {} --eab-key-id {} --eab-key-file mac.key",
        ca.bundle, EXTERNAL_ACCOUNT.0
    ));
    cluster.apply(&APPLICATION.replace("IMAGE", &format!("{HOST}:{REGISTRY_PORT}/hello:1")));
    cluster.wait_ready("web");
    cluster.wait_for_output(&["get", "acmecertificates", "--no-headers"], &["web-tls", "True"]);

    let location = format!("s3:https://{HOST}:{S3_PORT}/backups");
    cluster.write_file("password", "the password of the repository");
    ctl("exec web -- touch /data/file");
    ctl(&format!(
        "volume repository main {location} -n kube-system --password-file password"
    ));
    ctl("volume backup data");
    assert!(ctl("volume verify data").contains("is intact"));
    ctl(&format!(
        "cluster backup {location}/cluster.backup --new-key-file backup.key"
    ));
    ctl(&format!(
        "cluster verify {location}/cluster.backup --key-file backup.key"
    ));
    run_successfully(Command::new("nft").arg("delete table ip proxied"));
}

/// Serves the registry and the S3 server over HTTPS, with the self-signed certificate `tls.crt`.
fn start_tls_front_end(cluster: &Cluster) -> Server {
    let request = format!(
        "req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=test -addext subjectAltName=IP:{HOST}"
    );
    run_successfully(
        Command::new("openssl")
            .args(request.split(' '))
            .current_dir(cluster.directory()),
    );
    let config = format!(
        "daemon off; master_process off; user root; pid nginx.pid; error_log stderr; events {{}}
         http {{
             access_log off; client_max_body_size 0; client_body_temp_path body; proxy_temp_path proxy;
             fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
             ssl_certificate tls.crt; ssl_certificate_key tls.key;
             proxy_http_version 1.1; proxy_set_header Host $http_host;
             server {{ listen {HOST}:{REGISTRY_PORT} ssl; location / {{ proxy_pass http://{HOST}:5000; }} }}
             server {{ listen {HOST}:{S3_PORT} ssl; location / {{ proxy_pass http://{HOST}:8333; }} }}
         }}"
    );
    let mut nginx = Command::new("nginx");
    nginx
        .arg("-p")
        .arg(cluster.directory())
        .arg("-c")
        .arg(cluster.write_file("nginx.conf", &config));
    start_server(cluster, &mut nginx, S3_PORT)
}

/// Starts a proxy that allows only `ports`, and blocks direct connections to them.
fn start_proxy(cluster: &Cluster, ports: &[u16]) -> Server {
    let mut config =
        format!("Listen {HOST}\nPort {PROXY_PORT}\nBind {PROXY_SOURCE}\nBasicAuth user {PASSWORD}\n");
    let mut rules = String::new();
    for port in ports {
        config += &format!("ConnectPort {port}\n");
        rules += &format!("tcp dport {port} ip saddr != {PROXY_SOURCE} drop; ");
    }
    let table =
        format!("table ip proxied {{ chain input {{ type filter hook input priority 0; {rules} }}; }}");
    run_successfully(Command::new("nft").arg(table));
    let mut tinyproxy = Command::new("tinyproxy");
    tinyproxy
        .args(["-d", "-c"])
        .arg(cluster.write_file("tinyproxy.conf", &config));
    start_server(cluster, &mut tinyproxy, PROXY_PORT)
}

fn start_server(cluster: &Cluster, command: &mut Command, port: u16) -> Server {
    let server = Server::start(command, cluster.directory().join(format!("{port}.log")));
    wait_for("the server to listen", Duration::from_secs(20), || {
        TcpStream::connect((HOST, port)).ok()
    });
    server
}
