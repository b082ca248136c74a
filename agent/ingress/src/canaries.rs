//! Counts the ingress proxy's requests to canary pods and to stable pods. Pure.
//!
//! The leader names the addresses of both groups in each query. The counts are cumulative, so a new leader continues with the same sample,
//! and a node that receives no query stores nothing.

use std::collections::BTreeMap;

use proto::v1::CanaryTraffic;
use rpc::v1::{CanaryEndpoints, CanaryTrafficRequest, CanaryTrafficResponse, EndpointRequests};

/// The number of canaries that a node counts. Further ones get zero counts, which never abort a canary.
const CANARIES_MAX: usize = 1_000;
/// The number of addresses per group. It bounds the work for each report of the proxy.
const ADDRESSES_MAX: usize = 256;
/// A canary without a query for this long is deleted. In a cluster of 5,000 nodes, queries are 100 seconds apart.
const EXPIRY_SECONDS: u64 = 300;

/// The canaries of one node, by ID. All times are seconds since 1970.
#[derive(Debug, Default)]
pub struct Canaries(BTreeMap<String, Canary>);

#[derive(Debug, Default)]
struct Canary {
    canary: Vec<u32>,
    stable: Vec<u32>,
    traffic: CanaryTraffic,
    queried_at: u64,
}

impl Canaries {
    /// Adds the requests of a proxy's report, and replaces the stalled ones.
    pub fn record(&mut self, reported: &[EndpointRequests], now: u64) {
        self.expire(now);
        for Canary {
            canary,
            stable,
            traffic,
            ..
        } in self.0.values_mut()
        {
            (traffic.canary_stalled, traffic.stable_stalled) = (0, 0);
            for one in reported {
                let (requests, errors, stalled) = if canary.binary_search(&one.address).is_ok() {
                    traffic.canary_slow = traffic.canary_slow.saturating_add_unsigned(one.slow);
                    (
                        &mut traffic.canary_requests,
                        &mut traffic.canary_errors,
                        &mut traffic.canary_stalled,
                    )
                } else if stable.binary_search(&one.address).is_ok() {
                    (
                        &mut traffic.stable_requests,
                        &mut traffic.stable_errors,
                        &mut traffic.stable_stalled,
                    )
                } else {
                    continue;
                };
                *requests = requests.saturating_add_unsigned(one.requests);
                *errors = errors.saturating_add_unsigned(one.errors);
                *stalled = stalled.saturating_add_unsigned(one.stalled);
            }
        }
    }

    /// Returns the counts of the requested canaries, and stores their current addresses.
    pub fn query(&mut self, request: &CanaryTrafficRequest, now: u64) -> CanaryTrafficResponse {
        self.expire(now);
        let canaries = request.canaries.iter().map(|one| self.query_one(one, now));
        CanaryTrafficResponse {
            canaries: canaries.collect(),
        }
    }

    fn expire(&mut self, now: u64) {
        self.0
            .retain(|_, canary| canary.queried_at.abs_diff(now) < EXPIRY_SECONDS);
    }

    fn query_one(&mut self, endpoints: &CanaryEndpoints, now: u64) -> CanaryTraffic {
        if self.0.len() >= CANARIES_MAX && !self.0.contains_key(&endpoints.id) {
            return CanaryTraffic::default();
        }
        let sorted = |addresses: &[u32]| {
            let mut addresses: Vec<u32> = addresses.iter().copied().take(ADDRESSES_MAX).collect();
            addresses.sort_unstable();
            addresses
        };
        let canary = self.0.entry(endpoints.id.clone()).or_default();
        (canary.canary, canary.stable) = (sorted(&endpoints.canary), sorted(&endpoints.stable));
        canary.queried_at = now;
        canary.traffic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(canaries: &mut Canaries, id: &str, now: u64) -> [i64; 4] {
        let request = CanaryTrafficRequest {
            canaries: vec![CanaryEndpoints {
                id: id.to_owned(),
                canary: vec![1],
                stable: vec![3, 2],
            }],
        };
        let it = canaries.query(&request, now).canaries[0];
        [
            it.canary_requests,
            it.canary_errors,
            it.stable_requests,
            it.stable_errors,
        ]
    }

    fn report() -> [EndpointRequests; 4] {
        [(1, 4), (2, 0), (3, 1), (4, 9)].map(|(address, errors)| EndpointRequests {
            address,
            requests: 10,
            stalled: 1,
            slow: 2,
            errors,
        })
    }

    #[test]
    fn counts_start_at_the_first_query_and_expire_without_queries() {
        let mut canaries = Canaries::default();
        canaries.record(&report(), 0);
        assert_eq!(query(&mut canaries, "web", 1), [0; 4]);
        canaries.record(&report(), 2);
        canaries.record(&report(), 3);
        assert_eq!(query(&mut canaries, "web", 4), [20, 8, 40, 2]);
        assert_eq!(canaries.0["web"].traffic.canary_slow, 4);
        assert_eq!(query(&mut canaries, "web", 4 + EXPIRY_SECONDS), [0; 4]);
    }

    #[test]
    fn canaries_beyond_the_limit_are_not_counted() {
        let mut canaries = Canaries::default();
        for index in 0..=CANARIES_MAX {
            query(&mut canaries, &index.to_string(), 0);
        }
        canaries.record(&report(), 1);
        assert_eq!(query(&mut canaries, "0", 1), [10, 4, 20, 1]);
        assert_eq!(query(&mut canaries, &CANARIES_MAX.to_string(), 1), [0; 4]);
    }

    #[test]
    fn only_the_stalls_of_the_last_report_count() {
        let mut canaries = Canaries::default();
        query(&mut canaries, "web", 0);
        for (reported, wanted) in [(&report()[..], (1, 2)), (&report(), (1, 2)), (&[], (0, 0))] {
            canaries.record(reported, 1);
            query(&mut canaries, "web", 1);
            let traffic = canaries.0["web"].traffic;
            assert_eq!((traffic.canary_stalled, traffic.stable_stalled), wanted);
        }
    }
}
