//! Keeps the table `ip bh-svc` as it is to be, whoever changes it.
//!
//! What an earlier agent has written stays in use: the rules are written anew around it, and elements are changed where they
//! differ. The same is done after each failure, and whenever somebody else has touched the table.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use tokio::sync::watch;
use tokio::time::Instant;

use super::element::{Element, Value, sets};
use super::rules::{refuse, rules};
use super::{Change, Table};
use crate::network::firewall::{replace, run as execute};
use crate::network::front::{Flow, Front, read_endpoint};
use crate::network::nft::{Alarm, Data, Entry, Netfilter, News, SERVICES, unless_gone};
use crate::network::{NetworkConfig, NetworkError, Protocol};
use crate::node::Node;
use crate::objects::Services;

/// Between two attempts, also to be right where somebody else keeps changing the table.
const PAUSE: Duration = Duration::from_secs(1);
/// Elements of one transaction, but that a front is never cut: few enough to hold up nothing else for long.
const TRANSACTION_ELEMENTS: usize = 1000;

/// As `keep`, for a node whose network comes later, or changes.
pub(crate) async fn run(
    node: Arc<Node>,
    services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    let mut network = node.network_changes();
    loop {
        let config = network
            .borrow_and_update()
            .as_ref()
            .map(|network| network.config.clone());
        let serve = async {
            match &config {
                Some(config) => keep(config, &node.name, services.clone(), &reached).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = network.changed() => if changed.is_err() { return },
            () = serve => return,
        }
    }
}

/// Has this node serve the cluster's Services until nobody tells of them any more. `reached` gets the revision that the kernel is at.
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
            tracing::warn!(cause, "services do not lead where they should; trying again");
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
    // Nobody has said which there are: what stands goes on.
    while services.borrow_and_update().revision == 0 {
        if services.changed().await.is_err() {
            return Ok(());
        }
    }
    loop {
        let begun = Instant::now();
        let mut keeper =
            Keeper::new(config, node).map_err(NetworkError::io("speak with the packet filter"))?;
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
                    changed.map_err(NetworkError::io("hear of changes of nftables"))?;
                    tracing::info!("somebody has changed how services are reached; putting it right");
                    tokio::time::sleep_until(begun + PAUSE).await;
                    break;
                }
                () = tokio::time::sleep_until(choices_due.unwrap_or(begun)), if choices_due.is_some() => {
                    keeper.choices_due = None;
                    keeper.forget_choices().map_err(NetworkError::io("end clients' affinities"))?;
                }
            }
        }
    }
}

/// Affinities by how long they last, and who may reach each guarded Service.
type Ruled = (BTreeSet<u32>, BTreeMap<u64, Vec<Ipv4Net>>);

struct Keeper<'a> {
    config: &'a NetworkConfig,
    netfilter: Netfilter,
    news: News,
    alarm: Alarm,
    table: Table,
    /// Affinities and guards for which there are rules; none before there are any of this agent.
    ruled: Option<Ruled>,
    /// The kernel has everything: from now on changes alone count.
    is_complete: bool,
    /// Somebody else has changed the table since it was looked at as a whole.
    is_disturbed: bool,
    /// When to look once more for clients that stay with an endpoint that has gone: a packet may have been under way.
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
            ruled: None,
            is_complete: false,
            is_disturbed: false,
            choices_due: None,
        })
    }

    /// Has the kernel know what is wanted.
    async fn write(&mut self) -> Result<(), NetworkError> {
        let failed = || NetworkError::io("change how services are reached");
        let (affinities, guards) = (&self.table.affinities, &self.table.guards);
        let is_ruled = |ruled: &(_, _)| (&ruled.0, &ruled.1) == (affinities, guards);
        if !self.ruled.as_ref().is_some_and(is_ruled) {
            let ruled = (affinities.clone(), guards.clone());
            self.is_complete = false;
            let child = replace(SERVICES, &rules(self.config, affinities, guards)).await?;
            self.hear(child).map_err(failed())?;
            let found = standing(&mut self.netfilter).map_err(failed())?;
            self.table.found(found);
            self.ruled = Some(ruled);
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
        if !self.is_complete {
            let child = execute("nft", &refuse()).await?;
            self.hear(child).map_err(failed())?;
            self.is_complete = true;
        }
        Ok(())
    }

    /// Has clients of endpoints that have gone choose again.
    fn lead_anew(&mut self, changes: &[Change]) -> io::Result<()> {
        let moved = changes.iter().filter(|change| change.moves_clients());
        let mut fronts: BTreeSet<Front> = moved.map(|change| change.front).collect();
        match self.is_complete {
            // Of TCP only those that began while there were no rules.
            true => fronts.retain(|front| front.protocol != Protocol::Tcp),
            // What an earlier agent has left to be done is not known.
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

    /// Ends affinities to endpoints that have gone.
    fn forget_choices(&mut self) -> io::Result<()> {
        for choice in self.netfilter.elements(SERVICES, "affinity")? {
            if !remembered(&choice).is_some_and(|flow| self.table.stays(&flow)) {
                let data = Data::None;
                // One by one: each may end by itself meanwhile.
                let done = self
                    .netfilter
                    .commit(SERVICES, vec![Entry { data, ..choice }], Vec::new());
                unless_gone(done)?;
            }
        }
        Ok(())
    }

    /// Hears what has changed, be it by this process or by its child.
    fn hear(&mut self, child: u32) -> io::Result<()> {
        self.is_disturbed |= self.news.read([self.netfilter.port(), child])?.has(SERVICES);
        Ok(())
    }

    /// Resolves when somebody else has changed the table.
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

/// A client, and where it went, out of the map `affinity`.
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

/// What the kernel has. What no agent of this version can have written is taken away.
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

/// Changes in parts of some size, each of which can stand alone.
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
