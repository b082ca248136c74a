//! Writes the policy tables, and repairs them when another program changes them.
//!
//! The tables are replaced in one transaction at start, after a failure and after a foreign change, so they are never without rules.
//! Every other update only changes elements, and adds or removes chains and sets.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::quarantine::AddressQuarantine;
use super::rules::{add_script, declarations, remove_script, replace_tables_script};
use super::{DesiredTables, Elements, Identity, Key, LocalPod, PolicyPlanner};
use crate::items::ClusterItems;
use crate::network::firewall::run_batch as execute;
use crate::network::nft::{
    ANTI_SPOOF_TABLE, ChangeSubscription, ChangeWaiter, Data, ElementRef, Netfilter, POLICY_TABLE,
};
use crate::network::pod::host_veth_name;
use crate::network::{Network, NetworkConfig, NetworkError, Peer};

/// Pause between two attempts. It also limits repairs while another program keeps changing the tables.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Consecutive attempts that another program may disturb before the write fails.
const ATTEMPTS_MAX: usize = 5;

/// Enforces policies for the node's pods. Each network has one.
#[derive(Debug)]
pub(in crate::network) struct PolicyEnforcer {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    planner: PolicyPlanner,
    netfilter: Netfilter,
    notifications: ChangeSubscription,
    /// The cluster's policies; `None` before `start`.
    services: Option<watch::Receiver<Arc<ClusterItems>>>,
    /// The name of this node.
    node: String,
    quarantine: AddressQuarantine,
    /// The content of the kernel's tables, if it is known.
    kernel: Option<DesiredTables>,
    /// This agent has written the tables at least once.
    has_written: bool,
}

impl PolicyEnforcer {
    pub(in crate::network) fn open() -> io::Result<Self> {
        let state = State {
            planner: PolicyPlanner::default(),
            netfilter: Netfilter::open()?,
            notifications: ChangeSubscription::open()?,
            services: None,
            node: String::new(),
            quarantine: AddressQuarantine::default(),
            kernel: None,
            has_written: false,
        };
        Ok(Self {
            state: Mutex::new(state),
        })
    }

