//! Writes the table `ip bh-svc`, and repairs it when another program changes it.
//!
//! At start, after a failure, and after another program has changed the table, the reconciler reads the table and rewrites only the
//! chains and elements that differ. Afterwards it writes only what a change of a Service requires.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use tokio::sync::watch;
use tokio::time::Instant;

use super::chain::{Chain, InstalledChains};
use super::element::{Element, Value, managed_sets};
use super::rules::{
    DISPATCH_CHAIN, LEGACY_FRONTENDS_MAP, SETS, SharedChain, fixed_chains, provisional_unknown_chain,
};
use super::{FrontendChange, ServicePlanner};
use crate::items::ClusterItems;
use crate::network::firewall::{delete_table_script, run_batch as execute};
use crate::network::frontend::{Flow, Frontend, decode_endpoint};
use crate::network::load_balancer::EndpointProber;
use crate::network::nft::{
    ChangeSubscription, ChangeWaiter, Data, Entry, Netfilter, SERVICES_TABLE, ignore_not_found,
};
use crate::network::{Network, NetworkConfig, NetworkError, Protocol};

/// Pause between two attempts. It also limits repairs while another program keeps changing the table.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Elements per transaction, so that other tasks are not delayed for long. A frontend is never split.
const TRANSACTION_ELEMENTS: usize = 1000;

