//! Writes the policy tables, and repairs them when another program changes them.
//!
//! The tables are replaced in one transaction at start, after a failure and after a foreign change, so they are never without rules.
//! Every other update only changes elements, and adds or removes chains and sets.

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
use crate::objects::Services;

/// Pause between two attempts. It also limits repairs while another program keeps changing the tables.
const PAUSE: Duration = Duration::from_millis(100);
/// Consecutive attempts that another program may disturb before the write fails.
const ATTEMPTS_MAX: usize = 5;

/// Enforces policies for the node's pods. Each network has one.
#[derive(Debug)]
pub(in crate::network) struct Guard {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    table: Table,
    netfilter: Netfilter,
    news: News,
    /// The cluster's policies; `None` before `begin`.
    told: Option<watch::Receiver<Arc<Services>>>,
    /// The name of this node.
    node: String,
    resting: Resting,
    /// The content of the kernel's tables, if it is known.
    kernel: Option<Wanted>,
    /// This agent has written the tables at least once.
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

    /// Starts enforcing the policies of `told` for `pods`, which include the pods of an earlier agent.
    /// Returns whether the tables were written for the first time.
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

    /// Returns the addresses of this node that must not be reused yet.
    pub(in crate::network) async fn resting(&self, settled: u64) -> BTreeSet<Ipv4Addr> {
        let mut state = self.state.lock().await;
        state.hear_told();
        state.resting.addresses(settled, std::time::Instant::now())
    }

    /// Installs a pod's policies before the pod has an interface. Returns the same as `begin`.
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

    /// Removes the pods for whose interface `stays` returns false.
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

    /// Repairs foreign changes. Returns whether there were any.
    pub(in crate::network) async fn look(&self, config: &NetworkConfig) -> Result<bool, NetworkError> {
        let mut state = self.state.lock().await;
        if !state.has_begun || state.stands().map_err(NetworkError::io(HEAR))? {
            return Ok(false);
        }
        state.write(config).await?;
        Ok(true)
    }

    /// Enforces policies until the sender of `told` is dropped. `reached` receives the revision that the kernel enforces.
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
                tracing::warn!(cause, "failed to enforce NetworkPolicies; retrying");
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
        // The existing rules stay in effect until the policies are known.
        while told.borrow_and_update().revision == 0 {
            if told.changed().await.is_err() {
                return Ok(());
            }
        }
        loop {
            let begun = Instant::now();
            // The write uses this revision or a newer one.
            let revision = told.borrow_and_update().revision;
            self.state.lock().await.write(config).await?;
            reached.send_replace(revision);
            tokio::select! {
                changed = told.changed() => if changed.is_err() { return Ok(()) },
                disturbed = self.disturbed(&alarm) => {
                    disturbed.map_err(NetworkError::io(HEAR))?;
                    tracing::info!("another program changed the NetworkPolicy rules; restoring them");
                    tokio::time::sleep_until(begun + PAUSE).await;
                }
            }
        }
    }

    /// Resolves when another program has changed a table.
    async fn disturbed(&self, alarm: &Alarm) -> io::Result<()> {
        loop {
            if !self.state.lock().await.stands()? {
                return Ok(());
            }
            alarm.wait().await?;
        }
    }
}

const HEAR: &str = "read nftables notifications";
const WRITE: &str = "write the NetworkPolicy rules";

impl State {
    /// Reads the latest policies, which may be newer than the change that woke the caller.
    fn hear_told(&mut self) {
        let Some(told) = &self.told else { return };
        let told = told.borrow().clone();
        self.table.want(&told.policies);
        self.resting.follow(&told, &self.node, std::time::Instant::now());
    }

    /// Whether a program other than this process and `child` has changed a table.
    fn hear(&mut self, child: u32) -> io::Result<bool> {
        let changed = self.news.read([self.netfilter.port(), child])?;
        Ok(changed.has(POLICY) || changed.has(OWN))
    }

    /// Whether the tables are unchanged since the last write.
    fn stands(&mut self) -> io::Result<bool> {
        if self.hear(0)? {
            self.kernel = None;
        }
        Ok(self.kernel.is_some())
    }

    /// Writes the desired state. Returns whether this is the first write.
    async fn write(&mut self, config: &NetworkConfig) -> Result<bool, NetworkError> {
        let begins = !self.has_begun;
        if begins {
            self.take_over().map_err(NetworkError::io(WRITE))?;
        }
        self.hear_told();
        let wanted = self.table.wanted();
        for _ in 0..ATTEMPTS_MAX {
            self.stands().map_err(NetworkError::io(HEAR))?;
            // `kernel` stays `None` if this future is cancelled.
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
            "another program keeps changing them",
        )))
    }

    /// Writes the differences. Returns whether another program changed the tables meanwhile.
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

    /// Updates the elements of existing sets.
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

    /// Reads the pods that an earlier agent attached and that this agent does not know.
    fn take_over(&mut self) -> io::Result<()> {
        let known: Vec<Ipv4Addr> = self.table.pods.values().map(|pod| pod.address).collect();
        let found = self.netfilter.elements(OWN, "own")?;
        let found = found.iter().filter_map(|entry| Key::read_at(&entry.key));
        self.table.left = found.filter(|(_, address)| !known.contains(address)).collect();
        Ok(())
    }
}

/// Changed elements, encoded for the kernel.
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

/// Enforces policies on the node's current network, which may appear later or be replaced.
pub(crate) async fn run(
    mut network: watch::Receiver<Option<Arc<Network>>>,
    mut services: watch::Receiver<Arc<Services>>,
    reached: watch::Sender<u64>,
) {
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
