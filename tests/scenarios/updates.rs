//! Replacing the pods of a Service is invisible to its clients: no request fails, although the pods have no preStop hook or delay.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::{Cluster, ImageRoot, SetOnDrop, can_run, patient, timeout_flag, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
/// Requests per second of all clients together.
const RATE: u32 = 500;
/// The node port of the Service on each node.
const NODE_PORTS: [&str; 3] = ["10.89.0.11:30080", "10.89.0.12:30080", "10.89.0.13:30080"];

fn manifest(round: usize) -> String {
    format!(
        "\
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 4
  strategy: {{rollingUpdate: {{maxUnavailable: 0, maxSurge: 2}}}}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      containers:
      - name: main
        image: server:1
        command: [/server]
        env: [{{name: ROUND, value: '{round}'}}]
        readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  type: NodePort
  selector: {{app: web}}
  ports: [{{port: 80, nodePort: 30080}}]
"
    )
}

type Connection = BufReader<TcpStream>;

fn connect(target: &str) -> io::Result<Connection> {
    let address: SocketAddr = target.parse().expect("an address");
    let stream = TcpStream::connect_timeout(&address, patient(Duration::from_secs(5)))?;
    stream.set_read_timeout(Some(patient(Duration::from_secs(5))))?;
    Ok(BufReader::new(stream))
}

