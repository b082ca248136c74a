//! The rules of admission: they turn a write into either one transaction or the list of all reasons for rejecting it.
//!
//! The crate is pure. The controller runs it outside Raft for each write, and `ctl check` runs it without a cluster. The rules that
//! depend on the user are in the crate `authorization`, and `extensions` runs webhooks and CEL policies.
//!
//! Start at [`admit`], which merges, defaults and validates each object, tries the transaction on a copy of the state, and enforces Pod
//! Security. The checks that need serialization, such as preconditions and quotas, run again when Raft applies the transaction. If webhooks
//! or policies apply, the controller calls the stages [`prepare`] and [`admit_prepared`] instead.
//!
//! Uids and generated names derive from the request ID, so a retry at any member gives the same result.

mod certificate_warnings;
mod crd;
pub mod delete;
mod generated;
mod item;
pub mod keys;
mod policy;
mod prune;
pub mod refusal;
mod rejected_values;
pub mod request;
mod results;
pub mod signing_request;
pub mod warnings;

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Apply, Command, Key, LastApply, Operation, Precondition, Put, Transaction, Undo};
use proto::v1::Object;
use rpc::v1::{ApplyItem, ApplyRequest, ApplyResult, Prune, Refusal};
use state::{OPERATIONS_MAX, State, schema_level};

use item::{Admission, AdmittedItem, has_same_effect};
pub use item::{PreparedItem, definitions};
pub use policy::{Findings, pod_template};
use refusal::{Reason, from_state_machine, refusal};
pub use results::{derive_name_suffix, derive_uid, results_from_reply};

/// Maximum number of rejections by the state machine that one request reports. Finding each costs a dry run of the whole transaction.
const DRY_RUNS_MAX: usize = 16;

/// The result of admitting an apply.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The transaction to propose. It has no operations if nothing changes.
    pub transaction: Transaction,
    /// The outcome of each item, provided that the transaction is applied.
    pub results: Vec<ApplyResult>,
    /// The revision after the transaction.
    pub revision: u64,
    /// The state after the transaction. None if the dry run was skipped.
    pub after: Option<State>,
    /// Warnings and audit annotations.
    pub findings: Findings,
}

/// The parts of an apply request that admission reads.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionRequest<'a> {
    /// The objects to write.
    pub items: &'a [ApplyItem],
    /// The request ID.
    pub id: &'a str,
    /// The field manager.
    pub manager: &'a str,
    /// Selects the objects to delete because the request omits them.
    pub prune: Option<&'a Prune>,
    /// Set for an undo: the items are earlier revisions, and these were the managers' last-applied configurations at that time.
    pub undo: Option<&'a [LastApply]>,
    /// The caller needs only the transaction, because it builds the response from Raft's reply. The dry run may then be skipped.
    pub may_skip_dry_run: bool,
}

impl<'a> AdmissionRequest<'a> {
    /// Returns the parts of an apply whose request ID is `id`.
    pub fn for_apply(request: &'a ApplyRequest, id: &'a str) -> Self {
        Self {
            items: &request.items,
            id,
            manager: &request.manager,
            prune: request.prune.as_ref(),
            undo: None,
            may_skip_dry_run: false,
        }
    }
}

/// Admits all items of a request together against `state`, without webhooks and policies.
pub fn admit(
    state: &State,
    request: &AdmissionRequest<'_>,
    now: Timestamp,
) -> Result<Decision, Vec<Refusal>> {
    check_item_count(request.items)?;
    let mut admission = Admission::new(state, request).at(now);
    let mut admitted = Vec::with_capacity(request.items.len());
    for (index, item) in request.items.iter().enumerate() {
        admitted.extend(admission.admit_item(index, item));
    }
    decide(state, request, now, admission, admitted)
}

/// The stage of [`admit`] before mutating admission: merges and defaults every item.
pub fn prepare(
    state: &State,
    request: &AdmissionRequest<'_>,
    now: Timestamp,
) -> Result<Vec<PreparedItem>, Vec<Refusal>> {
    check_item_count(request.items)?;
    let mut admission = Admission::new(state, request).at(now);
    let items = request.items.iter().enumerate();
    let prepared = items.filter_map(|(index, item)| admission.prepare_item(index, item));
    let prepared: Vec<PreparedItem> = prepared.collect();
    match admission.refusals.is_empty() {
        true => Ok(prepared),
        false => Err(admission.refusals),
    }
}

/// The stage of [`admit`] after mutating admission.
pub fn admit_prepared(
    state: &State,
    request: &AdmissionRequest<'_>,
    now: Timestamp,
    prepared: Vec<PreparedItem>,
) -> Result<Decision, Vec<Refusal>> {
    let mut admission = Admission::new(state, request).at(now);
    let admitted = prepared.into_iter().filter_map(|one| admission.finish_item(one));
    let admitted = admitted.collect();
    decide(state, request, now, admission, admitted)
}

