//! Executes the claims of this node: keeps the held addresses on their interfaces, sends and receives ARP frames, and reports to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base::error_chain;
use model::kinds::address_pool::NO_INTERFACE;
use proto::v1::{AddressAssignment, AnnouncementReport};
use rpc::v1::ServiceView;
use rtnetlink::Handle;
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::arp::{ClusterTag, FRAME_BYTES, Frame, format_mac};
use super::claim::{Claim, Conflict, Start};
use super::interface::{self, Addresses, Binding, Interface};
use super::rules::{HeldAddress, PoolTable};
use super::subset::{ViewSubset, Views};
use super::{AnnouncerIdentity, is_announced_by};
use crate::network::{NetworkConfig, NetworkError, link};

/// The interval for renewing the lifetime of the addresses, and for repairing changes by other programs.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The previous node receives its established connections for this long. Afterwards it may be shut down, and a reset serves a client better
/// than no response.
const HANDOVER_PERIOD: Duration = Duration::from_secs(300);
/// Maximum number of reports, so that they fit in the node's status. The others follow when the leader has processed these.
const REPORTS_MAX: usize = 128;
/// Maximum number of frames that are read before due frames are sent, so that a flood cannot silence the node.
const QUEUED_FRAMES_MAX: usize = 64;

/// A pool address that is assigned to this node and has an interface.
#[derive(Debug)]
struct Slot {
    service: Arc<ServiceView>,
    interface: Interface,
    claim: Claim,
    assigned_at: Instant,
}

/// A pool address for which this node has no working interface. The node keeps reporting it after the address has moved, until the
/// interface works, so that the leader does not move the address back.
#[derive(Debug)]
struct Outage {
    report: AnnouncementReport,
    /// See [`Addresses::interface_for`].
    former: Option<u32>,
    is_assigned: bool,
}

/// The announcer of one node.
#[derive(Debug)]
pub(super) struct Announcer {
    node: String,
    cluster: ClusterTag,
    config: NetworkConfig,
    services: ViewSubset,
    slots: BTreeMap<Ipv4Addr, Slot>,
    outages: BTreeMap<Ipv4Addr, Outage>,
    /// The ARP sockets, by the index of their interface.
    sockets: BTreeMap<u32, UdpSocket>,
    table: PoolTable,
    reports: watch::Sender<Vec<AnnouncementReport>>,
    /// The assignments have been applied once. The first ones may come from the ledger, and be outdated.
    has_started: bool,
    /// The time of the next comparison with the kernel; `None` while the node has no assignment and no outage.
    sync_due: Option<Instant>,
    /// No claim has work before this time.
    claims_due: Option<Instant>,
    last_error: Option<String>,
}

impl Announcer {
    pub(super) fn new(
        identity: &AnnouncerIdentity,
        config: NetworkConfig,
        reports: watch::Sender<Vec<AnnouncementReport>>,
    ) -> Self {
        Self {
            node: identity.node.clone(),
            cluster: ClusterTag::new(&identity.cluster_id),
            config,
            services: ViewSubset::default(),
            slots: BTreeMap::new(),
            outages: BTreeMap::new(),
            sockets: BTreeMap::new(),
            table: PoolTable::default(),
            reports,
            has_started: false,
            sync_due: Some(Instant::now()),
            claims_due: None,
            last_error: None,
        }
    }

    pub(super) fn set_services(&mut self, views: &Views) {
        if self
            .services
            .update(views, &|view| is_announced_by(view, &self.node))
        {
            self.sync_due = Some(Instant::now());
        }
    }

    /// Processes received frames until [`Announcer::run_due_work`] has work. Cancel-safe.
    pub(super) async fn wait_for_work(&mut self) {
        while let Some(due) = self.sync_due.into_iter().chain(self.claims_due).min() {
            if due <= Instant::now() {
                return;
            }
            if let Ok(Some((index, frame))) =
                timeout_at(due, poll_fn(|context| self.poll_frame(context))).await
            {
                self.receive(index, &frame);
            }
        }
        std::future::pending().await
    }

