//! Services beside a host firewall such as Docker's or ufw.

use super::services::{Agent, Cluster, NODE_PORT, service, socket_address};
use super::*;

#[test]
fn node_port_reaches_other_machines_when_the_forward_policy_is_drop() {
    if Command::new("iptables").arg("--version").output().is_err() {
        let name = "node_port_reaches_other_machines_when_the_forward_policy_is_drop";
        return testkit::skip(name, "needs the program iptables");
    }
    for backend in [Backend::Vxlan, Backend::HostGateway] {
        let cluster = Cluster::new(backend);
        let (one, two) = (&cluster.one, &cluster.two);
        for (node, other) in [(one, two), (two, one)] {
            node.netns.sh("iptables -w -P FORWARD DROP");
            let (config, peer) = (node.config.clone(), other.peer());
            node.netns.block_on(move || async move {
                let network = Network::open(config).await.expect("open");
                network.set_peers(&[peer]).await.expect("routes");
            });
        }
        let mut agent = Agent::start(one);
        for (endpoint, name) in [(POD_B, "b "), (two.config.node_address, "two ")] {
            agent.set_services(&[&service("TCP", &[(endpoint, two)])]);
            let answer = tcp_request(
                &cluster.external_host,
                socket_address(one.config.node_address, NODE_PORT),
            );
            assert!(answer.expect("an answer").starts_with(name));
        }
    }
}
