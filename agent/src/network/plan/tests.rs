//! Runs planned steps against a model of the kernel.

use proptest::prelude::*;

use super::*;

const BRIDGE: &str = "bulkhead0";
const TUNNEL: &str = "bulkhead0-vx";

fn pod(number: u8) -> (String, Ipv4Addr) {
    (format!("bh-{number}"), Ipv4Addr::new(10, 244, 1, number))
}

fn link(kind: LinkKind) -> Link {
    Link {
        kind,
        mtu: 1450,
        up: true,
    }
}

fn pod_entries(number: u8) -> [Entry; 3] {
    let (port, address) = pod(number);
    [
        Entry::Neighbour {
            link: BRIDGE.to_owned(),
            address,
            mac: mac(address),
        },
        Entry::Fdb {
            link: port,
            mac: mac(address),
            node: None,
        },
        Entry::Route {
            to: address.into(),
            way: NextHop::Bridge(BRIDGE.to_owned()),
        },
    ]
}

fn peer_entries(number: u8) -> [Entry; 3] {
    let far = Ipv4Addr::new(10, 244, number, 0);
    let link = TUNNEL.to_owned();
    [
        Entry::Neighbour {
            link: link.clone(),
            address: far,
            mac: mac(far),
        },
        Entry::Fdb {
            link: link.clone(),
            mac: mac(far),
            node: Some(Ipv4Addr::new(192, 0, 2, number)),
        },
        Entry::Route {
            to: Ipv4Net::new_assert(far, 24),
            way: NextHop::Tunnel { link, far },
        },
    ]
}

/// A node with the pods 2, 3 and 4, and the other nodes 7 and 8.
fn desired_network() -> DesiredNetwork {
    let gateway = Ipv4Addr::new(10, 244, 1, 1);
    let port = LinkKind::Port {
        bridge: Some(BRIDGE.to_owned()),
        closed: true,
    };
    let mut links: BTreeMap<String, Link> =
        (2..5).map(|number| (pod(number).0, link(port.clone()))).collect();
    links.insert(BRIDGE.to_owned(), link(LinkKind::Bridge { mac: mac(gateway) }));
    let tunnel = LinkKind::Tunnel {
        mac: mac(Ipv4Addr::new(10, 244, 1, 0)),
        local: Some(Ipv4Addr::new(192, 0, 2, 1)),
    };
    links.insert(TUNNEL.to_owned(), link(tunnel));
    let own = [
        Entry::Sysctl {
            link: None,
            name: "ip_forward",
            value: "1",
        },
        Entry::Sysctl {
            link: Some(BRIDGE.to_owned()),
            name: "route_localnet",
            value: "1",
        },
        Entry::Address {
            link: BRIDGE.to_owned(),
            address: gateway,
        },
        Entry::Route {
            to: "10.244.0.0/16".parse().unwrap(),
            way: NextHop::Unreachable,
        },
    ];
    let pods = (2..5).flat_map(pod_entries);
    let peers = (7..9).flat_map(peer_entries);
    DesiredNetwork {
        links,
        entries: own.into_iter().chain(pods).chain(peers).collect(),
        cluster: "10.244.0.0/16".parse().unwrap(),
        obsolete_links: BTreeSet::new(),
        peers_known: true,
    }
}

/// A model of the kernel: which objects are removed together.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Kernel(ObservedNetwork);

impl Kernel {
    fn matching(desired: &DesiredNetwork) -> Self {
        Self(ObservedNetwork {
            links: desired.links.clone(),
            entries: desired.entries.clone(),
        })
    }

    fn remove(&mut self, name: &str) {
        self.0.links.remove(name);
        self.0.entries.retain(|entry| entry.link() != Some(name));
        let mut left = Vec::new();
        for (port, link) in &mut self.0.links {
            if let LinkKind::Port { bridge, closed } = &mut link.kind
                && bridge.as_deref() == Some(name)
            {
                (*bridge, *closed) = (None, false);
                left.push(port.clone());
            }
        }
        let forgotten =
            |entry: &Entry| matches!(entry, Entry::Fdb { link, node: None, .. } if left.contains(link));
        self.0.entries.retain(|entry| !forgotten(entry));
    }

    /// As `ip link set NAME down`.
    fn take_down(&mut self, name: &str) {
        if let Some(link) = self.0.links.get_mut(name) {
            link.up = false;
        }
        self.0.entries.retain(|entry| {
            let gone = matches!(entry, Entry::Route { .. } | Entry::Neighbour { .. });
            !gone || entry.link() != Some(name)
        });
    }

    /// Executes a step as the kernel would, and panics if the kernel would refuse it.
    fn execute(&mut self, desired: &DesiredNetwork, step: Step) {
        match step {
            Step::Remove(name) => {
                assert!(self.0.links.contains_key(&name), "{name} is not there");
                self.remove(&name);
            }
            Step::Create(name) => {
                let link = desired.links[&name].clone();
                if let Some(bridge) = link.bridge() {
                    assert!(self.0.links.contains_key(bridge), "{name} before {bridge}");
                }
                assert!(
                    self.0.links.insert(name, link).is_none(),
                    "the interface already exists"
                );
            }
            Step::Update(name) => {
                let link = desired.links[&name].clone();
                assert!(
                    self.0.links.insert(name, link).is_some(),
                    "the interface does not exist"
                );
            }
            Step::Delete(entry) => assert!(self.0.entries.remove(&entry), "{entry:?} is not there"),
            Step::Add(entry) => {
                if let Some(link) = entry.link() {
                    assert!(self.0.links.get(link).is_some_and(|link| link.up), "{entry:?}");
                }
                self.0.entries.insert(entry);
            }
        }
    }
}

