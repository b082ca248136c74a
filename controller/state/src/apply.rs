//! One command of the log: everything or nothing, the same on every member.

mod check;
mod daemon_set;
mod delete;
mod evict;
mod job;
mod node;
mod preempt;
mod put;
mod quota;
mod resize;
pub(crate) mod restore;
mod revoke;
pub mod rotation;
mod savepoint;
mod status;
mod storage;
mod template;
mod token;
mod transaction;

use std::sync::Arc;

use model::{Kind, object};
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Applied, ClusterSettings, Command, CommandReply, Key, Refused};
use proto::v1::object::Object as Any;
use proto::v1::{NamespaceStatus, Object};

use self::savepoint::Savepoint;
use crate::change::Change;
use crate::cidr::Ranges;
use crate::definitions;
use crate::key::ObjectKey;
use crate::level::UNDO_OF_APPLIES;
use crate::record::{PodRecord, Record, Status};
use crate::store::State;
use crate::{ACTOR_BYTES_MAX, LEASES_MS, SCHEMA_LEVEL, identity, namespaces};

/// What a command did.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// For whoever proposed it.
    pub reply: CommandReply,
    /// For watches, in the order of their revisions; empty when it was refused, a dry run or a repetition.
    pub changes: Vec<Change>,
    /// Another state took the place of the whole: watches list again.
    pub replaced: bool,
}

impl Outcome {
    /// Whether it was carried out (now or, for a repetition, then).
    pub fn applied(&self) -> bool {
        matches!(self.reply.reply, Some(Reply::Applied(_)))
    }
}

/// Why a command is refused; each is a `reason` of `Refused`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    NotFound,
    AlreadyExists,
    Conflict,
    Invalid,
    Forbidden,
    Expired,
}

impl Reason {
    fn as_str(self) -> &'static str {
        match self {
            Reason::NotFound => "NotFound",
            Reason::AlreadyExists => "AlreadyExists",
            Reason::Conflict => "Conflict",
            Reason::Invalid => "Invalid",
            Reason::Forbidden => "Forbidden",
            Reason::Expired => "Expired",
        }
    }
}

/// A refusal of one operation.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    reason: Reason,
    message: String,
    index: usize,
}

impl Refusal {
    fn at(mut self, index: usize) -> Refusal {
        self.index = index;
        self
    }
}

fn refuse<T>(reason: Reason, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal {
        reason,
        message: message.into(),
        index: 0,
    })
}

/// A state in which a command is being carried out.
struct Trial {
    state: State,
    /// None for a command that is refused before it changes anything.
    savepoint: Option<Savepoint>,
    changes: Vec<Change>,
    /// What the reply shows.
    objects: Vec<Arc<Object>>,
    /// Likewise.
    deleted: Vec<Key>,
    /// The state was replaced by another one.
    replaced: bool,
    time: Timestamp,
    /// The status of the pod that was bound last, before and after: that of the next is mostly the same.
    bound: Option<(Status, Status)>,
}

