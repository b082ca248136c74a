//! Delays the start of a pod that NetworkPolicies allow as a source, until other nodes know its address. Otherwise they would reject
//! its first connections.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::selector::Labels;
use rpc::v1::Selection;
use tokio::sync::watch;

use super::actor::Actor;
use crate::network::policy::Identity;
use crate::objects::{Policies, Services};

/// The longest wait for other nodes.
const NODES_MAX: Duration = Duration::from_secs(1);

/// Waits until other nodes know a pod.
#[derive(Debug)]
pub(super) struct Enter {
    told: watch::Receiver<Arc<Services>>,
    settled: watch::Receiver<u64>,
    /// When the pod got its address. `None` if it is not waiting.
    since: Option<Instant>,
    /// The revision that announces the address to other nodes.
    known_at: Option<u64>,
}

impl Enter {
    pub(super) fn new(told: watch::Receiver<Arc<Services>>, settled: watch::Receiver<u64>) -> Self {
        Self {
            told,
            settled,
            since: None,
            known_at: None,
        }
    }

    /// Starts the wait when the pod first gets an address.
    pub(super) fn begin(&mut self, now: Instant) {
        (self.since, self.known_at) = (Some(now), None);
    }

    /// Whether any policy allows this pod as a source, in which case it must wait.
    pub(super) fn is_let_in(&self, pod: &Identity) -> bool {
        let told = self.told.borrow();
        let mut selections = told.policies.selections.values();
        selections.any(|selection| lets_in(selection, pod))
    }

    /// Resolves when the policies or the revision that all nodes have reached change.
    pub(super) async fn news(&mut self) {
        let heard = tokio::select! {
            told = self.told.changed() => told,
            settled = self.settled.changed() => settled,
        };
        if heard.is_err() {
            std::future::pending().await // the agent is stopping
        }
    }

    /// Returns how much longer the pod's containers must wait, or `None` if they may start.
    fn remains(&mut self, node: &str, pod: &Identity, address: Ipv4Addr, now: Instant) -> Option<Duration> {
        let since = self.since?;
        let told = self.told.borrow_and_update().clone();
        let settled = *self.settled.borrow_and_update();
        let selections = told.policies.selections.values();
        let letting: Vec<&Arc<Selection>> = selections.filter(|selection| lets_in(selection, pod)).collect();
        if letting
            .iter()
            .all(|selection| has(&told.policies, selection, node, address))
        {
            self.known_at.get_or_insert(told.revision);
        }
        let remains = (since + NODES_MAX).saturating_duration_since(now);
        let is_known = letting.is_empty() || self.known_at.is_some_and(|revision| settled >= revision);
        if is_known || remains.is_zero() {
            self.since = None;
        }
        self.since.map(|_| remains)
    }
}

/// Whether this selection allows the pod as a source.
fn lets_in(selection: &Selection, pod: &Identity) -> bool {
    let is_there = selection.everywhere || selection.namespaces.contains(&pod.namespace);
    let all = Default::default();
    let selector = selection.pod_selector.as_ref().unwrap_or(&all);
    selection.from
        && is_there
        && Labels::from_selector(selector).is_ok_and(|selector| selector.matches(&pod.labels))
}

fn has(policies: &Policies, selection: &Selection, node: &str, address: Ipv4Addr) -> bool {
    let pods = policies.selected_on(&selection.id, node);
    pods.is_some_and(|pods| pods.addresses.contains(&address.to_bits()))
}

impl Actor {
    /// Returns how much longer the pod's containers must wait for other nodes.
    pub(super) fn waits_to_enter(&mut self) -> Option<Duration> {
        self.enter.since?;
        let pod = self.pod.as_ref()?;
        let address = self.slot?.address?;
        self.enter
            .remains(&self.node.name, &Identity::of(pod), address, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use rpc::v1::SelectedPods;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);

    fn told(revision: u64, from: bool, addresses: Vec<u32>) -> Arc<Services> {
        let selection = Selection {
            id: "x".to_owned(),
            namespaces: vec!["shop".to_owned()],
            from,
            ..Selection::default()
        };
        let selected = SelectedPods {
            addresses,
            ..SelectedPods::default()
        };
        let policies = Policies {
            selections: [("Selection/x".to_owned(), Arc::new(selection))].into(),
            selected: [("Selection/x/n1".to_owned(), Arc::new(selected))].into(),
            ..Policies::default()
        };
        Arc::new(Services {
            revision,
            policies: Arc::new(policies),
            ..Services::default()
        })
    }

    fn pod(namespace: &str) -> Identity {
        Identity {
            namespace: namespace.to_owned(),
            ..Identity::default()
        }
    }

    #[test]
    fn a_client_starts_once_all_nodes_know_it() {
        let (say, heard) = watch::channel(told(5, true, Vec::new()));
        let (settle, settled) = watch::channel(5);
        let mut enter = Enter::new(heard, settled);
        let now = Instant::now();
        let waits = |enter: &mut Enter| enter.remains("n1", &pod("shop"), ADDRESS, now).is_some();
        assert!(!waits(&mut enter), "no wait has begun");
        assert!(enter.is_let_in(&pod("shop")) && !enter.is_let_in(&pod("other")));
        enter.begin(now);
        assert!(waits(&mut enter));
        say.send_replace(told(7, true, vec![ADDRESS.to_bits()]));
        assert!(waits(&mut enter), "other nodes may not have applied the revision");
        say.send_replace(told(9, true, vec![ADDRESS.to_bits()]));
        settle.send_replace(7);
        assert!(!waits(&mut enter));
    }

    #[test]
    fn who_is_let_in_nowhere_waits_for_nobody_and_nobody_waits_for_long() {
        let (say, heard) = watch::channel(told(5, false, Vec::new()));
        let (_settle, settled) = watch::channel(5);
        let mut enter = Enter::new(heard, settled);
        let now = Instant::now();
        for (namespace, from) in [("shop", false), ("other", true)] {
            say.send_replace(told(6, from, Vec::new()));
            enter.begin(now);
            assert_eq!(enter.remains("n1", &pod(namespace), ADDRESS, now), None);
        }
        enter.begin(now);
        let at = |ms| now + Duration::from_millis(ms);
        let left = enter.remains("n1", &pod("shop"), ADDRESS, at(999));
        assert_eq!(left, Some(Duration::from_millis(1)));
        assert_eq!(enter.remains("n1", &pod("shop"), ADDRESS, at(1000)), None);
    }
}
