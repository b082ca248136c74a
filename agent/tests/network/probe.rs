//! The probe finds real faults of the path between two nodes, and the MTU follows the setting and the interface.

use agent::network::probe::{PathFault, Probe};

use super::*;

/// Attaches a probe to a node, and checks the path to `peer`. The probe's namespace stays attached.
pub(crate) fn check_path(node: &Node, network: &Arc<Network>, peer: &Node) -> Option<PathFault> {
    let (network, range) = (network.clone(), peer.config.range);
    node.netns.block_on(move || async move {
        let mut probe = Probe::attach(network).await.expect("attach");
        probe.check_paths(&[range]).await.expect("check")[0]
    })
}

#[test]
fn probe_passes_with_and_without_a_probe_on_the_peer_and_pods_cannot_reach_it() {
    for backend in [Backend::Vxlan, Backend::HostGateway] {
        let (_link, [one, two]) = two_nodes(backend);
        let (a, b) = (Netns::new(), Netns::new());
        let first = one.open_network(two.peer(), vec![pod(&a, "uid-a", POD_A)]);
        let second = two.open_network(one.peer(), vec![pod(&b, "uid-b", POD_B)]);
        assert_eq!(check_path(&one, &first, &two), None);
        assert_eq!(check_path(&two, &second, &one), None);
        assert_eq!(one.repair(&first).steps, 0);
        // The rules of an older agent reject the probe's address like that of a deleted pod.
        two.netns.sh(
            "nft insert rule inet bh-pol to ip daddr 10.244.2.255 reject with icmp type host-unreachable",
        );
        assert_eq!(check_path(&one, &first, &two), None);
        for pod in [&a, &b] {
            pod.sh("ping -c 1 -W 5 10.244.1.255 | grep Unreachable");
        }
        drop(first);
        wait_until("the removal of the probe", || {
            !one.netns.sh("ip link").contains("bulkhead-probe")
        });
        one.open_network(two.peer(), Vec::new());
        assert!(!one.netns.sh("ip route; ip neighbour").contains("10.244.1.255"));
    }
}

#[test]
fn probe_locates_a_firewall_that_drops_or_rejects() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let (a, b) = (Netns::new(), Netns::new());
    let first = one.open_network(two.peer(), vec![pod(&a, "uid-a", POD_A)]);
    let second = two.open_network(one.peer(), vec![pod(&b, "uid-b", POD_B)]);
    assert_eq!(check_path(&two, &second, &one), None);
    for (node, hook, rule, fault) in [
        (&one, "forward", "reject", Some(PathFault::LocalFirewall)),
        (&two, "forward", "reject", Some(PathFault::PeerFirewall)),
        (&one, "forward", "drop", Some(PathFault::LocalFirewall)),
        (&two, "forward", "drop", Some(PathFault::PeerFirewall)),
        (&two, "input", "udp dport 4789 drop", Some(PathFault::Unreachable)),
        (&two, "input", "ip protocol icmp drop", None),
    ] {
        let chain = format!("chain wall {{ type filter hook {hook} priority 10; {rule}; }}");
        node.netns.sh(&format!("nft 'table inet wall {{ {chain}; }}'"));
        assert_eq!(check_path(&one, &first, &two), fault, "{chain}");
        node.netns.sh("nft delete table inet wall");
    }
}

#[test]
fn running_pod_gets_the_lower_of_the_configured_mtu_and_that_of_the_interface() {
    let (_link, [mut one, two]) = two_nodes(Backend::Vxlan);
    one.config.underlay.mtu = Some(1400);
    let (a, b) = (Netns::new(), Netns::new());
    let first = one.open_network(two.peer(), vec![pod(&a, "uid-a", POD_A)]);
    let second = two.open_network(one.peer(), vec![pod(&b, "uid-b", POD_B)]);
    // Different MTUs are no fault while path MTU discovery works.
    assert_eq!(check_path(&one, &first, &two), None);
    assert_eq!(check_path(&two, &second, &one), None);
    // A path that carries only the configured MTU is no fault either.
    two.netns.sh("nft 'table ip path { chain sizes { type filter hook prerouting priority -450; ip length > 1400 drop; }; }'");
    assert_eq!(check_path(&one, &first, &two), None);
    for (interface, expected) in [(1380, "mtu 1330"), (1500, "mtu 1350")] {
        one.netns.sh(&format!("ip link set eth0 mtu {interface}"));
        one.repair(&first).into_result().expect("repair");
        assert!(a.sh("ip link show eth0").contains(expected));
    }
}
