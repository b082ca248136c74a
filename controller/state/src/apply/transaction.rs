//! Transactions: preconditions first, then operations in order.

use std::sync::Arc;

use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Bind, Command, Key, Precondition, Scale, Transaction};
use proto::v1::object::Object as Any;
use proto::v1::{Condition, Object};

use super::{Reason, Refusal, Trial, refuse};
use crate::fit::Slot;
use crate::history::Change;
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record, Status};
use crate::store::State;
use crate::{OPERATIONS_MAX, conditions, fit, level, rbac, storage};
use model::{Kind, object};

impl Trial {
    pub(super) fn transaction(
        &mut self,
        transaction: &Transaction,
        command: &Command,
    ) -> Result<(), Refusal> {
        if transaction.operations.len() > OPERATIONS_MAX || transaction.preconditions.len() > OPERATIONS_MAX {
            return refuse(
                Reason::Invalid,
                format!("more than {OPERATIONS_MAX} operations or preconditions"),
            );
        }
        for (index, precondition) in transaction.preconditions.iter().enumerate() {
            self.expect(precondition).map_err(|refusal| refusal.at(index))?;
        }
        let mut accounts = Vec::new();
        let mut ends = Vec::new();
        for (index, operation) in transaction.operations.iter().enumerate() {
            accounts.extend(
                self.new_account_use(operation.operation.as_ref())
                    .map(|used| (index, used)),
            );
            self.noted(operation.operation.as_ref(), command)
                .map_err(|refusal| refusal.at(index))?;
            ends.push(self.changes.len());
        }
        // Checked last, because a manifest may list a pod before its ServiceAccount.
        for (index, used) in accounts {
            self.require_account(&used).map_err(|refusal| refusal.at(index))?;
        }
        self.require_quotas(&ends)
    }

    /// Applies an operation, and records a user's change in the object's history.
    fn noted(&mut self, operation: Option<&Op>, command: &Command) -> Result<(), Refusal> {
        let about = operation.filter(|_| !command.actor.is_empty()).and_then(about);
        // Pods have no history: they are numerous and nearly immutable. Leases are renewed every few seconds and would evict useful
        // entries.
        let Some(key) = about.filter(|key| !matches!(key.kind, Kind::Pod | Kind::Lease)) else {
            return self.operation(operation);
        };
        let record = |state: &State| {
            let record = state.records.get(&key).filter(|record| !record.deleting());
            record.cloned()
        };
        let (revision, before) = (self.state.revision, record(&self.state));
        let said = (self.state.level() >= level::UNDO_OF_APPLIES).then(|| self.state.said.words(&key));
        self.operation(operation)?;
        if self.state.revision == revision {
            return Ok(());
        }
        let after = record(&self.state);
        let change = Change {
            revision: self.state.revision,
            time: command.time,
            actor: &command.actor,
            verb: &command.verb,
            created: before.is_none(),
        };
        self.state.history.note(&key, before, after, said, &change);
        Ok(())
    }

    /// Returns the service account of a pod that this operation creates.
    fn new_account_use(&self, operation: Option<&Op>) -> Option<ObjectKey> {
        let object = match operation? {
            Op::Put(put) => put.object.as_ref()?,
            Op::Apply(apply) => apply.object.as_ref()?,
            Op::Undo(undo) => undo.object.as_ref()?,
            _ => return None,
        };
        let Some(Any::Pod(pod)) = &object.object else {
            return None;
        };
        let key = ObjectKey::of(object)?;
        let name = &pod.spec.as_ref()?.service_account_name;
        let new = !self.state.records.contains_key(&key);
        new.then(|| ObjectKey::new(Kind::ServiceAccount, key.namespace(), name))
    }

    /// Rejects a missing service account, as Kubernetes' ServiceAccount admission plugin does.
    pub(super) fn require_account(&self, account: &ObjectKey) -> Result<(), Refusal> {
        match self.state.has_account(account.namespace(), account.name()) {
            true => Ok(()),
            false => refuse(
                Reason::Forbidden,
                rbac::no_account(account.namespace(), account.name()),
            ),
        }
    }

