//! The call that cordons or uncordons nodes.

use std::collections::{BTreeMap, BTreeSet};

use admission::refusal::{Reason, invalid, refusal, reject, rejection_status};
use extensions::webhooks::Origin;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::Transaction;
use proto::v1::{Node, Object};
use rpc::v1::{ApplyResponse, ApplyResult, SetSchedulableRequest};
use state::State;
use tonic::Status;

use super::apply::DEFAULT_MANAGER;
use super::change::{Change, put, version_precondition};
use super::last_applied;
use crate::{Author, Service};

impl Service {
    pub(crate) async fn do_set_schedulable(
        &self,
        request: &SetSchedulableRequest,
        origin: Origin<'_>,
    ) -> Result<ApplyResponse, Status> {
        if request.nodes.is_empty() || request.nodes.len() > state::OPERATIONS_MAX {
            return Err(reject(
                Reason::Invalid,
                "the request specifies no nodes, or too many",
            ));
        }
        let decide = |state: &State| plan_set_schedulable(state, &request.nodes, request.unschedulable);
        let by = Author::new(
            origin.user,
            if request.unschedulable {
                "cordon"
            } else {
                "uncordon"
            },
        );
        let (written, revision) = self.propose_change("a node", &by, Some(origin), decide).await?;
        let state = self.node.local_state();
        let written: BTreeMap<&str, &Object> = written
            .iter()
            .map(|object| (object::meta(object).name.as_str(), object))
            .collect();
        // A node that is listed twice was changed only once.
        let mut reported = BTreeSet::new();
        let results = request.nodes.iter().map(|name| match written.get(name.as_str()) {
            Some(node) if reported.insert(name.as_str()) => ApplyResult {
                object: Some((*node).clone()),
                outcome: "configured".to_owned(),
            },
            _ => ApplyResult {
                object: state.get(&object::make_key(Kind::Node, "", name)),
                outcome: "unchanged".to_owned(),
            },
        });
        Ok(ApplyResponse {
            results: results.collect(),
            revision,
            ..ApplyResponse::default()
        })
    }
}

fn plan_set_schedulable(state: &State, nodes: &[String], unschedulable: bool) -> Result<Change, Status> {
    let mut transaction = Transaction::default();
    let mut refusals = Vec::new();
    let mut seen = BTreeSet::new();
    for (item, name) in nodes.iter().enumerate() {
        let key = object::make_key(Kind::Node, "", name);
        let live = state.get(&key);
        let Some((live, mut node)) = live.as_ref().zip(live.clone().and_then(object::into::<Node>)) else {
            refusals.push(refusal(
                item,
                "",
                Reason::NotFound,
                crate::not_found_message(Kind::Node, &key),
            ));
            continue;
        };
        let spec = node.spec.get_or_insert_default();
        if spec.unschedulable == unschedulable || !seen.insert(name) {
            continue;
        }
        spec.unschedulable = unschedulable;
        let mut node = object::from(node);
        if state.supports(Feature::ManagedFields) {
            let last_applied = state.last_applied(&key);
            let recorded =
                last_applied::built_in_write(DEFAULT_MANAGER, live, &last_applied).update(&mut node);
            refusals.extend(
                recorded
                    .err()
                    .into_iter()
                    .flatten()
                    .map(|error| invalid(item, error)),
            );
        }
        transaction
            .preconditions
            .push(version_precondition(key, object::meta(live)));
        transaction.operations.push(put(node));
    }
    if !refusals.is_empty() {
        return Err(rejection_status(refusals));
    }
    Ok(Change {
        transaction,
        unchanged_objects: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use proto::state::v1::NodeJoin;
    use proto::state::v1::command::Kind as Body;
    use proto::v1::ObjectMeta;
    use tonic::Code;

    use super::*;
    use crate::handlers::change::fixtures::{apply, apply_command, initial_state};

    #[test]
    fn nodes_are_cordoned_together_or_not_at_all() {
        let mut state = initial_state();
        for name in ["n1", "n2"] {
            let node = Node {
                metadata: Some(ObjectMeta {
                    name: name.to_owned(),
                    uid: format!("uid-{name}"),
                    ..Default::default()
                }),
                ..Default::default()
            };
            apply_command(&mut state, Body::NodeJoin(NodeJoin { node: Some(node) }));
        }
        let names = |names: &[&str]| -> Vec<String> { names.iter().map(|name| (*name).to_owned()).collect() };
        let refused = plan_set_schedulable(&state, &names(&["n1", "n9"]), true)
            .err()
            .unwrap();
        assert_eq!(refused.code(), Code::NotFound);
        let change = plan_set_schedulable(&state, &names(&["n1", "n2", "n1"]), true).unwrap();
        assert_eq!(change.transaction.operations.len(), 2);
        apply(&mut state, change);
        let again = plan_set_schedulable(&state, &names(&["n1", "n2"]), true).unwrap();
        assert!(again.transaction.operations.is_empty());
    }
}
