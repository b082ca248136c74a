//! Rate and connection limits per client address (nginx, `limit_req` with `nodelay`, and `limit_conn`).
//!
//! All Ingresses share one table, so its memory is bounded for the whole process, and an update of an Ingress resets no counter.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use model::kinds::ingress::nginx::{Limits, Rate};

/// The number of locks. Workers rarely wait for each other.
const SHARDS: usize = 16;
/// The clients in one generation of a shard. The table remembers at least the latest 114,688 clients in at most 17 MiB; like nginx, it then
/// forgets the least recent ones. A `HashMap` with 8,192 slots holds exactly this many entries.
const GENERATION_MAX: usize = 7_168;

static TABLE: LazyLock<[Mutex<Shard>; SHARDS]> = LazyLock::new(Default::default);
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The limit that a request exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LimitError {
    #[error("this address sends requests too fast; try again later")]
    Rate,
    #[error("too many requests from this address are in progress")]
    Connections,
}

/// Counts a request as in progress until it is dropped.
#[derive(Debug)]
pub(super) struct Permit(Key);

/// The id of an Ingress, and a client's network.
type Key = (u64, IpAddr);
/// For each rate, the time at which a client's bucket is empty again.
type Buckets = [Instant; 2];

#[derive(Debug, Default)]
struct Shard {
    /// Has no zero entries, so the node's limit on requests bounds it.
    in_progress: HashMap<Key, u32>,
    /// When `recent` is full, it replaces `older`.
    recent: HashMap<Key, Buckets>,
    older: HashMap<Key, Buckets>,
}

/// Counts a request of the Ingress `id`, unless it exceeds a limit.
pub(super) fn admit(
    id: u64,
    limits: &Limits,
    client: IpAddr,
    now: Instant,
) -> Result<Option<Permit>, LimitError> {
    if limits.exempt.contains(client) {
        return Ok(None);
    }
    let key = (id, network(client));
    lock_shard(key).admit(key, limits, now)?;
    Ok(limits.requests_max.map(|_| Permit(key)))
}

/// Maps a client to one of `count` slots. Clients cannot predict the result.
pub(super) fn slot_of(client: IpAddr, count: usize) -> usize {
    HASHER.hash_one(network(client)) as usize % count
}

impl Drop for Permit {
    fn drop(&mut self) {
        lock_shard(self.0).release(self.0);
    }
}

impl Shard {
    fn admit(&mut self, key: Key, limits: &Limits, now: Instant) -> Result<(), LimitError> {
        if limits.rates.iter().any(Option::is_some) {
            let buckets = self.buckets(key, now);
            let [first, second] = [0, 1].map(|index| fill(buckets[index], limits.rates[index], now));
            // A refused request fills no bucket.
            *buckets = [first?, second?];
        }
        if let Some(most) = limits.requests_max {
            let count = self.in_progress.entry(key).or_default();
            if *count >= most {
                return Err(LimitError::Connections);
            }
            *count += 1;
        }
        Ok(())
    }

    fn release(&mut self, key: Key) {
        match self.in_progress.get_mut(&key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.in_progress.remove(&key)),
        }
    }

    fn buckets(&mut self, key: Key, now: Instant) -> &mut Buckets {
        let older = self.older.remove(&key);
        if self.recent.len() >= GENERATION_MAX && !self.recent.contains_key(&key) {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.entry(key).or_insert(older.unwrap_or([now; 2]))
    }
}

/// Adds one request to a bucket that is empty at `empty_at`, and returns the new time (the generic cell rate algorithm).
fn fill(empty_at: Instant, rate: Option<Rate>, now: Instant) -> Result<Instant, LimitError> {
    let Some(rate) = rate else { return Ok(now) };
    let backlog = empty_at.saturating_duration_since(now);
    match backlog <= rate.interval * rate.burst {
        true => Ok(now + backlog + rate.interval),
        false => Err(LimitError::Rate),
    }
}

/// An IPv6 host usually controls a whole /64, so that counts as one client.
fn network(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(_) => client,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

fn lock_shard((_, client): Key) -> MutexGuard<'static, Shard> {
    TABLE[slot_of(client, SHARDS)]
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// One request per second.
    fn rate_limit(burst: u32) -> Limits {
        Limits {
            requests_max: None,
            rates: [
                Some(Rate {
                    interval: SECOND,
                    burst,
                }),
                None,
            ],
            exempt: "192.0.2.9".parse().unwrap(),
        }
    }

    fn key(client: u32) -> Key {
        (0, Ipv4Addr::from_bits(client).into())
    }

    #[test]
    fn burst_is_admitted_at_once_and_then_only_the_rate() {
        let (mut shard, start, limits) = (Shard::default(), Instant::now(), rate_limit(5));
        let mut admitted = |now| {
            (0..20)
                .filter(|_| shard.admit(key(1), &limits, now).is_ok())
                .count()
        };
        assert_eq!(
            [0, 0, 2, 60].map(|seconds| admitted(start + SECOND * seconds)),
            [6, 0, 2, 6]
        );
    }

    #[test]
    fn dropped_permit_frees_its_place_for_the_same_network() {
        let limits = Limits {
            requests_max: Some(1),
            ..rate_limit(100)
        };
        let request = |id, client: &str| admit(id, &limits, client.parse().unwrap(), Instant::now());
        let first = request(1, "2001:db8::1").unwrap();
        assert_eq!(request(1, "2001:db8::2").unwrap_err(), LimitError::Connections);
        assert!(request(2, "2001:db8::1").is_ok() && request(1, "2001:db8:1::1").is_ok());
        drop(first);
        assert!(request(1, "2001:db8::2").is_ok());
        assert!(request(1, "192.0.2.9").unwrap().is_none(), "exempt");
    }

    #[test]
    fn flood_of_addresses_is_bounded_and_does_not_reset_an_active_client() {
        let (mut shard, now, limits) = (Shard::default(), Instant::now(), rate_limit(0));
        for client in 0..3 * GENERATION_MAX as u32 {
            assert_eq!(shard.admit(key(client), &limits, now), Ok(()));
            assert_eq!(shard.admit(key(0), &limits, now), Err(LimitError::Rate));
        }
        assert!(shard.recent.len() + shard.older.len() <= 2 * GENERATION_MAX);
    }

    proptest! {
        /// nginx keeps the excess in thousandths of a request (`ngx_http_limit_req_lookup`).
        #[test]
        fn decisions_equal_those_of_nginx(burst in 0..4_u32, pauses in prop::collection::vec(0..1_500_i64, 1..40)) {
            let (mut shard, start, limits) = (Shard::default(), Instant::now(), rate_limit(burst));
            let (mut millis, mut accepted) = (0, None);
            for pause in pauses {
                millis += pause;
                let excess = accepted.map_or(0, |(at, excess): (i64, i64)| (excess - (millis - at) + 1_000).max(0));
                let is_accepted = excess <= i64::from(burst) * 1_000;
                accepted = if is_accepted { Some((millis, excess)) } else { accepted };
                let now = start + Duration::from_millis(millis.unsigned_abs());
                prop_assert_eq!(shard.admit(key(1), &limits, now).is_ok(), is_accepted);
            }
        }
    }
}