    pub(super) async fn run_due_work(&mut self) {
        let is_due = |time: Option<Instant>| time.is_some_and(|time| time <= Instant::now());
        if is_due(self.sync_due) {
            self.sync().await;
        }
        if is_due(self.claims_due) {
            self.receive_queued().await;
            let frames = self.advance_claims();
            // An address must work before its announcement attracts traffic.
            if is_due(self.sync_due) {
                self.sync().await;
            }
            self.send(frames).await;
        }
    }

    /// An announcement after a newer one would send the clients back to this node, so the frames that have arrived come first.
    async fn receive_queued(&mut self) {
        for _ in 0..QUEUED_FRAMES_MAX {
            match poll_fn(|context| Poll::Ready(self.poll_frame(context))).await {
                Poll::Ready(Some((index, frame))) => self.receive(index, &frame),
                Poll::Ready(None) => {}
                Poll::Pending => return,
            }
        }
    }

    /// Returns the next frame with the index of its interface; `None` for an unusable one.
    fn poll_frame(&self, context: &mut Context<'_>) -> Poll<Option<(u32, Frame)>> {
        let mut bytes = [0; FRAME_BYTES];
        for (index, socket) in &self.sockets {
            let mut buffer = ReadBuf::new(&mut bytes);
            if let Poll::Ready(received) = socket.poll_recv(context, &mut buffer) {
                // The socket returns one error when its interface goes down, and works again when it is up.
                let received =
                    received.inspect_err(|error| tracing::debug!(%error, "failed to receive an ARP frame"));
                let frame = received
                    .ok()
                    .and_then(|()| Frame::decode(buffer.filled(), self.cluster));
                return Poll::Ready(frame.map(|frame| (*index, frame)));
            }
        }
        Poll::Pending
    }

    fn receive(&mut self, index: u32, frame: &Frame) {
        let slot = self.slots.get_mut(&frame.address);
        let Some(slot) =
            slot.filter(|slot| slot.interface.index == index && slot.interface.mac != frame.sender)
        else {
            return;
        };
        let (now, before) = (Instant::now(), slot.summary());
        slot.claim.receive(frame, now);
        self.claims_due = self.claims_due.into_iter().chain([slot.claim.due()]).min();
        if slot.summary() != before {
            self.sync_due = Some(now);
        }
    }

    /// Returns the frames that are due, each with the index of its interface.
    fn advance_claims(&mut self) -> Vec<(u32, Frame)> {
        let (now, mut frames) = (Instant::now(), Vec::new());
        for (address, slot) in &mut self.slots {
            let before = slot.summary();
            frames.extend(slot.claim.advance(now).map(|intent| {
                let frame = Frame {
                    intent,
                    sender: slot.interface.mac,
                    address: *address,
                    epoch: Some(slot.claim.epoch()),
                };
                (slot.interface.index, frame)
            }));
            if slot.summary() != before {
                self.sync_due = Some(now);
            }
        }
        self.claims_due = self.slots.values().map(|slot| slot.claim.due()).min();
        frames
    }

    async fn send(&mut self, frames: Vec<(u32, Frame)>) {
        let mut failure = None;
        // A full send buffer must not delay the renewal of the addresses. The claims repeat their frames.
        let deadline = Instant::now() + RETRY_DELAY;
        for (index, frame) in frames {
            if let Some(socket) = self.sockets.get(&index) {
                let sent = timeout_at(deadline, socket.send(&frame.encode(self.cluster))).await;
                failure = sent
                    .unwrap_or_else(|elapsed| Err(elapsed.into()))
                    .err()
                    .or(failure);
            }
        }
        if let Some(error) = failure {
            self.log_failure(&NetworkError::io("send an ARP frame")(error));
        }
    }

