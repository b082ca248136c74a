//! The leader's loop: it plans the issuers and certificates that a change or a timer affects, writes their status and starts their jobs.

mod slots;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, StreamExt};
use leader::{WorkQueue, Write};
use model::kinds::acme::{SECRET_NAMESPACE, requested_issuer};
use model::kinds::ingress::NODE_LABEL;
use model::{Kind, object};
use proto::Feature;
use proto::v1::{AcmeCertificate, AcmeIssuer, ObjectMeta, Secret};
use state::key::ObjectKey;
use state::schema_level::agent_supports;
use state::{Change, State};
use tokio::time::{Instant, sleep};

use crate::jobs::{self, Account, CertificateJob};
use crate::plan::certificate::{AccountFacts, Facts, Step};
use crate::plan::{self, issuer};
use crate::requests::{self, Request};
use crate::secret;
use crate::store::{self, Cluster};
#[cfg(test)]
pub(crate) use slots::{JOBS_MAX, JOBS_PER_NAMESPACE_MAX};
pub(crate) use slots::{Purpose, Slots};

/// The interval at which timers are compared with the clock, which may be set at any time.
const TICK: Duration = Duration::from_secs(1);
/// The shortest time between two scans of all Ingresses and Gateways.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The wait after a write that was not applied. If another write caused that, its change triggers the next plan earlier.
const WRITE_RETRY_SECONDS: i64 = 5;

/// The changes of the state, by transaction. `None` means that changes were missed.
pub type Changes = Option<Arc<[Vec<Change>]>>;

/// Runs the loop until `changes` ends. Dropping the future cancels all exchanges with CAs.
///
/// The caller must be the leader, and must have applied all entries of earlier terms.
pub async fn run(cluster: Arc<dyn Cluster>, mut changes: BoxStream<'static, Changes>) {
    let mut reconciler = Reconciler::new(cluster);
    loop {
        reconciler.process().await;
        let tick = sleep(TICK);
        tokio::pin!(tick);
        while !reconciler.has_work() {
            tokio::select! {
                received = changes.next() => match received {
                    Some(Some(set)) => set.iter().flatten().for_each(|change| reconciler.observe(change)),
                    Some(None) => reconciler.has_missed_changes = true,
                    None => return,
                },
                (key, outcome) = reconciler.slots.next_finished() => {
                    reconciler.record_outcome(key, outcome);
                    break;
                }
                () = &mut tick, if reconciler.needs_tick() => break,
            }
        }
    }
}

struct Reconciler {
    cluster: Arc<dyn Cluster>,
    requests: BTreeMap<ObjectKey, Request>,
    /// The account of each issuer, or the reason why it cannot be used.
    accounts: BTreeMap<String, Result<Arc<Account>, String>>,
    slots: Slots,
    /// Issuers and certificates to plan. The order of kinds puts issuers first.
    queue: WorkQueue,
    /// All objects must be planned.
    has_missed_changes: bool,
    are_requests_outdated: bool,
    next_scan: Instant,
    /// The result of [`outdated_node`] for the current batch.
    outdated_node: Option<String>,
}