impl State {
    /// Carries a command out, or refuses it and changes nothing. Deterministic: the same commands make the same state. It
    /// takes any command, also a senseless one; only a `level` above [`SCHEMA_LEVEL`] the caller has to stop at, since other
    /// members may understand it.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let (mut outcome, shown) = self.take_in(command);
        if let Some(Reply::Applied(applied)) = &mut outcome.reply.reply {
            applied
                .objects
                .extend(shown.into_iter().map(Arc::unwrap_or_clone));
        }
        outcome
    }

    /// The same where nobody reads the reply's objects, as on all members but one: it may lack them, as they would be copied for it.
    pub fn apply_unanswered(&mut self, command: &Command) -> Outcome {
        self.take_in(command).0
    }

    /// With the objects that belong into its reply.
    fn take_in(&mut self, command: &Command) -> (Outcome, Vec<Arc<Object>>) {
        if !command.request_id.is_empty()
            && let Some(reply) = self.replies.get(&command.request_id)
        {
            let outcome = Outcome {
                reply,
                changes: Vec::new(),
                replaced: false,
            };
            return (outcome, Vec::new());
        }
        let savepoint = (!self.never_half_done(command)).then(|| Savepoint::of(self));
        let mut trial = Trial {
            state: std::mem::take(self),
            savepoint,
            changes: Vec::new(),
            objects: Vec::new(),
            deleted: Vec::new(),
            replaced: false,
            time: command.time.unwrap_or_default(),
            bound: None,
        };
        let result = trial.run(command);
        *self = trial.state;
        let reply = match result {
            Ok(()) => Reply::Applied(Applied {
                revision: self.revision,
                objects: Vec::new(),
                deleted: trial.deleted,
            }),
            Err(refusal) => Reply::Refused(refusal.into()),
        };
        let refused = matches!(reply, Reply::Refused(_));
        let mut outcome = Outcome {
            reply: CommandReply { reply: Some(reply) },
            changes: trial.changes,
            replaced: trial.replaced,
        };
        if refused || is_dry_run(command) {
            match trial.savepoint {
                Some(savepoint) => savepoint.restore(self),
                None => assert!(
                    outcome.changes.is_empty(),
                    "what is never half done is refused first"
                ),
            }
            outcome.changes.clear();
            outcome.replaced = false;
        }
        // For a retry.
        if !command.request_id.is_empty() && !is_dry_run(command) {
            self.replies
                .push(&command.request_id, &outcome.reply, &trial.objects);
        }
        (outcome, trial.objects)
    }

    /// Whether a command that is refused is so before it changes anything. Most are: one object is written.
    fn never_half_done(&self, command: &Command) -> bool {
        match &command.kind {
            Some(Body::Transaction(transaction)) => {
                self.stage.is_none() && !transaction.dry_run && self.is_one_step(transaction)
            }
            // Of what it reports, what does not fit is passed over.
            Some(Body::Status(_)) => true,
            _ => false,
        }
    }
}

fn is_dry_run(command: &Command) -> bool {
    matches!(&command.kind, Some(Body::Transaction(transaction)) if transaction.dry_run)
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Refused {
        Refused {
            reason: refusal.reason.as_str().to_owned(),
            message: refusal.message,
            index: u32::try_from(refusal.index).unwrap_or(u32::MAX),
        }
    }
}

impl Trial {
    fn run(&mut self, command: &Command) -> Result<(), Refusal> {
        if command.level > SCHEMA_LEVEL {
            let message = format!("schema level {} is above {SCHEMA_LEVEL}", command.level);
            return refuse(Reason::Invalid, message);
        }
        if command.request_id.len() > crate::REQUEST_ID_BYTES_MAX {
            let (bytes, most) = (command.request_id.len(), crate::REQUEST_ID_BYTES_MAX);
            let message = format!("the request id has {bytes} bytes; the limit is {most}");
            return refuse(Reason::Invalid, message);
        }
        for (what, text) in [("user", &command.actor), ("verb", &command.verb)] {
            if text.len() > ACTOR_BYTES_MAX {
                let message = format!(
                    "the name of the {what} has {} bytes; the limit is {ACTOR_BYTES_MAX}",
                    text.len()
                );
                return refuse(Reason::Invalid, message);
            }
        }
        self.drop_abandoned();
        self.carry_out(command)?;
        self.settle_quotas();
        Ok(())
    }

    fn carry_out(&mut self, command: &Command) -> Result<(), Refusal> {
        match &command.kind {
            Some(Body::Transaction(transaction)) => self.transaction(transaction, command),
            Some(Body::Status(batch)) => {
                self.status_batch(batch);
                Ok(())
            }
            Some(Body::Token(change)) => self.token(change),
            Some(Body::Settings(settings)) => self.settle(settings),
            Some(Body::NodeJoin(join)) => self.join(join),
            Some(Body::Restore(restore)) => self.restore(restore),
            Some(Body::Revocation(revocation)) => self.revoke(revocation),
            Some(Body::CaStep(step)) => self.change_ca(step),
            Some(Body::RaiseLevel(raise)) => {
                // Two leaders in turn may do it: it never falls.
                let before = self.state.level();
                self.state.level = self.state.level.max(raise.level.min(SCHEMA_LEVEL));
                if before < UNDO_OF_APPLIES && self.state.level() >= UNDO_OF_APPLIES {
                    self.state.forget_former_namespaces();
                }
                self.label_nodes();
                Ok(())
            }
            Some(Body::Batch(_)) => refuse(Reason::Invalid, "a batch is carried out command by command"),
            None => refuse(Reason::Invalid, "the command says nothing"),
        }
    }

