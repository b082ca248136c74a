use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;

const TICK: Duration = Duration::from_millis(50);
const FOREIGN: Mac = [2, 0, 0, 0, 0, 99];

fn frame(intent: Intent, sender: Mac, epoch: Option<u64>) -> Frame {
    Frame {
        intent,
        sender,
        address: Ipv4Addr::new(192, 0, 2, 7),
        epoch,
    }
}

/// Nodes that claim one address. Only nodes on the same segment receive each other's frames.
struct Lan {
    now: Instant,
    claims: Vec<Claim>,
    segments: Vec<u8>,
    /// A machine outside the cluster has the address.
    is_in_use: bool,
    announcements: usize,
}

impl Lan {
    fn new(claims: &[(u64, Start)]) -> Self {
        let now = Instant::now();
        Self {
            now,
            claims: claims
                .iter()
                .map(|(epoch, start)| Claim::new(*epoch, *start, now))
                .collect(),
            segments: vec![0; claims.len()],
            is_in_use: false,
            announcements: 0,
        }
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            for sender in 0..self.claims.len() {
                if let Some(intent) = self.claims[sender].advance(self.now) {
                    self.broadcast(sender, intent);
                }
            }
            self.now += TICK;
        }
    }

    /// A kernel that has the address answers a probe before its agent reads the frame.
    fn broadcast(&mut self, sender: usize, intent: Intent) {
        self.announcements += usize::from(intent == Intent::Announcement);
        let sent = frame(intent, [sender as u8; 6], Some(self.claims[sender].epoch));
        let mut is_answered = self.is_in_use;
        for (index, claim) in self.claims.iter_mut().enumerate() {
            if index != sender && self.segments[index] == self.segments[sender] {
                is_answered |= claim.is_held();
                claim.receive(&sent, self.now);
            }
        }
        if is_answered && intent == Intent::Probe {
            self.claims[sender].receive(&frame(Intent::Announcement, FOREIGN, None), self.now);
        }
    }

    fn holders(&self) -> Vec<u64> {
        let held = self.claims.iter().filter(|claim| claim.is_held());
        held.map(Claim::epoch).collect()
    }
}

#[test]
fn address_in_use_is_reported_and_taken_once_it_is_free() {
    let mut lan = Lan::new(&[(1, Start::Unverified)]);
    lan.is_in_use = true;
    lan.run(Duration::from_secs(60));
    assert_eq!(
        (lan.announcements, lan.claims[0].conflict()),
        (0, Some(Conflict::InUse(FOREIGN)))
    );
    lan.is_in_use = false;
    lan.run(CONFLICT_RETRY + Duration::from_secs(1));
    assert_eq!((lan.holders(), lan.claims[0].conflict()), (vec![1], None));
}

#[test]
fn probe_displaces_an_older_holder_without_a_conflict() {
    let mut lan = Lan::new(&[(1, Start::Verified), (2, Start::Unverified)]);
    lan.run(Duration::from_secs(1));
    assert_eq!((lan.holders(), lan.claims[1].conflict()), (vec![2], None));
}

#[test]
fn restarted_node_with_a_stale_assignment_never_announces() {
    let mut lan = Lan::new(&[(1, Start::Unverified), (2, Start::Verified)]);
    for _ in 0..1000 {
        lan.run(TICK);
        assert_eq!(lan.holders(), [2]);
    }
}

#[test]
fn unexplained_higher_epoch_withdraws_the_address_only_for_the_yield_period() {
    let mut lan = Lan::new(&[(1, Start::Verified)]);
    lan.claims[0].receive(&frame(Intent::Announcement, FOREIGN, Some(u64::MAX)), lan.now);
    assert_eq!(
        (lan.holders(), lan.claims[0].conflict()),
        (vec![], Some(Conflict::Superseded(FOREIGN)))
    );
    lan.run(YIELD_PERIOD + Duration::from_secs(1));
    assert_eq!((lan.holders(), lan.claims[0].conflict()), (vec![1], None));
}

#[test]
fn held_address_is_defended_once_per_second_and_the_conflict_expires() {
    let mut lan = Lan::new(&[(1, Start::Verified)]);
    let foreign = frame(Intent::Announcement, FOREIGN, None);
    lan.claims[0].receive(&foreign, lan.now);
    assert_eq!(
        lan.claims[0].conflict(),
        None,
        "the previous node may have sent it"
    );
    lan.run(ADDRESS_LIFETIME);
    lan.announcements = 0;
    for _ in 0..200 {
        lan.claims[0].receive(&foreign, lan.now);
        lan.run(TICK);
    }
    assert_eq!(
        (lan.announcements, lan.claims[0].conflict()),
        (10, Some(Conflict::InUse(FOREIGN)))
    );
    lan.run(CONFLICT_MEMORY + ANNOUNCE_INTERVAL);
    assert_eq!((lan.holders(), lan.claims[0].conflict()), (vec![1], None));
}

proptest! {
    #[test]
    fn only_the_newest_claim_holds_the_address_after_any_partitions(
        verified in prop::array::uniform3(any::<bool>()),
        partitions in prop::collection::vec((prop::array::uniform3(0_u8..3), 0_u32..400), 0..5),
    ) {
        let starts = verified.map(|is_verified| if is_verified { Start::Verified } else { Start::Unverified });
        let mut lan = Lan::new(&[(1, starts[0]), (3, starts[1]), (2, starts[2])]);
        for (segments, ticks) in partitions {
            lan.segments = segments.into();
            lan.run(TICK * ticks);
        }
        lan.segments = vec![0; 3];
        lan.run(ANNOUNCE_INTERVAL + Duration::from_secs(2));
        for _ in 0..40 {
            prop_assert_eq!(lan.holders(), [3]);
            lan.run(Duration::from_secs(1));
        }
    }
}