/// Runs `reconcile_services` on the node's current network, which may appear later or be replaced.
pub(crate) async fn run(
    node_name: String,
    mut network: watch::Receiver<Option<Arc<Network>>>,
    services: watch::Receiver<Arc<ClusterItems>>,
    applied: watch::Sender<u64>,
) {
    loop {
        let config = network
            .borrow_and_update()
            .as_ref()
            .map(|network| network.config.clone());
        let serve = async {
            match &config {
                Some(config) => reconcile_services(config, &node_name, services.clone(), &applied).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = network.changed() => if changed.is_err() { return },
            () = serve => return,
        }
    }
}

/// Implements Services on this node until the sender of `services` is dropped. `applied` receives the revision in the kernel.
pub async fn reconcile_services(
    config: &NetworkConfig,
    node: &str,
    mut services: watch::Receiver<Arc<ClusterItems>>,
    applied: &watch::Sender<u64>,
) {
    let mut last_error = None;
    while let Err(error) = reconcile_loop(config, node, &mut services, applied).await {
        let cause = error_chain(&error);
        if last_error.as_ref() != Some(&cause) {
            tracing::warn!(cause, "failed to write the Service rules; retrying");
            last_error = Some(cause);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn reconcile_loop(
    config: &NetworkConfig,
    node: &str,
    services: &mut watch::Receiver<Arc<ClusterItems>>,
    applied: &watch::Sender<u64>,
) -> Result<(), NetworkError> {
    // The existing table stays in effect until the Services are known.
    while services.borrow_and_update().revision == 0 {
        if services.changed().await.is_err() {
            return Ok(());
        }
    }
    let mut prober = EndpointProber::default();
    loop {
        let begun = Instant::now();
        let mut reconciler =
            ServiceReconciler::new(config, node).map_err(NetworkError::io("open a netfilter socket"))?;
        loop {
            let revision = {
                let wanted = services.borrow_and_update();
                reconciler.planner.set_zones(&wanted.zones);
                reconciler
                    .planner
                    .set_services(&prober.filter(&wanted.services, node));
                wanted.revision
            };
            reconciler.write().await?;
            applied.send_replace(revision);
            let affinity_check_at = reconciler.affinity_check_at;
            tokio::select! {
                changed = services.changed() => if changed.is_err() { return Ok(()) },
                () = prober.changed() => {}
                changed = reconciler.wait_for_foreign_change() => {
                    changed.map_err(NetworkError::io("read nftables notifications"))?;
                    tracing::info!("another program changed the Service rules; restoring them");
                    tokio::time::sleep_until(begun + RETRY_DELAY).await;
                    break;
                }
                () = tokio::time::sleep_until(affinity_check_at.unwrap_or(begun)), if affinity_check_at.is_some() => {
                    reconciler.affinity_check_at = None;
                    reconciler.delete_stale_affinities().map_err(NetworkError::io("delete stale session affinities"))?;
                }
            }
        }
    }
}

struct ServiceReconciler<'a> {
    config: &'a NetworkConfig,
    netfilter: Netfilter,
    notifications: ChangeSubscription,
    waiter: ChangeWaiter,
    planner: ServicePlanner,
    installed: InstalledChains,
    /// The first write has finished, so later writes only contain changes.
    is_complete: bool,
    /// Another program has changed the table since it was read.
    has_foreign_change: bool,
    /// When to check again for affinities to removed endpoints, which a packet in flight may have recreated.
    affinity_check_at: Option<Instant>,
}

impl<'a> ServiceReconciler<'a> {
    fn new(config: &'a NetworkConfig, node: &str) -> io::Result<Self> {
        let news = ChangeSubscription::open()?;
        Ok(Self {
            config,
            netfilter: Netfilter::open()?,
            waiter: news.waiter()?,
            notifications: news,
            planner: ServicePlanner::new(node, config),
            installed: InstalledChains::default(),
            is_complete: false,
            has_foreign_change: false,
            affinity_check_at: None,
        })
    }

    /// Writes the pending changes.
    async fn write(&mut self) -> Result<(), NetworkError> {
        let due = std::mem::take(&mut self.planner.dirty_chains).into_iter();
        let (needed, unused): (Vec<SharedChain>, Vec<SharedChain>) =
            due.partition(|chain| self.planner.chain_users.contains_key(chain));
        let needed: Vec<Chain> = needed.iter().map(SharedChain::chain).collect();
        match self.is_complete {
            true => self.install_differing(needed).await?,
            false => self.adopt_table(needed).await?,
        }
        let changes = self.planner.take_changes();
        for (index, changes) in split_transactions(&changes).enumerate() {
            if index > 0 {
                tokio::task::yield_now().await;
            }
            let gone = changes.iter().flat_map(|change| &change.deleted);
            let gone = gone.map(|element| element.encode(None)).collect();
            let new = changes.iter().flat_map(|change| &change.added);
            let new = new.map(|(element, value)| element.encode(Some(*value))).collect();
            self.netfilter
                .commit(SERVICES_TABLE, gone, new)
                .map_err(write_error())?;
        }
        self.reset_stale_clients(&changes).map_err(write_error())?;
        self.remove_chains(unused.iter().map(|shared| shared.chain().name).collect());
        if !self.is_complete {
            self.finish_first_write().await?;
        }
        Ok(())
    }

    /// Reads the table and installs the chains that its elements will need.
    async fn adopt_table(&mut self, shared: Vec<Chain>) -> Result<(), NetworkError> {
        self.installed = InstalledChains(
            self.netfilter
                .rule_comments(SERVICES_TABLE)
                .map_err(write_error())?,
        );
        let mut chains = fixed_chains(self.config);
        if !chains.iter().all(|chain| self.installed.has(chain)) {
            let unknown = provisional_unknown_chain();
            chains.retain(|chain| chain.name != unknown.name);
            chains.push(unknown);
        }
        chains.extend(shared);
        // Do not replace an installed dispatch chain yet. That of an older agent reads other sets, and keeps serving until the current sets
        // are filled.
        let is_deferred =
            |chain: &Chain| chain.name == DISPATCH_CHAIN && self.installed.0.contains_key(DISPATCH_CHAIN);
        let differing = chains
            .iter()
            .filter(|chain| !self.installed.has(chain) && !is_deferred(chain));
        let differing: Vec<Chain> = differing.cloned().collect();
        if let Err(error) = self.install(&differing).await {
            // The update fails if, for example, an existing set has the same name but another type.
            let cause = error_chain(&error);
            tracing::info!(cause, "cannot update the table of Services; recreating it");
            self.installed = InstalledChains::default();
            let text = delete_table_script(SERVICES_TABLE) + &self.installed.replace(SETS, &chains);
            self.execute(&text).await?;
        }
        let found = read_elements(&mut self.netfilter).map_err(write_error())?;
        self.planner.set_observed(found);
        Ok(())
    }

    /// Gives the fixed chains their final form once all elements are written, and removes leftovers.
    async fn finish_first_write(&mut self) -> Result<(), NetworkError> {
        let fixed = fixed_chains(self.config);
        let shared = self.planner.chain_users.keys().map(|shared| shared.chain().name);
        let wanted: BTreeSet<String> = fixed
            .iter()
            .map(|chain| chain.name.clone())
            .chain(shared)
            .collect();
        self.install_differing(fixed).await?;
        if let Err(error) = ignore_not_found(self.netfilter.remove_set(SERVICES_TABLE, LEGACY_FRONTENDS_MAP))
        {
            tracing::warn!(%error, "failed to remove an unused map from the table of Services");
        }
        let leftovers = self.installed.0.keys().filter(|name| !wanted.contains(*name));
        self.remove_chains(leftovers.cloned().collect());
        self.is_complete = true;
        Ok(())
    }

    async fn install_differing(&mut self, mut chains: Vec<Chain>) -> Result<(), NetworkError> {
        chains.retain(|chain| !self.installed.has(chain));
        match chains.is_empty() {
            true => Ok(()),
            false => self.install(&chains).await,
        }
    }

    /// Declares all sets and replaces `chains`, in one transaction.
    async fn install(&mut self, chains: &[Chain]) -> Result<(), NetworkError> {
        let text = self.installed.replace(SETS, chains);
        self.execute(&text).await
    }

    async fn execute(&mut self, text: &str) -> Result<(), NetworkError> {
        let child = execute("nft", text).await?;
        self.read_foreign_changes(child).map_err(write_error())
    }

    /// Removes chains that no element refers to. A failure is only logged, because Services work regardless.
    fn remove_chains(&mut self, mut names: Vec<String>) {
        names.retain(|name| self.installed.0.contains_key(name));
        match self.netfilter.remove_chains(SERVICES_TABLE, &names) {
            Ok(()) => names.iter().for_each(|name| drop(self.installed.0.remove(name))),
            Err(error) => {
                tracing::warn!(%error, "failed to remove unused chains from the table of Services")
            }
        }
    }

    /// Makes the clients of removed endpoints choose a new endpoint.
    fn reset_stale_clients(&mut self, changes: &[FrontendChange]) -> io::Result<()> {
        let moved = changes.iter().filter(|change| change.invalidates_flows());
        let mut frontends: BTreeSet<Frontend> = moved.map(|change| change.frontend).collect();
        match self.is_complete {
            // TCP flows need a reset only if they began while the table had no rules.
            true => frontends.retain(|front| front.protocol != Protocol::Tcp),
            // An earlier agent may have left stale flows.
            false => frontends.extend(
                self.planner
                    .frontends()
                    .filter(|front| front.protocol != Protocol::Tcp),
            ),
        }
        self.netfilter
            .delete_stale_flows(&frontends, |flow| self.planner.is_stale(flow))?;
        if changes
            .iter()
            .any(|change| change.has_affinity && change.invalidates_flows())
        {
            self.delete_stale_affinities()?;
            self.affinity_check_at = Some(Instant::now() + RETRY_DELAY);
        }
        Ok(())
    }

    /// Removes affinities to removed endpoints.
    fn delete_stale_affinities(&mut self) -> io::Result<()> {
        for affinity in self.netfilter.elements(SERVICES_TABLE, "affinity")? {
            if !parse_affinity(&affinity).is_some_and(|flow| self.planner.is_affinity_valid(&flow)) {
                let data = Data::None;
                // Delete each element in its own transaction, because any element may expire meanwhile and would fail the whole
                // transaction.
                let done =
                    self.netfilter
                        .commit(SERVICES_TABLE, vec![Entry { data, ..affinity }], Vec::new());
                ignore_not_found(done)?;
            }
        }
        Ok(())
    }

    /// Reads pending notifications, and ignores the changes of this process and of `child`.
    fn read_foreign_changes(&mut self, child: u32) -> io::Result<()> {
        self.has_foreign_change |= self
            .notifications
            .read([self.netfilter.port(), child])?
            .contains(SERVICES_TABLE);
        Ok(())
    }

    /// Resolves when another program has changed the table.
    async fn wait_for_foreign_change(&mut self) -> io::Result<()> {
        loop {
            self.read_foreign_changes(0)?;
            if self.has_foreign_change {
                return Ok(());
            }
            self.waiter.wait().await?;
        }
    }
}

fn write_error() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::io("update the Service rules")
}

/// Parses an element of the map `affinity`.
fn parse_affinity(affinity: &Entry) -> Option<Flow> {
    let Data::Value(endpoint) = &affinity.data else {
        return None;
    };
    let (client, front) = affinity.key.split_first_chunk::<4>()?;
    Some(Flow {
        client: (*client).into(),
        frontend: Frontend::decode(front)?.0,
        endpoint: decode_endpoint(endpoint)?,
    })
}

/// Reads the kernel's elements, and deletes the elements that this version cannot have written.
fn read_elements(netfilter: &mut Netfilter) -> io::Result<BTreeMap<Element, Value>> {
    let mut found = BTreeMap::new();
    let mut unrecognized = Vec::new();
    for set in managed_sets() {
        for entry in netfilter.elements(SERVICES_TABLE, set)? {
            match Element::decode(&entry) {
                Some((element, value)) => drop(found.insert(element, value)),
                None => unrecognized.push(entry),
            }
        }
    }
    netfilter.commit(SERVICES_TABLE, unrecognized, Vec::new())?;
    Ok(found)
}

/// Splits changes into independent transactions.
fn split_transactions(mut changes: &[FrontendChange]) -> impl Iterator<Item = &[FrontendChange]> {
    std::iter::from_fn(move || {
        let mut elements = 0;
        let last = changes.iter().position(|change| {
            elements += change.deleted.len() + change.added.len();
            elements >= TRANSACTION_ELEMENTS
        });
        let (part, rest) = changes.split_at(last.map_or(changes.len(), |last| last + 1));
        changes = rest;
        (!part.is_empty()).then_some(part)
    })
}
