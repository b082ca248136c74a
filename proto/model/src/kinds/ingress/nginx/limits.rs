//! Rate and connection limits per client address (ingress-nginx, annotation `ratelimit`).

use std::time::Duration;

use super::reader::Reader;
use crate::kinds::ingress::address_ranges::AddressRanges;

pub(super) const NAMES: [&str; 6] = [
    "limit-connections",
    "limit-rps",
    "limit-rpm",
    "limit-burst-multiplier",
    "limit-allowlist",
    "limit-whitelist",
];
/// No node serves more requests than this, and the product of the two maxima fits into 32 bits.
const LIMIT_MAX: u32 = 1_000_000;
const MULTIPLIER_MAX: u32 = 1_000;
const DEFAULT_MULTIPLIER: u32 = 5;

/// The limits of one client address, on each node and for all paths of an Ingress together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of requests in progress. nginx's `limit_conn` counts those too, and not idle connections.
    pub requests_max: Option<u32>,
    /// The limits per second and per minute.
    pub rates: [Option<Rate>; 2],
    /// Clients without limits.
    pub exempt: AddressRanges,
}

/// A leaky bucket (nginx, `limit_req` with `nodelay`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The time between two requests at the sustained rate.
    pub interval: Duration,
    /// The number of requests by which a client may be ahead of that rate.
    pub burst: u32,
}

impl Limits {
    /// A value of 0 is the same as an unset one.
    pub(super) fn parse(reader: &mut Reader<'_>) -> Option<Self> {
        let mut positive = |name: &str, most| reader.number(name, 0..=most).filter(|number| *number > 0);
        let multiplier = positive("limit-burst-multiplier", MULTIPLIER_MAX).unwrap_or(DEFAULT_MULTIPLIER);
        let requests_max = positive("limit-connections", LIMIT_MAX);
        let rates = [("limit-rps", 1), ("limit-rpm", 60)].map(|(name, seconds)| {
            positive(name, LIMIT_MAX).map(|count| Rate {
                interval: Duration::from_secs(seconds) / count,
                burst: count * multiplier,
            })
        });
        let exempt = reader.either(["limit-allowlist", "limit-whitelist"]);
        let exempt = exempt.and_then(|name| reader.ranges(name)).unwrap_or_default();
        (requests_max.is_some() || rates.iter().any(Option::is_some)).then_some(Self {
            requests_max,
            rates,
            exempt,
        })
    }
}