fn check_item_count(items: &[ApplyItem]) -> Result<(), Vec<Refusal>> {
    let message = match items.len() {
        0 => "the request has no objects".to_owned(),
        1..=OPERATIONS_MAX => return Ok(()),
        count => format!("the request has {count} objects, the limit is {OPERATIONS_MAX}; split it"),
    };
    Err(vec![refusal(0, "", Reason::Invalid, message)])
}

/// Checks the admitted items together, and builds their transaction.
fn decide(
    state: &State,
    request: &AdmissionRequest<'_>,
    now: Timestamp,
    admission: Admission<'_>,
    mut admitted: Vec<AdmittedItem>,
) -> Result<Decision, Vec<Refusal>> {
    let (mut refusals, released) = (admission.refusals, admission.released);
    admitted.sort_by_key(|one| dependency_rank(object::kind(&one.object)));
    let pruned = match request.prune {
        None => Vec::new(),
        Some(prune) => {
            prune::select_objects(state, prune, request.manager, &admitted).unwrap_or_else(|reasons| {
                refusals.extend(reasons);
                Vec::new()
            })
        }
    };
    refusals.extend(admitted.iter().filter_map(|one| check_schema_level(state, one)));

    let may_skip_dry_run = request.may_skip_dry_run && refusals.is_empty() && admitted.len() == 1;
    if let Some(one) = admitted.pop_if(|one| may_skip_dry_run && !needs_dry_run(one)) {
        return decide_without_dry_run(state, request, one);
    }
    let result = dry_run(state, &admitted, request, now, &mut refusals);
    let findings = policy::check_policies(state, &result.state, &admitted, &mut refusals);
    if !refusals.is_empty() {
        refusals.sort_by(|one, other| refusal::sort_key(one).cmp(&refusal::sort_key(other)));
        return Err(refusals);
    }
    let mut decision = Decision {
        transaction: Transaction {
            hosts_revision: state.hosts_revision(admitted.iter().map(|one| &one.object)),
            ..Transaction::default()
        },
        results: vec![ApplyResult::default(); request.items.len()],
        revision: result.state.revision(),
        after: None,
        findings,
    };
    for one in &admitted {
        let is_written = decision.record_outcome(one, &result);
        // The reply must contain a finalized namespace, which can be removed right after the transaction.
        if is_written || one.last_applied.is_some() || !released.is_empty() {
            decision.add_operation(one.precondition(), one.to_operation(request));
        }
    }
    for object in released {
        decision.remove_finalizers(object);
    }
    for object in pruned {
        decision.prune(object);
    }
    decision.after = Some(result.state);
    Ok(decision)
}

/// Orders dependencies first: an object needs its namespace, a pod gets its priority from its PriorityClass at creation, and a custom
/// resource needs its CRD.
fn dependency_rank(kind: Kind) -> u8 {
    match kind {
        Kind::Namespace => 0,
        Kind::PriorityClass | Kind::CustomResourceDefinition => 1,
        // These objects determine the overhead and the token volume of a new pod.
        Kind::RuntimeClass | Kind::ServiceAccount | Kind::RoleBinding | Kind::ClusterRoleBinding => 1,
        _ => 2,
    }
}

/// Rejects an object with a field that some member does not know yet.
fn check_schema_level(state: &State, one: &AdmittedItem) -> Option<Refusal> {
    let (needed, level) = (schema_level::for_object(&one.object), state.level());
    (needed > level).then(|| {
        let message = format!(
            "needs schema level {needed}, but the cluster is at level {level}: finish the upgrade; `ctl cluster members` shows the controllers that are older or hold the level"
        );
        refusal(one.item, "", Reason::Invalid, message)
    })
}

/// Only the dry run can detect that a write changes nothing. The policy rules also need it to compare a namespace before and after the write.
fn needs_dry_run(one: &AdmittedItem) -> bool {
    !one.is_certain_change() || matches!(object::kind(&one.object), Kind::Namespace | Kind::Endpoints)
}

/// Admits the only item of a request without the dry run, which would double the cost of admission. The state machine checks the item when
/// it applies the transaction.
fn decide_without_dry_run(
    state: &State,
    request: &AdmissionRequest<'_>,
    one: AdmittedItem,
) -> Result<Decision, Vec<Refusal>> {
    let mut refusals = Vec::new();
    let findings = policy::check_policies(state, state, std::slice::from_ref(&one), &mut refusals);
    if !refusals.is_empty() {
        return Err(refusals);
    }
    Ok(Decision {
        transaction: Transaction {
            hosts_revision: state.hosts_revision([&one.object].into_iter()),
            preconditions: vec![one.precondition()],
            operations: vec![one.into_operation(request)],
            ..Transaction::default()
        },
        results: Vec::new(),
        revision: state.revision(),
        after: None,
        findings,
    })
}

