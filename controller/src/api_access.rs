//! The leader's loop for the objects through which clients reach, trust and authenticate to the API: the `kubernetes` Service, the
//! `kube-root-ca.crt` ConfigMaps, token Secrets and CertificateSigningRequests.
//!
//! These objects depend on the CAs and on the members' addresses, which the replicated state lacks, so the pure reconcilers cannot write
//! them. Each submodule has a `plan` function that returns the next write for one object. The loop calls it after a relevant change,
//! and proposes the write with a precondition.

mod certificate_request;
mod root_ca;
mod service;
mod token_secret;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use model::pod_spec::token_volume::ROOT_CA_CONFIG_MAP;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Operation, Precondition, Put, Transaction};
use proto::v1::Object;
use state::key::ObjectKey;
use state::kinds::api_access::is_api_service;
use state::schema_level::API_ACCESS_OBJECTS;
use state::{Change, Revocations, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::MissedTickBehavior;

use crate::raft::{Node, StateChange, Term};
use crate::security::authorities::{self, Authorities};
use crate::security::{new_uuid, unix_now};
use crate::session;

/// The interval for checking the timers and the inputs that change without a change of an object.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of commands in flight. They share disk syncs.
const PROPOSALS_MAX: usize = 32;
/// The longest wait before a rejected write is repeated, for example while a quota is exhausted. The wait doubles from one second.
const RETRY_SECONDS_MAX: u64 = 60;

/// The next step for one object.
enum Plan {
    /// The object is in its desired state.
    Idle,
    /// Plan again at this time, in seconds since 1970.
    WaitUntil(u64),
    Write(Transaction),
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
}

/// The objects to plan, now or later.
#[derive(Default)]
struct WorkQueue {
    /// The inputs of the last full pass. `None`: a full pass is due.
    inputs: Option<Inputs>,
    due: BTreeSet<ObjectKey>,
    /// Objects by the time of their next plan, in seconds since 1970.
    timers: BTreeSet<(u64, ObjectKey)>,
    /// The objects whose last write was rejected.
    retries: BTreeMap<ObjectKey, Retry>,
}

/// The next attempt at a rejected write.
struct Retry {
    wait_seconds: u64,
    /// The time of its timer.
    at: u64,
}

/// Runs the loop for one term.
pub(crate) async fn run(term: Term, authorities: Authorities) {
    let node = &term.node;
    let mut changes = node.changes();
    let mut tick = tokio::time::interval(INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut queue = WorkQueue::default();
    loop {
        tokio::select! {
            received = changes.recv() => {
                match received {
                    Ok(StateChange::Transactions(set)) => {
                        set.iter().flatten().for_each(|change| queue.observe(node, change));
                    }
                    Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => queue.inputs = None,
                    Err(RecvError::Closed) => return,
                }
                if queue.due.is_empty() && queue.inputs.is_some() {
                    continue;
                }
            }
            _ = tick.tick() => queue.expire_timers(unix_now()),
        }
        queue.process(&term, &authorities).await;
    }
}

impl WorkQueue {
    /// Queues the objects that a change affects.
    fn observe(&mut self, node: &Node, change: &Change) {
        let Some(
            kind @ (Kind::Namespace
            | Kind::ConfigMap
            | Kind::Secret
            | Kind::ServiceAccount
            | Kind::Service
            | Kind::CertificateSigningRequest),
        ) = change.kind()
        else {
            return;
        };
        let meta = object::meta(change.object());
        let key = ObjectKey::new(kind, &meta.namespace, &meta.name);
        match kind {
            Kind::Namespace => self.due.extend([root_ca::key(&meta.name)]),
            Kind::ServiceAccount => {
                let state = node.local_state();
                self.due.extend(token_secret::keys(&state, Some(&meta.namespace)));
            }
            Kind::ConfigMap if meta.name != ROOT_CA_CONFIG_MAP => {}
            Kind::Secret if !token_secret::is_token_secret(change.object()) => {}
            Kind::Service if !is_api_service(&key) => {}
            _ => self.due.extend([key]),
        }
    }

    fn expire_timers(&mut self, now: u64) {
        while self.timers.first().is_some_and(|(time, _)| *time <= now) {
            self.due.extend(self.timers.pop_first().map(|(_, key)| key));
        }
    }

    /// Queues all objects if the inputs have changed.
    fn update_inputs(&mut self, node: &Node, authorities: &Authorities, state: &State) {
        let inputs = Inputs {
            root_ca: authorities.certificates(),
            issuing_ca: authorities::id(&authorities.issuing(state.ca_rotation())),
            api_port: session::controllers(node).first().map(|address| address.port()),
            revocations: state.revocations().clone(),
        };
        if self.inputs.as_ref() == Some(&inputs) {
            return;
        }
        self.inputs = Some(inputs);
        let namespaces = state.entries(Kind::Namespace, None, None);
        let requests = state.entries(Kind::CertificateSigningRequest, None, None);
        self.due.insert(service::key());
        self.due
            .extend(namespaces.map(|(key, _)| root_ca::key(key.name())));
        self.due.extend(token_secret::keys(state, None));
        self.due.extend(requests.map(|(key, _)| key.clone()));
    }

    /// Plans the due objects and proposes their writes.
    async fn process(&mut self, term: &Term, authorities: &Authorities) {
        let node = &term.node;
        let state = node.local_state();
        if state.level() < API_ACCESS_OBJECTS || state.settings().is_none() {
            *self = Self::default();
            return;
        }
        self.update_inputs(node, authorities, &state);
        drop(state);
        while !self.due.is_empty() {
            let writes = self.plan_batch(&node.local_state(), authorities);
            let proposals = writes.into_iter().map(|(key, write)| propose(term, key, write));
            for (key, is_applied) in join_all(proposals).await {
                self.record_outcome(key, is_applied);
            }
            // A batch without writes has no await point.
            tokio::task::yield_now().await;
        }
    }

    fn plan_batch(&mut self, state: &State, authorities: &Authorities) -> Vec<(ObjectKey, Transaction)> {
        let Some(inputs) = &self.inputs else {
            self.due.clear(); // the next full pass includes these objects
            return Vec::new();
        };
        let now = unix_now();
        let mut writes = Vec::new();
        for key in std::iter::from_fn(|| self.due.pop_first()).take(PROPOSALS_MAX) {
            let plan = match key.kind {
                Kind::ConfigMap => root_ca::plan(state, &key, &inputs.root_ca),
                Kind::Secret => token_secret::plan(state, &key, authorities, now),
                Kind::Service => service::plan(state, inputs.api_port),
                _ => certificate_request::plan(state, &key, authorities, now),
            };
            match plan {
                Plan::Write(write) => writes.push((key, write)),
                Plan::WaitUntil(time) => {
                    self.retries.remove(&key);
                    self.timers.insert((time, key));
                }
                Plan::Idle => {
                    self.retries.remove(&key);
                }
            }
        }
        writes
    }

    fn record_outcome(&mut self, key: ObjectKey, is_applied: bool) {
        let last = self.retries.remove(&key);
        if let Some(last) = &last {
            self.timers.remove(&(last.at, key.clone()));
        }
        if !is_applied {
            let wait_seconds = last.map_or(1, |last| (last.wait_seconds * 2).min(RETRY_SECONDS_MAX));
            let at = unix_now() + wait_seconds;
            self.timers.insert((at, key.clone()));
            self.retries.insert(key, Retry { wait_seconds, at });
        }
    }
}

/// Returns the key, and whether the write is known to be applied.
async fn propose(term: &Term, key: ObjectKey, write: Transaction) -> (ObjectKey, bool) {
    let Err(cause) = term.commit(write).await else {
        return (key, true);
    };
    tracing::info!(object = %key, cause = cause.to_string(), "a write was not applied; trying again later");
    (key, false)
}

impl Plan {
    /// Creates an object that does not exist.
    fn create(mut wanted: Object) -> Self {
        object::meta_mut(&mut wanted).uid = new_uuid();
        let precondition = Precondition {
            key: Some(object::key(&wanted)),
            expect: Some(Expect::Absent(true)),
        };
        Self::write(precondition, Op::Put(Box::new(put(wanted))))
    }

    /// Writes a changed copy of a stored object, unless that object has changed meanwhile.
    fn update(changed: Object) -> Self {
        Self::write(expect_unchanged(&changed), Op::Put(Box::new(put(changed))))
    }

    /// Like [`Plan::update`], for the status.
    fn update_status(changed: Object) -> Self {
        Self::write(expect_unchanged(&changed), Op::WriteStatus(put(changed)))
    }

    /// Deletes a stored object, unless it has changed meanwhile.
    fn delete(stored: &Object) -> Self {
        let delete = DeleteOp {
            key: Some(object::key(stored)),
            ..DeleteOp::default()
        };
        Self::write(expect_unchanged(stored), Op::Delete(delete))
    }

    fn write(precondition: Precondition, operation: Op) -> Self {
        Self::Write(Transaction {
            preconditions: vec![precondition],
            operations: vec![Operation {
                operation: Some(operation),
            }],
            ..Transaction::default()
        })
    }
}

fn put(object: Object) -> Put {
    Put { object: Some(object) }
}

fn expect_unchanged(stored: &Object) -> Precondition {
    let version = object::meta(stored).resource_version.clone();
    Precondition {
        key: Some(object::key(stored)),
        expect: Some(Expect::ResourceVersion(version)),
    }
}