    fn expect(&self, precondition: &Precondition) -> Result<(), Refusal> {
        let key = key(precondition.key.as_ref())?;
        let record = self.state.records.get(&key);
        match (&precondition.expect, record) {
            (Some(Expect::Absent(true)), None) => Ok(()),
            (Some(Expect::Absent(true)), Some(_)) => {
                refuse(Reason::AlreadyExists, format!("{key} exists already"))
            }
            (_, None) => refuse(Reason::NotFound, format!("{key} does not exist")),
            (Some(Expect::Uid(uid)), Some(record)) if record.uid() != uid => refuse(
                Reason::Conflict,
                format!("{key} is a different object: its uid is {}", record.uid()),
            ),
            (Some(Expect::ResourceVersion(version)), Some(record))
                if record.resource_version().to_string() != *version =>
            {
                let now = record.resource_version();
                refuse(
                    Reason::Conflict,
                    format!("{key} has changed: its resourceVersion is {now}, not {version}"),
                )
            }
            (_, Some(_)) => Ok(()),
        }
    }

    fn operation(&mut self, operation: Option<&Op>) -> Result<(), Refusal> {
        match operation {
            Some(Op::Put(put)) => match &put.object {
                Some(object) => self.put(object),
                None => refuse(Reason::Invalid, "the put has no object"),
            },
            Some(Op::Apply(apply)) => self.apply_merged(apply),
            Some(Op::Undo(undo)) => self.undo(undo),
            Some(Op::Delete(delete)) => {
                self.deleted.extend(delete.key.clone());
                self.delete(delete)
            }
            Some(Op::Bind(bind)) => self.bind(bind),
            Some(Op::SetStatus(set)) => self.set_status(set),
            Some(Op::Scale(scale)) => self.scale(scale),
            Some(Op::Remove(remove)) => {
                let key = key(remove.key.as_ref())?;
                self.remove(&key, &remove.uid)
            }
            Some(Op::CreatePods(create)) => self.create_pods(create),
            Some(Op::Discard(discard)) => self.discard(discard),
            Some(Op::BindClaim(bind)) => self.bind_claim(bind),
            Some(Op::Evict(evict)) => self.evict(evict),
            Some(Op::Preempt(preempt)) => self.preempt(preempt),
            Some(Op::GiveUp(give_up)) => self.give_up(give_up),
            None => refuse(Reason::Invalid, "the operation is empty"),
        }
    }

    fn bind(&mut self, bind: &Bind) -> Result<(), Refusal> {
        let key = key(bind.pod.as_ref())?;
        let Record::Pod(pod) = self.find(&key, &bind.uid)? else {
            return refuse(Reason::Invalid, format!("{key} is not a pod"));
        };
        if pod.bound() {
            return refuse(
                Reason::Conflict,
                format!("{key} is bound to {} already", pod.node),
            );
        }
        if pod.deleted.is_some() || pod.status.finished {
            return refuse(Reason::Conflict, format!("{key} is terminating or finished"));
        }
        let mut bound = pod.as_ref().clone();
        self.seat(&key, &mut bound, &bind.node)?;
        if let Some(spec) = pod.template.spec() {
            self.bind_claims(&key, spec, &bind.node)?;
        }
        self.store_pod(key, bound);
        Ok(())
    }

    /// Sets the node of a pod that is about to be stored, if the pod fits there.
    pub(super) fn seat(&mut self, key: &ObjectKey, pod: &mut PodRecord, name: &str) -> Result<(), Refusal> {
        let Some(node) = Slot::of(&self.state, name) else {
            return refuse(Reason::NotFound, format!("Node {name} does not exist"));
        };
        if let Some(pinned) = &pod.pinned
            && **pinned != *name
        {
            return refuse(Reason::Conflict, format!("{key} is pinned to Node {pinned}"));
        }
        // The scheduler may have seen an older state, without the pods that another leader bound.
        if self.state.level() >= level::ROOM_WHEN_BOUND
            && let Some(why) = fit::misfit(&node, pod)
        {
            return refuse(
                Reason::Conflict,
                format!("{key} cannot be bound to Node {name}: {why}"),
            );
        }
        // As in Kubernetes, a pod with `nodeName` may use a cordoned node.
        let spec = pod.template.spec();
        let named = pod.pinned.is_some() || spec.is_some_and(|spec| spec.node_name == name);
        let bears_it = named || fit::bears_cordon(&pod.template);
        if !bears_it && node.cordoned {
            return refuse(Reason::Conflict, format!("Node {name} is cordoned"));
        }
        pod.node = name.into();
        // All pods of a node share one string.
        if pod.node.is_heap_allocated()
            && let Some(known) = self.state.by_node.key(name)
        {
            pod.node = known.clone();
        }
        pod.status = self.scheduled(&pod.status);
        Ok(())
    }

