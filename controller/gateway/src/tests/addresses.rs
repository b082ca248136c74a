//! Gateways with an address of their own.

use proto::v1::{AddressAssignment, Condition, Service, ServiceStatus};

use super::*;
use crate::ServicePlan;

const MAIN: &str = "Gateway/infra/main";

fn plan(world: &World) -> ServicePlan {
    world.graph.service_plan(&id(MAIN).name)
}

fn planned_service(world: &World) -> Service {
    match plan(world) {
        ServicePlan::Present(service) => *service,
        other => panic!("{other:?}"),
    }
}

/// Stores the planned Service with a status.
fn store_service(world: &mut World, status: ServiceStatus) {
    let mut service = planned_service(world);
    service.status = Some(status);
    let target = format!("Service/infra/{}", service.metadata.as_ref().unwrap().name);
    world.replace(&target, Some(object::from(service)));
}

fn assigned(address: &str, verified: bool) -> ServiceStatus {
    ServiceStatus {
        assignment: Some(AddressAssignment {
            address: address.to_owned(),
            verified,
            ..AddressAssignment::default()
        }),
        ..ServiceStatus::default()
    }
}

fn request_addresses(world: &mut World, addresses: &str) {
    world.put(
        MAIN,
        &format!("spec: {{gatewayClassName: edge, listeners: [{HTTP}], addresses: [{addresses}]}}"),
    );
}

#[test]
fn gateway_with_a_pool_is_served_only_at_its_own_address() {
    let mut world = World::new();
    world.gateway(
        "infra/main",
        &format!("{HTTP}, {{name: tls, port: 8443, protocol: TLS, tls: {{mode: Passthrough}}}}"),
    );
    assert_eq!(plan(&world), ServicePlan::Absent);
    let class = "annotations: {bulkhead.io/address-pool: lan}, spec: {controllerName: bulkhead.io/gateway}";
    world.put("GatewayClass//edge", class);
    assert_eq!(world.gateway_view("infra/main"), None);
    assert_eq!(
        condition(&world.status(MAIN), "Programmed"),
        "False AddressNotAssigned"
    );
    assert_eq!(
        condition(&world.listener("infra/main", "tls"), "Programmed"),
        "False Pending"
    );
    let service = planned_service(&world);
    assert_eq!(
        service.metadata.unwrap().annotations[crate::POOL_ANNOTATION],
        "lan"
    );
    let ports = service.spec.unwrap().ports;
    assert_eq!(Vec::from_iter(ports.iter().map(|it| it.port)), [80, 8443]);

    // Nodes serve the address before it is announced, and the status publishes it afterwards.
    store_service(&mut world, assigned("192.0.2.50", false));
    assert_eq!(world.gateway_view("infra/main").unwrap().address, "192.0.2.50");
    assert_eq!(world.status(MAIN)["addresses"], json!([]));
    store_service(&mut world, assigned("192.0.2.50", true));
    assert_eq!(condition(&world.status(MAIN), "Programmed"), "True Programmed");
    assert_eq!(world.status(MAIN)["addresses"][0]["value"], "192.0.2.50");
}

#[test]
fn invalid_gateway_keeps_its_address_and_serves_nothing_there() {
    let mut world = World::new();
    request_addresses(&mut world, "{type: IPAddress}");
    store_service(&mut world, assigned("192.0.2.50", true));
    request_addresses(&mut world, "{type: Hostname, value: a.test}");
    assert_eq!(
        condition(&world.status(MAIN), "Accepted"),
        "False UnsupportedAddress"
    );
    assert_eq!(plan(&world), ServicePlan::Unchanged);
    let view = world.gateway_view("infra/main").unwrap();
    assert_eq!((view.address.as_str(), view.listeners.len()), ("192.0.2.50", 0));
}

#[test]
fn static_address_that_cannot_be_assigned_is_not_usable() {
    let mut world = World::new();
    request_addresses(&mut world, "{value: 192.0.2.50}, {value: 192.0.2.51}");
    assert_eq!(condition(&world.status(MAIN), "Accepted"), "True Accepted");
    assert_eq!(
        condition(&world.status(MAIN), "Programmed"),
        "False AddressNotUsable"
    );
    request_addresses(&mut world, "{value: 192.0.2.50}");
    assert_eq!(
        planned_service(&world).spec.unwrap().load_balancer_ip,
        "192.0.2.50"
    );
    let mut status = assigned("", false);
    status.conditions.push(Condition {
        status: "False".to_owned(),
        message: "no pool includes 192.0.2.50".to_owned(),
        ..Condition::default()
    });
    store_service(&mut world, status);
    assert_eq!(
        condition(&world.status(MAIN), "Programmed"),
        "False AddressNotUsable"
    );
    assert!(message(&world.status(MAIN), "Programmed").ends_with("no pool includes 192.0.2.50"));
    store_service(&mut world, assigned("192.0.2.49", true));
    assert_eq!(
        condition(&world.status(MAIN), "Programmed"),
        "False AddressNotUsable"
    );
    assert_eq!(world.gateway_view("infra/main").unwrap().address, "192.0.2.49");
}

#[test]
fn service_is_valid_for_the_longest_gateway_name() {
    let mut world = World::new();
    let target = format!("Gateway/infra/{}9", "9.".repeat(126));
    let spec = format!("gatewayClassName: edge, listeners: [{HTTP}], addresses: [{{}}]");
    world.put(
        &target,
        &format!("spec: {{{spec}, infrastructure: {{labels: {{team: shop}}}}}}"),
    );
    assert_eq!(condition(&world.status(&target), "Accepted"), "True Accepted");
    world.put(
        &target,
        &format!("spec: {{{spec}, infrastructure: {{labels: {{team: 'no spaces'}}}}}}"),
    );
    assert_eq!(
        condition(&world.status(&target), "Accepted"),
        "False InvalidParameters"
    );
}
