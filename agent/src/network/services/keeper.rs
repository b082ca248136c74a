//! Writes the table `ip bh-svc`, and repairs it when another program changes it.
//!
//! At start, after a failure, and after another program has changed the table, the reconciler reads the table and rewrites only the
//! chains and elements that differ. Afterwards it writes only what a change of a Service requires.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::chain::{Chain, Installed};
use super::element::{Element, Value, sets};
use super::rules::{LEAD, OLD_FRONTS, SETS, SharedChain, drop_unknown, fixed};
use super::{Change, Table};
use crate::network::firewall::{removal, run as execute};
use crate::network::front::{Flow, Front, read_endpoint};
use crate::network::nft::{Alarm, Data, Entry, Netfilter, News, SERVICES, unless_gone};
use crate::network::{Network, NetworkConfig, NetworkError, Protocol};
use crate::objects::Services;

/// Pause between two attempts. It also limits repairs while another program keeps changing the table.
const PAUSE: Duration = Duration::from_secs(1);
/// Elements per transaction, so that other tasks are not delayed for long. A frontend is never split.
const TRANSACTION_ELEMENTS: usize = 1000;

/// Runs `keep` on the node's current network, which may appear later or be replaced.
pub(crate) async fn run(
    node_name: String,
    mut network: watch::Receiver<Option<Arc<Network>>>,
    services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    loop {
        let config = network
            .borrow_and_update()
            .as_ref()
            .map(|network| network.config.clone());
        let serve = async {
            match &config {
                Some(config) => keep(config, &node_name, services.clone(), &reached).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = network.changed() => if changed.is_err() { return },
            () = serve => return,
        }
    }
}

/// Implements Services on this node until the sender of `services` is dropped. `reached` receives the revision in the kernel.
pub async fn keep(
    config: &NetworkConfig,
    node: &str,
    mut services: watch::Receiver<Arc<Services>>,
    reached: &watch::Sender<u64>,
) {
    let mut said = None;
    while let Err(error) = follow(config, node, &mut services, reached).await {
        let cause = runtime::monitor::chain(&error);
        if said.as_ref() != Some(&cause) {
            tracing::warn!(cause, "failed to write the Service rules; retrying");
            said = Some(cause);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn follow(
    config: &NetworkConfig,
    node: &str,
    services: &mut watch::Receiver<Arc<Services>>,
    reached: &watch::Sender<u64>,
) -> Result<(), NetworkError> {
    // The existing table stays in effect until the Services are known.
    while services.borrow_and_update().revision == 0 {
        if services.changed().await.is_err() {
            return Ok(());
        }
    }
    loop {
        let begun = Instant::now();
        let mut keeper = Keeper::new(config, node).map_err(NetworkError::io("open a netfilter socket"))?;
        loop {
            let revision = {
                let wanted = services.borrow_and_update();
                keeper.table.place(&wanted.zones);
                keeper.table.want(&wanted.by_key);
                wanted.revision
            };
            keeper.write().await?;
            reached.send_replace(revision);
            let choices_due = keeper.choices_due;
            tokio::select! {
                changed = services.changed() => if changed.is_err() { return Ok(()) },
                changed = keeper.disturbed() => {
                    changed.map_err(NetworkError::io("read nftables notifications"))?;
                    tracing::info!("another program changed the Service rules; restoring them");
                    tokio::time::sleep_until(begun + PAUSE).await;
                    break;
                }
                () = tokio::time::sleep_until(choices_due.unwrap_or(begun)), if choices_due.is_some() => {
                    keeper.choices_due = None;
                    keeper.forget_choices().map_err(NetworkError::io("delete stale session affinities"))?;
                }
            }
        }
    }
}

struct Keeper<'a> {
    config: &'a NetworkConfig,
    netfilter: Netfilter,
    news: News,
    alarm: Alarm,
    table: Table,
    installed: Installed,
    /// The first write has finished, so later writes only contain changes.
    is_complete: bool,
    /// Another program has changed the table since it was read.
    is_disturbed: bool,
    /// When to check again for affinities to removed endpoints, which a packet in flight may have recreated.
    choices_due: Option<Instant>,
}

impl<'a> Keeper<'a> {
    fn new(config: &'a NetworkConfig, node: &str) -> io::Result<Self> {
        let news = News::open()?;
        Ok(Self {
            config,
            netfilter: Netfilter::open()?,
            alarm: news.alarm()?,
            news,
            table: Table::new(node, config),
            installed: Installed::default(),
            is_complete: false,
            is_disturbed: false,
            choices_due: None,
        })
    }

    /// Writes the pending changes.
    async fn write(&mut self) -> Result<(), NetworkError> {
        let due = std::mem::take(&mut self.table.chains_due).into_iter();
        let (needed, unused): (Vec<SharedChain>, Vec<SharedChain>) =
            due.partition(|chain| self.table.chain_users.contains_key(chain));
        let needed: Vec<Chain> = needed.iter().map(SharedChain::chain).collect();
        match self.is_complete {
            true => self.install_differing(needed).await?,
            false => self.take_over(needed).await?,
        }
        let changes = self.table.changes();
        for (index, changes) in transactions(&changes).enumerate() {
            if index > 0 {
                tokio::task::yield_now().await;
            }
            let gone = changes.iter().flat_map(|change| &change.gone);
            let gone = gone.map(|element| element.entry(None)).collect();
            let new = changes.iter().flat_map(|change| &change.new);
            let new = new.map(|(element, value)| element.entry(Some(*value))).collect();
            self.netfilter.commit(SERVICES, gone, new).map_err(failed())?;
        }
        self.lead_anew(&changes).map_err(failed())?;
        self.remove_chains(unused.iter().map(|shared| shared.chain().name).collect());
        if !self.is_complete {
            self.complete().await?;
        }
        Ok(())
    }

    /// Reads the table and installs the chains that its elements will need.
    async fn take_over(&mut self, shared: Vec<Chain>) -> Result<(), NetworkError> {
        self.installed = Installed(self.netfilter.rule_comments(SERVICES).map_err(failed())?);
        let mut chains = fixed(self.config);
        if !chains.iter().all(|chain| self.installed.has(chain)) {
            let unknown = drop_unknown();
            chains.retain(|chain| chain.name != unknown.name);
            chains.push(unknown);
        }
        chains.extend(shared);
        // An older agent's `lead` reads other sets. It keeps serving until the current sets are filled.
        let is_deferred = |chain: &Chain| chain.name == LEAD && self.installed.0.contains_key(LEAD);
        let differing = chains
            .iter()
            .filter(|chain| !self.installed.has(chain) && !is_deferred(chain));
        let differing: Vec<Chain> = differing.cloned().collect();
        if let Err(error) = self.install(&differing).await {
            // For example, a set has the right name and another type.
            let cause = runtime::monitor::chain(&error);
            tracing::info!(cause, "cannot update the table of Services; recreating it");
            self.installed = Installed::default();
            let text = removal(SERVICES) + &self.installed.replace(SETS, &chains);
            self.execute(&text).await?;
        }
        let found = standing(&mut self.netfilter).map_err(failed())?;
        self.table.found(found);
        Ok(())
    }

    /// Gives the fixed chains their final form once all elements are written, and removes leftovers.
    async fn complete(&mut self) -> Result<(), NetworkError> {
        let fixed = fixed(self.config);
        let shared = self.table.chain_users.keys().map(|shared| shared.chain().name);
        let wanted: BTreeSet<String> = fixed
            .iter()
            .map(|chain| chain.name.clone())
            .chain(shared)
            .collect();
        self.install_differing(fixed).await?;
        if let Err(error) = unless_gone(self.netfilter.remove_set(SERVICES, OLD_FRONTS)) {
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
        self.hear(child).map_err(failed())
    }

    /// Removes chains that no element refers to. A failure is only logged, because Services work regardless.
    fn remove_chains(&mut self, mut names: Vec<String>) {
        names.retain(|name| self.installed.0.contains_key(name));
        match self.netfilter.remove_chains(SERVICES, &names) {
            Ok(()) => names.iter().for_each(|name| drop(self.installed.0.remove(name))),
            Err(error) => tracing::warn!(%error, "failed to remove unused chains from the table of Services"),
        }
    }

    /// Makes the clients of removed endpoints choose a new endpoint.
    fn lead_anew(&mut self, changes: &[Change]) -> io::Result<()> {
        let moved = changes.iter().filter(|change| change.moves_clients());
        let mut fronts: BTreeSet<Front> = moved.map(|change| change.front).collect();
        match self.is_complete {
            // TCP flows need a reset only if they began while the table had no rules.
            true => fronts.retain(|front| front.protocol != Protocol::Tcp),
            // An earlier agent may have left stale flows.
            false => fronts.extend(
                self.table
                    .fronts()
                    .filter(|front| front.protocol != Protocol::Tcp),
            ),
        }
        self.netfilter
            .lead_anew(&fronts, |flow| self.table.is_stale(flow))?;
        if changes
            .iter()
            .any(|change| change.is_sticky && change.moves_clients())
        {
            self.forget_choices()?;
            self.choices_due = Some(Instant::now() + PAUSE);
        }
        Ok(())
    }

    /// Removes affinities to removed endpoints.
    fn forget_choices(&mut self) -> io::Result<()> {
        for choice in self.netfilter.elements(SERVICES, "affinity")? {
            if !remembered(&choice).is_some_and(|flow| self.table.stays(&flow)) {
                let data = Data::None;
                // One transaction each, because any element may expire meanwhile.
                let done = self
                    .netfilter
                    .commit(SERVICES, vec![Entry { data, ..choice }], Vec::new());
                unless_gone(done)?;
            }
        }
        Ok(())
    }

    /// Reads pending notifications, and ignores the changes of this process and of `child`.
    fn hear(&mut self, child: u32) -> io::Result<()> {
        self.is_disturbed |= self.news.read([self.netfilter.port(), child])?.has(SERVICES);
        Ok(())
    }

    /// Resolves when another program has changed the table.
    async fn disturbed(&mut self) -> io::Result<()> {
        loop {
            self.hear(0)?;
            if self.is_disturbed {
                return Ok(());
            }
            self.alarm.wait().await?;
        }
    }
}

fn failed() -> impl FnOnce(io::Error) -> NetworkError {
    NetworkError::io("update the Service rules")
}

/// Parses an element of the map `affinity`.
fn remembered(choice: &Entry) -> Option<Flow> {
    let Data::Value(endpoint) = &choice.data else {
        return None;
    };
    let (client, front) = choice.key.split_first_chunk::<4>()?;
    Some(Flow {
        client: (*client).into(),
        front: Front::read(front)?.0,
        endpoint: read_endpoint(endpoint)?,
    })
}

/// Reads the kernel's elements, and deletes the elements that this version cannot have written.
fn standing(netfilter: &mut Netfilter) -> io::Result<BTreeMap<Element, Value>> {
    let mut found = BTreeMap::new();
    let mut strange = Vec::new();
    for set in sets() {
        for entry in netfilter.elements(SERVICES, set)? {
            match Element::read(&entry) {
                Some((element, value)) => drop(found.insert(element, value)),
                None => strange.push(entry),
            }
        }
    }
    netfilter.commit(SERVICES, strange, Vec::new())?;
    Ok(found)
}

/// Splits changes into independent transactions.
fn transactions(mut changes: &[Change]) -> impl Iterator<Item = &[Change]> {
    std::iter::from_fn(move || {
        let mut elements = 0;
        let last = changes.iter().position(|change| {
            elements += change.gone.len() + change.new.len();
            elements >= TRANSACTION_ELEMENTS
        });
        let (part, rest) = changes.split_at(last.map_or(changes.len(), |last| last + 1));
        changes = rest;
        (!part.is_empty()).then_some(part)
    })
}
