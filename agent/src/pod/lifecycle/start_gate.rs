//! Delays the start of a pod that NetworkPolicies allow as a source, until other nodes know its address. Otherwise they would reject
//! its first connections.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::selector::Labels;
use rpc::v1::Selection;
use tokio::sync::watch;

use crate::items::{ClusterItems, Policies};
use crate::network::policy::Identity;
use crate::pod::actor::Actor;

/// The longest wait for other nodes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until other nodes know a pod.
#[derive(Debug)]
pub(crate) struct StartGate {
    items: watch::Receiver<Arc<ClusterItems>>,
    settled: watch::Receiver<u64>,
    /// When the pod got its address. `None` if it is not waiting.
    since: Option<Instant>,
    /// The revision that announces the address to other nodes.
    announced_revision: Option<u64>,
}

impl StartGate {
    pub(crate) fn new(told: watch::Receiver<Arc<ClusterItems>>, settled: watch::Receiver<u64>) -> Self {
        Self {
            items: told,
            settled,
            since: None,
            announced_revision: None,
        }
    }

    /// Starts the wait when the pod first gets an address.
    pub(crate) fn begin(&mut self, now: Instant) {
        (self.since, self.announced_revision) = (Some(now), None);
    }

    /// Whether any policy allows this pod as a source, in which case it must wait.
    pub(crate) fn is_policy_source(&self, pod: &Identity) -> bool {
        let items = self.items.borrow();
        let mut selections = items.policies.selections.values();
        selections.any(|selection| selects_as_source(selection, pod))
    }

    /// Resolves when the policies or the revision that all nodes have reached change.
    pub(crate) async fn changed(&mut self) {
        let heard = tokio::select! {
            items = self.items.changed() => items,
            settled = self.settled.changed() => settled,
        };
        if heard.is_err() {
            std::future::pending().await // the agent is stopping
        }
    }

    /// Returns how much longer the pod's containers must wait, or `None` if they may start.
    fn remaining_delay(
        &mut self,
        node: &str,
        pod: &Identity,
        address: Ipv4Addr,
        now: Instant,
    ) -> Option<Duration> {
        let since = self.since?;
        let items = self.items.borrow_and_update().clone();
        let settled = *self.settled.borrow_and_update();
        let selections = items.policies.selections.values();
        let letting: Vec<&Arc<Selection>> = selections
            .filter(|selection| selects_as_source(selection, pod))
            .collect();
        if letting
            .iter()
            .all(|selection| includes_address(&items.policies, selection, node, address))
        {
            self.announced_revision.get_or_insert(items.revision);
        }
        let remains = (since + PROPAGATION_TIMEOUT).saturating_duration_since(now);
        let is_known = letting.is_empty()
            || self
                .announced_revision
                .is_some_and(|revision| settled >= revision);
        if is_known || remains.is_zero() {
            self.since = None;
        }
        self.since.map(|_| remains)
    }
}

/// Whether this selection allows the pod as a source.
fn selects_as_source(selection: &Selection, pod: &Identity) -> bool {
    let is_there = selection.everywhere || selection.namespaces.contains(&pod.namespace);
    let all = Default::default();
    let selector = selection.pod_selector.as_ref().unwrap_or(&all);
    selection.from
        && is_there
        && Labels::from_selector(selector).is_ok_and(|selector| selector.matches(&pod.labels))
}

fn includes_address(policies: &Policies, selection: &Selection, node: &str, address: Ipv4Addr) -> bool {
    let pods = policies.selected_on(&selection.id, node);
    pods.is_some_and(|pods| pods.addresses.contains(&address.to_bits()))
}

impl Actor {
    /// Returns how much longer the pod's containers must wait for other nodes.
    pub(crate) fn start_delay(&mut self) -> Option<Duration> {
        self.start_gate.since?;
        let pod = self.pod.as_ref()?;
        let address = self.slot?.address?;
        self.start_gate
            .remaining_delay(&self.node.name, &Identity::from_pod(pod), address, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use rpc::v1::SelectedPods;

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);

    fn items_at(revision: u64, from: bool, addresses: Vec<u32>) -> Arc<ClusterItems> {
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
        Arc::new(ClusterItems {
            revision,
            policies: Arc::new(policies),
            ..ClusterItems::default()
        })
    }

    fn pod(namespace: &str) -> Identity {
        Identity {
            namespace: namespace.to_owned(),
            ..Identity::default()
        }
    }

    #[test]
    fn policy_source_starts_once_all_nodes_have_its_address() {
        let (say, heard) = watch::channel(items_at(5, true, Vec::new()));
        let (settle, settled) = watch::channel(5);
        let mut enter = StartGate::new(heard, settled);
        let now = Instant::now();
        let waits = |enter: &mut StartGate| enter.remaining_delay("n1", &pod("shop"), ADDRESS, now).is_some();
        assert!(!waits(&mut enter), "no wait has begun");
        assert!(enter.is_policy_source(&pod("shop")) && !enter.is_policy_source(&pod("other")));
        enter.begin(now);
        assert!(waits(&mut enter));
        say.send_replace(items_at(7, true, vec![ADDRESS.to_bits()]));
        assert!(waits(&mut enter), "other nodes may not have applied the revision");
        say.send_replace(items_at(9, true, vec![ADDRESS.to_bits()]));
        settle.send_replace(7);
        assert!(!waits(&mut enter));
    }

    #[test]
    fn only_policy_sources_wait_and_at_most_one_second() {
        let (say, heard) = watch::channel(items_at(5, false, Vec::new()));
        let (_settle, settled) = watch::channel(5);
        let mut enter = StartGate::new(heard, settled);
        let now = Instant::now();
        for (namespace, from) in [("shop", false), ("other", true)] {
            say.send_replace(items_at(6, from, Vec::new()));
            enter.begin(now);
            assert_eq!(enter.remaining_delay("n1", &pod(namespace), ADDRESS, now), None);
        }
        enter.begin(now);
        let at = |ms| now + Duration::from_millis(ms);
        let left = enter.remaining_delay("n1", &pod("shop"), ADDRESS, at(999));
        assert_eq!(left, Some(Duration::from_millis(1)));
        assert_eq!(enter.remaining_delay("n1", &pod("shop"), ADDRESS, at(1000)), None);
    }
}