impl Decision {
    /// Records the result of an item. Returns whether the dry run wrote its object.
    fn record_outcome(&mut self, one: &AdmittedItem, dry_run: &DryRunResult) -> bool {
        let key = object::key(&one.object);
        let is_written = !dry_run.state.generates_endpoints(&one.object)
            && (one.live.is_none() || dry_run.changed.contains(&object_id(&key)));
        let after = results::read_back(&dry_run.state, &key);
        let outcome = match (&one.live, &after) {
            _ if !is_written => "unchanged",
            (None, _) => "created",
            (Some(live), Some(after)) if !one.is_status && has_same_effect(after, live) => {
                self.findings.ownership_only.push(one.item);
                "unchanged"
            }
            (Some(_), _) => "configured",
        };
        if let Some(result) = self.results.get_mut(one.item) {
            *result = ApplyResult {
                object: after,
                outcome: outcome.to_owned(),
            };
        }
        is_written
    }

    fn add_operation(&mut self, precondition: Precondition, operation: Operation) {
        self.transaction.preconditions.push(precondition);
        self.transaction.operations.push(operation);
    }

    /// Releases an object whose namespace is finalized.
    fn remove_finalizers(&mut self, mut object: Object) {
        let meta = object::meta_mut(&mut object);
        meta.finalizers.clear();
        let expect = Some(Expect::ResourceVersion(meta.resource_version.clone()));
        let key = Some(object::key(&object));
        let operation = Some(Op::Put(Box::new(Put { object: Some(object) })));
        self.add_operation(Precondition { key, expect }, Operation { operation });
    }

    /// Deletes an object that the request omits.
    fn prune(&mut self, object: Object) {
        let (precondition, operation) = prune::delete_operation(&object);
        self.add_operation(precondition, operation);
        self.results.push(ApplyResult {
            object: Some(object),
            outcome: "pruned".to_owned(),
        });
    }
}

impl AdmittedItem {
    /// Returns the precondition that the stored object is still the one that admission read.
    fn precondition(&self) -> Precondition {
        let expect = match &self.live {
            None => Expect::Absent(true),
            Some(live) => Expect::ResourceVersion(object::meta(live).resource_version.clone()),
        };
        Precondition {
            key: Some(object::key(&self.object)),
            expect: Some(expect),
        }
    }

    fn to_operation(&self, request: &AdmissionRequest<'_>) -> Operation {
        let copy = AdmittedItem {
            object: self.object.clone(),
            live: None,
            last_applied: self.last_applied.clone(),
            ..*self
        };
        copy.into_operation(request)
    }

    fn into_operation(self, request: &AdmissionRequest<'_>) -> Operation {
        if self.is_status {
            let operation = Some(item::status::status_operation(self.object));
            return Operation { operation };
        }
        let object = Some(self.object);
        let operation = match (self.last_applied, request.undo) {
            (Some(last_applied), _) => Op::Apply(Box::new(Apply {
                object,
                manager: request.manager.to_owned(),
                said: Some(last_applied),
            })),
            (None, Some(last_applied)) => Op::Undo(Box::new(Undo {
                object,
                said: last_applied.to_vec(),
            })),
            (None, None) => Op::Put(Box::new(Put { object })),
        };
        Operation {
            operation: Some(operation),
        }
    }
}

/// The result of applying the items to a copy of the state.
struct DryRunResult {
    state: State,
    changed: BTreeSet<ObjectId>,
}

type ObjectId = (String, String, String);

fn object_id(key: &Key) -> ObjectId {
    (key.kind.clone(), key.namespace.clone(), key.name.clone())
}

/// Applies the items to a copy of the state. After a rejection it repeats without the rejected item, so that each item gets its own reason.
fn dry_run(
    state: &State,
    admitted: &[AdmittedItem],
    request: &AdmissionRequest<'_>,
    now: Timestamp,
    refusals: &mut Vec<Refusal>,
) -> DryRunResult {
    let mut left: Vec<&AdmittedItem> = admitted.iter().collect();
    for _ in 0..DRY_RUNS_MAX {
        let transaction = Transaction {
            operations: left
                .iter()
                .map(|admitted| admitted.to_operation(request))
                .collect(),
            ..Transaction::default()
        };
        let command = Command {
            time: Some(now),
            kind: Some(Body::Transaction(transaction)),
            ..Command::default()
        };
        let mut state = state.clone();
        let outcome = state.apply(&command);
        match outcome.reply.reply {
            Some(Reply::Applied(_)) => {
                let changed = outcome.changes.iter();
                return DryRunResult {
                    state,
                    changed: changed
                        .map(|change| object_id(&object::key(change.object())))
                        .collect(),
                };
            }
            Some(Reply::Refused(refused)) => {
                let index = refused.index as usize;
                let item = left.get(index).map_or(0, |admitted| admitted.item);
                refusals.push(from_state_machine(item, &refused));
                if index >= left.len() {
                    break;
                }
                left.remove(index);
            }
            None => break,
        }
    }
    DryRunResult {
        state: state.clone(),
        changed: BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests;
