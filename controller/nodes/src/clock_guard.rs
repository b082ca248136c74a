//! Decides whether the controller's time follows a jump of its machine's wall clock.
//!
//! | evidence | the controller's time |
//! |---|---|
//! | a quorum of voters agree on a time | that time, even if this machine's clock differs |
//! | no such quorum, and most of the reporting members and nodes agree with the new wall clock | the wall clock |
//! | no member and no node reports its clock for [`UNCONFIRMED_JUMP_TIMEOUT`] | the wall clock |
//! | otherwise | continues from before the jump |
//!
//! Members and nodes report their uncorrected clocks. A node can only choose between two times that this machine has had itself.

use std::time::Duration;

use host::clock::{JUMP_MS_MAX, format_rfc3339, now_ms, set, wall_ms};
use raft::Node;
use tokio::time::Instant;

use crate::session::Sessions;

/// How often the wall clock is checked, and how often the members are queried while it is in doubt.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the members are queried otherwise.
const QUERY_INTERVAL: Duration = Duration::from_secs(30);
/// A jump that no other machine can confirm or refute is accepted after this time. If the old time was the wrong one, certificates
/// that it makes invalid may be the reason why no other machine is connected.
const UNCONFIRMED_JUMP_TIMEOUT: Duration = Duration::from_secs(10);

/// The wall clock of another machine at some instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    at: Instant,
    wall_ms: i64,
}

impl Reading {
    /// Creates a reading from a wall clock value that has just arrived. Returns `None` for 0, which older versions send.
    pub(crate) fn new(wall_ms: i64) -> Option<Self> {
        (wall_ms > 0).then(|| Self {
            at: Instant::now(),
            wall_ms,
        })
    }

    /// Returns the time that the clock shows now, unless it has jumped since.
    pub(crate) fn now_ms(self) -> i64 {
        let elapsed = i64::try_from(self.at.elapsed().as_millis()).unwrap_or(i64::MAX);
        self.wall_ms.saturating_add(elapsed)
    }
}

