//! Transactions: preconditions first, then operations in order.

use std::sync::Arc;

use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Bind, Command, Key, Precondition, Scale, Transaction};
use proto::v1::object::Object as Any;
use proto::v1::{Condition, Object};

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::fields::conditions;
use crate::fit::NodeInfo;
use crate::history::ChangeInfo;
use crate::key::ObjectKey;
use crate::kinds::storage;
use crate::record::{CompactStatus, PodRecord, Record};
use crate::store::State;
use crate::{OPERATIONS_MAX, fit, rbac};
use model::{Kind, managed_fields, object};

impl ApplyContext {
    pub(super) fn apply_transaction(
        &mut self,
        transaction: &Transaction,
        command: &Command,
    ) -> Result<(), Rejection> {
        if transaction.operations.len() > OPERATIONS_MAX || transaction.preconditions.len() > OPERATIONS_MAX {
            return reject(
                RejectionReason::Invalid,
                format!("more than {OPERATIONS_MAX} operations or preconditions"),
            );
        }
        for (index, precondition) in transaction.preconditions.iter().enumerate() {
            self.check_precondition(precondition)
                .map_err(|refusal| refusal.with_index(index))?;
        }
        if let Some(host) = self.state.newly_owned_host(transaction) {
            let message = format!("another namespace has just claimed the host `{host}`");
            return reject(RejectionReason::Conflict, message);
        }
        let mut accounts = Vec::new();
        let mut ends = Vec::new();
        for (index, operation) in transaction.operations.iter().enumerate() {
            accounts.extend(
                self.account_of_new_pod(operation.operation.as_ref())
                    .map(|used| (index, used)),
            );
            self.apply_with_history(operation.operation.as_ref(), command)
                .map_err(|refusal| refusal.with_index(index))?;
            ends.push(self.changes.len());
        }
        // Checked last, because a manifest may list a pod before its ServiceAccount.
        for (index, used) in accounts {
            self.check_service_account(&used)
                .map_err(|refusal| refusal.with_index(index))?;
        }
        self.check_quotas(&ends)
    }

    /// Applies an operation, and records a user's change in the object's history.
    fn apply_with_history(&mut self, operation: Option<&Op>, command: &Command) -> Result<(), Rejection> {
        let about = operation
            .filter(|_| !command.actor.is_empty())
            .and_then(history_key);
        // Pods have no history: they are numerous and nearly immutable. Leases are renewed every few seconds and would evict useful
        // entries, and so would the writes of CSI sidecars.
        let Some(key) = about.filter(|key| {
            !matches!(
                key.kind,
                Kind::Pod | Kind::Lease | Kind::VolumeAttachment | Kind::CsiStorageCapacity
            )
        }) else {
            return self.apply_operation(operation, command);
        };
        let record = |state: &State| {
            let record = state.records.get(&key).filter(|record| !record.is_terminating());
            record.cloned()
        };
        let (revision, before) = (self.state.revision, record(&self.state));
        let last_applied = (self.state.supports(Feature::LastAppliedInHistory))
            .then(|| self.state.last_applied.get_encoded(&key));
        self.apply_operation(operation, command)?;
        if self.state.revision == revision {
            return Ok(());
        }
        let after = record(&self.state);
        let change = ChangeInfo {
            revision: self.state.revision,
            time: command.time,
            actor: &command.actor,
            verb: &command.verb,
            created: before.is_none(),
        };
        self.state
            .history
            .record_change(&key, before, after, last_applied, &change);
        Ok(())
    }

    /// Returns the service account of a pod that this operation creates.
    fn account_of_new_pod(&self, operation: Option<&Op>) -> Option<ObjectKey> {
        let object = match operation? {
            Op::Put(put) => put.object.as_ref()?,
            Op::Apply(apply) => apply.object.as_ref()?,
            Op::Undo(undo) => undo.object.as_ref()?,
            _ => return None,
        };
        let Some(Any::Pod(pod)) = &object.object else {
            return None;
        };
        let key = ObjectKey::from_object(object)?;
        let name = &pod.spec.as_ref()?.service_account_name;
        let new = !self.state.records.contains_key(&key);
        new.then(|| ObjectKey::new(Kind::ServiceAccount, key.namespace(), name))
    }

    /// Rejects a missing service account, as Kubernetes' ServiceAccount admission plugin does.
    pub(super) fn check_service_account(&self, account: &ObjectKey) -> Result<(), Rejection> {
        match self
            .state
            .has_service_account(account.namespace(), account.name())
        {
            true => Ok(()),
            false => reject(
                RejectionReason::Forbidden,
                rbac::missing_account_error(account.namespace(), account.name()),
            ),
        }
    }