    /// Brings the claims up to date with the assignments, and the kernel with the claims.
    async fn sync(&mut self) {
        let delay = match self.try_sync().await {
            Ok(()) if self.outages.values().any(|outage| outage.is_assigned) => Some(RETRY_DELAY),
            Ok(()) if self.services.selected.is_empty() && self.outages.is_empty() => None,
            Ok(()) => Some(RENEW_INTERVAL),
            Err(error) => {
                self.log_failure(&error);
                Some(RETRY_DELAY)
            }
        };
        self.sync_due = delay.map(|delay| Instant::now() + delay);
        self.claims_due = self.slots.values().map(|slot| slot.claim.due()).min();
        let mut outages = Vec::from_iter(self.outages.values());
        outages.sort_by_key(|outage| !outage.is_assigned);
        let reports = self
            .slots
            .values()
            .filter_map(Slot::report)
            .chain(outages.into_iter().map(|outage| outage.report.clone()));
        let mut reports = Vec::from_iter(reports);
        // Successes come first, because the leader acknowledges them and so makes room for more.
        reports.sort_by_key(|report| !report.reason.is_empty());
        reports.truncate(REPORTS_MAX);
        if *self.reports.borrow() != reports {
            self.reports.send_replace(reports);
        }
    }

    async fn try_sync(&mut self) -> Result<(), NetworkError> {
        let handle = link::connect()?;
        let addresses = Addresses::read(&handle, &self.config).await?;
        self.update_slots(&addresses)?;
        let held = self.slots.iter().filter(|(_, slot)| slot.claim.is_held());
        let (bindings, held): (BTreeSet<Binding>, Vec<HeldAddress<'_>>) = held
            .map(|(address, slot)| ((slot.interface.index, *address), slot.held_address(*address)))
            .unzip();
        // The rules protect an address for as long as the node has it. A failure must not let the addresses expire, though.
        let removed = self
            .remove_addresses(&handle, addresses.pooled.difference(&bindings))
            .await;
        let written = self.table.write(&held).await;
        for binding in bindings {
            if !addresses.pooled.contains(&binding) {
                tracing::info!(address = %binding.1, "announcing a pool address");
            }
            interface::add_address(&handle, &self.config, binding).await?;
        }
        removed.and(written)
    }

    async fn remove_addresses(
        &self,
        handle: &Handle,
        bindings: impl Iterator<Item = &Binding>,
    ) -> Result<(), NetworkError> {
        for binding in bindings {
            tracing::info!(address = %binding.1, "withdrawing a pool address");
            interface::remove_address(handle, &self.config, *binding).await?;
        }
        Ok(())
    }

    /// Gives each assigned address a slot, and each interface with a slot a socket.
    fn update_slots(&mut self, addresses: &Addresses) -> Result<(), NetworkError> {
        let links = match self.services.selected.is_empty() && self.outages.is_empty() {
            true => Vec::new(),
            false => interface::ethernet_links().map_err(NetworkError::io("list the node's interfaces"))?,
        };
        let (now, mut old) = (Instant::now(), std::mem::take(&mut self.slots));
        let mut outages = std::mem::take(&mut self.outages);
        for service in self.services.selected.values() {
            let parsed = service
                .assignment
                .as_ref()
                .and_then(|assigned| Some((assigned, assigned.address.parse().ok()?)));
            let Some((assigned, address)) = parsed else {
                continue;
            };
            let outage = outages.remove(&address);
            let on_subnet = old
                .get(&address)
                .filter(|slot| slot.interface.subnet.contains(&address));
            let former = on_subnet
                .map(|slot| slot.interface.index)
                .or_else(|| outage.as_ref()?.former);
            let interface = addresses.interface_for(address, self.config.local_address(), &links, former);
            let interface = match interface.and_then(|interface| open_socket(&mut self.sockets, interface)) {
                Ok(interface) => interface,
                Err(message) => {
                    let outage = Outage {
                        report: report(assigned, NO_INTERFACE, message),
                        former,
                        is_assigned: true,
                    };
                    self.outages.insert(address, outage);
                    continue;
                }
            };
            let is_same =
                |slot: &Slot| (slot.claim.epoch(), slot.interface.index) == (assigned.epoch, interface.index);
            let is_held = addresses.pooled.contains(&(interface.index, address));
            let (claim, assigned_at) = match old.remove(&address).filter(is_same) {
                Some(slot) => (slot.claim, slot.assigned_at),
                // During an outage the node may have missed a move of the address.
                None if is_held || assigned.verified && self.has_started && outage.is_none() => {
                    (Claim::new(assigned.epoch, Start::Verified, now), now)
                }
                None => (Claim::new(assigned.epoch, Start::Unverified, now), now),
            };
            let slot = Slot {
                service: service.clone(),
                interface,
                claim,
                assigned_at,
            };
            self.slots.insert(address, slot);
        }
        if !outages.is_empty() {
            let assignments = self
                .services
                .all
                .values()
                .filter_map(|view| view.assignment.as_ref());
            let allocated = BTreeSet::from_iter(assignments.map(|assigned| &assigned.address));
            outages.retain(|address, outage| {
                outage.is_assigned = false;
                let interface =
                    addresses.interface_for(*address, self.config.local_address(), &links, outage.former);
                let interface = interface.and_then(|interface| open_socket(&mut self.sockets, interface));
                interface.is_err() && allocated.contains(&outage.report.address)
            });
            self.outages.append(&mut outages);
        }
        let used: BTreeSet<u32> = self.slots.values().map(|slot| slot.interface.index).collect();
        self.sockets.retain(|index, _| used.contains(index));
        self.has_started = true;
        Ok(())
    }

    fn log_failure(&mut self, error: &NetworkError) {
        let cause = error_chain(error);
        if self.last_error.as_ref() != Some(&cause) {
            tracing::warn!(cause, "failed to announce the pool addresses; retrying");
            self.last_error = Some(cause);
        }
    }
}

impl Slot {
    /// Returns the parts of the claim whose change needs an update of the kernel or a report. The other machine's MAC address is omitted,
    /// so that a stream of frames cannot cause a stream of updates.
    fn summary(&self) -> (bool, Option<std::mem::Discriminant<Conflict>>) {
        (
            self.claim.is_held(),
            self.claim.conflict().as_ref().map(std::mem::discriminant),
        )
    }

