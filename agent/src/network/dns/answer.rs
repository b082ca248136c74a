//! Resolves a query against the cluster's own records. Pure.

use domain::base::iana::{Rcode, Rtype};

use super::message::{Query, Reply};
use super::zone::{Data, Found, Zone};

/// Longest chain of ExternalName Services. A longer chain is treated as a loop.
const ALIASES_MAX: usize = 8;

/// The result of resolving a query.
#[derive(Debug)]
pub(super) enum Answer {
    /// A response from the cluster's records.
    Own(Reply),
    /// The upstream resolvers must be queried for the last alias, or for the queried name if there is none.
    Elsewhere {
        /// The CNAME chain from the queried name to the external name.
        aliases: Vec<String>,
    },
}

/// Resolves a query. `order` is a random seed for the order of a headless Service's endpoints.
pub(super) fn answer(query: &Query, zone: &Zone, order: u32) -> Answer {
    let mut aliases: Vec<String> = Vec::new();
    let asked = query.text();
    loop {
        let name = aliases.last().unwrap_or(&asked);
        let (rcode, records) = match zone.find(name, query.kind) {
            Found::Elsewhere => return Answer::Elsewhere { aliases },
            Found::Alias(other) => {
                aliases.push(other);
                match aliases.len() {
                    // A CNAME query is answered by the alias itself.
                    _ if query.kind == Rtype::CNAME => (Rcode::NOERROR, Vec::new()),
                    ..=ALIASES_MAX => continue,
                    _ => (Rcode::SERVFAIL, Vec::new()),
                }
            }
            Found::Nothing => (Rcode::NXDOMAIN, Vec::new()),
            Found::Records(records) => (Rcode::NOERROR, shuffled(records, order)),
        };
        return Answer::Own(Reply {
            rcode,
            aliases,
            records,
        });
    }
}

/// Shuffles records. Clients use the first one, so a fixed order would send all clients to one endpoint.
fn shuffled(mut records: Vec<Data>, order: u32) -> Vec<Data> {
    let mut state = u64::from(order) | 1 << 32;
    for last in (1..records.len()).rev() {
        // Knuth's MMIX generator. Its upper bits are uniform enough for this.
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        records.swap(last, (state >> 33) as usize % (last + 1));
    }
    records
}
