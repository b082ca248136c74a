//! Clients of Services: source ranges, and stale connections to deleted pods.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use agent::network::{Backend, connections};
use agent::objects::Services;
use rpc::v1::ServiceView;
use tokio::sync::watch;

use super::ask;
use super::services::{AT_A, AT_B, AT_C, Agent, Cluster, VIP, at, service};

#[test]
fn who_is_not_from_where_a_service_is_for_gets_no_answer_at_its_own_port() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    let only_for = |ranges: &[&str]| ServiceView {
        at_nodes: true,
        source_ranges: ranges.iter().map(|range| (*range).to_owned()).collect(),
        ..service("TCP", &[(AT_A, one)])
    };
    let to = at(one.config.node_address, 80);
    let is_let_in = || {
        cluster.outsider.run(move || {
            match TcpStream::connect_timeout(&to.into(), Duration::from_millis(300)) {
                Ok(_) => true,
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::TimedOut);
                    false
                }
            }
        })
    };
    agent.serve(&[&only_for(&[])]);
    assert!(is_let_in());
    agent.serve(&[&only_for(&["198.51.100.0/24"])]);
    assert!(!is_let_in());
    // The ranges apply neither to the cluster IP nor to the node itself.
    ask(&cluster.c, at(VIP, 80)).expect("from inside");
    ask(&one.netns, to).expect("from the node");
    // Users may write overlapping ranges.
    agent.serve(&[&only_for(&["198.51.100.0/24", "192.0.0.0/16", "192.0.2.9/24"])]);
    assert!(is_let_in());
    agent.serve(&[&only_for(&["198.51.100.0/24"])]);
    assert!(!is_let_in());
    agent.serve(&[&only_for(&[])]);
    assert!(is_let_in());
}

#[test]
fn a_client_that_uses_its_port_again_is_not_led_to_a_pod_that_has_ended() {
    let ending = Services {
        revision: 1,
        ending: [("Pod/default/a".to_owned(), AT_A)].into(),
        ..Services::default()
    };
    let ended = Services {
        revision: 2,
        ..Services::default()
    };
    forgets_the_first_pod(ending, ended);
}

#[test]
fn a_client_that_uses_its_port_again_is_not_led_to_a_pod_that_went_at_once() {
    let before = Services {
        revision: 1,
        ..Services::default()
    };
    let gone = (AT_A, "uid-a".to_owned());
    let gone = Services {
        revision: 2,
        gone: [("Gone/10.244.1.2".to_owned(), gone)].into(),
        ..Services::default()
    };
    forgets_the_first_pod(before, gone);
}

/// Sends the two states in order, and checks that the nodes have deleted the first pod's conntrack entries.
fn forgets_the_first_pod(before: Services, gone: Services) {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let (told, services) = watch::channel(Arc::new(before));
    let (reach, mut reached) = watch::channel(0);
    let forgetting = one.netns.run(move || {
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            runtime.unwrap().block_on(connections::keep(services, &reach));
        })
    });
    let mut wait = |revision| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let reached = reached.wait_for(|reached| *reached == revision);
            let reached = tokio::time::timeout(Duration::from_secs(20), reached).await;
            drop(reached.expect("in time").expect("it lives"));
        });
    };
    wait(1);
    // The server resets each connection by closing it with unread data.
    cluster.a.run(|| {
        let listener = TcpListener::bind((AT_A, 9000)).unwrap();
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
            socket.bind((AT_C, 40_000).into())?;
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
    let mut old = service("TCP", &[(AT_A, one)]);
    old.endpoints[0].ports = vec![9000];
    agent.serve(&[&old]);
    let reset = from_the_same_port().expect_err("a reset");
    assert_eq!(reset.kind(), ErrorKind::ConnectionReset);
    agent.serve(&[&service("TCP", &[(AT_B, two)])]);
    from_the_same_port().expect_err("the stale conntrack entry still points to the old pod");
    told.send_replace(Arc::new(gone));
    wait(2);
    assert_eq!(from_the_same_port().expect("the other pod answers"), b'b');
    drop(told);
    forgetting.join().unwrap();
}