    fn held_address(&self, address: Ipv4Addr) -> HeldAddress<'_> {
        let previous = self
            .service
            .assignment
            .as_ref()
            .and_then(|assigned| assigned.previous.as_ref()?.address.parse().ok());
        let is_recent = self.assigned_at.elapsed() < HANDOVER_PERIOD;
        HeldAddress {
            address,
            service: &self.service,
            previous: previous
                .filter(|previous: &Ipv4Addr| is_recent && self.interface.subnet.contains(previous)),
        }
    }

    fn report(&self) -> Option<AnnouncementReport> {
        let assigned = self.service.assignment.as_ref()?;
        let address = &assigned.address;
        match self.claim.conflict() {
            Some(Conflict::InUse(mac)) => {
                let message = format!(
                    "the machine with the MAC address {} already uses {address}",
                    format_mac(mac)
                );
                Some(report(assigned, "AddressInUse", message))
            }
            Some(Conflict::Superseded(mac)) => {
                let message = format!(
                    "the machine with the MAC address {} announces {address} with a newer epoch",
                    format_mac(mac)
                );
                Some(report(assigned, "AddressInUse", message))
            }
            None => (self.claim.is_held() && !assigned.verified).then(|| report(assigned, "", String::new())),
        }
    }
}

/// Opens the socket of an interface, unless it is open. The error is a message for the user.
fn open_socket(sockets: &mut BTreeMap<u32, UdpSocket>, interface: Interface) -> Result<Interface, String> {
    if let std::collections::btree_map::Entry::Vacant(entry) = sockets.entry(interface.index) {
        let failed = |error| {
            format!(
                "cannot open an ARP socket on the interface with {}: {error}",
                interface.subnet
            )
        };
        entry.insert(interface.open_socket().map_err(failed)?);
    }
    Ok(interface)
}

fn report(assigned: &AddressAssignment, reason: &str, message: String) -> AnnouncementReport {
    AnnouncementReport {
        address: assigned.address.clone(),
        epoch: assigned.epoch,
        reason: reason.to_owned(),
        message,
    }
}
