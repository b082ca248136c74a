//! Nodes and pods as network namespaces, for the tests and for `tests/bench/tables.rs`.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Command;

use agent::network::policy::Identity;
use agent::network::{Backend, Bandwidth, NetworkConfig, Peer, PodNet};
use nix::sched::CloneFlags;

/// A network namespace that only this descriptor keeps alive.
pub(crate) struct Netns(pub(crate) OwnedFd);

impl Netns {
    pub(crate) fn new() -> Self {
        let made = std::thread::spawn(|| {
            nix::sched::unshare(CloneFlags::CLONE_NEWNET).expect("unshare (run as root)");
            File::open("/proc/thread-self/ns/net").expect("own namespace")
        });
        Self(made.join().expect("thread").into())
    }

    pub(crate) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let fd = self.0.try_clone().unwrap();
        let entered = std::thread::spawn(move || {
            nix::sched::setns(&fd, CloneFlags::CLONE_NEWNET).expect("setns");
            work()
        });
        entered.join().expect("thread")
    }

    /// Runs a shell command in the namespace and returns its output.
    pub(crate) fn sh(&self, script: &str) -> String {
        let script = script.to_owned();
        self.run(move || {
            let output = Command::new("sh").args(["-ec", &script]).output().expect("sh");
            assert!(
                output.status.success(),
                "{script}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            String::from_utf8_lossy(&output.stdout).into_owned()
        })
    }

    /// Runs async work on a runtime whose thread is in the namespace.
    pub(crate) fn block_on<T, F>(&self, work: impl FnOnce() -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T>,
    {
        self.run(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(work())
        })
    }

    pub(crate) fn path(&self) -> PathBuf {
        use std::os::fd::AsRawFd;
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }
}

pub(crate) struct Node {
    pub(crate) netns: Netns,
    pub(crate) config: NetworkConfig,
}

/// Connects a new machine with the address 192.0.2.`number` to the link.
pub(crate) fn add_host(link: &Netns, number: u8) -> Netns {
    let netns = Netns::new();
    link.sh(&format!(
        "ip link add v{number} type veth peer name eth0 netns {}; ip link set v{number} master br0 up",
        netns.path().display()
    ));
    netns.sh(&format!(
        "ip link set lo up; ip addr add 192.0.2.{number}/24 dev eth0; ip link set eth0 up"
    ));
    // The kernel drops packets until it has processed a new carrier, which takes up to a second.
    for name in [format!("v{number}"), "br0".to_owned()] {
        link.sh(&format!(
            "timeout 60 sh -c 'until ip link show {name} | grep -q \"state UP\"; do sleep 0.01; done'"
        ));
    }
    netns
}

/// Two nodes on one link: 192.0.2.1 and .2, pods in 10.244.1.0/24 and 10.244.2.0/24.
pub(crate) fn two_nodes(backend: Backend) -> (Netns, [Node; 2]) {
    let link = Netns::new();
    link.sh("ip link add br0 type bridge; ip link set br0 up");
    let node = |number: u8| {
        let netns = add_host(&link, number);
        let config = NetworkConfig {
            bridge: "bulkhead0".to_owned(),
            backend,
            range: format!("10.244.{number}.0/24").parse().unwrap(),
            cluster: "10.244.0.0/16".parse().unwrap(),
            services: Some("10.96.0.0/16".parse().unwrap()),
            node_address: Ipv4Addr::new(192, 0, 2, number),
            underlay: Default::default(),
        };
        Node { netns, config }
    };
    let nodes = [node(1), node(2)];
    (link, nodes)
}

impl Node {
    pub(crate) fn peer(&self) -> Peer {
        Peer {
            address: self.config.node_address,
            range: self.config.range,
        }
    }
}

pub(crate) fn pod(netns: &Netns, uid: &str, address: Ipv4Addr) -> PodNet {
    let netns = netns.0.try_clone().unwrap();
    PodNet {
        uid: uid.to_owned(),
        netns,
        address,
        bandwidth: Bandwidth::default(),
        ports: Vec::new(),
        identity: Identity::default(),
    }
}
