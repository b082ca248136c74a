//! The pod's side of the network: the veth pair, its address and its default route.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage, State};
use nix::sched::CloneFlags;
use rtnetlink::{Handle, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};

use super::plan::{Entry, Mac, NextHop, mac};
use super::{Bandwidth, NetworkConfig, NetworkError, gateway, kernel, link, uid_hash};

/// Prefix of the names of the node's ends of veth pairs.
pub(super) const HOST_PREFIX: &str = "bh-";
/// The probe's key among the attached pods, and the name of the node's end of its veth pair.
pub(super) const PROBE: &str = "bulkhead-probe";

/// Returns the name of the node's end of a pod's veth pair.
pub(super) fn host_veth_name(uid: &str) -> String {
    match uid {
        PROBE => PROBE.to_owned(),
        _ => format!("{HOST_PREFIX}{}", uid_hash(uid)),
    }
}

/// Returns the node's neighbour, forwarding and route entries for a pod.
pub(super) fn entries(bridge: &str, port: &str, address: Ipv4Addr) -> [Entry; 5] {
    let mac = mac(address);
    [
        Entry::Neighbour {
            link: bridge.to_owned(),
            address,
            mac,
        },
        // MAC learning is disabled on the bridge's ports.
        Entry::Fdb {
            link: port.to_owned(),
            mac,
            node: None,
        },
        Entry::Neighbour {
            link: port.to_owned(),
            address,
            mac,
        },
        Entry::Route {
            to: address.into(),
            way: NextHop::Port(port.to_owned()),
        },
        Entry::Route {
            to: address.into(),
            way: NextHop::Bridge(bridge.to_owned()),
        },
    ]
}

/// A pod that is attached to the network.
#[derive(Clone, Debug)]
pub(super) struct AttachedPod {
    /// Keeps the pod's network namespace alive, so that its interface can be restored.
    pub(super) netns: Arc<OwnedFd>,
    pub(super) address: Ipv4Addr,
    pub(super) bandwidth: Bandwidth,
}

/// The interface indices at the node's end of a pod's veth pair.
pub(super) struct VethIndices {
    /// The pair was just created.
    pub(super) is_new: bool,
    pub(super) bridge: u32,
    pub(super) port: u32,
}

/// Creates a pod's veth pair, or repairs the existing one.
pub(super) async fn ensure_veth(
    handle: &Handle,
    config: &NetworkConfig,
    mtu: u32,
    uid: &str,
    pod: &AttachedPod,
) -> Result<VethIndices, NetworkError> {
    let host = host_veth_name(uid);
    let what = || format!("link pod {uid} to the bridge");
    let inside = PodInterface::new(config, mtu, pod.address);
    let bridge = link::index(&config.bridge)?;
    let port = link::find(handle, &host).await?;
    if let Some(found) = port {
        let has_mtu = link::mtu(&found) == Some(mtu);
        if in_netns(&pod.netns, move || inside.repair(has_mtu)).await?? {
            let port = found.header.index;
            // A pair outlives its bridge, so it is attached again.
            let joined = attach_to_bridge(handle, port, bridge, mtu).await;
            joined.map_err(NetworkError::netlink(what()))?;
            return Ok(VethIndices {
                is_new: false,
                bridge,
                port,
            });
        }
        // Remove an interface that is left from a failed attempt, or from a deleted namespace whose veth pair the kernel is still removing.
        link::remove(handle, &host).await?;
    }
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name("eth0")
        .address(inside.mac.to_vec())
        .mtu(mtu)
        // The peer is created in the pod's namespace and set up there later; IFF_UP here fails with ENOTCONN.
        .setns_by_fd(pod.netns.as_raw_fd());
    let pair = LinkVeth::new(&host, "eth0")
        .set_info_data(InfoData::Veth(InfoVeth::Peer(with_one_queue(peer))))
        .mtu(mtu);
    let created = handle.link().add(with_one_queue(pair)).execute().await;
    created.map_err(NetworkError::netlink(what()))?;
    let port = link::index(&host)?;
    let joined = attach_to_bridge(handle, port, bridge, mtu).await;
    joined.map_err(NetworkError::netlink(what()))?;
    in_netns(&pod.netns, move || inside.set_up()).await??;
    // A port reports the operational state `Unknown` until the kernel first checks it, so wait for `Up`. A bridge reports `Unknown` until
    // it first loses its carrier, so that state counts as up for the bridge.
    link::wait_for_carrier(handle, &host, |state| state == State::Up).await?;
    let is_up = |state| matches!(state, State::Up | State::Unknown);
    link::wait_for_carrier(handle, &config.bridge, is_up).await?;
    Ok(VethIndices {
        is_new: true,
        bridge,
        port,
    })
}

