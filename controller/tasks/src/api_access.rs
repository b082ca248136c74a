//! The leader's loop for the objects through which clients reach, trust and authenticate to the API: the `kubernetes` Service and
//! ServiceCIDR, the `kube-root-ca.crt` ConfigMaps, token Secrets and CertificateSigningRequests.
//!
//! These objects depend on the CAs and on the members' addresses, which the replicated state lacks, so the pure reconcilers cannot write
//! them. Each submodule has a `plan` function that returns the next write for one object. The loop calls it after a relevant change,
//! and proposes the write with a precondition.

mod certificate_request;
mod root_ca;
mod service;
mod service_cidr;
mod token_secret;

use std::collections::BTreeMap;
use std::time::Duration;

use base::Backoff;
use futures_util::FutureExt;
use futures_util::future::join_all;
use host::clock::unix_now;
use host::new_uuid;
use identity::authorities::{self, Authorities};
use leader::{WorkQueue, Write};
use model::pod_spec::token_volume::ROOT_CA_CONFIG_MAP;
use model::{Kind, object};
use nodes::session;
use proto::Feature;
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::Object;
use raft::{CommitError, Node, StateChange, Term};
use state::key::ObjectKey;
use state::kinds::api_access::is_api_service;
use state::{Change, Revocations, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::MissedTickBehavior;

/// The interval for checking the timers and the inputs that change without a change of an object.
const INTERVAL: Duration = Duration::from_secs(1);
/// The backoff before a rejected write is repeated, for example while a quota is exhausted.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

/// The next step for one object.
enum Plan {
    /// The object is in its desired state.
    Idle,
    /// Plan again at this time, in seconds since 1970.
    WaitUntil(u64),
    Write(Box<Write>),
}

/// The inputs of the plans, apart from the objects. All objects are planned again when these change.
#[derive(PartialEq)]
struct Inputs {
    /// The certificates of all trusted CAs, PEM.
    root_ca: String,
    /// The id of the CA that signs.
    issuing_ca: String,
    /// The port on which pods reach the members.
    api_port: Option<u16>,
    revocations: Revocations,
    schema_level: u32,
}

/// The state of the loop in one term.
#[derive(Default)]
struct Reconciler {
    /// The inputs of the last full pass. `None`: a full pass is due.
    inputs: Option<Inputs>,
    queue: WorkQueue,
    /// The current wait of each object whose last write was not applied.
    retry_seconds: BTreeMap<ObjectKey, i64>,
}

/// Runs the loop for one term.
pub(crate) async fn run(term: Term, authorities: Authorities) {
    let node = &term.node;
    let mut changes = node.changes();
    let mut tick = tokio::time::interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reconciler = Reconciler::default();
    loop {
        tokio::select! {
            received = changes.recv() => {
                match received {
                    Ok(StateChange::Transactions(set)) => {
                        set.iter().flatten().for_each(|change| reconciler.observe(node, change));
                    }
                    Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => reconciler.inputs = None,
                    Err(RecvError::Closed) => return,
                }
                if !reconciler.queue.has_due() && reconciler.inputs.is_some() {
                    continue;
                }
            }
            _ = tick.tick() => {}
        }
        reconciler.process(&term, &authorities).await;
    }
}

impl Reconciler {
    /// Queues the objects that a change affects.
    fn observe(&mut self, node: &Node, change: &Change) {
        let Some(
            kind @ (Kind::Namespace
            | Kind::ConfigMap
            | Kind::Secret
            | Kind::ServiceAccount
            | Kind::Service
            | Kind::ServiceCidr
            | Kind::CertificateSigningRequest),
        ) = change.kind()
        else {
            return;
        };
        let meta = object::meta(change.object());
        let key = ObjectKey::new(kind, &meta.namespace, &meta.name);
        match kind {
            Kind::Namespace => self.queue.extend([root_ca::key(&meta.name)]),
            Kind::ServiceAccount => {
                let state = node.local_state();
                self.queue
                    .extend(token_secret::keys(&state, Some(&meta.namespace)));
            }
            Kind::ConfigMap if meta.name != ROOT_CA_CONFIG_MAP => {}
            Kind::Secret if !token_secret::is_token_secret(change.object()) => {}
            Kind::Service if !is_api_service(&key) => {}
            Kind::ServiceCidr if key != service_cidr::key() => {}
            _ => self.queue.extend([key]),
        }
    }

    /// Queues all objects if the inputs have changed.
    fn update_inputs(&mut self, node: &Node, authorities: &Authorities, state: &State) {
        let inputs = Inputs {
            root_ca: authorities.certificates(),
            issuing_ca: authorities::id(&authorities.issuing(state.ca_rotation())),
            api_port: session::controllers(node).first().map(|address| address.port()),
            revocations: state.revocations().clone(),
            schema_level: state.level(),
        };
        if self.inputs.as_ref() == Some(&inputs) {
            return;
        }
        self.inputs = Some(inputs);
        let namespaces = state.entries(Kind::Namespace, None, None);
        let requests = state.entries(Kind::CertificateSigningRequest, None, None);
        self.queue.extend([service::key(), service_cidr::key()]);
        self.queue
            .extend(namespaces.map(|(key, _)| root_ca::key(key.name())));
        self.queue.extend(token_secret::keys(state, None));
        self.queue.extend(requests.map(|(key, _)| key.clone()));
    }

    /// Plans the due objects and proposes their writes.
    async fn process(&mut self, term: &Term, authorities: &Authorities) {
        let node = &term.node;
        let state = node.local_state();
        if !state.supports(Feature::ApiAccessObjects) || state.settings().is_none() {
            *self = Self::default();
            return;
        }
        self.update_inputs(node, authorities, &state);
        drop(state);
        loop {
            let writes = self.plan_batch(&node.local_state(), authorities).into_iter();
            let commits = writes.map(|(key, write)| term.commit(write.into()).map(|outcome| (key, outcome)));
            for (key, outcome) in join_all(commits).await {
                self.record_outcome(key, outcome);
            }
            if !self.queue.has_due() {
                return;
            }
            // A batch without writes has no await point.
            tokio::task::yield_now().await;
        }
    }

    fn plan_batch(&mut self, state: &State, authorities: &Authorities) -> Vec<(ObjectKey, Write)> {
        let now = unix_now();
        let batch = self.queue.take_batch(now.cast_signed());
        let Some(inputs) = &self.inputs else {
            return Vec::new(); // the next full pass includes these objects
        };
        let mut writes = Vec::new();
        for key in batch {
            let plan = match key.kind {
                Kind::ConfigMap => root_ca::plan(state, &key, &inputs.root_ca),
                Kind::Secret => token_secret::plan(state, &key, authorities, now),
                Kind::Service => service::plan(state, inputs.api_port),
                Kind::ServiceCidr => service_cidr::plan(state, now),
                _ => certificate_request::plan(state, &key, authorities, now),
            };
            match plan {
                Plan::Write(write) => writes.push((key, *write)),
                Plan::WaitUntil(time) => {
                    self.retry_seconds.remove(&key);
                    self.queue.set_timer(&key, Some(time.cast_signed()));
                }
                Plan::Idle => {
                    self.retry_seconds.remove(&key);
                }
            }
        }
        writes
    }

    fn record_outcome(&mut self, key: ObjectKey, outcome: Result<(), CommitError>) {
        let last = self.retry_seconds.remove(&key);
        if let Err(cause) = outcome {
            tracing::info!(object = %key, cause = cause.to_string(), "a write was not applied; trying again later");
            let wait = BACKOFF.delay_after_ms(last.unwrap_or(0) * 1000) / 1000;
            self.queue.set_timer(&key, Some(unix_now().cast_signed() + wait));
            self.retry_seconds.insert(key, wait);
        }
    }
}

impl Plan {
    /// Creates an object that does not exist.
    fn create(mut wanted: Object) -> Self {
        let meta = object::meta_mut(&mut wanted);
        (meta.uid, meta.resource_version) = (new_uuid(), String::new());
        Self::update(wanted)
    }

    /// Writes a changed copy of a stored object, unless that object has changed meanwhile.
    fn update(changed: Object) -> Self {
        Self::Write(Write::put(changed).into())
    }

    /// Like [`Plan::update`], for the status.
    fn update_status(changed: Object) -> Self {
        Self::Write(Write::new(changed, |it| Op::WriteStatus(Put { object: Some(it) })).into())
    }

    /// Deletes a stored object, unless it has changed meanwhile.
    fn delete(stored: Object) -> Self {
        Self::Write(Write::delete(stored).into())
    }
}
