//! Pool addresses during a drain, a partition, an outage of the controllers and a power loss. Each step first moves them to the first node.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::run;
use tests::{Access, Cluster, SetOnDrop, assert_faster_than, machine, wait_for};

use super::{
    CONTROL_PLANE, INGRESS, MINUTE, NODES, WEB, connect, get, holders, host, on_node, wait_until_served,
};

/// The default lease of a node.
const LEASE: Duration = Duration::from_secs(6);
/// The time after which the kernel removes an address that the agent has not renewed.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(30);

/// The pool is on a second network, so the nodes stay ready. The peer of each veth stands for the port of a switch.
pub(super) fn node_without_a_link_yields(cluster: &Cluster) {
    let ip = |node: &str, words: &str| {
        on_node(
            cluster,
            node,
            &Vec::from_iter(["ip"].into_iter().chain(words.split(' '))),
        )
    };
    for node in NODES {
        ip(node, "link add public up type veth peer name switch");
        ip(node, "address add 198.51.100.1/24 dev public");
    }
    let address = "198.51.100.200";
    cluster.apply(&format!(
        "{{apiVersion: networking.bulkhead.io/v1, kind: AddressPool, metadata: {{name: public}}, spec: {{addresses: [{address}]}}}}\n---\n\
         {{apiVersion: v1, kind: Service, metadata: {{name: public}}, spec: {{type: LoadBalancer, loadBalancerIP: {address}, ports: [{{port: 80}}]}}}}"
    ));
    for node in ["node-1", "node-2"] {
        ip(node, "link set switch up");
        wait_for(&format!("{address} on {node}"), MINUTE, || {
            (holders(cluster, address) == [node]).then_some(())
        });
        ip(node, "link set switch down");
        // A network manager does this when a link fails.
        ip(node, "address delete 198.51.100.1/24 dev public");
    }
    cluster.ctl_ok(&["delete", "service/public", "addresspool/public"]);
    for node in NODES {
        ip(node, "link delete public");
    }
}

pub(super) fn drain_fails_no_connection(cluster: &Cluster) {
    gather_addresses(cluster);
    let established = [WEB, INGRESS].map(|address| connect(address, 80, MINUTE).expect("a connection"));
    assert_no_request_fails(|| {
        cluster.ctl_ok(&["cordon", "node-1"]);
        wait_until_moved(cluster);
        for stream in established {
            assert_eq!(get(stream).expect("the connection survives the move"), "web");
        }
        cluster.ctl_ok(&["drain", "node-1"]);
        cluster.wait_all_ready("app=web", 3, MINUTE);
    });
    cluster.ctl_ok(&["uncordon", "node-1"]);
}

/// Only the announcements on the wire can tell the node that it has lost its addresses.
pub(super) fn partitioned_node_yields(cluster: &Cluster) {
    gather_addresses(cluster);
    let partition = "table ip partition { chain output { type filter hook output priority 0; tcp dport 7443-7463 drop; }; }";
    on_node(cluster, "node-1", &["nft", partition]);
    wait_until_moved(cluster);
    assert_served_to_a_new_client();
    on_node(cluster, "node-1", &["nft", "delete table ip partition"]);
}

pub(super) fn addresses_outlive_the_controllers(cluster: &Cluster) {
    gather_addresses(cluster);
    let leader = cluster.leader();
    kill(Pid::from_raw(cluster.process(&leader).pid), Signal::SIGSTOP).expect("the controller runs");
    // The kernel accepts connections for a frozen controller, so only a request shows whether it is still an endpoint.
    wait_for("the API without its frozen controller", MINUTE, || {
        (0..20).all(|_| is_api_reachable(cluster)).then_some(())
    });
    cluster.kill(&leader);
    // With a dead controller among the endpoints, 20 connections would succeed in 3 of 10,000 attempts.
    wait_for("the API at its pool address", MINUTE, || {
        let is_accepted = (0..20).all(|_| connect(CONTROL_PLANE, 6443, LEASE).is_ok());
        (is_accepted && is_api_reachable(cluster)).then_some(())
    });
    assert_no_request_fails(|| {
        let controllers = cluster.processes().into_iter();
        for controller in controllers.filter(|process| process.role == "controller" && process.name != leader)
        {
            cluster.kill(&controller.name);
        }
        let outage = if machine::chaos_rounds().is_some() {
            ADDRESS_LIFETIME + LEASE
        } else {
            LEASE
        };
        let start = Instant::now();
        while start.elapsed() <= outage {
            assert_served_to_a_new_client();
            assert_eq!(holders(cluster, WEB), ["node-1"]);
        }
        cluster.kill("node-1");
        assert_served_to_a_new_client();
    });
    cluster.bring_up();
}

