//! Runs planned steps against a model of the kernel.

use proptest::prelude::*;

use super::*;

const BRIDGE: &str = "bulkhead0";
const TUNNEL: &str = "bulkhead0-vx";

fn pod(number: u8) -> (String, Ipv4Addr) {
    (format!("bh-{number}"), Ipv4Addr::new(10, 244, 1, number))
}

fn link(kind: Kind) -> Link {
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
        Entry::Forward {
            link: port,
            mac: mac(address),
            node: None,
        },
        Entry::Route {
            to: address.into(),
            way: Way::Link(BRIDGE.to_owned()),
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
        Entry::Forward {
            link: link.clone(),
            mac: mac(far),
            node: Some(Ipv4Addr::new(192, 0, 2, number)),
        },
        Entry::Route {
            to: Ipv4Net::new_assert(far, 24),
            way: Way::Tunnel { link, far },
        },
    ]
}

/// A node with the pods 2, 3 and 4, and the other nodes 7 and 8.
fn wanted() -> Wanted {
    let gateway = Ipv4Addr::new(10, 244, 1, 1);
    let port = Kind::Port {
        bridge: Some(BRIDGE.to_owned()),
        closed: true,
    };
    let mut links: BTreeMap<String, Link> =
        (2..5).map(|number| (pod(number).0, link(port.clone()))).collect();
    links.insert(BRIDGE.to_owned(), link(Kind::Bridge { mac: mac(gateway) }));
    let tunnel = Kind::Tunnel {
        mac: mac(Ipv4Addr::new(10, 244, 1, 0)),
        local: Some(Ipv4Addr::new(192, 0, 2, 1)),
    };
    links.insert(TUNNEL.to_owned(), link(tunnel));
    let own = [
        Entry::Setting {
            link: None,
            name: "ip_forward",
            value: "1",
        },
        Entry::Setting {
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
            way: Way::Nowhere,
        },
    ];
    let pods = (2..5).flat_map(pod_entries);
    let peers = (7..9).flat_map(peer_entries);
    Wanted {
        links,
        entries: own.into_iter().chain(pods).chain(peers).collect(),
        cluster: "10.244.0.0/16".parse().unwrap(),
        unwanted: BTreeSet::new(),
        peers_known: true,
    }
}

/// A model of the kernel: which objects are removed together.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Kernel(Found);

impl Kernel {
    fn right(wanted: &Wanted) -> Self {
        Self(Found {
            links: wanted.links.clone(),
            entries: wanted.entries.clone(),
        })
    }