    fn check_precondition(&self, precondition: &Precondition) -> Result<(), Rejection> {
        let key = parse_key(precondition.key.as_ref())?;
        let record = self.state.records.get(&key);
        match (&precondition.expect, record) {
            (Some(Expect::Absent(true)), None) => Ok(()),
            (Some(Expect::Absent(true)), Some(_)) => {
                reject(RejectionReason::AlreadyExists, format!("{key} exists already"))
            }
            (_, None) => reject(RejectionReason::NotFound, format!("{key} does not exist")),
            (Some(Expect::Uid(uid)), Some(record)) if record.uid() != uid => reject(
                RejectionReason::Conflict,
                format!("{key} is a different object: its uid is {}", record.uid()),
            ),
            (Some(Expect::ResourceVersion(version)), Some(record))
                if record.resource_version().to_string() != *version =>
            {
                let now = record.resource_version();
                reject(
                    RejectionReason::Conflict,
                    format!("{key} has changed: its resourceVersion is {now}, not {version}"),
                )
            }
            (_, Some(_)) => Ok(()),
        }
    }

    fn apply_operation(&mut self, operation: Option<&Op>, command: &Command) -> Result<(), Rejection> {
        match operation {
            Some(Op::Put(put)) => match &put.object {
                Some(object) => self.put(object),
                None => reject(RejectionReason::Invalid, "the put has no object"),
            },
            Some(Op::Apply(apply)) => self.apply_merged(apply),
            Some(Op::Undo(undo)) => self.undo(undo),
            Some(Op::Delete(delete)) => {
                self.deleted.extend(delete.key.clone());
                self.delete(delete)
            }
            Some(Op::Bind(bind)) => self.bind(bind),
            Some(Op::SetStatus(set)) => self.set_status(set),
            Some(Op::WriteStatus(write)) => self.write_status(write),
            Some(Op::Scale(scale)) => self.scale(scale, field_manager(command)),
            Some(Op::Remove(remove)) => {
                let key = parse_key(remove.key.as_ref())?;
                self.remove(&key, &remove.uid)
            }
            Some(Op::CreatePods(create)) => self.create_pods(create),
            Some(Op::Discard(discard)) => self.discard(discard),
            Some(Op::BindClaim(bind)) => self.bind_claim(bind),
            Some(Op::ReplaceVolume(replace)) => self.replace_volume(replace),
            Some(Op::ReportCsi(report)) => self.apply_csi_report(report),
            Some(Op::Evict(evict)) => self.evict(evict),
            Some(Op::Preempt(preempt)) => self.preempt(preempt),
            Some(Op::GiveUp(give_up)) => self.terminate_and_keep(give_up),
            None => reject(RejectionReason::Invalid, "the operation is empty"),
        }
    }