pub(super) fn other_node_takes_over_after_a_power_loss(cluster: &Cluster) {
    gather_addresses(cluster);
    on_node(cluster, "node-1", &["ip", "link", "set", "eth0", "down"]);
    let start = Instant::now();
    cluster.kill_node("node-1");
    for address in [WEB, INGRESS] {
        wait_until_served(address, "web");
    }
    let outage = start.elapsed();
    println!("outage after a power loss: {outage:.2?}; lease: {LEASE:?}");
    // Other lanes run on a busy machine.
    if machine::chaos_rounds().is_some() {
        assert_faster_than("the takeover", outage, LEASE + Duration::from_secs(1));
    }
    wait_for("the API at its pool address", MINUTE, || {
        is_api_reachable(cluster).then_some(())
    });
}

/// Moves the addresses to the first node by cordoning the others.
fn gather_addresses(cluster: &Cluster) {
    cluster.ctl_ok(&["cordon", "node-2", "node-3"]);
    for address in [WEB, INGRESS, CONTROL_PLANE] {
        wait_for(&format!("{address} on node-1"), MINUTE, || {
            (holders(cluster, address) == ["node-1"]).then_some(())
        });
    }
    cluster.ctl_ok(&["uncordon", "node-2", "node-3"]);
    for address in [WEB, INGRESS] {
        wait_until_served(address, "web");
    }
}

fn wait_until_moved(cluster: &Cluster) {
    for address in [WEB, INGRESS] {
        wait_for(&format!("{address} on one other node"), MINUTE, || {
            matches!(holders(cluster, address)[..], ["node-2" | "node-3"]).then_some(())
        });
    }
}

/// A client without a neighbour entry needs a response to its ARP request.
fn assert_served_to_a_new_client() {
    for address in [WEB, INGRESS] {
        // `ip neighbour flush` would also delete an entry that is being resolved, which fails a concurrent connection.
        let entry = host(&["ip", "neighbour", "show", "to", address]);
        if let [_, "dev", device, "lladdr", ..] = Vec::from_iter(entry.split_whitespace())[..] {
            host(&["ip", "neighbour", "delete", address, "dev", device]);
        }
        assert_eq!(
            connect(address, 80, MINUTE).and_then(get).expect("a response"),
            "web"
        );
    }
}

/// Opens one connection after another to a Service and to the Ingress while `action` runs.
fn assert_no_request_fails(action: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    let load = |address| {
        loop {
            let page = connect(address, 80, MINUTE).and_then(get);
            assert!(
                page.as_ref().is_ok_and(|page| page == "web"),
                "{address}: {page:?}"
            );
            if is_done.load(Ordering::Relaxed) {
                return;
            }
            std::thread::sleep(Duration::from_millis(5)); // limits the load
        }
    };
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for address in [WEB, INGRESS] {
            scope.spawn(move || load(address));
        }
        action();
    });
}

/// Whether a controller responds at the pool address, with a certificate for that address.
fn is_api_reachable(cluster: &Cluster) -> bool {
    let url = format!("https://{CONTROL_PLANE}:6443/version");
    let ca = cluster.write_file("ca.pem", &Access::for_admin(cluster).ca);
    let mut curl = Command::new("curl");
    curl.args(["-s", "--max-time", "3", &url, "--cacert"]).arg(ca);
    run(&mut curl).code == 0
}
