//! The network of a development cluster: one bridge, and a network namespace and a veth pair for each node.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use futures_util::TryStreamExt;
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteScope};
use nix::mount::{MntFlags, MsFlags};
use nix::sched::CloneFlags;
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};

use super::addresses::{ExistingRoute, PODS_PREFIX, SUBNET_PREFIX};
use crate::error::CtlError;

/// The metric of the route to a cluster's pod CIDR. All clusters use the same metric, so the kernel rejects a duplicate range.
const PODS_METRIC: u32 = 1024;

fn netlink_error(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> CtlError {
    let what = what.into();
    move |error| CtlError::rejected(format!("{what}: {error}"))
}

/// Opens a netlink connection in the namespace of the calling thread.
fn connect() -> Result<Handle, CtlError> {
    let (connection, handle, _) =
        rtnetlink::new_connection().map_err(CtlError::io("failed to open a netlink socket"))?;
    tokio::spawn(connection);
    Ok(handle)
}

async fn link_index(handle: &Handle, name: &str) -> Result<u32, CtlError> {
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    let found = links
        .try_next()
        .await
        .map_err(netlink_error(format!("failed to find interface {name}")))?;
    found
        .map(|link| link.header.index)
        .ok_or_else(|| CtlError::rejected(format!("interface {name} does not exist")))
}

/// Returns the destinations of this machine's routes, except the routes through this bridge.
pub(super) async fn existing_routes(bridge: &str) -> Result<Vec<ExistingRoute>, CtlError> {
    let handle = connect()?;
    let what = "failed to list this machine's routes";
    let links: Vec<LinkMessage> = handle
        .link()
        .get()
        .execute()
        .try_collect()
        .await
        .map_err(netlink_error(what))?;
    let name = |index: u32| {
        let link = links.iter().find(|link| link.header.index == index)?;
        link.attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some(name.clone()),
            _ => None,
        })
    };
    let routes: Vec<RouteMessage> = handle
        .route()
        .get(RouteMessageBuilder::<Ipv4Addr>::new().build())
        .execute()
        .try_collect()
        .await
        .map_err(netlink_error(what))?;
    let mut taken = Vec::new();
    // Only the main table counts. The other tables hold local addresses and policy routes.
    for route in routes
        .iter()
        .filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN)
    {
        let (mut to, mut link) = (Ipv4Addr::UNSPECIFIED, None);
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(address)) => to = *address,
                RouteAttribute::Oif(index) => link = name(*index),
                _ => {}
            }
        }
        let prefix = route.header.destination_prefix_length;
        if link.as_deref() != Some(bridge) {
            taken.push(ExistingRoute {
                destination: to,
                prefix,
                link,
            });
        }
    }
    Ok(taken)
}

/// Routes a cluster's pod CIDR to its bridge, where packets for unassigned ranges are dropped. The route reserves the CIDR for as
/// long as the bridge exists. Returns false if another cluster has reserved it.
pub(super) async fn reserve_pod_cidr(bridge: &str, range: Ipv4Addr) -> Result<bool, CtlError> {
    let handle = connect()?;
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(range, PODS_PREFIX)
        .output_interface(link_index(&handle, bridge).await?)
        .scope(RouteScope::Link)
        .priority(PODS_METRIC)
        .build();
    match handle.route().add(route).execute().await {
        Ok(()) => Ok(true),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::EEXIST => Ok(false),
        Err(error) => Err(netlink_error(format!("failed to route {range}/{PODS_PREFIX}"))(
            error,
        )),
    }
}

/// Fails if another process listens on one of the ports on all addresses.
pub(super) fn check_ports(address: Ipv4Addr, ports: &[u16]) -> Result<(), CtlError> {
    for port in ports {
        match std::net::TcpListener::bind((address, *port)) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                return Err(CtlError::rejected(format!(
                    "port {port} is in use on all addresses of this machine, possibly by a cluster that an earlier version of ctl \
                     started; remove that cluster with `ctl dev down --name NAME`"
                )));
            }
            // The controller reports all other errors.
            other => drop(other),
        }
    }
    Ok(())
}

/// Creates the bridge and assigns the controllers' address to it.
pub(super) async fn add_bridge(name: &str, address: Ipv4Addr) -> Result<(), CtlError> {
    let handle = connect()?;
    let what = format!("failed to create bridge {name}");
    handle
        .link()
        .add(LinkBridge::new(name).build())
        .execute()
        .await
        .map_err(netlink_error(&*what))?;
    let index = link_index(&handle, name).await?;
    handle
        .address()
        .add(index, IpAddr::V4(address), SUBNET_PREFIX)
        .execute()
        .await
        .map_err(netlink_error(&*what))?;
    handle
        .link()
        .set(LinkUnspec::new_with_index(index).up().build())
        .execute()
        .await
        .map_err(netlink_error(what))
}