    fn bind(&mut self, bind: &Bind) -> Result<(), Rejection> {
        let key = parse_key(bind.pod.as_ref())?;
        let Record::Pod(pod) = self.find(&key, &bind.uid)? else {
            return reject(RejectionReason::Invalid, format!("{key} is not a pod"));
        };
        if pod.is_bound() {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is bound to {} already", pod.node),
            );
        }
        if pod.deleted.is_some() || pod.status.finished {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is terminating or finished"),
            );
        }
        let mut bound = pod.as_ref().clone();
        self.assign_node(&key, &mut bound, &bind.node)?;
        if let Some(spec) = pod.template.spec() {
            self.bind_claims(&key, spec, &bind.node)?;
        }
        self.store_pod(key, bound);
        Ok(())
    }

    /// Sets the node of a pod that is about to be stored, if the pod fits there.
    pub(super) fn assign_node(
        &mut self,
        key: &ObjectKey,
        pod: &mut PodRecord,
        name: &str,
    ) -> Result<(), Rejection> {
        let Some(node) = NodeInfo::from_state(&self.state, name) else {
            return reject(RejectionReason::NotFound, format!("Node {name} does not exist"));
        };
        let gates = pod.template.spec().map(|spec| &spec.scheduling_gates);
        if gates.is_some_and(|gates| !gates.is_empty()) {
            return reject(RejectionReason::Conflict, format!("{key} has schedulingGates"));
        }
        let claims = pod.template.spec().map(|spec| &spec.resource_claims);
        if claims.is_some_and(|claims| !claims.is_empty()) {
            let why = model::pod_spec::resource_claims::UNSUPPORTED_MESSAGE;
            return reject(RejectionReason::Conflict, format!("{key} cannot be bound: {why}"));
        }
        if let Some(pinned) = &pod.pinned_node
            && **pinned != *name
        {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is pinned to Node {pinned}"),
            );
        }
        // The scheduler may have seen an older state, without the pods that another leader bound.
        if self.state.supports(Feature::FitCheckOnBind)
            && let Some(why) = fit::rejection_message(&node, pod)
        {
            return reject(
                RejectionReason::Conflict,
                format!("{key} cannot be bound to Node {name}: {why}"),
            );
        }
        // As in Kubernetes, a pod with `nodeName` may use a cordoned node.
        let spec = pod.template.spec();
        let named = pod.pinned_node.is_some() || spec.is_some_and(|spec| spec.node_name == name);
        let tolerates_cordon = named || fit::tolerates_cordon(&pod.template);
        if !tolerates_cordon && node.cordoned {
            return reject(RejectionReason::Conflict, format!("Node {name} is cordoned"));
        }
        pod.node = name.into();
        // All pods of a node share one string.
        if pod.node.is_heap_allocated()
            && let Some(existing) = self.state.by_node.key(name)
        {
            pod.node = existing.clone();
        }
        pod.status = self.scheduled_status(&pod.status);
        Ok(())
    }

    /// Returns a pod's status after binding.
    fn scheduled_status(&mut self, before: &CompactStatus) -> CompactStatus {
        if let Some((_, after)) = self.last_bound_status.as_ref().filter(|(last, _)| last == before) {
            return after.clone();
        }
        let mut status = before.decoded();
        let scheduled = Condition {
            r#type: "PodScheduled".to_owned(),
            status: "True".to_owned(),
            ..Default::default()
        };
        status.conditions = conditions::merge(&status.conditions, &[scheduled], &self.time);
        status.nominated_node_name.clear(); // the nomination is fulfilled
        let after = CompactStatus::new(&status);
        self.last_bound_status = Some((before.clone(), after.clone()));
        after
    }

    fn scale(&mut self, scale: &Scale, manager: &str) -> Result<(), Rejection> {
        let key = parse_key(scale.key.as_ref())?;
        if scale.replicas < 0 {
            return reject(
                RejectionReason::Invalid,
                format!("{key} cannot have {} replicas", scale.replicas),
            );
        }
        let mut object = self.find(&key, &scale.uid)?.object(&key);
        let Some(replicas) = object::workload_mut(&mut object).and_then(|pods| pods.replicas) else {
            return reject(RejectionReason::Invalid, format!("{key} has no replicas"));
        };
        if *replicas != Some(scale.replicas) {
            *replicas = Some(scale.replicas);
            let meta = object::meta_mut(&mut object);
            if self.state.supports(Feature::ManagedFields) {
                managed_fields::record_scale(meta, key.kind, manager);
            }
            meta.generation = meta.generation.saturating_add(1);
            self.store(key.clone(), object);
        }
        self.add_to_reply(&key);
        Ok(())
    }

    /// Adds the object to the reply, or its last version if this operation removed it.
    pub(super) fn add_to_reply(&mut self, key: &ObjectKey) {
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
    pub(super) fn is_single_write(&self, transaction: &Transaction) -> bool {
        let [operation] = transaction.operations.as_slice() else {
            return false;
        };
        // Exclude pods and namespaces with quotas: service accounts and quotas are checked after the write.
        let whole = |object: &Option<Object>| {
            object
                .as_ref()
                .and_then(ObjectKey::from_object)
                .filter(|key| key.kind != Kind::Pod && !self.indices.quotas.has_any(key.namespace()))
        };
        match &operation.operation {
            Some(Op::Put(put)) => whole(&put.object).is_some(),
            Some(Op::Undo(undo)) => whole(&undo.object).is_some(),
            Some(Op::Apply(apply)) => whole(&apply.object)
                .is_some_and(|key| self.last_applied.accepts_manager(&key, &apply.manager)),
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

/// Returns the field manager of a command's scale operations.
fn field_manager(command: &Command) -> &str {
    match &command.kind {
        Some(proto::state::v1::command::Kind::Transaction(it)) if !it.manager.is_empty() => &it.manager,
        _ => managed_fields::CONTROLLERS,
    }
}

/// Returns the object that a user's operation changes; `None` for operations that only the cluster issues.
fn history_key(operation: &Op) -> Option<ObjectKey> {
    match operation {
        Op::Put(put) => ObjectKey::from_object(put.object.as_ref()?),
        Op::Apply(apply) => ObjectKey::from_object(apply.object.as_ref()?),
        Op::Undo(undo) => ObjectKey::from_object(undo.object.as_ref()?),
        Op::Delete(delete) => ObjectKey::from_proto(delete.key.as_ref()?),
        Op::Scale(scale) => ObjectKey::from_proto(scale.key.as_ref()?),
        Op::Bind(_) | Op::SetStatus(_) | Op::Remove(_) => None,
        Op::CreatePods(_) | Op::Discard(_) | Op::BindClaim(_) | Op::Evict(_) => None,
        Op::ReportCsi(_) => None,
        Op::Preempt(_) | Op::GiveUp(_) | Op::WriteStatus(_) | Op::ReplaceVolume(_) => None,
    }
}

/// Returns the rejection message for a kind that is not stored in the state.
pub(super) fn not_stored_message(kind: Kind) -> String {
    format!("{} are kept outside the log", kind.plural())
}

/// Parses and validates the key of an operation.
pub(super) fn parse_key(key: Option<&Key>) -> Result<ObjectKey, Rejection> {
    let Some(key) = key else {
        return reject(RejectionReason::Invalid, "a key is missing");
    };
    match ObjectKey::from_proto(key) {
        Some(key) if !key.kind.about().stored => {
            reject(RejectionReason::Invalid, not_stored_message(key.kind))
        }
        Some(key) => Ok(key),
        None => reject(RejectionReason::Invalid, format!("unknown kind `{}`", key.kind)),
    }
}