/// Sends a request and reads the response. Returns false if the connection closed before the response began, so the request may be
/// retried (RFC 9112, 9.3.1).
fn send_request(connection: &mut Connection) -> io::Result<bool> {
    let ended =
        |error: &io::Error| matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
    let result = connection
        .get_mut()
        .write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n");
    let begun = result.and_then(|()| connection.fill_buf().map(|bytes| !bytes.is_empty()));
    match begun {
        Ok(true) => {}
        Ok(false) => return Ok(false),
        Err(error) if ended(&error) => return Ok(false),
        Err(error) => return Err(error),
    }
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        if connection.read_line(&mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    let mut body = [0; 6];
    connection.read_exact(&mut body)?;
    match &body {
        b"hello\n" => Ok(true),
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

/// The results of the clients.
#[derive(Debug, Default)]
struct ClientStats {
    responses: usize,
    /// Requests that were retried because the server closed an idle connection.
    retries: usize,
    failed: Vec<String>,
}

/// Runs a client with keep-alive or with one connection per request. It sends at a fixed rate, so slow responses do not reduce the load.
fn run_client(
    target: &str,
    keeps: bool,
    every: Duration,
    now: &Mutex<&'static str>,
    stop: &AtomicBool,
) -> ClientStats {
    let mut stats = ClientStats::default();
    let mut next = Instant::now();
    let mut kept = None;
    while !stop.load(Ordering::Relaxed) {
        let before = kept.take();
        let is_new = before.is_none();
        let connection = before.map_or_else(|| connect(target), Ok);
        let result = connection.and_then(|mut connection| Ok((send_request(&mut connection)?, connection)));
        match result {
            Ok((true, connection)) => {
                stats.responses += 1;
                kept = Some(connection).filter(|_| keeps);
            }
            Ok((false, _)) if !is_new => {
                stats.retries += 1;
                continue;
            }
            failed => {
                let why = failed
                    .err()
                    .map_or("closed without an answer".to_owned(), |error| error.to_string());
                let kind = if is_new { "new" } else { "kept" };
                let now = *now.lock().expect("no client panics");
                stats
                    .failed
                    .push(format!("{now}: a {kind} connection to {target}: {why}"));
            }
        }
        next += every;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    stats
}

/// Replaces pods in every supported way, and stores the name of the current step in `now`.
fn replace_pods(cluster: &Cluster, rounds: usize, now: &Mutex<&'static str>) {
    let begin = |what| *now.lock().expect("no client panics") = what;
    let complete = || {
        cluster.ctl_ok(&["rollout", "status", "deployment/web", &timeout_flag(60)]);
        cluster.wait_all_ready("app=web", 4, MINUTE);
    };
    for round in 1..=rounds {
        begin("rolling update");
        cluster.apply(&manifest(round));
        complete();
        begin("rolling update while the leader is killed");
        cluster.apply(&manifest(rounds + round));
        cluster.kill(&cluster.leader());
        complete();
        cluster.bring_up();
        begin("scaling");
        cluster.ctl_ok(&["scale", "deployment/web", "--replicas", "2"]);
        cluster.wait_all_ready("app=web", 2, MINUTE);
        cluster.ctl_ok(&["scale", "deployment/web", "--replicas", "4"]);
        complete();
        begin("rolling update while an agent is restarted");
        cluster.apply(&manifest(2 * rounds + round));
        cluster.stop("node-2");
        cluster.bring_up();
        complete();
        begin("drain");
        cluster.ctl_ok(&["drain", "node-1"]);
        complete();
        cluster.ctl_ok(&["uncordon", "node-1"]);
    }
}

#[test]
fn no_request_fails_while_pods_are_replaced() {
    if !can_run("no_request_fails_while_pods_are_replaced", &["ip", "nft", "ldd"]) {
        return;
    }
    let rounds = std::env::var("BULKHEAD_ROLLOUTS").map_or(1, |text| text.parse().expect("a number"));
    let answers = run_under_load(&NODE_PORTS, |cluster, now| replace_pods(cluster, rounds, now));
    assert!(answers > 500 * rounds, "{answers}");
}

/// Other nodes wait for a stalled node only until its lease expires. The stalled node routes its own clients by its last known state.
#[test]
fn no_request_fails_on_other_nodes_while_one_agent_is_stalled() {
    if !can_run(
        "no_request_fails_on_other_nodes_while_one_agent_is_stalled",
        &["ip", "nft", "ldd"],
    ) {
        return;
    }
    let answers = run_under_load(&NODE_PORTS[..2], |cluster, _| {
        let agent = Pid::from_raw(cluster.process("node-3").pid);
        kill(agent, Signal::SIGSTOP).expect("it runs");
        cluster.apply(&manifest(1));
        let rolled = cluster.ctl(&["rollout", "status", "deployment/web", &timeout_flag(60)]);
        kill(agent, Signal::SIGCONT).expect("the agent exists");
        assert_eq!(rolled.code, 0, "{rolled:?}");
        cluster.wait_all_ready("app=web", 4, MINUTE);
    });
    assert!(answers > 500, "{answers}");
}

/// Runs both kinds of client against each address during `work`, and asserts that no request fails. Returns the number of requests.
fn run_under_load(places: &[&str], work: impl FnOnce(&Cluster, &Mutex<&'static str>)) -> usize {
    let cluster = Cluster::up_with(3, 3, &[]);
    let image = ImageRoot::new(&cluster, "server-image");
    image.add_program(Path::new(env!("CARGO_BIN_EXE_server")), Path::new("/server"));
    image.import(&cluster, "server:1");
    cluster.apply(&manifest(0));
    cluster.wait_all_ready("app=web", 4, MINUTE);
    for target in NODE_PORTS {
        wait_for("an answer", MINUTE, || {
            connect(target)
                .and_then(|mut connection| send_request(&mut connection))
                .ok()
        });
    }
    let (stop, now) = (AtomicBool::new(false), Mutex::new("before"));
    let mut all = ClientStats::default();
    let every = Duration::from_secs(2 * places.len() as u64) / RATE;
    let began = Instant::now();
    std::thread::scope(|scope| {
        let each = places
            .iter()
            .flat_map(|target| [(*target, false), (*target, true)]);
        let clients: Vec<_> = each
            .map(|(target, keeps)| {
                scope.spawn({
                    let (now, stop) = (&now, &stop);
                    move || run_client(target, keeps, every, now, stop)
                })
            })
            .collect();
        {
            let _stop = SetOnDrop(&stop);
            work(&cluster, &now);
        }
        for client in clients {
            let stats = client.join().expect("a client");
            all.responses += stats.responses;
            all.retries += stats.retries;
            all.failed.extend(stats.failed);
        }
    });
    println!(
        "{} responses in {:.1?}, {} requests retried",
        all.responses,
        began.elapsed(),
        all.retries
    );
    assert!(
        all.failed.is_empty(),
        "{} of {}: {:#?}",
        all.failed.len(),
        all.responses,
        all.failed
    );
    all.responses
}
