//! Writes the status of GatewayClasses, Gateways and routes, and keeps the Service that holds a Gateway's own address. The `gateway` crate
//! computes both.

use std::hash::{DefaultHasher, Hash, Hasher};

use gateway::{Graph, Id, Resource, ServicePlan, SharedAddresses};
use model::kinds::service::INGRESS_CLASS;
use model::{crd, object};
use proto::Feature;
use proto::v1::{Object, Service};
use state::State;
use state::key::ObjectKey;
use state::record::timestamp;
use state::schema_level::agent_supports;

use super::default_objects::create_object;
use super::{ReconcileContext, ReconcileResult, delete, expect_version, ingress_address, set_status};

/// How often a Gateway checks whether its ports or a cluster IP have become free. No trigger reports that.
const RECHECK_MS: i64 = 5_000;

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let found = view.gateways.and_then(|graph| {
        let id = Id::from_stored(key.kind, key.namespace(), key.name())?;
        Some((graph, view.state.gateway_api_object(&id)?, id))
    });
    let Some((graph, stored, id)) = found else {
        return result;
    };
    let meta = object::meta(stored);
    if let Some(status) = graph.status_update(stored, &|| shared_addresses(view.state), &timestamp(view.now))
    {
        let mut update = object::with_key(key.kind, key.namespace(), key.name());
        object::meta_mut(&mut update).uid.clone_from(&meta.uid);
        crd::set_status(&mut update, Some(status));
        // Other controllers write the same status.
        let seen = vec![expect_version(key, &meta.resource_version)];
        result.add_step(seen, vec![set_status(update, Vec::new())], Vec::new());
    }
    if id.resource == Resource::Gateway && meta.deletion_timestamp.is_none() {
        reconcile_service(&mut result, view, graph, &id, stored);
        if view.state.ingress_port_holder().is_some() && view.state.is_built_in_gateway(stored) {
            result.requeue(Some(view.now + RECHECK_MS));
        }
    }
    result
}

fn shared_addresses(state: &State) -> SharedAddresses {
    if let Some(holder) = state.ingress_port_holder() {
        return Err(format!(
            "Gateways need the ports 80 and 443 of the nodes, and {holder}"
        ));
    }
    let mut addresses: Vec<String> = state
        .ingress_pool_addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    if addresses.is_empty() {
        let nodes = state
            .nodes()
            .filter(|node| agent_supports(node, Feature::GatewayApi));
        addresses.extend(nodes.filter_map(ingress_address).map(str::to_owned));
    }
    match addresses.is_empty() {
        true => Err("no node serves Gateways: each node is not ready, has port 80 or 443 in use, is excluded by the label \
                     bulkhead.io/ingress, or runs an earlier version"
            .to_owned()),
        false => Ok(addresses),
    }
}

fn reconcile_service(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    graph: &Graph,
    id: &Id,
    gateway: &Object,
) {
    match graph.service_plan(&id.name) {
        ServicePlan::Unchanged => {}
        ServicePlan::Present(_) if view.is_namespace_terminating(&id.name.namespace) => {}
        ServicePlan::Present(wanted) => write_service(result, view, *wanted),
        ServicePlan::Absent => {
            for (key, record) in view.state.owned(&object::meta(gateway).uid) {
                let spec = record
                    .typed::<Service>()
                    .and_then(|service| service.spec.as_ref());
                if spec.is_some_and(|spec| spec.load_balancer_class == INGRESS_CLASS)
                    && !record.is_terminating()
                {
                    result.changed.push(key.clone());
                    result.add_operation(delete(key, record.uid(), "Background"), Vec::new());
                }
            }
        }
    }
}

fn write_service(result: &mut ReconcileResult, view: &ReconcileContext, mut wanted: Service) {
    let (state, meta) = (view.state, wanted.metadata.clone().unwrap_or_default());
    let key = ObjectKey::new(model::Kind::Service, &meta.namespace, &meta.name);
    let Some(stored) = state
        .records()
        .get(&key)
        .and_then(|record| record.typed::<Service>())
    else {
        // Different seeds keep the Services of one turn from choosing the same cluster IP.
        let mut seed = DefaultHasher::new();
        key.hash(&mut seed);
        let mut services = state.services().clone();
        let allocate = |settings| services.allocate(settings, &mut wanted, None, seed.finish());
        match state.settings().map(allocate) {
            Some(conflicts) if conflicts.is_empty() => {
                create_object(result, state, object::from(wanted), "gateway")
            }
            _ => result.requeue(Some(view.now + RECHECK_MS)),
        }
        return;
    };
    // The other fields stay, so an operator can set `loadBalancerSourceRanges`.
    let mut updated = stored.clone();
    let (spec, wanted) = (
        updated.spec.get_or_insert_default(),
        wanted.spec.unwrap_or_default(),
    );
    (spec.ports, spec.load_balancer_ip) = (wanted.ports, wanted.load_balancer_ip);
    let own = updated.metadata.get_or_insert_default();
    (own.labels, own.annotations, own.owner_references) =
        (meta.labels, meta.annotations, meta.owner_references);
    let seen = own.resource_version.clone();
    if updated != *stored {
        result.put(&key, &seen, object::from(updated));
        result.changed.push(key);
    }
}
