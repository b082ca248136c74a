//! Measures the cost of Services and NetworkPolicies in a node's kernel, among 10,000 Services of 10 endpoints. It needs root.
//!
//! An endpoint change is compared with kube-proxy's design of one chain per Service. Pod network setup, connection time and throughput are
//! compared with a node that has neither Services nor policies.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic on any error")]

#[path = "../../agent/tests/network/lab.rs"]
mod lab;

use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent::items::{ClusterItems, Policies};
use agent::network::services::reconcile_services;
use agent::network::{Backend, Network};
use lab::{Netns, Node, pod, two_nodes};
use nix::sched::CloneFlags;
use proto::v1::LabelSelector;
use rpc::v1::{Endpoint, PeerRule, PolicyView, ServiceView, ServiceViewPort};
use tokio::sync::watch;

const SERVICES: u32 = 10_000;
const ENDPOINTS: u32 = 10;
/// The number of timed changes. They span several seconds, so that a slow moment of the machine does not affect the median.
const CHANGES: u32 = 50_000;
/// The distance between consecutively changed Services. It defeats CPU caches and still visits every Service.
const STRIDE: u32 = 37;
const PROXY_CHANGES: u32 = 5;
const PODS: u8 = 100;
const CONNECTIONS: usize = 4_000;
const TRANSFERS: usize = 301;
const TRANSFER_BYTES: usize = 64 << 20;

const CHANGE_BUDGET_US: f64 = 100.0;
const START_BUDGET_US: f64 = 300.0;
const CONNECTION_BUDGET_US: f64 = 10.0;
const THROUGHPUT_BUDGET: f64 = 0.95;

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 244, 2, 2), 8080);
/// The address of the Service that routes to the server.
const SERVICE_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 20), 80);

