//! Recovers the field ownership of an earlier revision of an object: its `managedFields` or last-applied configurations. An undo restores it.
//! Otherwise a manager's next apply would treat the restored fields as another manager's and never remove them.

use host::clock;
use model::apply::{inference, merge};
use model::managed_fields::{EarlierOwnership, ObjectType, Subresource, Write};
use model::object;
use proto::state::v1::{Key, LastApply, Past};
use proto::v1::object::Object as Any;
use proto::v1::{ManagedFieldsEntry, Object, PodTemplateSpec};
use state::State;
use state::record::timestamp;

use super::apply::DEFAULT_MANAGER;

/// The verb of an apply in the history.
const APPLY: &str = "apply";

/// Returns the current last-applied configuration of each field manager.
pub(crate) fn current_last_applied(state: &State, key: &Key) -> Vec<LastApply> {
    let last_applied = state.last_applied(key).into_iter();
    last_applied
        .map(|(manager, last_applied)| LastApply {
            manager,
            said: Some(last_applied),
        })
        .collect()
}

/// Returns the last-applied configurations at a revision in the history. Below schema level 7 they were not recorded. They are then
/// inferred from the fields that later applies removed, where only one manager can have set those fields.
pub(crate) fn last_applied_at(state: &State, key: &Key, past: &[Past], wanted: &Past) -> Vec<LastApply> {
    if let Some(recorded) = &wanted.said {
        return recorded.said.clone();
    }
    let mut last_applied = current_last_applied(state, key);
    for pair in past.windows(2).rev() {
        let [before, after] = pair else { continue };
        if before.revision < wanted.revision {
            break;
        }
        last_applied = match (&before.said, &before.object, &after.object) {
            (Some(recorded), _, _) => recorded.said.clone(),
            // An apply prunes only objects that its own manager had applied.
            (None, Some(before), None) if after.verb == APPLY => vec![LastApply {
                manager: DEFAULT_MANAGER.to_owned(),
                said: Some(merge::to_last_applied(before)),
            }],
            (None, Some(before), Some(object)) if after.verb == APPLY && !after.created => {
                infer_before_apply(last_applied, before, object)
            }
            (None, Some(_), Some(_)) if !after.created => last_applied,
            _ => Vec::new(),
        };
    }
    last_applied
}

fn infer_before_apply(mut last_applied: Vec<LastApply>, before: &Object, after: &Object) -> Vec<LastApply> {
    if let [
        LastApply {
            said: Some(last_applied),
            ..
        },
    ] = last_applied.as_mut_slice()
    {
        *last_applied = inference::infer_last_applied(last_applied, before, after);
    }
    last_applied
}

/// Returns the last-applied configurations for a workload that is rolled back to an earlier template.
pub(crate) fn last_applied_for_rollback(
    state: &State,
    live: &Object,
    template: &PodTemplateSpec,
) -> Vec<LastApply> {
    let key = object::key(live);
    let past = state.history(&key);
    let last_applied = current_last_applied(state, &key);
    let then = match find_template(&past, template) {
        Some(found) => last_applied_at(state, &key, &past, found),
        None => {
            let mut before = live.clone();
            set_template(&mut before, Some(template.clone()));
            infer_before_apply(last_applied.clone(), &before, live)
        }
    };
    let is_new = |one: &&LastApply| last_applied.iter().all(|other| other.manager != one.manager);
    let new = then
        .iter()
        .filter(is_new)
        .map(|one| empty_last_applied(one, live));
    let new: Vec<LastApply> = new.collect();
    let mut all: Vec<LastApply> = last_applied.into_iter().chain(new).collect();
    for one in &mut all {
        let then = then.iter().find(|other| other.manager == one.manager);
        let template = then.and_then(|then| template_of(then.said.as_ref()?));
        if let Some(last_applied) = &mut one.said {
            set_template(last_applied, template.cloned());
        }
    }
    all
}

/// Returns the `managedFields` of a workload that is rolled back from `live` to `object`.
pub(crate) fn entries_for_rollback(state: &State, live: &Object, object: &Object) -> Vec<ManagedFieldsEntry> {
    let past = state.history(&object::key(live));
    let found = template_of(object).and_then(|template| find_template(&past, template));
    let found = found.and_then(|past| past.object.as_ref().zip(past.said.as_ref()));
    let last_applied = found
        .map(|(_, ownership)| EarlierOwnership::by_manager(&ownership.said))
        .unwrap_or_default();
    let earlier = found.map(|(object, ownership)| EarlierOwnership {
        object,
        entries: &ownership.managed_fields,
        last_applied: &last_applied,
    });
    built_in_write(DEFAULT_MANAGER, live, &[]).roll_back_template(object, earlier)
}

/// Describes a write to a built-in object that does not pass through admission.
pub(crate) fn built_in_write<'a>(
    manager: &'a str,
    live: &'a Object,
    last_applied: &'a [(String, Object)],
) -> Write<'a> {
    Write {
        manager,
        object_type: ObjectType::BuiltIn(object::kind(live)),
        subresource: Subresource::None,
        time: timestamp(clock::now_ms()),
        live: Some(live),
        last_applied,
    }
}

/// Returns the newest revision with this template.
fn find_template<'a>(past: &'a [Past], template: &PodTemplateSpec) -> Option<&'a Past> {
    // Skip the history of a deleted object with the same name.
    let first = past
        .iter()
        .rposition(|past| past.created || past.object.is_none());
    let mut own = past.iter().skip(first.unwrap_or(0));
    // The history has a client's write as it was before the leader updated the configuration versions.
    let is_same = |recorded| model::config_rollout::equal_without_versions(recorded, template);
    own.rfind(|past| past.object.as_ref().and_then(template_of).is_some_and(is_same))
}

fn empty_last_applied(one: &LastApply, live: &Object) -> LastApply {
    LastApply {
        manager: one.manager.clone(),
        said: Some(object::kind(live).empty()),
    }
}

fn template_of(object: &Object) -> Option<&PodTemplateSpec> {
    match object.object.as_ref()? {
        Any::Deployment(one) => one.spec.as_ref()?.template.as_ref(),
        Any::StatefulSet(one) => one.spec.as_ref()?.template.as_ref(),
        Any::DaemonSet(one) => one.spec.as_ref()?.template.as_ref(),
        _ => None,
    }
}

fn set_template(object: &mut Object, template: Option<PodTemplateSpec>) {
    if let Some(pods) = object::workload_mut(object) {
        *pods.template = template;
    }
}

#[cfg(test)]
mod tests;
