//! Admission of deletions: checks the preconditions of each target and builds one transaction.

use std::collections::BTreeSet;

use model::object;
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Command, DeleteOp, Operation, Precondition, Transaction};
use proto::v1::ObjectMeta;
use rpc::v1::Refusal;
use state::{OPERATIONS_MAX, State};

use crate::keys::{self, not_found_message};
use crate::refusal::{Reason, from_state_machine, refusal};

/// Returns the transaction, or all reasons for rejecting it. `version` is the required resourceVersion of the only target, or empty.
pub fn admit_delete(
    state: &State,
    targets: Vec<DeleteOp>,
    version: &str,
    now: Timestamp,
) -> Result<Transaction, Vec<Refusal>> {
    if targets.is_empty() || targets.len() > OPERATIONS_MAX {
        let message = format!(
            "a deletion must have from 1 to {OPERATIONS_MAX} targets, has {}",
            targets.len()
        );
        return Err(vec![refusal(0, "", Reason::Invalid, message)]);
    }
    let mut refusals = Vec::new();
    let mut seen = BTreeSet::new();
    let mut operations = Vec::new();
    let mut preconditions = Vec::new();
    for (item, target) in targets.into_iter().enumerate() {
        let (kind, key) = match keys::parse_key(target.key.as_ref()) {
            Ok(found) => found,
            Err(status) => {
                refusals.push(refusal(item, "", Reason::Invalid, status.message()));
                continue;
            }
        };
        if kind == model::Kind::Event {
            refusals.push(refusal(
                item,
                "",
                Reason::Invalid,
                "Events cannot be deleted together with other objects, or before all controllers are upgraded; they expire automatically",
            ));
            continue;
        }
        if let Some((unchanged, count)) = crate::generated::delete_generated(state, kind, &key, &target.uid) {
            preconditions.push(unchanged);
            operations.push(count);
            continue;
        }
        let Some(stored) = state.stored(&key) else {
            refusals.push(refusal(item, "", Reason::NotFound, not_found_message(kind, &key)));
            continue;
        };
        let object = stored.object();
        let ObjectMeta {
            uid,
            resource_version,
            ..
        } = object::meta(&object);
        if !target.uid.is_empty() && target.uid != *uid {
            let message = format!("{} was recreated: its uid is now {uid}", object::display(&object));
            refusals.push(refusal(item, "", Reason::Conflict, message));
            continue;
        }
        if !version.is_empty() {
            if version != resource_version {
                let message = format!(
                    "{} has changed: its resourceVersion is {resource_version}, not {version}; get it again",
                    object::display(&object)
                );
                let path = "metadata.resourceVersion";
                refusals.push(refusal(item, path, Reason::Conflict, message));
                continue;
            }
            preconditions.push(Precondition {
                key: Some(key.clone()),
                expect: Some(Expect::ResourceVersion(version.to_owned())),
            });
        }
        if !seen.insert((kind, key.namespace.clone(), key.name.clone())) {
            continue; // a duplicate target is deleted once
        }
        let operation = Operation {
            operation: Some(Op::Delete(DeleteOp {
                key: Some(key),
                ..target
            })),
        };
        // Each target is checked separately. Deleting one never removes another at once: the garbage collector deletes dependents later.
        // Only an AddressPool depends on earlier targets, which may be the Services that have its addresses.
        let first = if kind == model::Kind::AddressPool {
            0
        } else {
            operations.len()
        };
        operations.push(operation);
        refusals.extend(dry_run_delete(state, item, &operations[first..], now));
    }
    if !refusals.is_empty() {
        return Err(refusals);
    }
    Ok(Transaction {
        preconditions,
        operations,
        ..Transaction::default()
    })
}

fn dry_run_delete(state: &State, item: usize, operations: &[Operation], now: Timestamp) -> Option<Refusal> {
    let transaction = Transaction {
        operations: operations.to_vec(),
        ..Transaction::default()
    };
    let outcome = state.clone().apply(&Command {
        time: Some(now),
        kind: Some(Body::Transaction(transaction)),
        ..Command::default()
    });
    match outcome.reply.reply {
        Some(Reply::Refused(refused)) => Some(from_state_machine(item, &refused)),
        _ => None,
    }
}
