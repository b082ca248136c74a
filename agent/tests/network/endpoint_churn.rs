//! Connections that start while the endpoints of their Service are being replaced.

use std::collections::BTreeSet;

use super::services::{Agent, Cluster, VIP, service, socket_address};
use super::*;

#[test]
fn no_connection_fails_while_endpoints_are_replaced() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    let all = [(POD_A, one), (POD_C, one)];
    agent.set_services(&[&service("TCP", &all[..1])]);
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let client = std::thread::spawn({
        let netns = Netns(cluster.c.0.try_clone().unwrap());
        move || {
            let mut connections = 0;
            while let Err(std::sync::mpsc::TryRecvError::Empty) = stopped.try_recv() {
                tcp_request(&netns, socket_address(VIP, 80)).expect("an answer");
                connections += 1;
            }
            connections
        }
    });
    let rounds = std::env::var("BULKHEAD_EXCHANGES").map_or(1000, |text| text.parse().expect("a number"));
    for round in 0..rounds {
        let endpoints = [&all[..1], &all[..], &all[1..]][round % 3];
        agent.set_services(&[&service("TCP", endpoints)]);
    }
    drop(stop);
    let connections = client.join().expect("none failed");
    println!("{connections} connections beside {rounds} changes");
    assert!(connections > 10, "{connections}");
}

#[test]
fn missing_last_endpoint_element_loses_no_connection() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    Agent::start(one).set_services(&[&service(
        "TCP",
        &[(POD_A, one), (POD_B, &cluster.two), (POD_C, one)],
    )]);
    one.netns
        .sh("nft delete element ip bh-svc endpoints { 10.96.0.20 . tcp . 80 . 2 }");
    let all: BTreeSet<String> = (0..60)
        .map(|_| tcp_request(&one.netns, socket_address(VIP, 80)).unwrap())
        .collect();
    assert_eq!(all.len(), 2, "{all:?}");
}