/// Requests one queue. Otherwise the kernel creates one per CPU and then removes all but one (drivers/net/veth.c, `veth_init_queues`).
fn with_one_queue<T>(end: LinkMessageBuilder<T>) -> LinkMessage {
    end.append_extra_attribute(LinkAttribute::NumTxQueues(1))
        .append_extra_attribute(LinkAttribute::NumRxQueues(1))
        .build()
}

/// Attaches an interface to the bridge as an isolated port, and then sets it up.
async fn attach_to_bridge(
    handle: &Handle,
    index: u32,
    bridge: u32,
    mtu: u32,
) -> Result<(), rtnetlink::Error> {
    let set = LinkUnspec::new_with_index(index).controller(bridge).mtu(mtu);
    handle.link().set(set.build()).execute().await?;
    let flags = kernel::ISOLATED_PORT_FLAGS.into_iter();
    let port = flags.fold(LinkBridgePort::new(index), |port, flag| {
        port.append_info_data(flag)
    });
    handle.link().set_port(port.up().build()).execute().await
}

/// Returns the uids of pods whose own end of the pair has changed. One thread enters all their namespaces in turn.
pub(super) async fn find_broken_pods(
    config: &NetworkConfig,
    pods: Vec<(String, AttachedPod)>,
) -> Result<Vec<String>, NetworkError> {
    let config = config.clone();
    let check = move || {
        let is_whole = |pod: &AttachedPod| {
            let entered = nix::sched::setns(&pod.netns, CloneFlags::CLONE_NEWNET);
            entered.is_ok()
                && PodInterface::new(&config, 0, pod.address)
                    .is_complete()
                    .unwrap_or(false)
        };
        let pods = pods.into_iter();
        // A pod that cannot be checked counts as broken; the repair then reports the cause.
        pods.filter(|(_, pod)| !is_whole(pod))
            .map(|(uid, _)| uid)
            .collect()
    };
    on_thread("check the pods' interfaces", move || Ok(check())).await
}

/// The desired state inside the pod's namespace.
#[derive(Clone, Copy)]
struct PodInterface {
    mac: Mac,
    mtu: u32,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
}

impl PodInterface {
    fn new(config: &NetworkConfig, mtu: u32, address: Ipv4Addr) -> Self {
        Self {
            mac: mac(address),
            mtu,
            address,
            gateway: gateway(config.range),
        }
    }

    /// Whether the pod has its address and a default route, which exist only while the interface is up. A pod with NET_ADMIN may have
    /// moved its default route to its own interface, such as a VPN's.
    fn is_complete(self) -> Result<bool, NetworkError> {
        let read = |name: &str| {
            let path = format!("/proc/thread-self/net/{name}");
            std::fs::read_to_string(&path).map_err(NetworkError::io(format!("read {path}")))
        };
        Ok(has_default_route(&read("route")?, self.gateway) && has_address(&read("fib_trie")?, self.address))
    }

    /// Repairs the pod's end. Returns false if the pair must be recreated, which then reports any error.
    fn repair(self, has_mtu: bool) -> Result<bool, NetworkError> {
        match self.is_complete()? {
            true => Ok(has_mtu || self.set_mtu().is_ok()),
            false => Ok(self.set_up().is_ok()),
        }
    }

    /// Sets the MTU of `eth0`. The node's end silently drops packets above its own MTU.
    fn set_mtu(self) -> Result<(), NetworkError> {
        build_runtime()?.block_on(async {
            let handle = link::connect()?;
            let index = link::index("eth0")?;
            let set = LinkUnspec::new_with_index(index).mtu(self.mtu).build();
            let done = handle.link().set(set).execute().await;
            done.map_err(NetworkError::netlink("change the MTU of eth0 in the pod"))
        })
    }

