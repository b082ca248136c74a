//! Services in a cluster of three nodes: the time until a change reaches all nodes, and the CPU time of a DNS query compared with
//! dnsmasq, with 10,000 names each.

use std::fs::File;
use std::io::Read;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use nix::sched::CloneFlags;
use tests::{Cluster, can_run, kernel, wait_for};

const NODES: [&str; 3] = ["10.89.0.11:30080", "10.89.0.12:30080", "10.89.0.13:30080"];
const CHANGES: usize = 41;
const NAMES: usize = 10_000;
/// The number of Services in one apply.
const SERVICES_PER_APPLY: usize = 1_000;
const QUERIES: usize = 200_000;
/// The number of queries in flight.
const WINDOW: usize = 32;
const LIMIT: Duration = Duration::from_secs(60);

const PROPAGATION_BUDGET_MS: f64 = 100.0;
const QUERY_BUDGET_US: f64 = 15.0;

/// A Service whose endpoint is a port of the machine that hosts the nodes.
const CHANGING_SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: moving}
spec: {type: NodePort, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: moving, labels: {kubernetes.io/service-name: moving}}
addressType: IPv4
endpoints: [{addresses: [10.89.0.1]}]
ports: [{port: PORT}]
";

fn main() -> ExitCode {
    if !can_run("services", &["ip", "nft", "dnsmasq"]) {
        return ExitCode::SUCCESS;
    }
    let cluster = Cluster::up_with(3, 3, &[]);
    for first in (0..NAMES).step_by(SERVICES_PER_APPLY) {
        let service = |number| {
            format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: s{number}}}, spec: {{ports: [{{port: 80}}]}}}}"
            )
        };
        cluster.apply(
            &(first..first + SERVICES_PER_APPLY)
                .map(service)
                .collect::<Vec<_>>()
                .join("\n---\n"),
        );
    }
    let (median, longest) = measure_propagation(&cluster);
    println!(
        "services               from `ctl apply` until three nodes route to the new endpoint: {median:.0} ms, at most {longest:.0} (budget {PROPAGATION_BUDGET_MS})"
    );
    let (ours, theirs) = measure_dns(&cluster);
    println!(
        "services               CPU time per DNS query: {ours:.1} us (budget {QUERY_BUDGET_US}); dnsmasq {theirs:.1}"
    );
    if median <= PROPAGATION_BUDGET_MS && ours <= QUERY_BUDGET_US {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns the median and the maximum time until all nodes route to a changed endpoint, in milliseconds.
fn measure_propagation(cluster: &Cluster) -> (f64, f64) {
    let ports = [0, 1].map(|side: u8| {
        let listener = TcpListener::bind("10.89.0.1:0").expect("a port");
        let port = listener.local_addr().expect("its number").port();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                std::io::Write::write_all(&mut stream.expect("a caller"), &[side])
                    .expect("the client is connected");
            }
        });
        port
    });
    let backend_of = |node: &str| {
        let node: SocketAddr = node.parse().ok()?;
        let mut side = [0];
        let mut stream = TcpStream::connect_timeout(&node, Duration::from_millis(100)).ok()?;
        stream.read_exact(&mut side).ok().map(|()| usize::from(side[0]))
    };
    let change = |turn: usize| {
        let began = Instant::now();
        cluster.apply(&CHANGING_SERVICE.replace("PORT", &ports[turn % 2].to_string()));
        for node in NODES {
            while backend_of(node) != Some(turn % 2) {
                assert!(began.elapsed() < LIMIT, "{node} does not apply the change");
            }
        }
        began.elapsed().as_secs_f64() * 1e3
    };
    // Discard the first sample, because it waits for the Services that were created before.
    let mut times: Vec<f64> = (0..=CHANGES).map(change).skip(1).collect();
    times.sort_by(f64::total_cmp);
    (times[CHANGES / 2], times[CHANGES - 1])
}

/// Returns the CPU time per query of the first node's DNS process and of dnsmasq, in microseconds.
fn measure_dns(cluster: &Cluster) -> (f64, f64) {
    let agent = cluster.process("node-1").pid;
    let directory = format!("/{}/node-1/", cluster.name);
    let is_dns = |pid: &i32| matches!(&kernel::command_line(*pid)[..], [_, verb, path] if verb == "dns" && path.contains(&directory));
    let server = kernel::processes()
        .into_iter()
        .find(is_dns)
        .expect("the DNS process");
    let host = |number| {
        format!(
            "10.96.{}.{} s{number}.default.svc.cluster.local\n",
            number / 250,
            number % 250
        )
    };
    let hosts = cluster.write_file("hosts", &(0..NAMES).map(host).collect::<String>());
    let inside = move || {
        let node = File::open(format!("/proc/{agent}/ns/net")).expect("the node's network");
        nix::sched::setns(node, CloneFlags::CLONE_NEWNET).expect("the node's network");
        let ours = cpu_us_per_query(server, "10.96.0.10:53");
        let mut dnsmasq = Command::new("dnsmasq")
            .args([
                "--keep-in-foreground",
                "--conf-file=/dev/null",
                "--pid-file=",
                "--user=root",
            ])
            .args([
                "--no-resolv",
                "--no-hosts",
                "--bind-interfaces",
                "--listen-address=127.0.0.1",
                "--port=5353",
            ])
            .arg(format!("--addn-hosts={}", hosts.display()))
            .spawn()
            .expect("dnsmasq");
        let pid = dnsmasq.id().cast_signed();
        let theirs = std::panic::catch_unwind(|| cpu_us_per_query(pid, "127.0.0.1:5353"));
        dnsmasq.kill().and_then(|()| dnsmasq.wait()).expect("it runs");
        (ours, theirs.expect("dnsmasq answers"))
    };
    std::thread::spawn(inside).join().expect("both answer")
}

fn cpu_us_per_query(pid: i32, server: &str) -> f64 {
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    socket.connect(server).expect("a route");
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .expect("a limit");
    let mut answer = [0; 512];
    // Byte 7 is the low byte of ANCOUNT, the number of answers (RFC 1035, section 4.1.1).
    let mut is_answered = || {
        socket
            .recv(&mut answer)
            .is_ok_and(|bytes| bytes > 8 && answer[7] == 1)
    };
    wait_for("a first answer", LIMIT, || {
        (socket.send(&dns_query(NAMES - 1)).is_ok() && is_answered()).then_some(())
    });
    let before = kernel::cpu_time(pid);
    for number in 0..QUERIES + WINDOW {
        if number < QUERIES {
            socket
                .send(&dns_query(number % NAMES))
                .expect("space for a query");
        }
        assert!(number < WINDOW || is_answered(), "{server} did not answer");
    }
    (kernel::cpu_time(pid) - before).as_secs_f64() * 1e6 / QUERIES as f64
}

/// Builds an A query for a Service (RFC 1035, section 4.1).
fn dns_query(number: usize) -> Vec<u8> {
    let mut bytes = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [
        format!("s{number}").as_str(),
        "default",
        "svc",
        "cluster",
        "local",
        "",
    ] {
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes());
    }
    bytes.extend([0, 1, 0, 1]);
    bytes
}