impl Reconciler {
    fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self {
            cluster,
            requests: BTreeMap::new(),
            accounts: BTreeMap::new(),
            slots: Slots::default(),
            queue: WorkQueue::default(),
            has_missed_changes: true,
            are_requests_outdated: false,
            next_scan: Instant::now(),
            outdated_node: None,
        }
    }

    fn has_work(&self) -> bool {
        self.queue.has_due() || (self.needs_scan() && Instant::now() >= self.next_scan)
    }

    fn needs_scan(&self) -> bool {
        self.has_missed_changes || self.are_requests_outdated
    }

    fn needs_tick(&self) -> bool {
        self.needs_scan() || self.queue.has_timers()
    }

    /// Queues the objects that a change affects. Without issuers and requests, a change costs only a comparison.
    fn observe(&mut self, change: &Change) {
        let Some(kind) = change.kind() else { return };
        let meta = || object::meta(change.object());
        match kind {
            Kind::AcmeIssuer | Kind::AcmeCertificate => {
                self.queue.extend(ObjectKey::from_object(change.object()))
            }
            Kind::Secret => {
                let key = ObjectKey::new(Kind::AcmeCertificate, &meta().namespace, &meta().name);
                self.queue.extend(self.requests.contains_key(&key).then_some(key));
                if meta().namespace == SECRET_NAMESPACE {
                    let issuers = self.accounts.keys();
                    self.queue
                        .extend(issuers.map(|name| ObjectKey::new(Kind::AcmeIssuer, "", name)));
                }
            }
            Kind::CustomObject | Kind::ClusterCustomObject if !requests::is_gateway_api(&meta().name) => {}
            // A class decides whether an annotated object is served.
            Kind::IngressClass | Kind::ClusterCustomObject => {
                self.are_requests_outdated |= changes_settings(change)
            }
            Kind::Ingress | Kind::CustomObject | Kind::Namespace => {
                let matters = !self.requests.is_empty() || requested_issuer(meta()).is_some();
                self.are_requests_outdated |= matters && changes_settings(change);
            }
            _ => {}
        }
    }

    /// Plans an object again after its write or its job.
    fn record_outcome(&mut self, key: ObjectKey, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => self.queue.extend([key]),
            Err(cause) => self.retry_later(&key, &cause),
        }
    }

    /// Plans one batch of the due objects, and commits their writes.
    async fn process(&mut self) {
        let (state, now) = (self.cluster.state(), self.cluster.now());
        if self.needs_scan() && Instant::now() >= self.next_scan {
            self.next_scan = Instant::now() + SCAN_INTERVAL;
            self.scan(&state);
        }
        let batch = self.queue.take_batch(now);
        if !batch.is_empty() {
            self.outdated_node = outdated_node(&state).map(str::to_owned);
        }
        let mut writes = Vec::new();
        for key in batch {
            let write = match key.kind {
                Kind::AcmeIssuer => self.reconcile_issuer(&state, &key, now),
                _ => self.reconcile_certificate(&state, &key, now),
            };
            writes.extend(write.map(|write| (key, write)));
        }
        drop(state);
        let cluster = self.cluster.clone();
        let commits = writes
            .into_iter()
            .map(|(key, write)| cluster.commit(write.into()).map(|it| (key, it)));
        for (key, outcome) in join_all(commits).await {
            self.record_outcome(key, outcome.map_err(|cause| cause.0));
        }
        if !self.queue.has_due() {
            self.queue.extend(self.slots.take_waiting());
        }
        // A batch without writes has no other await point.
        tokio::task::yield_now().await;
    }

    /// Collects the requests, and queues those that have changed.
    fn scan(&mut self, state: &State) {
        if !state.supports(Feature::AutomaticHttps) {
            self.has_missed_changes = true; // raising the level is not a change
            return;
        }
        let old = std::mem::replace(&mut self.requests, requests::collect(state));
        let keys = old.keys().chain(self.requests.keys());
        let is_all = std::mem::take(&mut self.has_missed_changes);
        let changed = keys.filter(|key| is_all || old.get(*key) != self.requests.get(*key));
        self.queue.extend(changed.cloned());
        self.are_requests_outdated = false;
        if is_all {
            let stored =
                [Kind::AcmeIssuer, Kind::AcmeCertificate].map(|kind| state.entries(kind, None, None));
            self.queue
                .extend(stored.into_iter().flatten().map(|(key, _)| key.clone()));
            let known = self.accounts.keys();
            self.queue
                .extend(known.map(|name| ObjectKey::new(Kind::AcmeIssuer, "", name)));
        }
    }

    fn reconcile_issuer(&mut self, state: &State, key: &ObjectKey, now: i64) -> Option<Write> {
        let Some(stored) = store::find::<AcmeIssuer>(state, "", key.name()) else {
            self.slots.cancel_unless(key, None);
            self.set_account(key.name(), None);
            return None;
        };
        let (status, step) = issuer::plan(state, stored, now);
        let purpose = Purpose::Registration(status.inputs.clone());
        self.slots.cancel_unless(key, Some(&purpose));
        let mut account = Err(issuer::explain(key.name(), &status));
        let mut write = None;
        match step {
            _ if status != stored.status.clone().unwrap_or_default() => {
                let status = Some(status);
                write = Some(Write::status(object::from(AcmeIssuer {
                    status,
                    ..stored.clone()
                })));
            }
            issuer::Step::CreateKey => match jobs::create_account_key(state, key.name()) {
                Ok(creation) => write = Some(creation),
                Err(cause) => self.retry_later(key, &cause),
            },
            issuer::Step::Register(credentials) => {
                let job = jobs::register(self.cluster.clone(), credentials);
                self.slots.start(key, purpose, &[], job.boxed());
            }
            issuer::Step::Use(credentials) => {
                let id = crate::digest(format!("{} {}", status.inputs, status.account_url).as_bytes());
                let url = status.account_url;
                account = Ok(Arc::new(Account { credentials, url, id }));
            }
            issuer::Step::Wait(time) => self.queue.set_timer(key, time),
        }
        self.set_account(key.name(), Some(account));
        write
    }

    /// Records an issuer's account, and queues the issuer's certificates if it has changed.
    fn set_account(&mut self, issuer: &str, account: Option<Result<Arc<Account>, String>>) {
        let identity =
            |account: &Result<Arc<Account>, String>| account.clone().map(|account| account.id.clone());
        if self.accounts.get(issuer).map(identity) == account.as_ref().map(identity) {
            return;
        }
        match account {
            Some(account) => self.accounts.insert(issuer.to_owned(), account),
            None => self.accounts.remove(issuer),
        };
        let affected = self
            .requests
            .iter()
            .filter(|(_, request)| request.spec.issuer == issuer);
        self.queue.extend(affected.map(|(key, _)| key.clone()));
    }

    fn reconcile_certificate(&mut self, state: &State, key: &ObjectKey, now: i64) -> Option<Write> {
        let stored = store::find::<AcmeCertificate>(state, key.namespace(), key.name());
        let request = self.requests.get(key).cloned();
        match (stored, request) {
            (Some(stored), Some(request)) if stored.spec.as_ref() == Some(&request.spec) => {
                self.advance_certificate(state, key, (stored, &request), now)
            }
            (stored, Some(request)) => {
                self.slots.cancel_unless(key, None);
                let mut certificate = stored.cloned().unwrap_or_default();
                certificate.metadata.get_or_insert_with(|| ObjectMeta {
                    name: key.name().to_owned(),
                    namespace: key.namespace().to_owned(),
                    ..ObjectMeta::default()
                });
                certificate.spec = Some(request.spec);
                Some(store::put(state, object::from(certificate)))
            }
            // The Secret stays, so that a recreated Ingress needs no new certificate.
            (stored, None) => {
                self.slots.cancel_unless(key, None);
                let stored =
                    stored.filter(|_| !state.terminating_keys().contains(key) && !self.has_missed_changes);
                stored.map(|stored| Write::delete(object::from(stored.clone())))
            }
        }
    }

    /// Updates the status of a certificate whose spec is current, or else takes its next step.
    fn advance_certificate(
        &mut self,
        state: &State,
        key: &ObjectKey,
        (stored, request): (&AcmeCertificate, &Request),
        now: i64,
    ) -> Option<Write> {
        let issuer = &request.spec.issuer;
        let missing = || {
            Err(format!(
                "there is no AcmeIssuer {issuer}: an administrator creates it with `ctl create acmeissuer`"
            ))
        };
        let account = self.accounts.get(issuer).cloned().unwrap_or_else(missing);
        let content = secret::inspect(store::find::<Secret>(state, key.namespace(), key.name()));
        let facts = Facts {
            request,
            content: &content,
            account: account.as_deref().map(account_facts).map_err(String::clone),
            outdated_node: self.outdated_node.as_deref(),
        };
        let old = stored.status.clone().unwrap_or_default();
        let (status, step) = plan::certificate::plan(&facts, &old, now);
        let purpose = Purpose::Certificate(step, status.inputs.clone(), status.chain_digest.clone());
        self.slots.cancel_unless(key, Some(&purpose));
        if status != old {
            let status = Some(status);
            return Some(Write::status(object::from(AcmeCertificate {
                status,
                ..stored.clone()
            })));
        }
        if let Step::Wait(time) = step {
            self.queue.set_timer(key, time);
            return None;
        }
        let hosts = &request.spec.dns_names;
        let job = CertificateJob {
            cluster: self.cluster.clone(),
            account: account.ok()?,
            key: key.clone(),
            hosts: hosts.clone(),
            status,
            issued: content.issued().cloned(),
        };
        match step {
            Step::Order => self.slots.start(key, purpose, hosts, job.order().boxed()),
            _ => self
                .slots
                .start(key, purpose, &[], job.query_renewal_info().boxed()),
        }
        None
    }

    fn retry_later(&mut self, key: &ObjectKey, cause: &str) {
        tracing::info!(object = %key, cause, "a write was not applied; trying again later");
        self.queue
            .set_timer(key, Some(self.cluster.now() + WRITE_RETRY_SECONDS));
    }
}

fn account_facts(account: &Account) -> AccountFacts<'_> {
    AccountFacts {
        directory: &account.credentials.spec.directory,
        id: &account.id,
    }
}

/// Whether a change affects more than an object's status.
fn changes_settings(change: &Change) -> bool {
    let (new, Some(old)) = (change.object(), change.before()) else {
        return true;
    };
    let (before, after) = (object::meta(old), object::meta(new));
    object::status_equal(old, new) || !object::spec_equal(old, new) || before.annotations != after.annotations
}

/// Returns a ready node that serves Ingresses with an agent that does not answer challenges.
fn outdated_node(state: &State) -> Option<&str> {
    let old = state
        .nodes()
        .filter(|node| !agent_supports(node, Feature::AutomaticHttps));
    let serving = old.filter(|node| {
        node.status
            .as_ref()
            .is_some_and(|status| status.node_info.is_some())
    });
    let mut metas = serving.filter_map(|node| node.metadata.as_ref());
    let is_excluded = |meta: &ObjectMeta| meta.labels.get(NODE_LABEL).is_some_and(|value| value == "false");
    let found = metas.find(|meta| !is_excluded(meta) && state.is_node_alive(&meta.name));
    found.map(|meta| meta.name.as_str())
}
