//! Pruning: deletes objects that an apply no longer contains. It selects only objects that the same manager applied and that match the
//! label selector.

use std::collections::BTreeSet;

use model::selector::Labels;
use model::{Kind, managed_fields, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Operation, Precondition};
use proto::v1::Object;
use rpc::v1::{Prune, Refusal};
use state::{OPERATIONS_MAX, State};

use super::item::AdmittedItem;
use super::object_id;
use super::refusal::{Reason, refusal};

/// Returns the objects to delete, or the reasons for rejecting the request.
pub(super) fn select_objects(
    state: &State,
    prune: &Prune,
    manager: &str,
    admitted: &[AdmittedItem],
) -> Result<Vec<Object>, Vec<Refusal>> {
    let invalid = |message: String| vec![refusal(0, "", Reason::Invalid, message)];
    if prune.label_selector.trim().is_empty() {
        let message = "prune needs a label selector that selects the objects of the set";
        return Err(invalid(message.to_owned()));
    }
    let labels = Labels::parse(&prune.label_selector)
        .map_err(|cause| invalid(format!("the label selector is invalid: {cause}")))?;
    let outside = admitted
        .iter()
        .filter(|one| !labels.matches(&object::meta(&one.object).labels));
    let outside: Vec<Refusal> = outside
        .map(|one| {
            let message = format!(
                "{} does not have the labels `{}` of the set that is pruned",
                object::display(&one.object),
                prune.label_selector
            );
            refusal(one.item, "metadata.labels", Reason::Invalid, message)
        })
        .collect();
    if !outside.is_empty() {
        return Err(outside);
    }
    let wanted: BTreeSet<_> = admitted
        .iter()
        .map(|one| object_id(&object::key(&one.object)))
        .collect();
    let mut namespaces: BTreeSet<&str> = prune.namespaces.iter().map(String::as_str).collect();
    if namespaces.is_empty() {
        let of = admitted
            .iter()
            .map(|one| object::meta(&one.object).namespace.as_str());
        namespaces.extend(of.filter(|namespace| !namespace.is_empty()));
    }
    let mut unwanted = Vec::new();
    let kinds = Kind::ALL.into_iter().filter(|kind| kind.about().pruned);
    for kind in kinds {
        let places: Vec<Option<&str>> = match kind.namespaced() {
            true => namespaces.iter().map(|namespace| Some(*namespace)).collect(),
            false => vec![None],
        };
        for namespace in places {
            let objects = state.list(kind, namespace, None).filter(|object| {
                let meta = object::meta(object);
                let key = object::key(object);
                meta.deletion_timestamp.is_none()
                    && labels.matches(&meta.labels)
                    && !wanted.contains(&object_id(&key))
                    && match meta.managed_fields.is_empty() {
                        true => state.last_applied(&key).iter().any(|(name, _)| name == manager),
                        false => managed_fields::is_applied_by(meta, manager),
                    }
            });
            unwanted.extend(objects);
        }
    }
    if unwanted.len() + admitted.len() > OPERATIONS_MAX {
        let message = format!(
            "{} objects would be pruned, which exceeds the limit of one transaction; delete them with `ctl delete -l`",
            unwanted.len()
        );
        return Err(invalid(message));
    }
    // Delete the kinds in the reverse of the order in which they are created.
    unwanted.reverse();
    Ok(unwanted)
}

/// Returns the precondition and the operation that delete one object.
pub(super) fn delete_operation(object: &Object) -> (Precondition, Operation) {
    let key = object::key(object);
    let meta = object::meta(object);
    let precondition = Precondition {
        key: Some(key.clone()),
        expect: Some(Expect::ResourceVersion(meta.resource_version.clone())),
    };
    let delete = DeleteOp {
        key: Some(key),
        uid: meta.uid.clone(),
        ..DeleteOp::default()
    };
    let operation = Operation {
        operation: Some(Op::Delete(delete)),
    };
    (precondition, operation)
}
