//! The node's pod network: a bridge, a veth for each pod, WireGuard, VXLAN or routes to the other nodes, and nftables' tables for
//! the node's rules, for services and for policies.
//!
//! Every pod has a /32 address and reaches everything through the bridge's own address, by way of isolated bridge ports:
//! so all traffic is routed, also between two pods of one node, and nothing depends on the host's br_netfilter. All
//! calls are idempotent; what stands in the kernel survives the agent, and a new agent finds it by its names. `plan` says what
//! is missing there, whoever took it away, and `mend` puts it back.

mod connect;
pub mod connections;
pub mod dns;
pub mod encryption;
mod firewall;
mod forward;
mod front;
mod kernel;
mod link;
mod mend;
mod nft;
mod node;
mod plan;
mod pod;
pub mod policy;
mod ports;
mod room;
pub mod services;
mod shape;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Once};

use ipnet::Ipv4Net;
use tokio::sync::{Mutex, watch};

pub(crate) use connect::connect_here;
pub use firewall::{HostPort, Protocol};
pub use mend::Mended;

use crate::objects::Services;
use encryption::{Keys, Said, Travel};
use firewall::Firewall;
use pod::Attached;
use policy::{Guard, Identity, Tenant};

/// Where the node's pods are and how they reach those of other nodes.
#[derive(Clone, Debug)]
pub struct NetworkConfig {
    /// Name of the bridge, `bulkhead0` unless several agents share a network namespace.
    pub bridge: String,
    /// How packets travel between nodes.
    pub backend: Backend,
    /// Addresses of this node's pods; the first one is the bridge's.
    pub range: Ipv4Net,
    /// Addresses of all pods of the cluster: between these nothing is masqueraded.
    pub cluster: Ipv4Net,
    /// Addresses of all services, which nobody has: packets to them are led to others. None where the cluster did not say.
    pub services: Option<Ipv4Net>,
    /// Address by which other nodes reach this one.
    pub node_address: Ipv4Addr,
}

/// How packets travel between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// UDP tunnels: works wherever nodes reach each other.
    Vxlan,
    /// Plain routes: faster; all nodes must be on one link.
    HostGateway,
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Its address.
    pub address: Ipv4Addr,
    /// Addresses of its pods.
    pub range: Ipv4Net,
}

/// What one pod needs of the network.
#[derive(Debug)]
pub struct PodNet {
    /// The pod's uid; names its interfaces.
    pub uid: String,
    /// Its network namespace.
    pub netns: OwnedFd,
    /// Its address, out of the node's range.
    pub address: Ipv4Addr,
    /// What it may take of the network.
    pub bandwidth: Bandwidth,
    /// Ports of the node that lead to it.
    pub ports: Vec<HostPort>,
    /// By what policies know it.
    pub identity: Identity,
}

/// Limits of a pod's traffic, in bits a second; none for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bandwidth {
    /// Of what reaches the pod.
    pub ingress_bps: Option<u64>,
    /// Of what leaves it.
    pub egress_bps: Option<u64>,
}

/// Why the network could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// Netlink refused.
    #[error("failed to {what}")]
    Netlink {
        /// What was being done.
        what: String,
        /// The kernel's answer.
        source: rtnetlink::Error,
    },
    /// A file, a thread or a namespace failed.
    #[error("failed to {what}")]
    Io {
        /// What was being done.
        what: String,
        /// Cause.
        source: io::Error,
    },
    /// A program such as `nft` or `tc` refused what it was given.
    #[error("{program} refused its rules: {message}")]
    Rules {
        /// Which program.
        program: &'static str,
        /// Its error output.
        message: String,
    },
    /// The kernel can't encrypt.
    #[error("this kernel has no WireGuard")]
    NoWireguard,
    /// No interface has the node's address.
    #[error("no interface of this node has the address {address}; give the right one with --node-address")]
    NoSuchAddress {
        /// What was configured.
        address: Ipv4Addr,
    },
    /// Another pod holds the node's port.
    #[error("port {port}/{protocol} of the node is taken by pod {uid}")]
    PortTaken {
        /// The port.
        port: u16,
        /// Its protocol.
        protocol: Protocol,
        /// Who has it.
        uid: String,
    },
}

impl NetworkError {
    fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    fn netlink(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> Self {
        let what = what.into();
        move |source| Self::Netlink { what, source }
    }
}

/// The node's network. One owner; calls change the kernel one after the other.
#[derive(Debug)]
pub struct Network {
    config: NetworkConfig,
    /// MTU of the interface that has the node's address.
    underlay: u32,
    /// The kernel has WireGuard.
    is_able: bool,
    state: Mutex<State>,
    guard: Guard,
    /// That pods' traffic may be dropped by others is said once, not at each look.
    warned: Once,
}

/// What should stand in the kernel, and what is known of it.
#[derive(Debug)]
struct State {
    /// By uid.
    pods: BTreeMap<String, Attached>,
    firewall: Firewall,
    /// None until they were told: what leads to them stays as it is.
    peers: Option<Vec<Peer>>,
    said: Said,
    keys: Keys,
    /// The kernel has what was said.
    is_obeyed: bool,
}

impl Network {
    /// Makes the bridge, the tunnel and the table, or takes over those that are there.
    pub async fn open(config: NetworkConfig) -> Result<Self, NetworkError> {
        Self::open_as(config, Said::Plain).await
    }

