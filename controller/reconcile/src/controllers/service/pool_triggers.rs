//! The changes after which Services with pool addresses, and their pools, must be reconciled.
//!
//! | change | reconciled objects |
//! |---|---|
//! | a pool's spec | all Services that have or want an address, or that wait for ports |
//! | the addresses of a Service or a node | the Services that want an address; the Service's pool |
//! | a namespace's labels | the Services that want an address |
//! | a node's readiness, labels, cordon or agent version | all Services that have an address |
//! | a node's reports about addresses | the Services with these addresses |

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use model::{Kind, object};
use proto::v1::{AddressPool, Node, Object, Service};
use state::State;
use state::key::ObjectKey;
use state::kinds::address_pools::{assignment, pool_address, shared_ingress_address};
use state::schema_level::agent_level;

use super::announcer::{is_cordoned, is_ready};

/// The recorded changes. Each accompanies another trigger, which causes the turn that resolves it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PoolTriggers {
    are_holders_due: bool,
    are_waiting_due: bool,
    reported: BTreeSet<Ipv4Addr>,
    pools: BTreeSet<ObjectKey>,
}

impl PoolTriggers {
    /// Records a change. `sides` holds the object before and after it. Returns whether the addresses of Ingresses have changed.
    pub(crate) fn record(&mut self, kind: Kind, sides: [Option<&Object>; 2]) -> bool {
        match kind {
            Kind::AddressPool => self.record_pool(sides.map(|side| side.and_then(object::of))),
            Kind::Node => self.record_node(sides.map(|side| side.and_then(object::of))),
            Kind::Service => return self.record_service(sides.map(|side| side.and_then(object::of))),
            Kind::Namespace => {
                let [was, is] = sides.map(|side| side.map(|namespace| &object::meta(namespace).labels));
                self.are_waiting_due |= was != is;
            }
            _ => {}
        }
        false
    }

    /// Adds the objects to reconcile to `due`.
    pub(crate) fn resolve(&self, state: &State, due: &mut BTreeSet<ObjectKey>) {
        let index = state.services().pools();
        if self.are_holders_due {
            due.extend(index.holders().cloned());
        }
        if self.are_waiting_due {
            due.extend(
                index
                    .waiting()
                    .chain(state.services().pending_balancers())
                    .cloned(),
            );
        }
        let reported = self.reported.iter().filter_map(|address| index.holder(*address));
        due.extend(reported.chain(&self.pools).cloned());
    }

    fn record_pool(&mut self, sides: [Option<&AddressPool>; 2]) {
        let [was, is] = sides.map(|side| {
            let pool = side?;
            Some((&pool.spec, pool.metadata.as_ref()?.deletion_timestamp))
        });
        self.are_holders_due |= was != is;
        self.are_waiting_due |= was != is;
    }

    fn record_node(&mut self, sides: [Option<&Node>; 2]) {
        let [was, is] = sides.map(|side| {
            let node = side?;
            let labels = &node.metadata.as_ref()?.labels;
            Some((is_ready(node), is_cordoned(node), agent_level(node), labels))
        });
        self.are_holders_due |= was != is;
        let statuses = sides.map(|side| side?.status.as_ref());
        let [was, is] = statuses.map(|status| status.map(|status| &status.addresses));
        self.are_waiting_due |= was != is;
        let [was, is] = statuses.map(|status| status.map_or(&[][..], |status| &status.announcements));
        if was != is {
            let addresses = was
                .iter()
                .chain(is)
                .map(|report| report.address.parse::<Ipv4Addr>());
            self.reported.extend(addresses.flatten());
        }
    }

    fn record_service(&mut self, sides: [Option<&Service>; 2]) -> bool {
        let [was, is] = sides.map(|side| side.and_then(pool_address));
        if was != is {
            self.are_waiting_due = true;
            let pools = sides.into_iter().flatten().filter_map(assignment);
            self.pools
                .extend(pools.map(|assigned| ObjectKey::new(Kind::AddressPool, "", &assigned.pool)));
        }
        let specs = sides.map(|side| side?.spec.as_ref());
        let [was, is] = specs.map(|spec| spec.map_or(&[][..], |spec| &spec.external_i_ps));
        self.are_waiting_due |= was != is;
        let [was, is] = sides.map(|side| side.and_then(shared_ingress_address));
        was != is
    }
}
