//! Applies one Raft command, atomically and identically on every member.

mod check;
mod config_rollout;
mod csi_report;
mod daemon_set;
mod delete;
mod evict;
mod generation;
mod job;
mod join_token;
mod node;
mod node_lease;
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
mod transaction;

use std::sync::Arc;

use model::{Kind, object};
use proto::Feature;
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Applied, ClusterSettings, Command, CommandReply, Key, Refused};
use proto::v1::object::Object as Any;
use proto::v1::{NamespaceStatus, Object};

use self::savepoint::Savepoint;
use crate::change::Change;
use crate::key::ObjectKey;
use crate::kinds::crds;
use crate::kinds::namespaces;
use crate::kinds::pod_cidr::NodeCidrs;
use crate::rbac::legacy_verbs;
use crate::record::{CompactStatus, PodRecord, Record};
use crate::store::State;
use crate::{ACTOR_BYTES_MAX, SCHEMA_LEVEL, identity};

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
    pub fn is_applied(&self) -> bool {
        matches!(self.reply.reply, Some(Reply::Applied(_)))
    }
}

/// The values of `Refused.reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectionReason {
    NotFound,
    AlreadyExists,
    Conflict,
    Invalid,
    Forbidden,
    Expired,
}

impl RejectionReason {
    fn as_str(self) -> &'static str {
        match self {
            RejectionReason::NotFound => "NotFound",
            RejectionReason::AlreadyExists => "AlreadyExists",
            RejectionReason::Conflict => "Conflict",
            RejectionReason::Invalid => "Invalid",
            RejectionReason::Forbidden => "Forbidden",
            RejectionReason::Expired => "Expired",
        }
    }
}

/// The rejection of one operation.
#[derive(Clone, Debug)]
pub(crate) struct Rejection {
    reason: RejectionReason,
    message: String,
    index: usize,
}

impl Rejection {
    fn with_index(mut self, index: usize) -> Rejection {
        self.index = index;
        self
    }
}

fn reject<T>(reason: RejectionReason, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection {
        reason,
        message: message.into(),
        index: 0,
    })
}

/// The context in which one command is applied.
struct ApplyContext {
    state: State,
    /// The undo log; `None` for a command that can only be rejected before its first change.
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
    last_bound_status: Option<(CompactStatus, CompactStatus)>,
}

