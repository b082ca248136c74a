//! Recovers each manager's last apply at an earlier revision of an object. An undo restores these records too. Otherwise a manager's next
//! apply would treat the restored fields as another manager's and never remove them.

use model::{merge, object, recall};
use proto::state::v1::{Key, LastApply, Past};
use proto::v1::object::Object as Any;
use proto::v1::{Object, PodTemplateSpec};
use state::State;

use super::apply::MANAGER;

/// The verb of an apply in the history.
const APPLY: &str = "apply";

/// Returns the managers' current last applies.
pub(super) fn now(state: &State, key: &Key) -> Vec<LastApply> {
    let said = state.said(key).into_iter();
    said.map(|(manager, said)| LastApply {
        manager,
        said: Some(said),
    })
    .collect()
}

/// Returns the last applies at a revision in the history. Below schema level 7 they were not recorded. They are then inferred from the
/// fields that later applies removed, where only one manager can have set them.
pub(super) fn then(state: &State, key: &Key, past: &[Past], wanted: &Past) -> Vec<LastApply> {
    if let Some(known) = &wanted.said {
        return known.said.clone();
    }
    let mut said = now(state, key);
    for pair in past.windows(2).rev() {
        let [before, after] = pair else { continue };
        if before.revision < wanted.revision {
            break;
        }
        said = match (&before.said, &before.object, &after.object) {
            (Some(known), _, _) => known.said.clone(),
            // An apply prunes only objects that its own manager had applied.
            (None, Some(before), None) if after.verb == APPLY => vec![LastApply {
                manager: MANAGER.to_owned(),
                said: Some(merge::said(before)),
            }],
            (None, Some(before), Some(object)) if after.verb == APPLY && !after.created => {
                before_apply(said, before, object)
            }
            (None, Some(_), Some(_)) if !after.created => said,
            _ => Vec::new(),
        };
    }
    said
}

fn before_apply(mut said: Vec<LastApply>, before: &Object, after: &Object) -> Vec<LastApply> {
    if let [LastApply { said: Some(said), .. }] = said.as_mut_slice() {
        *said = recall::said(said, before, after);
    }
    said
}

/// Returns the last applies for a workload that is rolled back to an earlier template.
pub(super) fn with_template(state: &State, live: &Object, template: &PodTemplateSpec) -> Vec<LastApply> {
    let key = object::key(live);
    let past = state.history(&key);
    // Skip the history of a deleted object with the same name.
    let first = past
        .iter()
        .rposition(|past| past.created || past.object.is_none());
    let own = past.get(first.unwrap_or(0)..).unwrap_or_default();
    let has_it = |past: &&Past| past.object.as_ref().and_then(template_of) == Some(template);
    let said = now(state, &key);
    let then = match own.iter().rev().find(has_it) {
        Some(found) => then(state, &key, &past, found),
        None => {
            let mut before = live.clone();
            set_template(&mut before, Some(template.clone()));
            before_apply(said.clone(), &before, live)
        }
    };
    let is_new = |one: &&LastApply| said.iter().all(|other| other.manager != one.manager);
    let new = then
        .iter()
        .filter(is_new)
        .map(|one| nothing_but_its_name(one, live));
    let new: Vec<LastApply> = new.collect();
    let mut all: Vec<LastApply> = said.into_iter().chain(new).collect();
    for one in &mut all {
        let then = then.iter().find(|other| other.manager == one.manager);
        let template = then.and_then(|then| template_of(then.said.as_ref()?));
        if let Some(said) = &mut one.said {
            set_template(said, template.cloned());
        }
    }
    all
}

fn nothing_but_its_name(one: &LastApply, live: &Object) -> LastApply {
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
    if let Some(pods) = object::pods(object) {
        *pods.template = template;
    }
}

#[cfg(test)]
#[path = "recall_test.rs"]
mod tests;
