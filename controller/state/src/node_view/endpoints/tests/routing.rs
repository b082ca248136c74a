//! Tests of the topology mode, the hints and the label `service-proxy-name`.

use model::kinds::service::routing::{PROXY_NAME, TOPOLOGY_MODE};

use super::*;
use crate::node_view::zones::ZONE;
use crate::schema_level;

fn web_service() -> Object {
    parse(
        "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {clusterIP: None, selector: {app: web}, trafficDistribution: PreferSameNode}}",
    )
}

/// Returns the zones and nodes in the hints of all endpoints.
fn hints(state: &State) -> Vec<String> {
    let generator = SliceGenerator {
        state,
        controllers: &[],
    };
    let slices = generator.generate_for_service(Kind::EndpointSlice, &key(Kind::Service, "web"));
    let endpoints = &object::of::<EndpointSlice>(&slices[0]).unwrap().endpoints;
    let mut names = Vec::new();
    for hints in endpoints.iter().filter_map(|endpoint| endpoint.hints.clone()) {
        names.extend(hints.for_zones.into_iter().map(|zone| zone.name));
        names.extend(hints.for_nodes.into_iter().map(|node| node.name));
    }
    names
}

#[test]
fn auto_topology_overrides_traffic_distribution_and_needs_an_endpoint_in_each_zone() {
    let mut state = cluster();
    for (name, zone, address) in [("n1", "a", "10.244.0.2"), ("n2", "b", "10.244.1.2")] {
        let mut node = object::from(state.node(name).unwrap().clone());
        object::meta_mut(&mut node).labels.extend(labels(&[(ZONE, zone)]));
        for step in [
            put(node),
            put(pod(zone, zone, labels(&[("app", "web")]))),
            bind(zone, zone, name),
            report(zone, name, "Running", true, address),
        ] {
            assert!(state.apply(&step).is_applied());
        }
    }
    let mut web = web_service();
    assert!(state.apply(&put(web.clone())).is_applied());
    assert_eq!(hints(&state), ["a", "n1", "b", "n2"]);

    object::meta_mut(&mut web).annotations = labels(&[(TOPOLOGY_MODE, "Auto")]);
    assert!(state.apply(&put(web)).is_applied());
    assert_eq!(hints(&state), ["a", "b"]);
    let item = view(&state, "web").unwrap();
    assert!(item.prefers_balanced_zone && !item.prefers_zone && !item.prefers_node);

    state.apply(&report("b", "n2", "Running", false, "10.244.1.2"));
    assert!(hints(&state).is_empty());
}

#[test]
fn service_of_another_proxy_needs_current_members_and_agents() {
    let (mut state, mut web) = (cluster(), web_service());
    state.level = Feature::ServiceRouting.level();
    object::meta_mut(&mut web).labels = labels(&[(PROXY_NAME, "")]);
    assert_eq!(schema_level::for_object(&web), state.level);
    assert!(state.apply(&put(web)).is_applied());
    assert!(view(&state, "web").unwrap().other_proxy);
    assert_eq!(state.level_needed_on("n1"), state.level);
}
