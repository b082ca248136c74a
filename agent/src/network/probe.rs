//! Probes the pod network with real packets.
//!
//! The probe is a network namespace without a process. It is attached and repaired like a pod, so its packets pass the bridge, the forward
//! hook and the tunnel. Only the agent's descriptors hold the namespace, so the kernel removes it when the agent exits. The next agent, of any
//! release, deletes its route like the route of a deleted pod.
//!
//! Kernels reply to the echo requests, so a busy agent on the peer causes no loss. `echo` sends them, and `verdict` interprets the results.

mod echo;
mod verdict;

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use ipnet::Ipv4Net;
use nix::sched::CloneFlags;
use tokio::net::UdpSocket;

pub use verdict::PathFault;
pub(crate) use verdict::Surroundings;

use super::nft::Netfilter;
use super::pod::{self, AttachedPod};
use super::{
    Backend, Bandwidth, MTU_MIN, Network, NetworkError, gateway, link, name_server, node, probe_address,
};
use echo::{ATTEMPTS_MAX, EchoSocket, Outcome, REPLY_TIMEOUT};

/// The size of a packet that no MTU stops.
const SMALL_BYTES: u32 = 64;
/// The sizes that one step of the search for the largest packet tries at once. Each step waits for its lost packets.
const SIZES_PER_STEP: u32 = 16;

/// The sockets in the probe's namespace.
#[derive(Debug)]
pub struct Probe {
    network: Arc<Network>,
    echo: EchoSocket,
    dns: UdpSocket,
    query_id: u16,
}

impl Probe {
    /// Creates the probe's namespace, and attaches it to the bridge. The policy tables must have been written.
    pub async fn attach(network: Arc<Network>) -> Result<Self, NetworkError> {
        let (netns, echo, dns) = pod::on_thread("create the probe's network namespace", || {
            nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
            let dns = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            dns.set_nonblocking(true)?;
            Ok((File::open("/proc/thread-self/ns/net")?, echo::open_socket()?, dns))
        })
        .await?;
        let attached = AttachedPod {
            netns: Arc::new(OwnedFd::from(netns)),
            address: probe_address(network.config.range),
            bandwidth: Bandwidth::default(),
        };
        let mut state = network.state.lock().await;
        network
            .connect_to_bridge(&link::connect()?, &mut state, pod::PROBE, attached)
            .await?;
        drop(state);
        let failed = || NetworkError::io("register the probe's sockets");
        Ok(Self {
            network,
            echo: EchoSocket::new(echo).map_err(failed())?,
            dns: UdpSocket::from_std(dns).map_err(failed())?,
            query_id: 0,
        })
    }

    /// Checks the paths to the nodes with these pod ranges. Returns a result for each node.
    pub async fn check_paths(&mut self, peers: &[Ipv4Net]) -> io::Result<Vec<Option<PathFault>>> {
        let config = &self.network.config;
        // The kernel sends its errors from either address of the bridge.
        let is_own = |sender: Ipv4Addr| {
            config.range.contains(&sender) || config.services.map(name_server) == Some(sender)
        };
        let mtu = self.network.mtu(&*self.network.state.lock().await);
        let requests = peers.iter().flat_map(|peer| {
            let (pod, node) = (probe_address(*peer), gateway(*peer));
            [(pod, SMALL_BYTES), (node, SMALL_BYTES), (pod, mtu), (node, mtu)]
        });
        let outcomes = self.echo.exchange(&Vec::from_iter(requests)).await?;
        let judge = |of_peer: &[Outcome; 4]| verdict::classify(is_own, *of_peer);
        let mut faults = Vec::from_iter(outcomes.as_chunks::<4>().0.iter().map(judge));
        if faults.contains(&Some(PathFault::Unreachable)) {
            // The node's own packets use the same tunnel, but bypass its forward hook.
            let requests = Vec::from_iter(peers.iter().map(|peer| (gateway(*peer), SMALL_BYTES)));
            let outcomes = EchoSocket::new(echo::open_socket()?)?.exchange(&requests).await?;
            for (fault, from_node) in faults.iter_mut().zip(outcomes) {
                if *fault == Some(PathFault::Unreachable) && from_node == Outcome::Reply {
                    *fault = Some(PathFault::LocalFirewall);
                }
            }
        }
        Ok(faults)
    }