/// Damage by another program, a crash or a restart of the machine's networking.
#[derive(Clone, Debug)]
enum Damage {
    Remove(usize),
    TakeDown(usize),
    Unisolate(usize),
    DeleteEntry(usize),
    /// An entry of a deleted pod or node remains.
    AddLeftover(u8, usize),
}

fn arbitrary_damage() -> impl Strategy<Value = Damage> {
    prop_oneof![
        (0..5usize).prop_map(Damage::Remove),
        (0..5usize).prop_map(Damage::TakeDown),
        (0..5usize).prop_map(Damage::Unisolate),
        (0..19usize).prop_map(Damage::DeleteEntry),
        ((10..13u8), 0..3usize).prop_map(|(number, entry)| Damage::AddLeftover(number, entry)),
    ]
}

fn apply_damage(kernel: &mut Kernel, damage: &Damage) {
    let links: Vec<String> = kernel.0.links.keys().cloned().collect();
    let name = |index: usize| links.get(index).cloned().unwrap_or_default();
    match damage {
        Damage::Remove(index) => kernel.remove(&name(*index)),
        Damage::TakeDown(index) => kernel.take_down(&name(*index)),
        Damage::Unisolate(index) => {
            if let Some(LinkKind::Port { closed, .. }) =
                kernel.0.links.get_mut(&name(*index)).map(|link| &mut link.kind)
            {
                *closed = false;
            }
        }
        Damage::DeleteEntry(index) => {
            if let Some(entry) = kernel.0.entries.iter().nth(*index).cloned() {
                kernel.0.entries.remove(&entry);
            }
        }
        Damage::AddLeftover(number, index) => {
            let entry = match number % 2 {
                0 => pod_entries(*number)[*index].clone(),
                _ => peer_entries(*number)[*index].clone(),
            };
            let stands = entry.link().is_some_and(|link| kernel.0.links.contains_key(link));
            if stands {
                kernel.0.entries.insert(entry);
            }
        }
    }
}

proptest! {
    #[test]
    fn one_pass_repairs_any_damage(damages in prop::collection::vec(arbitrary_damage(), 0..12)) {
        let desired = desired_network();
        let mut kernel = Kernel::matching(&desired);
        for damage in &damages {
            apply_damage(&mut kernel, damage);
        }
        for step in plan_steps(&desired, &kernel.0) {
            kernel.execute(&desired, step);
        }
        prop_assert_eq!(&kernel, &Kernel::matching(&desired));
        prop_assert_eq!(plan_steps(&desired, &kernel.0), vec![]);
    }
}

#[test]
fn pod_not_yet_reattached_keeps_its_route() {
    let mut desired = desired_network();
    let mut found = Kernel::matching(&desired).0;
    // A new agent knows neither its pods nor the other nodes.
    desired.links.retain(|_, link| link.bridge().is_none());
    found.links = desired.links.clone();
    for entry in (2..5).flat_map(pod_entries).chain((7..9).flat_map(peer_entries)) {
        desired.entries.remove(&entry);
    }
    desired.peers_known = false;
    assert_eq!(plan_steps(&desired, &found), []);
    // A pod whose port was removed loses its other entries too.
    let [neighbour, forward, route] = pod_entries(2);
    found.entries.remove(&forward);
    assert_eq!(
        plan_steps(&desired, &found),
        [Step::Delete(neighbour), Step::Delete(route)]
    );
}

#[test]
fn routes_to_nodes_move_from_one_interface_to_another_without_a_gap() {
    let encrypted = |index: usize| {
        let mut desired = desired_network();
        let names = ["bulkhead0-w1", "bulkhead0-w2"].map(str::to_owned);
        for name in &names {
            desired.links.insert(name.clone(), link(LinkKind::Wireguard));
        }
        desired.entries.retain(|entry| entry.link() != Some(TUNNEL));
        desired.entries.extend((7..9).map(|number| Entry::Route {
            to: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24),
            way: NextHop::Device {
                link: names[index].clone(),
                source: Ipv4Addr::new(10, 244, 1, 0),
            },
        }));
        desired
    };
    let (first, second) = (encrypted(0), encrypted(1));
    let moving = plan_steps(&second, &Kernel::matching(&first).0);
    let is_add = |step: &Step| matches!(step, Step::Add(Entry::Route { .. }));
    assert!(moving.len() == 2 && moving.iter().all(is_add), "{moving:?}");
    // When routes leave the VXLAN tunnel, its other entries are deleted only after the routes were replaced.
    let moving = plan_steps(&first, &Kernel::matching(&desired_network()).0);
    let is_gap = |step: &Step| matches!(step, Step::Delete(Entry::Route { .. }));
    assert!(!moving.iter().any(is_gap), "{moving:?}");
    let is_delete = |step: &Step| matches!(step, Step::Delete(Entry::Neighbour { .. } | Entry::Fdb { .. }));
    assert!(
        moving.iter().rposition(is_add) < moving.iter().position(is_delete),
        "{moving:?}"
    );
}

#[test]
fn bridge_of_old_range_is_recreated_and_foreign_bridge_adopted() {
    let desired = desired_network();
    let first = |mac: Mac| {
        let mut found = Kernel::matching(&desired).0;
        found
            .links
            .insert(BRIDGE.to_owned(), link(LinkKind::Bridge { mac }));
        plan_steps(&desired, &found).swap_remove(0)
    };
    let other = mac(Ipv4Addr::new(10, 244, 9, 1));
    assert_eq!(first(other), Step::Remove(BRIDGE.to_owned()));
    assert_eq!(first([2, 0, 0, 0, 0, 1]), Step::Update(BRIDGE.to_owned()));
}
