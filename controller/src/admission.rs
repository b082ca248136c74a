//! What an apply comes to: every reason against it, or one transaction. Pure: it looks at the state, and takes what is
//! random from the request's own id, so that a retry anywhere comes to the same.

pub(crate) mod access;
pub(crate) mod authorization;
mod certificate_warnings;
mod custom;
pub(crate) mod delete;
mod item;
pub(crate) mod keys;
mod policy;
mod prune;
pub(crate) mod refusal;
pub(crate) mod request;
mod results;
pub(crate) mod tenant;
pub(crate) mod warnings;

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{
    Apply, Command, Key, LastApply, Operation, Precondition, Put, SetStatus, Transaction, Undo,
};
use rpc::v1::{ApplyItem, ApplyResult, Prune, Refusal};
use state::{OPERATIONS_MAX, State, level};

use item::{Admission, Admitted};
pub(crate) use policy::Findings;
use refusal::{Reason, by_state, refusal};
pub(crate) use results::{made_suffix, made_uid, results};

/// Reasons of the state itself that are looked for: each costs a trial of the whole transaction.
const TRIALS_MAX: usize = 16;

/// What an apply comes to.
#[derive(Clone, Debug)]
pub(crate) struct Decision {
    /// What is to be written; no operations when everything is as it should be.
    pub(crate) transaction: Transaction,
    /// The answer if it is written, or is not to be.
    pub(crate) results: Vec<ApplyResult>,
    /// The revision after it.
    pub(crate) revision: u64,
    /// The state if it is written; none where that was not tried.
    pub(crate) after: Option<State>,
    /// Warnings and audit annotations.
    pub(crate) findings: Findings,
}

/// What is asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked<'a> {
    pub(crate) items: &'a [ApplyItem],
    /// The request's id.
    pub(crate) id: &'a str,
    /// Who applies.
    pub(crate) manager: &'a str,
    pub(crate) prune: Option<&'a Prune>,
    /// The items are earlier forms, of which the managers had said this.
    pub(crate) undo: Option<&'a [LastApply]>,
    /// Only what is to be written is asked for: what it comes to is told by whoever writes it.
    pub(crate) unseen: bool,
}

/// Decides on all items together, at a state that is up to date.
pub(crate) fn decide(state: &State, asked: &Asked<'_>, now: Timestamp) -> Result<Decision, Vec<Refusal>> {
    let items = asked.items;
    if items.is_empty() {
        return Err(vec![refusal(
            0,
            "",
            Reason::Invalid,
            "the request has no objects",
        )]);
    }
    if items.len() > OPERATIONS_MAX {
        let message = format!(
            "{} objects are more than {OPERATIONS_MAX}; split them",
            items.len()
        );
        return Err(vec![refusal(0, "", Reason::Invalid, message)]);
    }
    let mut admission = Admission::new(state, asked);
    let mut admitted = Vec::with_capacity(items.len());
    for (index, item) in items.iter().enumerate() {
        admitted.extend(admission.item(index, item));
    }
    let (mut refusals, released) = (admission.refusals, admission.released);
    // These first, wherever they stand: what is in a namespace needs it, a pod gets the number of its class when it is made, and an object
    // is of a kind that is there.
    admitted.sort_by_key(|admitted| match object::kind(&admitted.object) {
        Kind::Namespace => 0,
        Kind::PriorityClass | Kind::CustomResourceDefinition => 1,
        _ => 2,
    });
    let pruned = match asked.prune {
        None => Vec::new(),
        Some(prune) => prune::unwanted(state, prune, asked.manager, &admitted).unwrap_or_else(|reasons| {
            refusals.extend(reasons);
            Vec::new()
        }),
    };

    for one in &admitted {
        let needed = level::of_object(&one.object);
        if needed > state.level() {
            let message = format!(
                "needs schema level {needed}, and not every controller knows more than {}: upgrade those that `ctl cluster members` shows with less",
                state.level()
            );
            refusals.push(refusal(one.item, "", Reason::Invalid, message));
        }
    }
    // A new word of a manager is written in any case. Then the state itself is the trial: on a copy it takes as long as all else here.
    let is_sure = asked.unseen && refusals.is_empty() && admitted.len() == 1;
    // The policy rules compare a namespace before and after the write, which needs the trial.
    let is_direct = |one: &mut Admitted| one.said.is_some() && object::kind(&one.object) != Kind::Namespace;
    if let Some(one) = admitted.pop_if(|one| is_sure && is_direct(one)) {
        let findings = policy::review(state, state, std::slice::from_ref(&one), &mut refusals);
        if !refusals.is_empty() {
            return Err(refusals);
        }
        return Ok(Decision {
            transaction: Transaction {
                preconditions: vec![one.as_decided()],
                operations: vec![one.into_operation(asked)],
                ..Transaction::default()
            },
            results: Vec::new(),
            revision: state.revision(),
            after: None,
            findings,
        });
    }
    let trial = try_out(state, &admitted, asked, now, &mut refusals);
    let findings = policy::review(state, &trial.state, &admitted, &mut refusals);
    if !refusals.is_empty() {
        refusals.sort_by(|a, b| (a.item, &a.path).cmp(&(b.item, &b.path)));
        return Err(refusals);
    }
    let mut transaction = Transaction::default();
    let mut results = vec![ApplyResult::default(); items.len()];
    for one in &admitted {
        let key = object::key(&one.object);
        let outcome = match &one.live {
            None => "created",
            Some(_) if trial.changed.contains(&place(&key)) => "configured",
            Some(_) => "unchanged",
        };
        if let Some(result) = results.get_mut(one.item) {
            *result = ApplyResult {
                object: trial.state.get(&key),
                outcome: outcome.to_owned(),
            };
        }
        // The reply must contain a finalized namespace, which can be removed right after the transaction.
        if outcome != "unchanged" || one.said.is_some() || !released.is_empty() {
            transaction.preconditions.push(one.as_decided());
            transaction.operations.push(one.operation(asked));
        }
    }
    for mut object in released {
        let meta = object::meta_mut(&mut object);
        meta.finalizers.clear();
        let expect = Some(Expect::ResourceVersion(meta.resource_version.clone()));
        let key = Some(object::key(&object));
        transaction.preconditions.push(Precondition { key, expect });
        transaction.operations.push(Operation {
            operation: Some(Op::Put(Box::new(Put { object: Some(object) }))),
        });
    }
    for object in pruned {
        let (precondition, operation) = prune::removal(&object);
        transaction.preconditions.push(precondition);
        transaction.operations.push(operation);
        results.push(ApplyResult {
            object: Some(object),
            outcome: "pruned".to_owned(),
        });
    }
    Ok(Decision {
        transaction,
        results,
        revision: trial.state.revision(),
        after: Some(trial.state),
        findings,
    })
}