impl State {
    /// Applies a command, or rejects it without any change. It is deterministic and accepts any input, including invalid commands. The
    /// caller must stop at a command whose `level` exceeds [`SCHEMA_LEVEL`], because other members may be able to apply it.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let (mut outcome, reply_objects) = self.apply_command(command);
        if let Some(Reply::Applied(applied)) = &mut outcome.reply.reply {
            applied
                .objects
                .extend(reply_objects.into_iter().map(Arc::unwrap_or_clone));
        }
        outcome
    }

    /// Like [`State::apply`], but may omit the reply's objects, which saves copying them. Only one member has a client for the reply.
    pub fn apply_without_objects(&mut self, command: &Command) -> Outcome {
        self.apply_command(command).0
    }

    /// Applies a command and returns the reply's objects separately.
    fn apply_command(&mut self, command: &Command) -> (Outcome, Vec<Arc<Object>>) {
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
        let savepoint = (!self.needs_no_rollback(command)).then(|| Savepoint::new(self));
        let mut context = ApplyContext {
            state: std::mem::take(self),
            savepoint,
            changes: Vec::new(),
            objects: Vec::new(),
            deleted: Vec::new(),
            replaced: false,
            time: command.time.unwrap_or_default(),
            last_bound_status: None,
        };
        let result = context.run(command);
        *self = context.state;
        let reply = match result {
            Ok(()) => Reply::Applied(Applied {
                revision: self.revision,
                objects: Vec::new(),
                deleted: context.deleted,
            }),
            Err(rejection) => Reply::Refused(rejection.into()),
        };
        let refused = matches!(reply, Reply::Refused(_));
        let mut outcome = Outcome {
            reply: CommandReply { reply: Some(reply) },
            changes: context.changes,
            replaced: context.replaced,
        };
        if refused || is_dry_run(command) {
            match context.savepoint {
                Some(savepoint) => savepoint.roll_back(self),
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
                .push(&command.request_id, &outcome.reply, &context.objects);
        }
        (outcome, context.objects)
    }

    /// Whether a command can only be rejected before its first change. This is true of most commands, which write one object.
    fn needs_no_rollback(&self, command: &Command) -> bool {
        match &command.kind {
            Some(Body::Transaction(transaction)) => {
                self.staged_restore.is_none() && !transaction.dry_run && self.is_single_write(transaction)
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

impl From<Rejection> for Refused {
    fn from(rejection: Rejection) -> Refused {
        Refused {
            reason: rejection.reason.as_str().to_owned(),
            message: rejection.message,
            index: u32::try_from(rejection.index).unwrap_or(u32::MAX),
        }
    }
}

impl ApplyContext {
    fn run(&mut self, command: &Command) -> Result<(), Rejection> {
        if command.level > SCHEMA_LEVEL {
            let message = format!("schema level {} is above {SCHEMA_LEVEL}", command.level);
            return reject(RejectionReason::Invalid, message);
        }
        if command.request_id.len() > crate::REQUEST_ID_BYTES_MAX {
            let (bytes, most) = (command.request_id.len(), crate::REQUEST_ID_BYTES_MAX);
            let message = format!("the request id has {bytes} bytes; the limit is {most}");
            return reject(RejectionReason::Invalid, message);
        }
        for (what, text) in [("user", &command.actor), ("verb", &command.verb)] {
            if text.len() > ACTOR_BYTES_MAX {
                let message = format!(
                    "the name of the {what} has {} bytes; the limit is {ACTOR_BYTES_MAX}",
                    text.len()
                );
                return reject(RejectionReason::Invalid, message);
            }
        }
        self.drop_abandoned_restore();
        self.dispatch(command)?;
        self.mark_config_users();
        self.update_attached_volumes();
        self.update_quota_status();
        self.state.update_host_claims(&self.changes);
        Ok(())
    }

    fn dispatch(&mut self, command: &Command) -> Result<(), Rejection> {
        match &command.kind {
            Some(Body::Transaction(transaction)) => self.apply_transaction(transaction, command),
            Some(Body::Status(batch)) => {
                self.apply_status_batch(batch);
                Ok(())
            }
            Some(Body::Token(change)) => self.apply_token_change(change),
            Some(Body::Settings(settings)) => self.init_settings(settings),
            Some(Body::NodeJoin(join)) => self.join(join),
            Some(Body::Restore(restore)) => self.restore(restore),
            Some(Body::Revocation(revocation)) => self.revoke(revocation),
            Some(Body::CaStep(step)) => self.apply_ca_step(step),
            Some(Body::SetLease(lease_ms)) => self.set_lease(*lease_ms),
            Some(Body::ForgetPreviousLease(generation)) => self.forget_previous_lease(*generation),
            Some(Body::RaiseLevel(raise)) => {
                // Successive leaders may both propose this; the level never decreases.
                let before = self.state.level();
                self.state.level = self.state.level.max(raise.level.min(SCHEMA_LEVEL));
                if !Feature::LastAppliedInHistory.is_in(before)
                    && self.state.supports(Feature::LastAppliedInHistory)
                {
                    self.state.forget_former_namespaces();
                }
                self.state.migrate_uid_index(before);
                self.state.migrate_host_claims(before);
                for (key, role) in legacy_verbs::migrated_roles(&self.state, before) {
                    self.store(key, role);
                }
                for (key, slice) in self.state.migrated_slices(before) {
                    self.store(key, slice);
                }
                self.label_nodes();
                Ok(())
            }
            Some(Body::Batch(_)) => reject(
                RejectionReason::Invalid,
                "a batch must be applied one command at a time",
            ),
            None => reject(RejectionReason::Invalid, "the command is empty"),
        }
    }

    /// Stores the cluster settings and creates the default namespaces.
    fn init_settings(&mut self, settings: &ClusterSettings) -> Result<(), Rejection> {
        if let Some(there) = self.state.settings() {
            return match there == settings {
                true => Ok(()),
                false => reject(RejectionReason::AlreadyExists, "the cluster has other settings"),
            };
        }
        if settings.cluster_id.is_empty() {
            return reject(RejectionReason::Invalid, "the cluster needs an id");
        }
        if let Err(message) = NodeCidrs::from_settings(settings) {
            return reject(RejectionReason::Invalid, message);
        }
        if settings.lease_ms != 0 {
            node_lease::check_range(settings.lease_ms)?;
        }
        self.state.settings = Some(Arc::new(settings.clone()));
        for name in namespaces::system_namespaces(self.state.level()) {
            let mut object = namespaces::new_namespace(name);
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
        self.state.add_protection(key.kind, &mut object);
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
            savepoint.record_write(&key, before.as_ref());
        }
        self.changes.push(Change::put(
            self.state.revision,
            &key,
            before.clone(),
            record.clone(),
        ));
        if let Some(before) = before {
            self.count_on_finish(&key, &before, Some(&record));
        }
    }

    /// Removes an object under a new revision.
    fn erase(&mut self, key: &ObjectKey) {
        let Some(record) = self.state.remove(key) else {
            return;
        };
        if let Some(savepoint) = &mut self.savepoint {
            savepoint.record_write(key, Some(&record));
        }
        if key.kind == Kind::Node {
            self.forget_token_user("node", key.name());
        }
        self.state.revision += 1;
        self.changes
            .push(Change::erased(self.state.revision, key, record.clone()));
        self.count_on_finish(key, &record, None);
        if key.kind == Kind::CustomResourceDefinition {
            for (key, object) in crds::resolve_name_conflicts(&self.state, &self.time) {
                self.store(key, object);
            }
        }
    }

    /// Returns the record under a key. Its uid must match, unless `uid` is empty.
    fn find(&self, key: &ObjectKey, uid: &str) -> Result<Record, Rejection> {
        let Some(record) = self.state.records.get(key) else {
            return reject(RejectionReason::NotFound, format!("{key} does not exist"));
        };
        if !uid.is_empty() && record.uid() != uid {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is a different object: its uid is {}", record.uid()),
            );
        }
        Ok(record.clone())
    }
}
