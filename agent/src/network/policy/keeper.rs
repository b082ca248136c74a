//! Keeps the tables of policies as they are to be, whoever changes them.
//!
//! What is there is replaced whole when an agent begins, after a failure and when somebody else has touched it, in one transaction:
//! there is no moment without rules. All else is a matter of elements, but for chains that are new.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::resting::Resting;
use super::rules::{added, anew, declared, removed};
use super::{Elements, Identity, Key, Table, Tenant, Wanted};
use crate::network::firewall::run as execute;
use crate::network::nft::{Alarm, Data, Named, Netfilter, News, OWN, POLICY};
use crate::network::pod::host_name;
use crate::network::{Network, NetworkConfig, NetworkError, Peer};
use crate::node::Node;
use crate::objects::Services;

/// Between two attempts, also to be right where somebody else keeps changing the tables.
const PAUSE: Duration = Duration::from_millis(100);
/// Attempts in a row, where somebody changes the tables during each.
const ATTEMPTS_MAX: usize = 5;

/// Sees to it that policies hold for the node's pods. One of a network.
#[derive(Debug)]
pub(in crate::network) struct Guard {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    table: Table,
    netfilter: Netfilter,
    news: News,
    /// What all nodes are told; none while nobody follows it.
    told: Option<watch::Receiver<Arc<Services>>>,
    /// This one's name.
    node: String,
    resting: Resting,
    /// What the kernel has; none where that is not known.
    kernel: Option<Wanted>,
    /// An agent has begun to write.
    has_begun: bool,
}

impl Guard {
    pub(in crate::network) fn open() -> io::Result<Self> {
        let state = State {
            table: Table::default(),
            netfilter: Netfilter::open()?,
            news: News::open()?,
            told: None,
            node: String::new(),
            resting: Resting::default(),
            kernel: None,
            has_begun: false,
        };
        Ok(Self {
            state: Mutex::new(state),
        })
    }