impl Admitted {
    /// What the decision rests on.
    fn as_decided(&self) -> Precondition {
        let expect = match &self.live {
            None => Expect::Absent(true),
            Some(live) => Expect::ResourceVersion(object::meta(live).resource_version.clone()),
        };
        Precondition {
            key: Some(object::key(&self.object)),
            expect: Some(expect),
        }
    }

    fn operation(&self, asked: &Asked<'_>) -> Operation {
        let copy = Admitted {
            object: self.object.clone(),
            live: None,
            said: self.said.clone(),
            ..*self
        };
        copy.into_operation(asked)
    }

    fn into_operation(self, asked: &Asked<'_>) -> Operation {
        let object = Some(self.object);
        if self.is_status {
            let remove_conditions = Vec::new();
            return Operation {
                operation: Some(Op::SetStatus(Box::new(SetStatus {
                    object,
                    remove_conditions,
                }))),
            };
        }
        let operation = match (self.said, asked.undo) {
            (Some(said), _) => Op::Apply(Box::new(Apply {
                object,
                manager: asked.manager.to_owned(),
                said: Some(said),
            })),
            (None, Some(said)) => Op::Undo(Box::new(Undo {
                object,
                said: said.to_vec(),
            })),
            (None, None) => Op::Put(Box::new(Put { object })),
        };
        Operation {
            operation: Some(operation),
        }
    }
}

/// What became of the items on a copy of the state.
struct Trial {
    state: State,
    changed: BTreeSet<Place>,
}

type Place = (String, String, String);

fn place(key: &Key) -> Place {
    (key.kind.clone(), key.namespace.clone(), key.name.clone())
}

/// Tries the items on a copy of the state, and again without those that it refuses, so that each gets its reason.
fn try_out(
    state: &State,
    admitted: &[Admitted],
    asked: &Asked<'_>,
    now: Timestamp,
    refusals: &mut Vec<Refusal>,
) -> Trial {
    let mut left: Vec<&Admitted> = admitted.iter().collect();
    for _ in 0..TRIALS_MAX {
        let transaction = Transaction {
            operations: left.iter().map(|admitted| admitted.operation(asked)).collect(),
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
                return Trial {
                    state,
                    changed: changed
                        .map(|change| place(&object::key(change.object())))
                        .collect(),
                };
            }
            Some(Reply::Refused(refused)) => {
                let index = refused.index as usize;
                let item = left.get(index).map_or(0, |admitted| admitted.item);
                refusals.push(by_state(item, &refused));
                if index >= left.len() {
                    break;
                }
                left.remove(index);
            }
            None => break,
        }
    }
    Trial {
        state: state.clone(),
        changed: BTreeSet::new(),
    }
}

#[cfg(test)]
#[path = "admission_going_test.rs"]
mod going_tests;
#[cfg(test)]
#[path = "admission_merge_test.rs"]
mod merge_tests;
#[cfg(test)]
#[path = "admission_test.rs"]
mod tests;