    /// As `open`, in a cluster that has said this of encryption.
    pub async fn open_as(config: NetworkConfig, said: Said) -> Result<Self, NetworkError> {
        let handle = link::connect()?;
        let underlay = node::underlay_mtu(&handle, config.node_address).await?;
        let state = State {
            pods: BTreeMap::new(),
            firewall: Firewall::open().await?,
            peers: None,
            said,
            keys: Keys::default(),
            is_obeyed: false,
        };
        let network = Self {
            config,
            underlay,
            is_able: encryption::is_there(),
            state: Mutex::new(state),
            guard: Guard::open().map_err(NetworkError::io("speak with the packet filter"))?,
            warned: Once::new(),
        };
        let mut state = network.state.lock().await;
        network.put_right(&handle, &mut state, &[]).await?.whole()?;
        state.is_obeyed = true;
        drop(state);
        room::make(); // the rules have had the kernel load what follows connections
        Ok(network)
    }

    /// MTU of pods and bridge.
    fn mtu(&self, state: &State) -> u32 {
        node::mtu(self.underlay, self.config.backend, state.said.told().is_some())
    }

    /// Has packets to other nodes encrypted as the cluster says, or no longer. `is_settled`: all nodes send by the interface that it
    /// says.
    pub async fn encrypt(&self, said: Said, is_settled: bool) -> Result<Travel, NetworkError> {
        let mut state = self.state.lock().await;
        let are_keys_due = state.keys.settle(is_settled) && said.told().is_some();
        if state.said != said || are_keys_due {
            state.is_obeyed = false;
            state.said = said;
        }
        if !state.is_obeyed {
            let mended = self.put_right(&link::connect()?, &mut state, &[]).await?;
            // A pod that can't be reached has nothing to do with it.
            if let Some(error) = mended.failed.into_iter().next() {
                return Err(error);
            }
            state.is_obeyed = true;
        }
        Ok(Travel::of(
            &state.said,
            &state.keys,
            self.config.backend,
            self.is_able,
        ))
    }

    /// Has policies hold that are told by `told`: at once for `pods`, which an earlier agent has attached, and for each other one
    /// before it has an interface. `node` is the name of this one.
    pub async fn guard(
        &self,
        pods: Vec<(String, Tenant)>,
        told: watch::Receiver<Arc<Services>>,
        node: &str,
    ) -> Result<(), NetworkError> {
        let begins = self.guard.begin(&self.config, pods, told, node).await?;
        self.shut_gates(&link::connect()?, begins).await
    }

    /// From now on nothing passes that policies have not seen.
    async fn shut_gates(&self, handle: &rtnetlink::Handle, begins: bool) -> Result<(), NetworkError> {
        for gate in node::gates(&self.config).into_iter().filter(|_| begins) {
            kernel::add(handle, &plan::Entry::Gate(gate), 0).await?;
        }
        Ok(())
    }

    /// Addresses that policies of some node may still let in although their pods are gone. `settled` is what all nodes have reached.
    pub async fn resting(&self, settled: u64) -> BTreeSet<Ipv4Addr> {
        self.guard.resting(settled).await
    }

    /// Follows them, and puts right what others change, until nobody tells anything any more. `reached` gets the revision that the
    /// kernel is at.
    pub async fn enforce(&self, told: &mut watch::Receiver<Arc<Services>>, reached: &watch::Sender<u64>) {
        self.guard.keep(&self.config, told, reached).await;
    }

    /// No pod is attached until it is dropped.
    #[cfg(test)]
    pub(crate) async fn hold(&self) -> impl Sized {
        self.state.lock().await
    }

    /// Gives a pod its `eth0`, routes, bandwidth limits and host ports. Repeated for a pod that has them, it changes
    /// nothing but limits that are others now; after a failure nothing of it is left but what the end of its namespace removes.
    pub async fn attach(&self, pod: &PodNet) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        if let Some((port, uid)) = state.firewall.ports.conflict(&pod.uid, &pod.ports) {
            return Err(NetworkError::PortTaken {
                port: port.host_port,
                protocol: port.protocol,
                uid,
            });
        }
        let handle = link::connect()?;
        let netns = pod.netns.try_clone();
        let attached = Attached {
            netns: Arc::new(netns.map_err(NetworkError::io("copy a descriptor"))?),
            address: pod.address,
            bandwidth: pod.bandwidth,
        };
        let known = self
            .guard
            .admit(&self.config, &pod.uid, pod.address, &pod.identity);
        self.shut_gates(&handle, known.await?).await?;
        let plugged = pod::plug(&handle, &self.config, self.mtu(&state), &pod.uid, &attached).await?;
        let port = pod::host_name(&pod.uid);
        for entry in pod::entries(&self.config.bridge, &port, pod.address) {
            let index = match entry.link() == Some(&port) {
                true => plugged.port,
                false => plugged.bridge,
            };
            kernel::add(&handle, &entry, index).await?;
        }
        state.pods.insert(pod.uid.clone(), attached);
        let before = match plugged.fresh {
            true => Bandwidth::default(),
            false => shape::read(&handle, &[&pod.uid]).await?.swap_remove(0),
        };
        shape::apply(&handle, &pod.uid, before, pod.bandwidth).await?;
        state.firewall.ports.give(&pod.uid, pod.address, &pod.ports);
        state.firewall.write(&self.config).await
    }

