//! Resolves a query against the cluster's own records. Pure.

use domain::base::iana::{Rcode, Rtype};

use super::message::{Query, Reply};
use super::zone::{Lookup, RecordData, Zone};

/// Longest chain of ExternalName Services. A longer chain is treated as a loop.
const ALIASES_MAX: usize = 8;

/// The result of resolving a query.
#[derive(Debug)]
pub(super) enum Resolution {
    /// A response from the cluster's records.
    Local(Reply),
    /// The upstream resolvers must be queried for the last alias, or for the queried name if there is none.
    Forward {
        /// The CNAME chain from the queried name to the external name.
        aliases: Vec<String>,
    },
}

/// Resolves a query. `seed` is a random seed for the order of a headless Service's endpoints.
pub(super) fn resolve_query(query: &Query, zone: &Zone, seed: u32) -> Resolution {
    let mut aliases: Vec<String> = Vec::new();
    let query_name = query.lowercase_name();
    loop {
        let name = aliases.last().unwrap_or(&query_name);
        let (rcode, records) = match zone.find(name, query.kind) {
            Lookup::NotInCluster => return Resolution::Forward { aliases },
            Lookup::Alias(other) => {
                aliases.push(other);
                match aliases.len() {
                    // A CNAME query is answered by the alias itself.
                    _ if query.kind == Rtype::CNAME => (Rcode::NOERROR, Vec::new()),
                    ..=ALIASES_MAX => continue,
                    _ => (Rcode::SERVFAIL, Vec::new()),
                }
            }
            Lookup::NxDomain => (Rcode::NXDOMAIN, Vec::new()),
            Lookup::Records(records) => (Rcode::NOERROR, shuffle(records, seed)),
        };
        return Resolution::Local(Reply {
            rcode,
            aliases,
            records,
        });
    }
}

/// Shuffles records. Clients use the first one, so a fixed order would send all clients to one endpoint.
fn shuffle(mut records: Vec<RecordData>, seed: u32) -> Vec<RecordData> {
    let mut state = u64::from(seed) | 1 << 32;
    for last in (1..records.len()).rev() {
        // Knuth's MMIX generator. Its upper bits are uniform enough for this.
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        records.swap(last, (state >> 33) as usize % (last + 1));
    }
    records
}