    fn set_up(self) -> Result<(), NetworkError> {
        build_runtime()?.block_on(async {
            let handle = link::connect()?;
            let what = || NetworkError::netlink("set up eth0 in the pod");
            let lo = link::index("lo")?;
            handle
                .link()
                .set(LinkUnspec::new_with_index(lo).up().build())
                .execute()
                .await
                .map_err(what())?;
            let index = link::index("eth0")?;
            let address = IpAddr::V4(self.address);
            handle
                .address()
                .add(index, address, 32)
                .replace()
                .execute()
                .await
                .map_err(what())?;
            let set = LinkUnspec::new_with_index(index).mtu(self.mtu).up().build();
            handle.link().set(set).execute().await.map_err(what())?;
            let redirects = "/proc/sys/net/ipv4/conf/eth0/accept_redirects";
            std::fs::write(redirects, "0").map_err(NetworkError::io(format!("set {redirects} to 0")))?;
            let far = mac(self.gateway);
            let neighbour = handle
                .neighbours()
                .add(index, IpAddr::V4(self.gateway))
                .link_layer_address(&far)
                .replace();
            neighbour.execute().await.map_err(what())?;
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .gateway(self.gateway)
                .output_interface(index)
                .onlink();
            handle
                .route()
                .add(route.build())
                .replace()
                .execute()
                .await
                .map_err(what())
        })
    }
}

fn build_runtime() -> Result<tokio::runtime::Runtime, NetworkError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(NetworkError::io("start a runtime"))
}

/// Whether /proc/net/route has a default route through `eth0` and this gateway, or through another interface.
fn has_default_route(routes: &str, gateway: Ipv4Addr) -> bool {
    // Destination and gateway in network byte order, read as a native number, in hexadecimal (proc(5)).
    let gateway = format!("{:08X}", u32::from_ne_bytes(gateway.octets()));
    routes.lines().any(|line| {
        let mut fields = line.split_ascii_whitespace();
        let (link, to, by) = (fields.next(), fields.next(), fields.next());
        to == Some("00000000") && (link != Some("eth0") || by == Some(&gateway))
    })
}

/// Whether /proc/net/fib_trie has this address as one of the namespace's own.
fn has_address(trie: &str, address: Ipv4Addr) -> bool {
    let leaf = format!("|-- {address}");
    let mut lines = trie.lines().map(str::trim);
    lines.any(|line| line == leaf) && lines.next() == Some("/32 host LOCAL")
}

/// Runs `work` on a thread of its own inside a network namespace.
pub(super) async fn in_netns<T: Send + 'static>(
    netns: &Arc<OwnedFd>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NetworkError> {
    let netns = Arc::clone(netns);
    on_thread("enter the pod's network namespace", move || {
        nix::sched::setns(&netns, CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    })
    .await
}

/// Runs `work` on a new thread. A pooled thread would stay in the pod's namespace.
pub(super) async fn on_thread<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, NetworkError> {
    let (done, result) = tokio::sync::oneshot::channel();
    // The send fails only if the pod's task was cancelled, so the result is not needed.
    let thread = std::thread::Builder::new()
        .name("netns".to_owned())
        .spawn(move || drop(done.send(work())));
    thread.map_err(NetworkError::io(what))?;
    match result.await {
        Ok(result) => result.map_err(NetworkError::io(what)),
        Err(_) => Err(NetworkError::io(what)(std::io::Error::other("its thread died"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_route_may_use_the_pods_own_interface() {
        let gateway = Ipv4Addr::new(10, 244, 1, 1);
        let routes = |line: &str| format!("Iface\tDestination\tGateway \tFlags\n{line}\n");
        let has = |line: &str| has_default_route(&routes(line), gateway);
        assert!(has("eth0\t00000000\t0101F40A\t0003"));
        assert!(has("tun0\t00000000\t00000000\t0001"));
        assert!(!has("eth0\t00000000\t0102F40A\t0003"));
        assert!(!has("eth0\t0101F40A\t00000000\t0005"));
        assert!(!has(""));
    }

    #[test]
    fn only_local_fib_entries_count_as_pod_addresses() {
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n     |-- 10.244.1.2\n        /32 host LOCAL\n";
        assert!(has_address(trie, Ipv4Addr::new(10, 244, 1, 2)));
        assert!(!has_address(trie, Ipv4Addr::new(0, 0, 0, 0)));
        assert!(!has_address(trie, Ipv4Addr::new(10, 244, 1, 20)));
    }
}