    fn remove(&mut self, name: &str) {
        self.0.links.remove(name);
        self.0.entries.retain(|entry| entry.link() != Some(name));
        let mut left = Vec::new();
        for (port, link) in &mut self.0.links {
            if let Kind::Port { bridge, closed } = &mut link.kind
                && bridge.as_deref() == Some(name)
            {
                (*bridge, *closed) = (None, false);
                left.push(port.clone());
            }
        }
        let forgotten =
            |entry: &Entry| matches!(entry, Entry::Forward { link, node: None, .. } if left.contains(link));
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
    fn carry_out(&mut self, wanted: &Wanted, step: Step) {
        match step {
            Step::Remove(name) => {
                assert!(self.0.links.contains_key(&name), "{name} is not there");
                self.remove(&name);
            }
            Step::Make(name) => {
                let link = wanted.links[&name].clone();
                if let Some(bridge) = link.bridge() {
                    assert!(self.0.links.contains_key(bridge), "{name} before {bridge}");
                }
                assert!(
                    self.0.links.insert(name, link).is_none(),
                    "the interface already exists"
                );
            }
            Step::Set(name) => {
                let link = wanted.links[&name].clone();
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
enum Harm {
    Remove(usize),
    TakeDown(usize),
    Open(usize),
    Forget(usize),
    /// An entry of a deleted pod or node remains.
    Leave(u8, usize),
}

fn harm() -> impl Strategy<Value = Harm> {
    prop_oneof![
        (0..5usize).prop_map(Harm::Remove),
        (0..5usize).prop_map(Harm::TakeDown),
        (0..5usize).prop_map(Harm::Open),
        (0..19usize).prop_map(Harm::Forget),
        ((10..13u8), 0..3usize).prop_map(|(number, entry)| Harm::Leave(number, entry)),
    ]
}

fn suffer(kernel: &mut Kernel, harm: &Harm) {
    let links: Vec<String> = kernel.0.links.keys().cloned().collect();
    let name = |index: usize| links.get(index).cloned().unwrap_or_default();
    match harm {
        Harm::Remove(index) => kernel.remove(&name(*index)),
        Harm::TakeDown(index) => kernel.take_down(&name(*index)),
        Harm::Open(index) => {
            if let Some(Kind::Port { closed, .. }) =
                kernel.0.links.get_mut(&name(*index)).map(|link| &mut link.kind)
            {
                *closed = false;
            }
        }
        Harm::Forget(index) => {
            if let Some(entry) = kernel.0.entries.iter().nth(*index).cloned() {
                kernel.0.entries.remove(&entry);
            }
        }
        Harm::Leave(number, index) => {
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
    fn whatever_was_done_to_it_one_pass_puts_the_network_right(harms in prop::collection::vec(harm(), 0..12)) {
        let wanted = wanted();
        let mut kernel = Kernel::right(&wanted);
        for harm in &harms {
            suffer(&mut kernel, harm);
        }
        for step in steps(&wanted, &kernel.0) {
            kernel.carry_out(&wanted, step);
        }
        prop_assert_eq!(&kernel, &Kernel::right(&wanted));
        prop_assert_eq!(steps(&wanted, &kernel.0), vec![]);
    }
}

#[test]
fn a_pod_that_was_not_attached_again_yet_keeps_its_way() {
    let mut wanted = wanted();
    let mut found = Kernel::right(&wanted).0;
    // A new agent knows neither its pods nor the other nodes.
    wanted.links.retain(|_, link| link.bridge().is_none());
    found.links = wanted.links.clone();
    for entry in (2..5).flat_map(pod_entries).chain((7..9).flat_map(peer_entries)) {
        wanted.entries.remove(&entry);
    }
    wanted.peers_known = false;
    assert_eq!(steps(&wanted, &found), []);
    // A pod whose port was removed loses its other entries too.
    let [neighbour, forward, route] = pod_entries(2);
    found.entries.remove(&forward);
    assert_eq!(
        steps(&wanted, &found),
        [Step::Delete(neighbour), Step::Delete(route)]
    );
}

#[test]
fn routes_to_nodes_move_from_one_interface_to_another_without_a_gap() {
    let encrypted = |index: usize| {
        let mut wanted = wanted();
        let names = ["bulkhead0-w1", "bulkhead0-w2"].map(str::to_owned);
        for name in &names {
            wanted.links.insert(name.clone(), link(Kind::Encrypted));
        }
        wanted.entries.retain(|entry| entry.link() != Some(TUNNEL));
        wanted.entries.extend((7..9).map(|number| Entry::Route {
            to: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24),
            way: Way::Served {
                link: names[index].clone(),
                source: Ipv4Addr::new(10, 244, 1, 0),
            },
        }));
        wanted
    };
    let (first, second) = (encrypted(0), encrypted(1));
    let moving = steps(&second, &Kernel::right(&first).0);
    let is_add = |step: &Step| matches!(step, Step::Add(Entry::Route { .. }));
    assert!(moving.len() == 2 && moving.iter().all(is_add), "{moving:?}");
    // When routes leave the VXLAN tunnel, its other entries are deleted only after the routes were replaced.
    let moving = steps(&first, &Kernel::right(&wanted()).0);
    let is_gap = |step: &Step| matches!(step, Step::Delete(Entry::Route { .. }));
    assert!(!moving.iter().any(is_gap), "{moving:?}");
    let is_delete = |step: &Step| {
        matches!(
            step,
            Step::Delete(Entry::Neighbour { .. } | Entry::Forward { .. })
        )
    };
    assert!(
        moving.iter().rposition(is_add) < moving.iter().position(is_delete),
        "{moving:?}"
    );
}

#[test]
fn a_bridge_of_another_range_is_made_anew_and_one_of_somebody_is_taken_as_it_is() {
    let wanted = wanted();
    let first = |mac: Mac| {
        let mut found = Kernel::right(&wanted).0;
        found.links.insert(BRIDGE.to_owned(), link(Kind::Bridge { mac }));
        steps(&wanted, &found).swap_remove(0)
    };
    let other = mac(Ipv4Addr::new(10, 244, 9, 1));
    assert_eq!(first(other), Step::Remove(BRIDGE.to_owned()));
    assert_eq!(first([2, 0, 0, 0, 0, 1]), Step::Set(BRIDGE.to_owned()));
}
