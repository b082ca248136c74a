//! Applies one Raft command, atomically and identically on every member.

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

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// The reply to the proposer.
    pub reply: CommandReply,
    /// The changes for watches, in revision order. Empty for a rejected command, a dry run or a duplicate.
    pub changes: Vec<Change>,
    /// The whole state was replaced, so watchers must list again.
    pub replaced: bool,
}

impl Outcome {
    /// Whether the command was applied; for a duplicate, whether the original was.
    pub fn applied(&self) -> bool {
        matches!(self.reply.reply, Some(Reply::Applied(_)))
    }
}

/// The values of `Refused.reason`.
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

/// The rejection of one operation.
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

/// The context in which one command is applied.
struct Trial {
    state: State,
    /// `None` for a command that can only be rejected before its first change.
    savepoint: Option<Savepoint>,
    changes: Vec<Change>,
    /// The objects for the reply.
    objects: Vec<Arc<Object>>,
    /// The deleted keys for the reply.
    deleted: Vec<Key>,
    /// The whole state was replaced.
    replaced: bool,
    time: Timestamp,
    /// Caches the last bound pod's status before and after binding, because the next pod usually has the same.
    bound: Option<(Status, Status)>,
}

impl State {
    /// Applies a command, or rejects it without any change. It is deterministic and accepts any input, including invalid commands. The
    /// caller must stop at a command whose `level` exceeds [`SCHEMA_LEVEL`], because other members may be able to apply it.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let (mut outcome, shown) = self.take_in(command);
        if let Some(Reply::Applied(applied)) = &mut outcome.reply.reply {
            applied
                .objects
                .extend(shown.into_iter().map(Arc::unwrap_or_clone));
        }
        outcome
    }

    /// Like [`State::apply`], but may omit the reply's objects, which saves copying them. Only one member has a client for the reply.
    pub fn apply_unanswered(&mut self, command: &Command) -> Outcome {
        self.take_in(command).0
    }

    /// Applies a command and returns the reply's objects separately.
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
                    "a command without a savepoint was rejected after a change"
                ),
            }
            outcome.changes.clear();
            outcome.replaced = false;
        }
        // Cache the reply for a retry of the request.
        if !command.request_id.is_empty() && !is_dry_run(command) {
            self.replies
                .push(&command.request_id, &outcome.reply, &trial.objects);
        }
        (outcome, trial.objects)
    }

    /// Whether a command can only be rejected before its first change. This is true of most commands, which write one object.
    fn never_half_done(&self, command: &Command) -> bool {
        match &command.kind {
            Some(Body::Transaction(transaction)) => {
                self.stage.is_none() && !transaction.dry_run && self.is_one_step(transaction)
            }
            // A status batch skips outdated reports and is never rejected.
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
                // Successive leaders may both propose this; the level never decreases.
                let before = self.state.level();
                self.state.level = self.state.level.max(raise.level.min(SCHEMA_LEVEL));
                if before < UNDO_OF_APPLIES && self.state.level() >= UNDO_OF_APPLIES {
                    self.state.forget_former_namespaces();
                }
                self.label_nodes();
                Ok(())
            }
            Some(Body::Batch(_)) => refuse(Reason::Invalid, "a batch must be applied one command at a time"),
            None => refuse(Reason::Invalid, "the command is empty"),
        }
    }

    /// Stores the immutable cluster settings and creates the default namespaces.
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

    /// Stores a changed object under a new revision.
    fn store(&mut self, key: ObjectKey, mut object: Object) {
        self.state.revision += 1;
        object::meta_mut(&mut object).resource_version = self.state.revision.to_string();
        self.put_record(key, Record::Whole(Arc::new(object)));
    }

    /// Stores a pod under a new revision and marks it for delivery to its node.
    fn store_pod(&mut self, key: ObjectKey, mut pod: PodRecord) {
        pod.desired_revision = self.state.revision + 1;
        self.store_pod_status(key, pod);
    }

    /// Stores a pod under a new revision after a change of only its status.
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

    /// Removes an object under a new revision.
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

    /// Returns the record under a key. Its uid must match, unless `uid` is empty.
    fn find(&self, key: &ObjectKey, uid: &str) -> Result<Record, Refusal> {
        let Some(record) = self.state.records.get(key) else {
            return refuse(Reason::NotFound, format!("{key} does not exist"));
        };
        if !uid.is_empty() && record.uid() != uid {
            return refuse(
                Reason::Conflict,
                format!("{key} is a different object: its uid is {}", record.uid()),
            );
        }
        Ok(record.clone())
    }
}