    /// Measures the largest pod packet that reaches the node with this pod range. Returns `None` if all sizes pass, or none does.
    pub async fn measure_largest_packet(&mut self, peer: Ipv4Net) -> io::Result<Option<u32>> {
        let mtu = self.network.mtu(&*self.network.state.lock().await);
        let (mut passing, mut failing) = (u32::from(MTU_MIN) / 2, mtu + 1);
        let mut largest = None;
        while passing + 1 < failing {
            let step = (failing - passing).div_ceil(SIZES_PER_STEP);
            let sizes = (passing + 1..failing).step_by(step as usize);
            let requests =
                Vec::from_iter(sizes.flat_map(|size| [(probe_address(peer), size), (gateway(peer), size)]));
            let outcomes = self.echo.exchange(&requests).await?;
            let Some(last) = outcomes.iter().rposition(|outcome| *outcome == Outcome::Reply) else {
                break;
            };
            passing = requests[last].1;
            failing = failing.min(passing + step);
            largest = Some(passing);
        }
        Ok(largest.filter(|largest| *largest < mtu))
    }

    /// Whether the node's DNS server resolves a name that exists in every cluster.
    pub async fn check_dns(&mut self, cluster_domain: &str) -> io::Result<bool> {
        self.query_id = self.query_id.wrapping_add(1);
        let query = version_query(self.query_id, cluster_domain);
        let query = query.ok_or_else(|| io::Error::other("the cluster's domain is not a DNS name"))?;
        for _ in 0..ATTEMPTS_MAX {
            self.dns.send_to(&query, (self.network.gateway(), 53)).await?;
            if let Ok(rcode) = tokio::time::timeout(REPLY_TIMEOUT, self.receive_rcode()).await {
                return Ok(rcode? == Rcode::NOERROR);
            }
        }
        Ok(false)
    }

    async fn receive_rcode(&self) -> io::Result<Rcode> {
        let mut buffer = [0; 512];
        loop {
            let length = self.dns.recv(&mut buffer).await?;
            if let Ok(response) = Message::from_octets(&buffer[..length])
                && response.header().id() == self.query_id
            {
                return Ok(response.header().rcode());
            }
        }
    }

    /// Reads the facts that the message for a fault needs.
    pub(crate) async fn read_surroundings(&self) -> io::Result<Surroundings> {
        let (network, mut netfilter) = (&self.network, Netfilter::open()?);
        let state = network.state.lock().await;
        let encryption = state.encryption.config().filter(|config| config.sends_encrypted);
        Ok(Surroundings {
            config: network.config.clone(),
            ports: match (encryption, network.config.backend) {
                (Some(encryption), _) => vec![encryption.listen_port(0), encryption.listen_port(1)],
                (None, Backend::Vxlan) => vec![node::VXLAN_PORT],
                (None, Backend::HostGateway) => Vec::new(),
            },
            pod_mtu: network.mtu(&state),
            underlay_mtu: network.underlay_mtu(&state),
            forward_tables: netfilter.foreign_tables(libc::NF_INET_FORWARD)?,
            input_tables: netfilter.foreign_tables(libc::NF_INET_LOCAL_IN)?,
        })
    }
}

fn version_query(id: u16, cluster_domain: &str) -> Option<Bytes> {
    let name: Name<Bytes> = format!("dns-version.{cluster_domain}").parse().ok()?;
    let mut builder = MessageBuilder::new_bytes();
    builder.header_mut().set_id(id);
    let mut question = builder.question();
    question.push((&name, Rtype::TXT)).ok()?;
    Some(question.finish().freeze())
}