    /// Says which pods there are, and where policies are told. Pods that an agent has left are among them: what holds for them goes on.
    /// Whether the tables were written for the first time.
    pub(in crate::network) async fn begin(
        &self,
        config: &NetworkConfig,
        pods: Vec<(String, Tenant)>,
        told: watch::Receiver<Arc<Services>>,
        node: &str,
    ) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        state.told = Some(told);
        node.clone_into(&mut state.node);
        state.table.pods.extend(pods);
        state.write(config).await
    }

    /// Addresses of this node that are not to be given to another pod yet.
    pub(in crate::network) async fn resting(&self, settled: u64) -> BTreeSet<Ipv4Addr> {
        let mut state = self.state.lock().await;
        state.hear_told();
        state.resting.addresses(settled, std::time::Instant::now())
    }

    /// Has the kernel know a pod before anything can reach it, or leave it. Returns what `begin` does.
    pub(in crate::network) async fn admit(
        &self,
        config: &NetworkConfig,
        uid: &str,
        address: Ipv4Addr,
        identity: &Identity,
    ) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        state.table.left.remove(&host_name(uid));
        let tenant = Tenant {
            address,
            identity: Some(identity.clone()),
        };
        state.table.pods.insert(uid.to_owned(), tenant);
        state.write(config).await
    }

    /// Forgets pods but for those whose interface stays.
    pub(in crate::network) async fn retain(
        &self,
        config: &NetworkConfig,
        stays: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.table.pods.retain(|uid, _| stays(&host_name(uid)));
        state.table.left.retain(|link, _| stays(link));
        if state.has_begun {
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
        if state.table.set_peers(peers) && state.has_begun {
            state.write(config).await?;
        }
        Ok(())
    }

    /// Whether the tables have been written.
    pub(in crate::network) async fn has_begun(&self) -> bool {
        self.state.lock().await.has_begun
    }

    /// Puts right what somebody else has changed; whether there was anything.
    pub(in crate::network) async fn look(&self, config: &NetworkConfig) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        if !state.has_begun || state.stands().map_err(NetworkError::io(HEAR))? {
            return Ok(false);
        }
        state.write(config).await?;
        Ok(true)
    }

    /// Enforces what is told until nobody tells anything any more. `reached` gets the revision that the kernel is at.
    pub(in crate::network) async fn keep(
        &self,
        config: &NetworkConfig,
        told: &mut watch::Receiver<Arc<Services>>,
        reached: &watch::Sender<u64>,
    ) {
        let mut said = None;
        while let Err(error) = self.follow(config, told, reached).await {
            let cause = runtime::monitor::chain(&error);
            if said.as_ref() != Some(&cause) {
                tracing::warn!(
                    cause,
                    "policies of the network do not hold as they should; trying again"
                );
                said = Some(cause);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn follow(
        &self,
        config: &NetworkConfig,
        told: &mut watch::Receiver<Arc<Services>>,
        reached: &watch::Sender<u64>,
    ) -> Result<(), NetworkError> {
        let alarm = self.state.lock().await.news.alarm();
        let alarm = alarm.map_err(NetworkError::io(HEAR))?;
        // Nobody has said which there are: what stands goes on.
        while told.borrow_and_update().revision == 0 {
            if told.changed().await.is_err() {
                return Ok(());
            }
        }
        loop {
            let begun = Instant::now();
            // What is written is at least as new.
            let revision = told.borrow_and_update().revision;
            self.state.lock().await.write(config).await?;
            reached.send_replace(revision);
            tokio::select! {
                changed = told.changed() => if changed.is_err() { return Ok(()) },
                disturbed = self.disturbed(&alarm) => {
                    disturbed.map_err(NetworkError::io(HEAR))?;
                    tracing::info!("somebody has changed the rules of policies; putting them right");
                    tokio::time::sleep_until(begun + PAUSE).await;
                }
            }
        }
    }

    /// Resolves when somebody else has changed a table.
    async fn disturbed(&self, alarm: &Alarm) -> io::Result<()> {
        loop {
            if !self.state.lock().await.stands()? {
                return Ok(());
            }
            alarm.wait().await?;
        }
    }
}

const HEAR: &str = "hear of changes of nftables";
const WRITE: &str = "write which pods may be reached";

impl State {
    /// Takes over what is told by now: it may be newer than what woke the caller.
    fn hear_told(&mut self) {
        let Some(told) = &self.told else { return };
        let told = told.borrow().clone();
        self.table.want(&told.policies);
        self.resting.follow(&told, &self.node, std::time::Instant::now());
    }

    /// Whether somebody else has changed a table: other than this process and its child.
    fn hear(&mut self, child: u32) -> io::Result<bool> {
        let changed = self.news.read([self.netfilter.port(), child])?;
        Ok(changed.has(POLICY) || changed.has(OWN))
    }

    /// Whether the kernel has what was last written, and nobody has touched it.
    fn stands(&mut self) -> io::Result<bool> {
        if self.hear(0)? {
            self.kernel = None;
        }
        Ok(self.kernel.is_some())
    }

    /// Has the kernel know what is wanted; whether it is the first time.
    async fn write(&mut self, config: &NetworkConfig) -> Result<bool, NetworkError> {
        let begins = !self.has_begun;
        if begins {
            self.take_over().map_err(NetworkError::io(WRITE))?;
        }
        self.hear_told();
        let wanted = self.table.wanted();
        for _ in 0..ATTEMPTS_MAX {
            self.stands().map_err(NetworkError::io(HEAR))?;
            // None also where this future is dropped half-way.
            let is_touched = match self.kernel.take() {
                Some(before) => self.follow(&before, &wanted).await?,
                None => {
                    let child = execute("nft", &anew(config, &wanted)).await?;
                    self.hear(child).map_err(NetworkError::io(HEAR))?
                }
            };
            if !is_touched {
                self.kernel = Some(wanted);
                self.has_begun = true;
                return Ok(begins);
            }
        }
        Err(NetworkError::io(WRITE)(io::Error::other(
            "somebody else keeps changing them",
        )))
    }

    /// Changes what is another one; whether somebody else has touched the tables meanwhile.
    async fn follow(&mut self, before: &Wanted, wanted: &Wanted) -> Result<bool, NetworkError> {
        let sets = wanted.sets.iter();
        let chains = wanted.chains.iter();
        let new = declared(
            sets.filter(|(name, _)| !before.sets.contains_key(*name)),
            chains.filter(|(name, _)| !before.chains.contains_key(*name)),
        );
        let mut is_touched = false;
        if !new.is_empty() {
            let child = execute("nft", &added(&new)).await?;
            is_touched |= self.hear(child).map_err(NetworkError::io(HEAR))?;
        }
        self.change(before, wanted).map_err(NetworkError::io(WRITE))?;
        let sets = before.sets.keys();
        let chains = before.chains.keys();
        let idle = removed(
            sets.filter(|name| !wanted.sets.contains_key(*name)),
            chains.filter(|name| !wanted.chains.contains_key(*name)),
        );
        if !idle.is_empty() {
            let child = execute("nft", &idle).await?;
            is_touched |= self.hear(child).map_err(NetworkError::io(HEAR))?;
        }
        Ok(is_touched)
    }

    /// What is an element of what is there already.
    fn change(&mut self, before: &Wanted, wanted: &Wanted) -> io::Result<()> {
        let mut own = Difference::default();
        own.add("own", &before.own, &wanted.own);
        self.netfilter.commit_named(OWN, own.gone(), own.come())?;
        let mut policy = Difference::default();
        for (name, set) in &before.sets {
            if let Some(now) = wanted.sets.get(name) {
                policy.add(name, &set.elements, &now.elements);
            }
        }
        policy.add("itself", &before.itself, &wanted.itself);
        policy.add("ingress", &before.ingress, &wanted.ingress);
        policy.add("egress", &before.egress, &wanted.egress);
        self.netfilter.commit_named(POLICY, policy.gone(), policy.come())
    }

    /// Pods that an earlier agent has left, as far as nobody has told of them.
    fn take_over(&mut self) -> io::Result<()> {
        let known: Vec<Ipv4Addr> = self.table.pods.values().map(|pod| pod.address).collect();
        let found = self.netfilter.elements(OWN, "own")?;
        let found = found.iter().filter_map(|entry| Key::read_at(&entry.key));
        self.table.left = found.filter(|(_, address)| !known.contains(address)).collect();
        Ok(())
    }
}

/// Elements that are others now, each as the kernel has it.
#[derive(Debug, Default)]
struct Difference<'a> {
    gone: Vec<(&'a str, Vec<u8>)>,
    new: Vec<(&'a str, Vec<u8>, &'a Data)>,
}

impl<'a> Difference<'a> {
    fn add(&mut self, set: &'a str, before: &Arc<Elements>, now: &'a Arc<Elements>) {
        if Arc::ptr_eq(before, now) {
            return;
        }
        let gone = before.iter().filter(|(key, data)| now.get(key) != Some(data));
        self.gone.extend(gone.map(|(key, _)| (set, key.bytes())));
        let new = now.iter().filter(|(key, data)| before.get(key) != Some(data));
        self.new.extend(new.map(|(key, data)| (set, key.bytes(), data)));
    }

    fn gone(&self) -> Vec<Named<'_>> {
        let gone = self.gone.iter().map(|(set, key)| (*set, &**key, &Data::None));
        gone.collect()
    }

    fn come(&self) -> Vec<Named<'_>> {
        let new = self.new.iter().map(|(set, key, data)| (*set, &**key, *data));
        new.collect()
    }
}

/// Keeps to policies for a node whose network comes later, or changes.
pub(crate) async fn run(
    node: Arc<Node>,
    mut services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
    let mut network = node.network_changes();
    loop {
        let current: Option<Arc<Network>> = network.borrow_and_update().clone();
        let keep = async {
            match &current {
                Some(network) => network.enforce(&mut services, &reached).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = network.changed() => if changed.is_err() { return },
            () = keep => return,
        }
    }
}
