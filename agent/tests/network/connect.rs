//! Connections to a pod's ports from inside its network namespace.

use std::net::IpAddr;

use super::*;

/// Starts a server that sends `name` to each client.
fn start_named_server(netns: &Netns, address: IpAddr, port: u16, name: &'static str) {
    netns.run(move || {
        let listener = TcpListener::bind((address, port)).expect("listen");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                drop(stream.expect("accept").write_all(name.as_bytes()));
            }
        });
    });
}

#[test]
fn connect_reaches_loopback_and_pod_address_listeners() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let netns = Netns::new();
    let address = Ipv4Addr::new(10, 244, 1, 2);
    one.bring_up(two.peer(), pod(&netns, "uid-a", address));
    start_named_server(&netns, Ipv4Addr::LOCALHOST.into(), 8001, "local");
    start_named_server(
        &netns,
        std::net::Ipv6Addr::LOCALHOST.into(),
        8002,
        "local of IPv6",
    );
    start_named_server(&netns, address.into(), 8003, "own");
    // A server of the node on the same port must not be reached.
    start_named_server(&one.netns, Ipv4Addr::UNSPECIFIED.into(), 8004, "node");
    let spec = pod(&netns, "uid-a", address);
    let config = one.config.clone();
    let responses = one.netns.block_on(move || async move {
        let network = Network::open(config).await.expect("open");
        assert!(network.connect("uid-a", 8001).await.expect("no error").is_none());
        network.attach(&spec).await.expect("attach");
        let mut responses = Vec::new();
        for port in 8001..=8004 {
            responses.push(match network.connect("uid-a", port).await {
                Ok(stream) => {
                    let mut stream = stream.expect("it is attached").into_std().unwrap();
                    stream.set_nonblocking(false).unwrap();
                    let mut text = String::new();
                    stream.read_to_string(&mut text).expect("a greeting");
                    text
                }
                Err(error) => std::error::Error::source(&error).expect("a cause").to_string(),
            });
        }
        responses
    });
    assert_eq!(responses[..3], ["local", "local of IPv6", "own"]);
    assert!(responses[3].contains("refused"), "{responses:?}");
}
