//! Allocates the cluster IP and node ports of a Service that does not specify them.
//!
//! The values are stored in the Service. If a concurrent write takes one first, the state rejects the transaction and admission runs again.

use model::kinds::service::carry_over_allocations;
use model::{default, name, object};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Object, Service};
use rpc::v1::ApplyItem;
use state::State;
use state::kinds::services::{ServiceConflict, ServiceIndex};

/// Returns the existing allocations plus every value that this request specifies, so that none of them is allocated to another item.
pub(super) fn reserved_addresses(state: &State, items: &[ApplyItem]) -> ServiceIndex {
    let mut services = state.services().clone();
    let objects = items.iter().filter_map(|item| item.object.as_ref());
    for object in objects.filter(|object| object::of::<Service>(object).is_some()) {
        let mut object = object.clone();
        default::apply_defaults(&mut object);
        object::of(&object)
            .into_iter()
            .for_each(|service| services.reserve(service));
    }
    services
}

/// Keeps the Service's existing allocations, allocates the missing ones, and returns the conflicts of explicitly requested values. `random`
/// selects where the search for free values starts.
pub(super) fn allocate(
    services: &mut ServiceIndex,
    state: &State,
    object: &mut Object,
    live: Option<&Object>,
    random: [u8; name::SUFFIX_LEN],
) -> Vec<ServiceConflict> {
    let (Some(Any::Service(service)), Some(settings)) = (&mut object.object, state.settings()) else {
        return Vec::new();
    };
    let before = live.and_then(object::of::<Service>);
    if let Some(before) = before {
        carry_over_allocations(service, before);
    }
    let seed = random.iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte));
    if state.supports(Feature::AddressPools)
        && let Err(exhausted) = services.fill_health_check_port(service, seed)
    {
        return vec![exhausted];
    }
    let may_wait = state.may_wait_for_ports(service);
    let mut conflicts = services.allocate(settings, service, before, seed);
    conflicts.retain(|conflict| !(conflict.is_balancer_port && may_wait));
    conflicts
}
