//! Which clients can reach the node's DNS addresses.

use std::net::{Ipv4Addr, UdpSocket};

use agent::network::Backend;
use testkit::TIMEOUT;

use super::{Netns, pod, two_nodes};

#[test]
fn only_the_node_and_its_pods_reach_its_dns_addresses() {
    let (_link, [one, two]) = two_nodes(Backend::HostGateway);
    let (a, b) = (Netns::new(), Netns::new());
    one.bring_up(two.peer(), pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2)));
    two.bring_up(one.peer(), pod(&b, "uid-b", Ipv4Addr::new(10, 244, 2, 2)));
    let listen = |port: u16| {
        one.netns.run(move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).expect("bind");
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket
        })
    };
    let (names, other) = (listen(53), listen(9000));
    let send = |netns: &Netns, to: &'static [(&'static str, u16)]| {
        netns.run(move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind");
            for (to, port) in to {
                socket.send_to(to.as_bytes(), (*to, *port)).expect("send");
            }
        });
    };
    let receive = |socket: &UdpSocket| {
        let mut text = [0; 32];
        let length = socket.recv(&mut text).expect("what was sent");
        String::from_utf8_lossy(&text[..length]).into_owned()
    };
    for netns in [&two.netns, &b] {
        send(netns, &[("10.244.1.1", 53), ("10.244.1.1", 9000)]);
        assert_eq!(receive(&other), "10.244.1.1");
    }
    names.set_nonblocking(true).unwrap();
    names.recv(&mut [0; 32]).expect_err("nothing came before it");
    names.set_nonblocking(false).unwrap();
    for netns in [&a, &one.netns] {
        send(netns, &[("10.244.1.1", 53), ("10.96.0.10", 53)]);
        assert_eq!([receive(&names), receive(&names)], ["10.244.1.1", "10.96.0.10"]);
    }
}
