//! Finds, lists and removes network interfaces by netlink.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::TryStreamExt;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{LinkAttribute, LinkExtentMask, LinkFlags, LinkMessage, State};
use nix::net::if_::if_nametoindex;
use rtnetlink::Handle;
use tokio::time::Instant;

use super::NetworkError;

/// The longest wait for a carrier. The kernel processes a carrier change within a second.
const CARRIER_WAIT_MAX: Duration = Duration::from_secs(2);
const CARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Opens a netlink connection in the calling thread's network namespace. It closes with its last handle.
pub(super) fn connect() -> Result<Handle, NetworkError> {
    let (connection, handle, _) =
        rtnetlink::new_connection().map_err(NetworkError::io("open a netlink socket"))?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Returns the interface with this name, if it exists.
pub(super) async fn find(handle: &Handle, name: &str) -> Result<Option<LinkMessage>, NetworkError> {
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    match links.try_next().await {
        Ok(found) => Ok(found),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ENODEV => Ok(None),
        Err(error) => Err(NetworkError::netlink(format!("find interface {name}"))(error)),
    }
}

/// Returns the index of an existing interface in the calling thread's namespace. A netlink query would return all its attributes.
pub(super) fn index(name: &str) -> Result<u32, NetworkError> {
    if_nametoindex(name).map_err(|errno| NetworkError::io(format!("find interface {name}"))(errno.into()))
}

/// Waits until an interface that has just got its carrier passes packets. It drops them until a kernel worker has processed the change
/// (net/core/link_watch.c), which on a busy machine happens after a program's first packet. Since Linux 6.8, querying the
/// interface triggers that processing.
pub(super) async fn wait_for_carrier(
    handle: &Handle,
    name: &str,
    is_up: fn(State) -> bool,
) -> Result<(), NetworkError> {
    let is_up =
        |attribute: &LinkAttribute| matches!(attribute, LinkAttribute::OperState(state) if is_up(*state));
    let end = Instant::now() + CARRIER_WAIT_MAX;
    while Instant::now() < end {
        match find(handle, name).await? {
            Some(link) if link.header.flags.contains(LinkFlags::Up) && !link.attributes.iter().any(is_up) => {
                tokio::time::sleep(CARRIER_POLL_INTERVAL).await;
            }
            // Waiting is also pointless if the interface was removed or set down.
            _ => return Ok(()),
        }
    }
    tracing::warn!(
        name,
        "an interface has no carrier yet: a pod's first packets may be lost"
    );
    Ok(())
}

/// Returns all interfaces.
pub(super) async fn list(handle: &Handle) -> Result<Vec<LinkMessage>, NetworkError> {
    let request = handle
        .link()
        .get()
        .set_filter_mask(AddressFamily::Unspec, vec![LinkExtentMask::SkipStats]);
    let links = request.execute().try_collect().await;
    links.map_err(NetworkError::netlink("list interfaces"))
}

/// Returns the names of all interfaces.
pub(super) async fn list_names(handle: &Handle) -> Result<Vec<String>, NetworkError> {
    let links = list(handle).await?;
    Ok(links
        .iter()
        .filter_map(|link| Some(name(link)?.to_owned()))
        .collect())
}

/// Returns the indices of the interfaces that are up, by name.
pub(super) async fn up_indices(handle: &Handle) -> Result<BTreeMap<String, u32>, NetworkError> {
    let links = list(handle).await?;
    let up = links
        .iter()
        .filter(|link| link.header.flags.contains(LinkFlags::Up));
    Ok(up
        .filter_map(|link| Some((name(link)?.to_owned(), link.header.index)))
        .collect())
}

pub(super) fn name(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    })
}

pub(super) fn mtu(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}

/// Returns the MTU of the interface with this index, if it exists.
pub(super) async fn read_mtu(handle: &Handle, index: u32) -> Result<Option<u32>, NetworkError> {
    match handle.link().get().match_index(index).execute().try_next().await {
        Ok(found) => Ok(found.as_ref().and_then(mtu)),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ENODEV => Ok(None),
        Err(error) => Err(NetworkError::netlink("read an interface's MTU")(error)),
    }
}

/// Removes an interface. A missing interface is not an error.
pub(super) async fn remove(handle: &Handle, name: &str) -> Result<(), NetworkError> {
    let Some(link) = find(handle, name).await? else {
        return Ok(());
    };
    match handle.link().del(link.header.index).execute().await {
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -libc::ENODEV => Ok(()),
        other => other.map_err(NetworkError::netlink(format!("remove interface {name}"))),
    }
}
