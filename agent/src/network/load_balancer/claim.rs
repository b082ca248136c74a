//! Decides when this node probes, announces, defends and yields one pool address. Pure.
//!
//! This is the address conflict detection of RFC 5227 with shorter times (its section 2.2), plus epochs. Of two nodes that claim an address,
//! the one with the lower epoch yields as soon as it receives a frame of the other. It probes again when those frames stop, so a forged
//! epoch has no lasting effect.

use std::time::Duration;

use tokio::time::Instant;

use super::arp::{Frame, Intent};
use crate::network::plan::Mac;

/// The kernel removes an address that the agent has not renewed for this long. It outlasts an agent's restart, and it bounds the time for
/// which a node whose agent has crashed answers for an address that has moved.
pub(super) const ADDRESS_LIFETIME: Duration = Duration::from_secs(30);

/// RFC 5227's three probes, and one before them whose responses are ignored: it makes a node with an older epoch yield.
const PROBES: u8 = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before an address that is in use is probed again.
const CONFLICT_RETRY: Duration = Duration::from_secs(5);
/// The first announcements are frequent, because switches and clients may miss one. MetalLB also repeats them for five seconds.
const INITIAL_ANNOUNCEMENTS: u8 = 5;
/// The interval of the first announcements, and the shortest interval between two defences.
const INITIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of later announcements. It bounds the time for which two nodes keep an address after their network is joined again.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);
/// A node that has yielded probes again after three missing announcements.
const YIELD_PERIOD: Duration = Duration::from_secs(15);
/// A conflict over an announced address is reported for this long after the other machine's last frame.
const CONFLICT_MEMORY: Duration = Duration::from_secs(60);

/// The knowledge with which a claim begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// Another machine may have the address.
    Unverified,
    /// The address belongs to the cluster, and this node has it or has just been told to take it over.
    Verified,
}

/// The reason why the address does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    /// A machine outside the cluster has the address.
    InUse(Mac),
    /// A node announces the address with a higher epoch.
    Superseded(Mac),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The node does not use the address yet. After a conflict, the first probe is delayed.
    Probing {
        sent: u8,
    },
    Announcing {
        sent: u8,
    },
}

/// This node's claim to one address.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    epoch: u64,
    phase: Phase,
    /// The time of the next frame.
    due: Instant,
    /// The earliest time of a defence.
    next_defence: Instant,
    /// Until this time, a frame without an epoch may come from the kernel of the previous node.
    handover_end: Instant,
    conflict: Option<(Conflict, Instant)>,
}

impl Claim {
    pub(super) fn new(epoch: u64, start: Start, now: Instant) -> Self {
        let (phase, handover_end) = match start {
            Start::Unverified => (Phase::Probing { sent: 0 }, now),
            Start::Verified => (Phase::Announcing { sent: 0 }, now + ADDRESS_LIFETIME),
        };
        Self {
            epoch,
            phase,
            due: now,
            next_defence: now,
            handover_end,
            conflict: None,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether the address must be on the node's interface.
    pub(super) fn is_held(&self) -> bool {
        matches!(self.phase, Phase::Announcing { .. })
    }

    pub(super) fn conflict(&self) -> Option<Conflict> {
        self.conflict.map(|(conflict, _)| conflict)
    }

    /// Returns the time at which [`Claim::advance`] has work.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Returns the frame to send now, if one is due.
    pub(super) fn advance(&mut self, now: Instant) -> Option<Intent> {
        if now < self.due {
            return None;
        }
        let sent = match self.phase {
            Phase::Probing { sent } if sent < PROBES => {
                (self.phase, self.due) = (Phase::Probing { sent: sent + 1 }, now + PROBE_INTERVAL);
                return Some(Intent::Probe);
            }
            Phase::Probing { .. } => {
                self.conflict = None;
                1
            }
            Phase::Announcing { sent } => sent.saturating_add(1),
        };
        self.conflict.take_if(|(_, seen)| *seen + CONFLICT_MEMORY <= now);
        self.phase = Phase::Announcing { sent };
        self.next_defence = now + INITIAL_INTERVAL;
        self.due = match sent < INITIAL_ANNOUNCEMENTS {
            true => now + INITIAL_INTERVAL,
            false => now + ANNOUNCE_INTERVAL,
        };
        Some(Intent::Announcement)
    }

    /// Processes another machine's frame about this address.
    pub(super) fn receive(&mut self, frame: &Frame, now: Instant) {
        match (self.phase, frame.epoch, frame.intent) {
            (_, Some(epoch), _) if epoch > self.epoch => {
                self.back_off(Conflict::Superseded(frame.sender), YIELD_PERIOD, now);
            }
            // The kernel has answered the probe if the node holds the address.
            (_, None, Intent::Probe) => {}
            (Phase::Probing { sent: 2.. }, None, Intent::Announcement) => {
                self.back_off(Conflict::InUse(frame.sender), CONFLICT_RETRY, now);
            }
            (Phase::Probing { .. }, ..) => {}
            // RFC 5227, 2.4 (c): a server keeps its address, defends it at a limited rate, and reports the conflict.
            (Phase::Announcing { .. }, epoch, _) => {
                self.due = self.due.min(self.next_defence);
                if epoch.is_none() && now >= self.handover_end {
                    self.conflict = Some((Conflict::InUse(frame.sender), now));
                }
            }
        }
    }

    fn back_off(&mut self, conflict: Conflict, delay: Duration, now: Instant) {
        (self.phase, self.due) = (Phase::Probing { sent: 0 }, now + delay);
        self.conflict = Some((conflict, now));
    }
}

#[cfg(test)]
mod tests;