/// Removes the bridge and its ports, if they exist. The kernel would remove a port together with its node's namespace, but only
/// after a delay.
pub(super) async fn remove_bridge(name: &str) -> Result<(), CtlError> {
    let handle = connect()?;
    let links: Vec<_> = handle
        .link()
        .get()
        .execute()
        .try_collect()
        .await
        .map_err(netlink_error("failed to list interfaces"))?;
    let port = format!("{name}-");
    for link in links {
        let ours = link.attributes.iter().any(
            |attribute| matches!(attribute, LinkAttribute::IfName(own) if own == name || own.starts_with(&port)),
        );
        if !ours {
            continue;
        }
        match handle.link().del(link.header.index).execute().await {
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::ENODEV => {}
            other => other.map_err(netlink_error(format!("failed to remove {name}")))?,
        }
    }
    Ok(())
}

/// Creates a node's namespace, bind-mounted at `path`, and connects its `eth0` to the bridge.
pub(super) async fn add_node(
    bridge: &str,
    path: &Path,
    number: u32,
    address: Ipv4Addr,
) -> Result<(), CtlError> {
    let shown = path.display().to_string();
    std::fs::File::create(path).map_err(CtlError::io(format!("failed to create {shown}")))?;
    let netns = new_netns(path)?;
    let handle = connect()?;
    // The name must be unique on the machine and at most 15 characters long, so node 100 gets the suffix 0.
    let port = format!("{bridge}-{}", number % 100);
    let what = format!("failed to link {shown} to {bridge}");
    let bridge = link_index(&handle, bridge).await?;
    // The peer is created directly in the node's namespace, because its name could be taken in this one.
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name("eth0")
        .setns_by_fd(netns.as_raw_fd())
        .build();
    let pair = LinkVeth::new(&port, "eth0").set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
    handle
        .link()
        .add(pair.build())
        .execute()
        .await
        .map_err(netlink_error(&*what))?;
    let port = link_index(&handle, &port).await?;
    let set = LinkUnspec::new_with_index(port).controller(bridge).up().build();
    handle
        .link()
        .set(set)
        .execute()
        .await
        .map_err(netlink_error(&*what))?;
    in_netns(&netns, move || configure_node(address))?
}

/// Configures loopback, `eth0` and its address. Call it inside the node's namespace.
fn configure_node(address: Ipv4Addr) -> Result<(), CtlError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(CtlError::io("failed to start a runtime"))?;
    runtime.block_on(async {
        let handle = connect()?;
        let what = "failed to set up a node's network";
        for name in ["lo", "eth0"] {
            let index = link_index(&handle, name).await?;
            if name == "eth0" {
                handle
                    .address()
                    .add(index, IpAddr::V4(address), SUBNET_PREFIX)
                    .execute()
                    .await
                    .map_err(netlink_error(what))?;
            }
            let up = LinkUnspec::new_with_index(index).up().build();
            handle
                .link()
                .set(up)
                .execute()
                .await
                .map_err(netlink_error(what))?;
        }
        Ok(())
    })
}

/// Routes a node's pod CIDR to the node, so that pod addresses are reachable from this machine.
pub(super) async fn add_pod_route(range: Ipv4Addr, prefix: u8, node: Ipv4Addr) -> Result<(), CtlError> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(range, prefix)
        .gateway(node)
        .build();
    match connect()?.route().add(route).replace().execute().await {
        Ok(()) => Ok(()),
        Err(error) => Err(CtlError::rejected(format!(
            "failed to route {range}/{prefix} to {node}: {error}"
        ))),
    }
}

/// Creates a network namespace that a bind mount at `path` keeps alive.
fn new_netns(path: &Path) -> Result<OwnedFd, CtlError> {
    let path = path.to_owned();
    let what = format!("failed to create the network namespace {}", path.display());
    // unshare(2) moves the calling thread, so it runs on a new one.
    let made = std::thread::spawn(move || -> std::io::Result<OwnedFd> {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
        let own = "/proc/thread-self/ns/net";
        nix::mount::mount(Some(own), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        Ok(std::fs::File::open(&path)?.into())
    });
    match made.join() {
        Ok(result) => result.map_err(CtlError::io(what)),
        Err(_) => Err(CtlError::rejected(what)),
    }
}

/// Runs `work` on a thread inside `netns`. Child processes inherit the namespace.
pub(super) fn in_netns<T: Send + 'static>(
    netns: &OwnedFd,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, CtlError> {
    let netns = netns
        .try_clone()
        .map_err(CtlError::io("failed to duplicate a file descriptor"))?;
    let thread = std::thread::spawn(move || -> std::io::Result<T> {
        nix::sched::setns(&netns, CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    });
    let what = "failed to enter a node's network namespace";
    match thread.join() {
        Ok(result) => result.map_err(CtlError::io(what)),
        Err(_) => Err(CtlError::rejected(what)),
    }
}

/// Unmounts a namespace and removes its file, if it exists.
pub(super) fn remove_netns(path: &Path) -> Result<(), CtlError> {
    match nix::mount::umount2(path, MntFlags::MNT_DETACH) {
        // EINVAL: `up` was interrupted before the file became a mount point.
        Ok(()) | Err(nix::errno::Errno::ENOENT | nix::errno::Errno::EINVAL) => {}
        Err(error) => {
            return Err(CtlError::io(format!("failed to unmount {}", path.display()))(
                error.into(),
            ));
        }
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(CtlError::io(format!(
            "failed to remove {}",
            path.display()
        ))(error)),
        _ => Ok(()),
    }
}