    /// Takes away what does not end with the pod's network namespace: host ports, the way to it and the limiter of its egress.
    pub async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.firewall.ports.take(uid);
        state.firewall.write(&self.config).await?;
        let handle = link::connect()?;
        if let Some(pod) = state.pods.get(uid) {
            // The route first: nothing is to look for the pod any more.
            let entries = pod::entries(&self.config.bridge, &pod::host_name(uid), pod.address);
            for entry in entries.iter().rev() {
                kernel::delete(&handle, entry).await?;
            }
            state.pods.remove(uid);
        }
        let gone = pod::host_name(uid);
        self.guard.retain(&self.config, &|link| link != gone).await?;
        link::remove(&handle, &shape::limiter_name(uid)).await
    }

    /// The limits that the kernel enforces on a pod's traffic.
    pub async fn bandwidth(&self, uid: &str) -> Result<Bandwidth, NetworkError> {
        Ok(shape::read(&link::connect()?, &[uid]).await?.swap_remove(0))
    }

    /// Makes policies aware of the other nodes before [`Network::guard`] first writes them, so that a restart does not interrupt
    /// the connections of those nodes.
    pub async fn expect_peers(&self, peers: &[Peer]) -> Result<(), NetworkError> {
        self.guard.set_peers(&self.config, peers).await
    }

    /// Routes to the other nodes: those of `peers`, and no more.
    pub async fn set_peers(&self, peers: &[Peer]) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.peers = Some(peers.to_vec());
        self.guard.set_peers(&self.config, peers).await?;
        self.put_right(&link::connect()?, &mut state, &[]).await?.whole()
    }

    /// Removes the interfaces of pods that are not in `uids`, left by an agent that was killed at the wrong moment.
    pub async fn retain(&self, uids: &[String]) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.pods.retain(|uid, _| uids.contains(uid));
        state.firewall.ports.retain(uids);
        state.firewall.write(&self.config).await?;
        let handle = link::connect()?;
        let keep: Vec<String> = uids
            .iter()
            .flat_map(|uid| [pod::host_name(uid), shape::limiter_name(uid)])
            .collect();
        for name in link::names(&handle).await? {
            let ours = name.starts_with(pod::HOST_PREFIX) || name.starts_with(shape::LIMITER_PREFIX);
            if ours && !keep.contains(&name) {
                link::remove(&handle, &name).await?;
            }
        }
        let stays = |link: &str| keep.iter().any(|kept| kept == link);
        self.guard.retain(&self.config, &stays).await
    }

    /// Ends host ports of pods that were not attached since `open`: whoever was to come has come.
    pub async fn settle(&self) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.firewall.ports.settle();
        state.firewall.write(&self.config).await
    }

    /// Removes bridge, tunnel, routes and tables: the node leaves the cluster.
    pub async fn close(self) -> Result<(), NetworkError> {
        self.retain(&[]).await?;
        let handle = link::connect()?;
        link::remove(&handle, &self.config.bridge).await?;
        link::remove(&handle, &node::tunnel_name(&self.config.bridge)).await?;
        for encrypted in encryption::interfaces(&self.config.bridge) {
            link::remove(&handle, &encrypted).await?;
        }
        let link = self.config.bridge.clone();
        kernel::delete(&handle, &plan::Entry::Rule { link }).await?;
        for gate in node::gates(&self.config) {
            kernel::delete(&handle, &plan::Entry::Gate(gate)).await?;
        }
        kernel::forget_routes(&handle).await?;
        for table in nft::TABLES {
            firewall::run("nft", &firewall::removal(table)).await?;
        }
        forward::close(&self.config.bridge).await
    }

    /// The bridge's address, where the node's services for pods listen.
    pub fn gateway(&self) -> Ipv4Addr {
        gateway(self.config.range)
    }
}

/// First address of a range.
pub fn gateway(range: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() | 1)
}

/// Where the names of the cluster are served on every node: the tenth address of Services, as manifests have it that name one.
pub fn name_server(services: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(services.network().to_bits() | 10)
}

/// Eight hexadecimal digits that stand for a uid in interface names, which have at most fifteen characters.
fn short(uid: &str) -> String {
    use sha2::{Digest, Sha256};
    hex::encode(Sha256::digest(uid.as_bytes()).get(..4).unwrap_or_default())
}

/// Name of the node's end of a pod's veth pair.
pub(crate) fn pod_interface(uid: &str) -> String {
    pod::host_name(uid)
}
