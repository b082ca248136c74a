//! Resolves the DNS names of ExternalName backends with the node's own resolver, and refreshes them.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::Ipv4Net;
use rpc::external_name::is_allowed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::external_name::Addresses;

/// Concurrent lookups. Each occupies one of the agent's blocking threads until `getaddrinfo` returns.
const LOOKUPS_MAX: usize = 4;
/// The maximum number of addresses that are used for one name.
const ADDRESSES_MAX: usize = 32;
/// The interval between two lookups of a name. `getaddrinfo` returns no TTL, so this is the TTL of CoreDNS's cache in Kubernetes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failed lookup.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The names that are being resolved, and their addresses.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    pub(super) addresses: Addresses,
    /// The pod and Service ranges. Their addresses are dropped, because the proxy would reach them past NetworkPolicies.
    pub(super) cluster_ranges: Vec<Ipv4Net>,
    /// Every name in `queue` or `lookups`.
    names: HashSet<String>,
    /// The names that wait for their next lookup, ordered by its time.
    queue: BTreeSet<(Instant, String)>,
    lookups: JoinSet<(String, io::Result<Vec<IpAddr>>)>,
    /// Names whose last lookup failed.
    failing: HashSet<String>,
}

impl Resolver {
    /// Starts to resolve a name, unless it is known.
    pub(super) fn add(&mut self, name: &str) {
        if self.names.insert(name.to_owned()) {
            self.queue.insert((Instant::now(), name.to_owned()));
        }
    }

    /// Waits for the next lookup to finish, and returns a warning if the name has just started to fail. Cancel-safe.
    ///
    /// A name for which `is_needed` returns false is forgotten.
    pub(super) async fn refresh(&mut self, is_needed: impl Fn(&str) -> bool) -> Option<String> {
        loop {
            let due = self.queue.first().map(|(due, _)| *due);
            let due = due.filter(|_| self.lookups.len() < LOOKUPS_MAX);
            tokio::select! {
                Some(finished) = self.lookups.join_next() => match finished {
                    Ok((name, result)) => return self.record(name, result),
                    Err(error) => tracing::error!(%error, "the lookup of an ExternalName panicked"),
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => self.start_next(&is_needed),
                else => std::future::pending().await,
            }
        }
    }

    fn start_next(&mut self, is_needed: impl Fn(&str) -> bool) {
        let Some((_, name)) = self.queue.pop_first() else {
            return;
        };
        if !is_needed(&name) {
            self.names.remove(&name);
            self.failing.remove(&name);
            self.addresses.remove(&name);
            return;
        }
        self.lookups.spawn(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await;
            let found = found.map(|found| found.map(|address| address.ip()).collect());
            (name, found)
        });
    }

    fn record(&mut self, name: String, result: io::Result<Vec<IpAddr>>) -> Option<String> {
        let (delay, problem) = match result {
            Ok(mut addresses) => {
                addresses.retain(|address| match address.to_canonical() {
                    IpAddr::V4(address) => !self.cluster_ranges.iter().any(|range| range.contains(&address)),
                    IpAddr::V6(_) => true,
                });
                // A resolver rotates its answers; a stable order avoids needless updates.
                addresses.sort_unstable();
                addresses.dedup();
                addresses.truncate(ADDRESSES_MAX);
                // A name often has IPv6 addresses that the node cannot reach.
                if addresses.iter().any(IpAddr::is_ipv4) {
                    addresses.retain(IpAddr::is_ipv4);
                }
                let is_usable = addresses.iter().any(|address| is_allowed(*address));
                self.addresses.insert(name.clone(), addresses);
                let refused = "it resolves only to loopback, link-local, metadata, pod or Service addresses";
                (REFRESH_INTERVAL, (!is_usable).then(|| refused.to_owned()))
            }
            // The last addresses stay in use while DNS fails (RFC 8767).
            Err(error) => {
                self.addresses.entry(name.clone()).or_default();
                (RETRY_DELAY, Some(error.to_string()))
            }
        };
        self.queue.insert((Instant::now() + delay, name.clone()));
        let Some(problem) = problem else {
            self.failing.remove(&name);
            return None;
        };
        let warning = format!("cannot resolve {name}, the ExternalName of an Ingress backend: {problem}");
        self.failing.insert(name).then_some(warning)
    }
}
