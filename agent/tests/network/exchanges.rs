//! Connections that start while the endpoints of their Service are being replaced.

use std::collections::BTreeSet;

use super::services::{AT_A, AT_B, AT_C, Agent, Cluster, VIP, at, service};
use super::*;

#[test]
fn no_connection_fails_while_endpoints_are_exchanged() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    let all = [(AT_A, one), (AT_C, one)];
    agent.serve(&[&service("TCP", &all[..1])]);
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let asks = std::thread::spawn({
        let netns = Netns(cluster.c.0.try_clone().unwrap());
        move || {
            let mut asked = 0;
            while let Err(std::sync::mpsc::TryRecvError::Empty) = stopped.try_recv() {
                ask(&netns, at(VIP, 80)).expect("an answer");
                asked += 1;
            }
            asked
        }
    });
    let rounds = std::env::var("BULKHEAD_EXCHANGES").map_or(1000, |text| text.parse().expect("a number"));
    for round in 0..rounds {
        let endpoints = [&all[..1], &all[..], &all[1..]][round % 3];
        agent.serve(&[&service("TCP", endpoints)]);
    }
    drop(stop);
    let asked = asks.join().expect("none failed");
    println!("{asked} connections beside {rounds} changes");
    assert!(asked > 10, "{asked}");
}

#[test]
fn a_list_of_endpoints_that_lacks_its_last_loses_no_connection() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    Agent::start(one).serve(&[&service("TCP", &[(AT_A, one), (AT_B, &cluster.two), (AT_C, one)])]);
    one.netns
        .sh("nft delete element ip bh-svc endpoints { 10.96.0.20 . tcp . 80 . 2 }");
    let all: BTreeSet<String> = (0..60).map(|_| ask(&one.netns, at(VIP, 80)).unwrap()).collect();
    assert_eq!(all.len(), 2, "{all:?}");
}