    /// Fixes the settings and makes the namespaces that every cluster has.
    fn settle(&mut self, settings: &ClusterSettings) -> Result<(), Refusal> {
        if let Some(there) = self.state.settings() {
            return match there == settings {
                true => Ok(()),
                false => refuse(Reason::AlreadyExists, "the cluster has other settings"),
            };
        }
        if settings.cluster_id.is_empty() {
            return refuse(Reason::Invalid, "the cluster needs an id");
        }
        if let Err(message) = Ranges::of(settings) {
            return refuse(Reason::Invalid, message);
        }
        if settings.lease_ms != 0 && !LEASES_MS.contains(&settings.lease_ms) {
            let (shortest, longest) = (LEASES_MS.start(), LEASES_MS.end());
            let message = format!(
                "a lease of {} ms is not between {shortest} and {longest} ms",
                settings.lease_ms
            );
            return refuse(Reason::Invalid, message);
        }
        self.state.settings = Some(Arc::new(settings.clone()));
        for name in namespaces::of_every_cluster(self.state.level()) {
            let mut object = namespaces::namespace(name);
            let meta = object::meta_mut(&mut object);
            meta.uid = identity::uid(&["namespace", &settings.cluster_id, name]);
            meta.generation = 1;
            meta.creation_timestamp = Some(self.time);
            if let Some(Any::Namespace(namespace)) = &mut object.object {
                namespace.status = Some(NamespaceStatus {
                    phase: "Active".to_owned(),
                    conditions: Vec::new(),
                });
            }
            object::set_type_meta(&mut object);
            self.store(ObjectKey::new(Kind::Namespace, "", name), object);
        }
        Ok(())
    }

    /// Stores an object that changed: one step of the revision.
    fn store(&mut self, key: ObjectKey, mut object: Object) {
        self.state.revision += 1;
        object::meta_mut(&mut object).resource_version = self.state.revision.to_string();
        self.put_record(key, Record::Whole(Arc::new(object)));
    }

    /// Stores a pod that changed in what its node is to do: one step of the revision.
    fn store_pod(&mut self, key: ObjectKey, mut pod: PodRecord) {
        pod.desired_revision = self.state.revision + 1;
        self.store_pod_status(key, pod);
    }

    /// Stores a pod of which only the status changed: one step of the revision.
    fn store_pod_status(&mut self, key: ObjectKey, mut pod: PodRecord) {
        self.state.revision += 1;
        pod.resource_version = self.state.revision;
        self.put_record(key, Record::Pod(Arc::new(pod)));
    }

    fn put_record(&mut self, key: ObjectKey, record: Record) {
        let before = self.state.insert(key.clone(), record.clone());
        if let Some(savepoint) = &mut self.savepoint {
            savepoint.note(&key, before.as_ref());
        }
        self.changes.push(Change::put(
            self.state.revision,
            &key,
            before.clone(),
            record.clone(),
        ));
        if let Some(before) = before {
            self.count_ended(&key, &before, Some(&record));
        }
    }

    /// Takes an object away: one step of the revision.
    fn erase(&mut self, key: &ObjectKey) {
        let Some(record) = self.state.remove(key) else {
            return;
        };
        if let Some(savepoint) = &mut self.savepoint {
            savepoint.note(key, Some(&record));
        }
        if key.kind == Kind::Node {
            self.forget_user("node", key.name());
        }
        self.state.revision += 1;
        self.changes
            .push(Change::erased(self.state.revision, key, record.clone()));
        self.count_ended(key, &record, None);
        if key.kind == Kind::CustomResourceDefinition {
            for (key, object) in definitions::freed(&self.state, &self.time) {
                self.store(key, object);
            }
        }
    }

    /// The record under a key, with the uid that is meant (any when empty).
    fn find(&self, key: &ObjectKey, uid: &str) -> Result<Record, Refusal> {
        let Some(record) = self.state.records.get(key) else {
            return refuse(Reason::NotFound, format!("{key} does not exist"));
        };
        if !uid.is_empty() && record.uid() != uid {
            return refuse(
                Reason::Conflict,
                format!("{key} is another one: its uid is {}", record.uid()),
            );
        }
        Ok(record.clone())
    }
}