fn main() -> ExitCode {
    if !nix::unistd::geteuid().is_root() {
        println!("skipped: tables: needs root");
        return ExitCode::SUCCESS;
    }
    let mut within_budget = true;
    let mut print_result = |what: String, good: bool| {
        println!(
            "tables                 {what}{}",
            if good { "" } else { " MISSED" }
        );
        within_budget &= good;
    };
    let (bare, full) = (NodePair::new(false), NodePair::new(true));
    let (ours, theirs) = (
        measure_endpoint_change(&full.nodes[0]),
        measure_kube_proxy_change(),
    );
    print_result(
        format!(
            "one endpoint changed: {ours:.1} us (budget {CHANGE_BUDGET_US}); a chain for each Service {theirs:.0} us"
        ),
        ours <= CHANGE_BUDGET_US,
    );
    let [without, with] = medians(usize::from(PODS), |turn, side| {
        [&bare, &full][side].time_pod_attach(turn)
    });
    print_result(
        format!(
            "a pod's network: {with:.0} us under a policy, {without:.0} without (budget {START_BUDGET_US} more)"
        ),
        with - without <= START_BUDGET_US,
    );
    let [direct, via_service] = medians(CONNECTIONS, |_, side| {
        full.time_connect([SERVER, SERVICE_ADDRESS][side])
    });
    print_result(
        format!(
            "a connection: {via_service:.1} us through a Service, {direct:.1} direct (budget {CONNECTION_BUDGET_US} more)"
        ),
        via_service - direct <= CONNECTION_BUDGET_US,
    );
    let [direct, via_service] = medians(TRANSFERS, |_, side| {
        [&bare, &full][side].time_transfer([SERVER, SERVICE_ADDRESS][side])
    });
    let gbit = |us: f64| TRANSFER_BYTES as f64 * 8.0 / us / 1e3;
    print_result(
        format!(
            "throughput: {:.1} Gbit/s through a Service under a policy, {:.1} between nodes that have neither: {:.2} (budget \
             {THROUGHPUT_BUDGET})",
            gbit(via_service),
            gbit(direct),
            direct / via_service
        ),
        direct / via_service >= THROUGHPUT_BUDGET,
    );
    if within_budget {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Times two variants alternately, and returns their medians in microseconds.
fn medians(turns: usize, mut time: impl FnMut(usize, usize) -> Duration) -> [f64; 2] {
    let (one, other) = (0..turns).map(|turn| (time(turn, 0), time(turn, 1))).unzip();
    [median(one), median(other)]
}

fn median(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1e6
}

/// Two nodes, with a client on the first and a server on the second.
struct NodePair {
    nodes: [Node; 2],
    networks: [Arc<Network>; 2],
    client: Netns,
    _others: [Netns; 2],
}

impl NodePair {
    fn new(has_policy: bool) -> Self {
        let (link, nodes) = two_nodes(Backend::Vxlan);
        let (client, server) = (Netns::new(), Netns::new());
        let pods = [
            pod(&client, "client", CLIENT),
            pod(&server, "server", *SERVER.ip()),
        ];
        let mut pods = pods.into_iter();
        let networks = [0, 1].map(|own| {
            let (config, peer) = (nodes[own].config.clone(), nodes[1 - own].peer());
            let pod = pods.next().unwrap();
            nodes[own].netns.block_on(move || async move {
                let network = Network::open(config).await.unwrap();
                if has_policy {
                    let (_, receiver) = watch::channel(Arc::new(allow_all_policy()));
                    network
                        .start_policies(Vec::new(), receiver, "node")
                        .await
                        .unwrap();
                }
                network.set_peers(&[peer]).await.unwrap();
                network.attach(&pod).await.unwrap();
                Arc::new(network)
            })
        });
        let listener = server.run(|| TcpListener::bind(SERVER).unwrap());
        std::thread::spawn(move || {
            let mut bytes = vec![0; 1 << 20];
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                while stream.read(&mut bytes).unwrap() > 0 {}
            }
        });
        Self {
            nodes,
            networks,
            client,
            _others: [link, server],
        }
    }

    /// Times the network setup of one more pod.
    fn time_pod_attach(&self, number: usize) -> Duration {
        let address = Ipv4Addr::new(10, 244, 1, 10 + number as u8);
        let new = pod(&Netns::new(), &format!("pod-{number}"), address);
        let network = self.networks[0].clone();
        self.nodes[0].netns.block_on(move || async move {
            let began = Instant::now();
            network.attach(&new).await.unwrap();
            began.elapsed()
        })
    }

    fn time_connect(&self, to: SocketAddrV4) -> Duration {
        nix::sched::setns(&self.client.0, CloneFlags::CLONE_NEWNET).unwrap();
        let began = Instant::now();
        let _open = TcpStream::connect(to).unwrap();
        began.elapsed()
    }

    /// Times a transfer until the server has read all of it.
    fn time_transfer(&self, to: SocketAddrV4) -> Duration {
        self.client.run(move || {
            let (mut stream, bytes) = (TcpStream::connect(to).unwrap(), vec![0; 1 << 20]);
            let began = Instant::now();
            for _ in 0..TRANSFER_BYTES / bytes.len() {
                stream.write_all(&bytes).unwrap();
            }
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(stream.read(&mut [0]).unwrap(), 0);
            began.elapsed()
        })
    }
}

/// Returns a policy that selects all pods and allows all ingress.
fn allow_all_policy() -> ClusterItems {
    let view = PolicyView {
        pod_selector: Some(LabelSelector::default()),
        ingress: true,
        from: vec![PeerRule {
            anybody: true,
            ..PeerRule::default()
        }],
        ..PolicyView::default()
    };
    let policies = Policies {
        by_key: [("NetworkPolicy//all".to_owned(), Arc::new(view))].into(),
        ..Policies::default()
    };
    ClusterItems {
        revision: 1,
        policies: Arc::new(policies),
        ..ClusterItems::default()
    }
}

fn service(address: Ipv4Addr, endpoints: impl Iterator<Item = Ipv4Addr>) -> (String, Arc<ServiceView>) {
    let endpoint = |address: Ipv4Addr| Endpoint {
        address: address.to_string(),
        ports: vec![SERVER.port().into()],
        ..Endpoint::default()
    };
    let view = ServiceView {
        cluster_ip: address.to_string(),
        ports: vec![ServiceViewPort {
            protocol: "TCP".to_owned(),
            port: SERVICE_ADDRESS.port().into(),
            ..ServiceViewPort::default()
        }],
        endpoints: endpoints.map(endpoint).collect(),
        ..ServiceView::default()
    };
    (format!("Service/default/{address}"), view.into())
}

/// Returns the address and endpoints of Service `number`. One endpoint changes in each round.
fn numbered_service(number: u32, round: u32) -> (Ipv4Addr, impl Iterator<Item = Ipv4Addr>) {
    let (services, pods) = (Ipv4Addr::new(10, 96, 1, 0), Ipv4Addr::new(10, 244, 3, 0));
    let endpoints = (round..round + ENDPOINTS).map(move |own| pods.to_bits() + number + own);
    (
        (services.to_bits() + number).into(),
        endpoints.map(Ipv4Addr::from),
    )
}

/// Returns the median time from a change of the agent's Service table until the kernel has it. The Services stay installed.
fn measure_endpoint_change(node: &Node) -> f64 {
    let config = node.config.clone();
    let of = |number, round| {
        let (address, endpoints) = numbered_service(number, round);
        service(address, endpoints)
    };
    node.netns.block_on(move || async move {
        let all = (0..SERVICES).map(|number| of(number, 0));
        let all = ClusterItems {
            revision: 1,
            services: all
                .chain([service(*SERVICE_ADDRESS.ip(), [*SERVER.ip()].into_iter())])
                .collect(),
            ..ClusterItems::default()
        };
        let ((table, receiver), (reach, mut reached)) = (watch::channel(Arc::new(all)), watch::channel(0));
        let changes = async move {
            reached.wait_for(|reached| *reached == 1).await.unwrap();
            let mut times = Vec::new();
            for turn in 0..CHANGES {
                let (key, view) = of(turn * STRIDE % SERVICES, 1 + turn / SERVICES);
                let revision = u64::from(turn) + 2;
                // Hold a reference, as the agent's other subsystems do, so that the update must copy the table.
                let _held = table.borrow().clone();
                let began = Instant::now();
                table.send_modify(|services| {
                    let services = Arc::make_mut(services);
                    services.services.insert(key, view);
                    services.revision = revision;
                });
                reached.wait_for(|reached| *reached == revision).await.unwrap();
                times.push(began.elapsed());
            }
            median(times)
        };
        tokio::join!(changes, reconcile_services(&config, "node", receiver, &reach)).0
    })
}

/// Times the same change in the way of kube-proxy's nftables mode: `nft` rewrites the Service's chain.
fn measure_kube_proxy_change() -> f64 {
    let chain = |number, round| {
        let endpoints = numbered_service(number, round).1.enumerate();
        let endpoints: Vec<_> = endpoints
            .map(|(index, address)| format!("{index} : {address} . 8080"))
            .collect();
        format!(
            "add chain ip proxy service-{number}\nflush chain ip proxy service-{number}\nadd rule ip proxy service-{number} meta l4proto tcp \
             dnat ip to numgen random mod {ENDPOINTS} map {{ {} }}\n",
            endpoints.join(", ")
        )
    };
    let mut all = "add table ip proxy\nadd map ip proxy services { type ipv4_addr : verdict; }\n".to_owned();
    for number in 0..SERVICES {
        let (address, chain) = (numbered_service(number, 0).0, chain(number, 0));
        writeln!(
            all,
            "{chain}add element ip proxy services {{ {address} : goto service-{number} }}"
        )
        .unwrap();
    }
    let (node, file) = (Netns::new(), tempfile::NamedTempFile::new().unwrap());
    let load = |rules: String| {
        std::fs::write(file.path(), rules).unwrap();
        let began = Instant::now();
        node.sh(&format!("exec nft -f {}", file.path().display()));
        began.elapsed()
    };
    load(all);
    median((0..PROXY_CHANGES).map(|number| load(chain(number, 1))).collect())
}
