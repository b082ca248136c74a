//! Clients of Services: source ranges, and stale connections to deleted pods.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use agent::items::ClusterItems;
use agent::network::{Backend, conntrack_cleanup};
use rpc::v1::ServiceView;
use testkit::TIMEOUT;
use tokio::sync::watch;

use super::item_task::ItemTask;
use super::services::{Agent, Cluster, VIP, service, socket_address};
use super::{POD_A, POD_B, POD_C, tcp_request};

#[test]
fn clients_outside_source_ranges_are_dropped() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    let only_for = |ranges: &[&str]| ServiceView {
        at_nodes: true,
        source_ranges: ranges.iter().map(|range| (*range).to_owned()).collect(),
        ..service("TCP", &[(POD_A, one)])
    };
    let to = socket_address(one.config.node_address, 80);
    let is_let_in = |timeout: Duration| {
        cluster
            .external_host
            .run(move || match TcpStream::connect_timeout(&to.into(), timeout) {
                Ok(_) => true,
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::TimedOut);
                    false
                }
            })
    };
    agent.set_services(&[&only_for(&[])]);
    assert!(is_let_in(TIMEOUT));
    agent.set_services(&[&only_for(&["198.51.100.0/24"])]);
    assert!(!is_let_in(Duration::from_millis(300)));
    // The ranges apply neither to the cluster IP nor to the node itself.
    tcp_request(&cluster.c, socket_address(VIP, 80)).expect("from inside");
    tcp_request(&one.netns, to).expect("from the node");
    // Users may write overlapping ranges.
    agent.set_services(&[&only_for(&["198.51.100.0/24", "192.0.0.0/16", "192.0.2.9/24"])]);
    assert!(is_let_in(TIMEOUT));
    agent.set_services(&[&only_for(&["198.51.100.0/24"])]);
    assert!(!is_let_in(Duration::from_millis(300)));
    agent.set_services(&[&only_for(&[])]);
    assert!(is_let_in(TIMEOUT));
}

#[test]
fn reused_source_port_avoids_a_terminated_pod() {
    let ending = ClusterItems {
        revision: 1,
        terminating_pods: [("Pod/default/a".to_owned(), POD_A)].into(),
        ..ClusterItems::default()
    };
    assert_conntrack_is_flushed(ending, ClusterItems::default());
}

#[test]
fn reused_source_port_avoids_a_force_deleted_pod() {
    let before = ClusterItems {
        revision: 1,
        ..ClusterItems::default()
    };
    let gone = (POD_A, "uid-a".to_owned());
    let gone = ClusterItems {
        deleted_pods: [("Gone/10.244.1.2".to_owned(), gone)].into(),
        ..ClusterItems::default()
    };
    assert_conntrack_is_flushed(before, gone);
}

/// Sends the items before and after a pod's deletion, and checks that the nodes have deleted that pod's conntrack entries.
fn assert_conntrack_is_flushed(before: ClusterItems, gone: ClusterItems) {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let items = watch::Sender::new(Arc::new(before));
    let mut cleanup = ItemTask::start(&one.netns, items, |items, applied| async move {
        conntrack_cleanup::delete_stale_entries(items, &applied).await;
    });
    cleanup.wait_for_revision(1);
    // The server resets each connection by closing it with unread data.
    cluster.a.run(|| {
        let listener = TcpListener::bind((POD_A, 9000)).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                stream.unwrap().peek(&mut [0]).unwrap();
            }
        });
    });
    let from_the_same_port = || {
        cluster.c.block_on(|| async {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind((POD_C, 40_000).into())?;
            let connecting = socket.connect((VIP, 80).into());
            let connected = tokio::time::timeout(Duration::from_secs(5), connecting).await;
            let mut stream = connected
                .map_err(|_| io::Error::from(ErrorKind::TimedOut))??
                .into_std()?;
            stream.set_nonblocking(false)?;
            stream.write_all(b"?")?;
            let mut text = [0; 1];
            stream.read_exact(&mut text)?;
            Ok::<_, io::Error>(text[0])
        })
    };
    let mut old = service("TCP", &[(POD_A, one)]);
    old.endpoints[0].ports = vec![9000];
    agent.set_services(&[&old]);
    let reset = from_the_same_port().expect_err("a reset");
    assert_eq!(reset.kind(), ErrorKind::ConnectionReset);
    agent.set_services(&[&service("TCP", &[(POD_B, two)])]);
    from_the_same_port().expect_err("the stale conntrack entry still points to the old pod");
    cleanup.apply(gone);
    assert_eq!(from_the_same_port().expect("the other pod answers"), b'b');
}