    /// Returns a pod's status after binding.
    fn scheduled(&mut self, before: &Status) -> Status {
        if let Some((_, after)) = self.bound.as_ref().filter(|(last, _)| last == before) {
            return after.clone();
        }
        let mut status = before.decoded();
        let scheduled = Condition {
            r#type: "PodScheduled".to_owned(),
            status: "True".to_owned(),
            ..Default::default()
        };
        status.conditions = conditions::with(&status.conditions, &[scheduled], &self.time);
        status.nominated_node_name.clear(); // the nomination is fulfilled
        let after = Status::new(&status);
        self.bound = Some((before.clone(), after.clone()));
        after
    }

    fn scale(&mut self, scale: &Scale) -> Result<(), Refusal> {
        let key = key(scale.key.as_ref())?;
        if scale.replicas < 0 {
            return refuse(
                Reason::Invalid,
                format!("{key} cannot have {} replicas", scale.replicas),
            );
        }
        let mut object = self.find(&key, &scale.uid)?.object(&key);
        let Some(replicas) = object::pods(&mut object).and_then(|pods| pods.replicas) else {
            return refuse(Reason::Invalid, format!("{key} has no replicas"));
        };
        if *replicas != Some(scale.replicas) {
            *replicas = Some(scale.replicas);
            let meta = object::meta_mut(&mut object);
            meta.generation = meta.generation.saturating_add(1);
            self.store(key.clone(), object);
        }
        self.show(&key);
        Ok(())
    }

    /// Adds the object to the reply, or its last version if this operation removed it.
    pub(super) fn show(&mut self, key: &ObjectKey) {
        let object = match self.state.records.get(key) {
            Some(Record::Whole(object)) => Some(object.clone()),
            Some(pod) => Some(Arc::new(pod.object(key))),
            None => self
                .changes
                .last()
                .map(|change| Arc::new(change.object().clone())),
        };
        self.objects.extend(object);
    }
}

impl State {
    /// Whether a transaction has a single operation that can only be rejected before its first write.
    pub(super) fn is_one_step(&self, transaction: &Transaction) -> bool {
        let [operation] = transaction.operations.as_slice() else {
            return false;
        };
        // A pod's service account and all quotas are checked after the write.
        let whole = |object: &Option<Object>| {
            object
                .as_ref()
                .and_then(ObjectKey::of)
                .filter(|key| key.kind != Kind::Pod && !self.indices.quotas.has_any(key.namespace()))
        };
        match &operation.operation {
            Some(Op::Put(put)) => whole(&put.object).is_some(),
            Some(Op::Undo(undo)) => whole(&undo.object).is_some(),
            Some(Op::Apply(apply)) => {
                whole(&apply.object).is_some_and(|key| self.said.has_room(&key, &apply.manager))
            }
            Some(Op::Bind(bind)) => !self.binds_claims(bind),
            Some(Op::Scale(_)) => true,
            _ => false,
        }
    }

    /// Whether a binding also binds claims, each of which may be rejected.
    fn binds_claims(&self, bind: &Bind) -> bool {
        let key = bind.pod.as_ref().and_then(ObjectKey::from_proto);
        let pod = key.and_then(|key| self.records.get(&key)?.pod());
        let spec = pod.and_then(|pod| pod.template.spec());
        spec.is_some_and(storage::has_claims)
    }
}

/// Returns the object that a user's operation changes; `None` for operations that only the cluster issues.
fn about(operation: &Op) -> Option<ObjectKey> {
    match operation {
        Op::Put(put) => ObjectKey::of(put.object.as_ref()?),
        Op::Apply(apply) => ObjectKey::of(apply.object.as_ref()?),
        Op::Undo(undo) => ObjectKey::of(undo.object.as_ref()?),
        Op::Delete(delete) => ObjectKey::from_proto(delete.key.as_ref()?),
        Op::Scale(scale) => ObjectKey::from_proto(scale.key.as_ref()?),
        Op::Bind(_) | Op::SetStatus(_) | Op::Remove(_) => None,
        Op::CreatePods(_) | Op::Discard(_) | Op::BindClaim(_) | Op::Evict(_) => None,
        Op::Preempt(_) | Op::GiveUp(_) => None,
    }
}

/// Returns the rejection message for a kind that is not stored in the state.
pub(super) fn not_stored(kind: Kind) -> String {
    format!("{} are kept outside the log", kind.plural())
}

/// Parses and validates the key of an operation.
pub(super) fn key(key: Option<&Key>) -> Result<ObjectKey, Refusal> {
    let Some(key) = key else {
        return refuse(Reason::Invalid, "a key is missing");
    };
    match ObjectKey::from_proto(key) {
        Some(key) if !key.kind.about().stored => refuse(Reason::Invalid, not_stored(key.kind)),
        Some(key) => Ok(key),
        None => refuse(Reason::Invalid, format!("unknown kind `{}`", key.kind)),
    }
}