/// Keeps the controller's time in agreement with the cluster, until the task is dropped.
pub(crate) async fn guard(node: Node, sessions: Sessions) {
    set(wall_ms());
    let (mut next_query, mut last_witnessed) = (Instant::now(), Instant::now());
    let mut was_ignored = false;
    loop {
        if !agree(wall_ms(), now_ms()) || next_query <= Instant::now() {
            // The query takes at most a second, which bounds the error of a reading.
            let mut others = node.query_voters().await;
            others.retain(|(voter, _)| voter.id != node.id());
            let voters = others.len() + 1; // this member counts even as a learner
            let replies = others.into_iter().filter_map(|(_, progress)| progress);
            let members = Vec::from_iter(replies.filter_map(|reply| Reading::new(reply.wall_clock_ms)));
            if 2 * (members.len() + 1) > voters {
                next_query = Instant::now() + QUERY_INTERVAL;
            }
            let clocks = Clocks {
                wall: wall_ms(),
                current: now_ms(),
                voters,
                members: members.into_iter().map(Reading::now_ms).collect(),
                nodes: sessions.clocks(),
            };
            if !clocks.members.is_empty() || !clocks.nodes.is_empty() {
                last_witnessed = Instant::now();
            }
            let time = clocks.choose(last_witnessed.elapsed());
            log_change(&clocks, time, was_ignored);
            was_ignored = !agree(clocks.wall, time);
            set(time);
        } else {
            if std::mem::take(&mut was_ignored) {
                tracing::info!("the wall clock of this machine is correct again");
            }
            last_witnessed = Instant::now();
            set(now_ms()); // small corrections must not add up to a jump
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn log_change(clocks: &Clocks, time: i64, was_ignored: bool) {
    if !agree(clocks.wall, time) && !was_ignored {
        tracing::warn!(
            wall_clock = format_rfc3339(clocks.wall),
            time = format_rfc3339(time),
            "ignoring the wall clock of this machine, which the rest of the cluster does not confirm; check its time synchronization"
        );
    } else if !agree(clocks.current, time) {
        tracing::info!(
            from = format_rfc3339(clocks.current),
            to = format_rfc3339(time),
            "the controller's time jumps"
        );
    }
}

/// Simultaneous times, in milliseconds since 1970.
#[derive(Debug)]
struct Clocks {
    /// This machine's wall clock.
    wall: i64,
    /// The controller's time.
    current: i64,
    voters: usize,
    /// Wall clocks of the other voters.
    members: Vec<i64>,
    /// Wall clocks of the nodes that have a session with this member.
    nodes: Vec<i64>,
}

impl Clocks {
    /// Returns the controller's time from now on. `unwitnessed`: how long the wall clock has been in doubt without any report.
    fn choose(&self, unwitnessed: Duration) -> i64 {
        let voters = || self.members.iter().copied().chain([self.wall]);
        let has_quorum = |time: &i64| 2 * voters().filter(|other| agree(*time, *other)).count() > self.voters;
        // The controller's current time is tried before the members' clocks, so that network delays do not move it back and forth.
        let mut candidates = [self.wall, self.current]
            .into_iter()
            .chain(self.members.iter().copied());
        if self.voters > 1
            && let Some(time) = candidates.find(has_quorum)
        {
            return time;
        }
        let witnesses = self.members.iter().chain(&self.nodes);
        let confirming = witnesses.filter(|time| time.abs_diff(self.wall) < time.abs_diff(self.current));
        let is_confirmed = 2 * confirming.count() > self.members.len() + self.nodes.len();
        match is_confirmed || unwitnessed >= UNCONFIRMED_JUMP_TIMEOUT {
            true => self.wall,
            false => self.current,
        }
    }
}

fn agree(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= JUMP_MS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: i64 = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;

    fn clocks(wall: i64, voters: usize, members: &[i64], nodes: &[i64]) -> Clocks {
        Clocks {
            wall,
            current: OLD,
            voters,
            members: members.to_vec(),
            nodes: nodes.to_vec(),
        }
    }

    #[test]
    fn jump_is_followed_only_if_other_machines_confirm_it() {
        for new in [OLD + 20 * HOUR, OLD - HOUR] {
            let time = |voters, members: &[i64], nodes: &[i64]| {
                clocks(new, voters, members, nodes).choose(Duration::ZERO)
            };
            assert_eq!(time(3, &[OLD + 40, OLD - 40], &[new]), OLD);
            assert_eq!(time(3, &[new, OLD], &[]), new);
            assert_eq!(time(3, &[OLD], &[]), OLD, "one member is down");
            assert_eq!(time(1, &[], &[new, OLD]), OLD, "one node shares the machine");
            assert_eq!(time(1, &[], &[new, new, OLD]), new);
            assert_eq!(
                time(1, &[], &[new]),
                new,
                "a single machine has resumed from sleep"
            );
        }
    }

    #[test]
    fn jump_without_witnesses_is_followed_after_a_while() {
        let clocks = clocks(OLD + HOUR, 1, &[], &[]);
        assert_eq!(clocks.choose(UNCONFIRMED_JUMP_TIMEOUT / 2), OLD);
        assert_eq!(clocks.choose(UNCONFIRMED_JUMP_TIMEOUT), OLD + HOUR);
    }

    #[test]
    fn member_that_starts_with_a_wrong_clock_uses_the_time_of_the_quorum() {
        let right = OLD - 2 * HOUR;
        assert_eq!(
            clocks(OLD, 3, &[right, right + 9], &[]).choose(Duration::ZERO),
            right
        );
        assert_eq!(
            clocks(OLD, 1, &[], &[right]).choose(Duration::ZERO),
            OLD,
            "nodes cannot set the time"
        );
    }
}
