//! The progress that `ctl` prints during long operations.

use std::io::{self, BufRead, BufReader, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, RwLock};
use std::{fs, thread};

use tests::registry::{self, Layout, Registry, run_successfully};
use tests::{Cluster, can_run, machine, timeout_flag, wait_for};

use super::TIMEOUT;

/// The bytes of each connection that the relay forwards before it stalls. The image's first layer is smaller, and its second is larger.
const STALL_BYTES: u64 = 3 << 20;

/// Relays connections to `target`, and returns its own address. A response stalls after `STALL_BYTES` while `gate` is locked.
fn start_relay(target: String, gate: Arc<RwLock<()>>) -> String {
    let listener = TcpListener::bind("10.89.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let relay = move |client: TcpStream, gate: &RwLock<()>| -> io::Result<()> {
        let server = TcpStream::connect(&target)?;
        thread::scope(|scope| {
            scope.spawn(|| {
                io::copy(&mut &client, &mut &server).and_then(|_| server.shutdown(Shutdown::Write))
            });
            io::copy(&mut (&server).take(STALL_BYTES), &mut &client)?;
            drop(gate.read());
            io::copy(&mut &server, &mut &client).map(drop)
        })
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (relay, gate) = (relay.clone(), Arc::clone(&gate));
            thread::spawn(move || relay(client, &gate));
        }
    });
    address
}

fn push_image(cluster: &Cluster, registry: &Registry) {
    let (tree, layout) = (cluster.directory().join("tree"), Layout::new(cluster, "layout"));
    run_successfully(Command::new(machine::root().join("deploy/hello-image")).arg(&tree));
    layout.add_layer(&tree, &["."]);
    let mut noise = vec![0; 8 << 20];
    let random = fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut noise));
    random
        .and_then(|()| fs::write(tree.join("noise"), noise))
        .expect("a file");
    layout.add_layer(&tree, &["noise"]);
    registry.push(&layout, &[], "big:1");
}

#[test]
fn stalled_pull_and_slow_drain_report_their_progress_on_standard_error() {
    let name = "stalled_pull_and_slow_drain_report_their_progress_on_standard_error";
    if !can_run(name, &registry::PROGRAMS) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let mut registry = Registry::on_host(&cluster);
    push_image(&cluster, &registry);
    let gate = Arc::new(RwLock::new(()));
    let stalled = gate.write().expect("a new lock");
    registry.host = start_relay(registry.host.clone(), Arc::clone(&gate));
    registry.configure_as_endpoint(&cluster, "node-1", "registry.test");

    let manifest = "{apiVersion: v1, kind: Pod, metadata: {name: big}, spec: {terminationGracePeriodSeconds: 0, \
                    containers: [{name: main, image: 'registry.test/big:1', command: [sleep, '600']}]}}";
    let mut apply = cluster.command(&["apply", "--wait", &timeout_flag(60), "-f"]);
    apply.arg(cluster.write_file("big.yaml", manifest));
    let mut apply = apply
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("ctl");
    let is_stalled =
        |line: &str| line.contains("pulling registry.test/big:1: ") && line.contains("1 of 2 layers (");
    let revision = || cluster.get("pod/big")["metadata"]["resourceVersion"].take();
    wait_for("the pull in `ctl why`", TIMEOUT, || {
        is_stalled(&cluster.ctl(&["why", "pod/big"]).stdout).then_some(())
    });
    let mut lines = BufReader::new(apply.stderr.take().expect("a pipe")).lines();
    let line = lines.by_ref().map_while(Result::ok).find(|line| is_stalled(line));
    assert!(line.is_some_and(|line| !line.contains('\x1b')));
    let before = revision();
    assert!(is_stalled(&cluster.ctl_ok(&["why", "pod/big"])));
    assert_eq!(revision(), before, "progress is not written to the pod");
    drop(stalled);
    let applied = apply.wait_with_output().expect("ctl");
    assert!(applied.status.success());
    assert_eq!(String::from_utf8_lossy(&applied.stdout), "pod/big created\n");

    // As pid 1, `sleep` ignores SIGTERM, so the eviction outlasts the five seconds until the first line.
    let drained = cluster.ctl(&["drain", "node-1", "--force", "--grace-period=7"]);
    let progress = "draining node-1: 0 of 1 pods evicted (0%)\n";
    assert_eq!(drained.stderr.matches(progress).count(), 1, "{}", drained.stderr);
    assert_eq!(
        drained.stdout,
        "node/node-1 cordoned\npod/big evicted\nnode/node-1 drained\n"
    );
}