    /// Starts enforcing the policies of `services` for `pods`, which include the pods of an earlier agent.
    /// Returns whether the tables were written for the first time.
    pub(in crate::network) async fn start(
        &self,
        config: &NetworkConfig,
        pods: Vec<(String, LocalPod)>,
        services: watch::Receiver<Arc<ClusterItems>>,
        node: &str,
    ) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        state.services = Some(services);
        node.clone_into(&mut state.node);
        state.planner.pods.extend(pods);
        state.write(config).await
    }

    /// Returns the addresses of this node that must not be reused yet.
    pub(in crate::network) async fn quarantined_addresses(&self, settled: u64) -> BTreeSet<Ipv4Addr> {
        let mut state = self.state.lock().await;
        state.refresh_policies();
        state.quarantine.addresses(settled, std::time::Instant::now())
    }

    /// Installs a pod's policies before the pod has an interface. Returns whether the tables were written for the first time.
    pub(in crate::network) async fn add_pod(
        &self,
        config: &NetworkConfig,
        uid: &str,
        address: Ipv4Addr,
        identity: &Identity,
    ) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        state.planner.inherited_pods.remove(&host_veth_name(uid));
        let pod = LocalPod {
            address,
            identity: Some(identity.clone()),
        };
        state.planner.pods.insert(uid.to_owned(), pod);
        state.write(config).await
    }

    /// Removes the pods for whose interface `stays` returns false.
    pub(in crate::network) async fn retain(
        &self,
        config: &NetworkConfig,
        stays: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.planner.pods.retain(|uid, _| stays(&host_veth_name(uid)));
        state.planner.inherited_pods.retain(|link, _| stays(link));
        if state.has_written {
            state.write(config).await?;
        }
        Ok(())
    }

    /// Updates the other nodes, whose source addresses policies may admit.
    pub(in crate::network) async fn set_peers(
        &self,
        config: &NetworkConfig,
        peers: &[Peer],
    ) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        if state.planner.set_peers(peers) && state.has_written {
            state.write(config).await?;
        }
        Ok(())
    }

    /// Whether the tables have been written.
    pub(in crate::network) async fn has_written(&self) -> bool {
        self.state.lock().await.has_written
    }

    /// Repairs foreign changes. Returns whether there were any.
    pub(in crate::network) async fn repair(&self, config: &NetworkConfig) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        if !state.has_written
            || state
                .check_intact()
                .map_err(NetworkError::io(READ_NOTIFICATIONS))?
        {
            return Ok(false);
        }
        state.write(config).await?;
        Ok(true)
    }

    /// Enforces policies until the sender of `services` is dropped. `applied` receives the revision that the kernel enforces.
    pub(in crate::network) async fn enforce(
        &self,
        config: &NetworkConfig,
        services: &mut watch::Receiver<Arc<ClusterItems>>,
        applied: &watch::Sender<u64>,
    ) {
        let mut last_error = None;
        while let Err(error) = self.reconcile_loop(config, services, applied).await {
            let cause = error_chain(&error);
            if last_error.as_ref() != Some(&cause) {
                tracing::warn!(cause, "failed to enforce NetworkPolicies; retrying");
                last_error = Some(cause);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn reconcile_loop(
        &self,
        config: &NetworkConfig,
        services: &mut watch::Receiver<Arc<ClusterItems>>,
        applied: &watch::Sender<u64>,
    ) -> Result<(), NetworkError> {
        let waiter = self.state.lock().await.notifications.waiter();
        let waiter = waiter.map_err(NetworkError::io(READ_NOTIFICATIONS))?;
        // The existing rules stay in effect until the policies are known.
        while services.borrow_and_update().revision == 0 {
            if services.changed().await.is_err() {
                return Ok(());
            }
        }
        loop {
            let begun = Instant::now();
            // The write uses this revision or a newer one.
            let revision = services.borrow_and_update().revision;
            self.state.lock().await.write(config).await?;
            applied.send_replace(revision);
            tokio::select! {
                changed = services.changed() => if changed.is_err() { return Ok(()) },
                disturbed = self.wait_for_foreign_change(&waiter) => {
                    disturbed.map_err(NetworkError::io(READ_NOTIFICATIONS))?;
                    tracing::info!("another program changed the NetworkPolicy rules; restoring them");
                    tokio::time::sleep_until(begun + RETRY_DELAY).await;
                }
            }
        }
    }

    /// Resolves when another program has changed a table.
    async fn wait_for_foreign_change(&self, waiter: &ChangeWaiter) -> io::Result<()> {
        loop {
            if !self.state.lock().await.check_intact()? {
                return Ok(());
            }
            waiter.wait().await?;
        }
    }
}

const READ_NOTIFICATIONS: &str = "read nftables notifications";
const WRITE_RULES: &str = "write the NetworkPolicy rules";

impl State {
    /// Reads the latest policies, which may be newer than the change that woke the caller.
    fn refresh_policies(&mut self) {
        let Some(services) = &self.services else { return };
        let services = services.borrow().clone();
        self.planner.set_policies(&services.policies);
        self.quarantine
            .update(&services, &self.node, std::time::Instant::now());
    }

    /// Whether a program other than this process and `child` has changed a table.
    fn read_foreign_changes(&mut self, child: u32) -> io::Result<bool> {
        let changed = self.notifications.read([self.netfilter.port(), child])?;
        Ok(changed.contains(POLICY_TABLE) || changed.contains(ANTI_SPOOF_TABLE))
    }

    /// Whether the tables are unchanged since the last write.
    fn check_intact(&mut self) -> io::Result<bool> {
        if self.read_foreign_changes(0)? {
            self.kernel = None;
        }
        Ok(self.kernel.is_some())
    }

    /// Writes the desired state. Returns whether this is the first write.
    async fn write(&mut self, config: &NetworkConfig) -> Result<bool, NetworkError> {
        let is_first_write = !self.has_written;
        if is_first_write {
            self.inherit_pods().map_err(NetworkError::io(WRITE_RULES))?;
        }
        self.refresh_policies();
        let desired = self.planner.desired_tables();
        for _ in 0..ATTEMPTS_MAX {
            self.check_intact()
                .map_err(NetworkError::io(READ_NOTIFICATIONS))?;
            // `kernel` stays `None` if this future is cancelled.
            let is_touched = match self.kernel.take() {
                Some(before) => self.write_diff(&before, &desired).await?,
                None => {
                    let child = execute("nft", &replace_tables_script(config, &desired)).await?;
                    self.read_foreign_changes(child)
                        .map_err(NetworkError::io(READ_NOTIFICATIONS))?
                }
            };
            if !is_touched {
                self.kernel = Some(desired);
                self.has_written = true;
                return Ok(is_first_write);
            }
        }
        Err(NetworkError::io(WRITE_RULES)(io::Error::other(
            "another program keeps changing them",
        )))
    }

    /// Writes the differences. Returns whether another program changed the tables meanwhile.
    async fn write_diff(
        &mut self,
        before: &DesiredTables,
        desired: &DesiredTables,
    ) -> Result<bool, NetworkError> {
        let sets = desired.sets.iter();
        let chains = desired.chains.iter();
        let new = declarations(
            sets.filter(|(name, _)| !before.sets.contains_key(*name)),
            chains.filter(|(name, _)| !before.chains.contains_key(*name)),
        );
        let mut is_touched = false;
        if !new.is_empty() {
            let child = execute("nft", &add_script(&new)).await?;
            is_touched |= self
                .read_foreign_changes(child)
                .map_err(NetworkError::io(READ_NOTIFICATIONS))?;
        }
        self.update_elements(before, desired)
            .map_err(NetworkError::io(WRITE_RULES))?;
        let sets = before.sets.keys();
        let chains = before.chains.keys();
        let idle = remove_script(
            sets.filter(|name| !desired.sets.contains_key(*name)),
            chains.filter(|name| !desired.chains.contains_key(*name)),
        );
        if !idle.is_empty() {
            let child = execute("nft", &idle).await?;
            is_touched |= self
                .read_foreign_changes(child)
                .map_err(NetworkError::io(READ_NOTIFICATIONS))?;
        }
        Ok(is_touched)
    }

    /// Updates the elements of existing sets.
    fn update_elements(&mut self, before: &DesiredTables, desired: &DesiredTables) -> io::Result<()> {
        let mut own = ElementDiff::default();
        own.add("own", &before.allowed_sources, &desired.allowed_sources);
        self.netfilter
            .commit_refs(ANTI_SPOOF_TABLE, own.deleted_refs(), own.added_refs())?;
        let mut policy = ElementDiff::default();
        for (name, set) in &before.sets {
            if let Some(now) = desired.sets.get(name) {
                policy.add(name, &set.elements, &now.elements);
            }
        }
        policy.add("itself", &before.hairpin, &desired.hairpin);
        policy.add("ingress", &before.ingress, &desired.ingress);
        policy.add("egress", &before.egress, &desired.egress);
        self.netfilter
            .commit_refs(POLICY_TABLE, policy.deleted_refs(), policy.added_refs())
    }

    /// Reads the pods that an earlier agent attached and that this agent does not know.
    fn inherit_pods(&mut self) -> io::Result<()> {
        let known: Vec<Ipv4Addr> = self.planner.pods.values().map(|pod| pod.address).collect();
        let found = self.netfilter.elements(ANTI_SPOOF_TABLE, "own")?;
        let found = found
            .iter()
            .filter_map(|entry| Key::decode_interface_address(&entry.key));
        self.planner.inherited_pods = found.filter(|(_, address)| !known.contains(address)).collect();
        Ok(())
    }
}

/// Changed elements, encoded for the kernel.
#[derive(Debug, Default)]
struct ElementDiff<'a> {
    deleted: Vec<(&'a str, Vec<u8>)>,
    added: Vec<(&'a str, Vec<u8>, &'a Data)>,
}

impl<'a> ElementDiff<'a> {
    fn add(&mut self, set: &'a str, before: &Arc<Elements>, now: &'a Arc<Elements>) {
        if Arc::ptr_eq(before, now) {
            return;
        }
        let gone = before.iter().filter(|(key, data)| now.get(key) != Some(data));
        self.deleted.extend(gone.map(|(key, _)| (set, key.encode())));
        let new = now.iter().filter(|(key, data)| before.get(key) != Some(data));
        self.added
            .extend(new.map(|(key, data)| (set, key.encode(), data)));
    }

    fn deleted_refs(&self) -> Vec<ElementRef<'_>> {
        let gone = self.deleted.iter().map(|(set, key)| (*set, &**key, &Data::None));
        gone.collect()
    }

    fn added_refs(&self) -> Vec<ElementRef<'_>> {
        let new = self.added.iter().map(|(set, key, data)| (*set, &**key, *data));
        new.collect()
    }
}

/// Enforces policies on the node's current network, which may appear later or be replaced.
pub(crate) async fn run(
    mut network: watch::Receiver<Option<Arc<Network>>>,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    applied: watch::Sender<u64>,
) {
    loop {
        let current: Option<Arc<Network>> = network.borrow_and_update().clone();
        let keep = async {
            match &current {
                Some(network) => network.enforce_policies(&mut services, &applied).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = network.changed() => if changed.is_err() { return },
            () = keep => return,
        }
    }
}
