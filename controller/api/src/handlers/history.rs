//! The `History` and `Undo` calls: list the changes of an object and their authors, and restore an earlier revision.

use std::collections::BTreeSet;

use admission::AdmissionRequest;
use admission::refusal::{Reason, reject, rejection_status};
use authorization::access::{self, Requirement};
use extensions::webhooks::Origin;
use host::clock;
use model::apply::diff;
use model::{managed_fields, object};
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Key, LastApply, Past};
use proto::v1::object::Object as Any;
use proto::v1::{ManagedFieldsEntry, Object, ObjectMeta};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, HistoryEntry, HistoryRequest, HistoryResponse, UndoRequest, UndoResponse};
use state::State;
use state::record::timestamp;
use tonic::{Code, Request, Status};

use super::last_applied;
use crate::audited_call::{CallInfo, Requester};
use crate::{
    ATTEMPTS_MAX, Author, Service, attempt_id, blocking, request_id_or_new, scoped_request_id, stored_reply,
    too_many_conflicts,
};

/// Maximum number of changed paths reported for one change, about two lines of output.
const PATHS_MAX: usize = 20;

impl Service {
    pub(crate) async fn do_history(&self, request: &HistoryRequest) -> Result<HistoryResponse, Status> {
        let (_, key) = crate::parse_key(request.key.as_ref())?;
        let state = self.state().await?;
        let revision = request.revision;
        // Comparing objects field by field is expensive, so it runs on the blocking thread pool.
        blocking(move || {
            let past = state.history(&key);
            let mut entries = history_entries(&past);
            if revision != 0 {
                entries.retain(|entry| entry.revision == revision);
                let found = past.into_iter().find(|past| past.revision == revision);
                let (Some(entry), Some(found)) = (entries.first_mut(), found) else {
                    return Err(revision_not_found(&state, &key, revision));
                };
                entry.object = found.object.map(redact_secret_values);
            }
            Ok(HistoryResponse { entries })
        })
        .await?
    }

    pub(crate) async fn handle_undo(&self, request: Request<UndoRequest>) -> Result<UndoResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let mut request = request.into_inner();
        let given = request.request_id;
        request.request_id = scoped_request_id(&requester.who, &given)?;
        let call = CallInfo {
            request_id: &given,
            ..CallInfo::writes("Undo")
        };
        let authorized = self
            .authorize(call, requester, |state| undo_requirements(state, &request))
            .await;
        let authorized = authorized.map_err(|status| match status.code() {
            // A caller who enumerates revisions must not learn about objects that it may not read.
            Code::PermissionDenied if request.key.is_none() => change_not_found(request.revision),
            _ => status,
        })?;
        let answer = self.do_undo(request, authorized.origin()).await;
        authorized.finish(answer).await
    }

    async fn do_undo(&self, request: UndoRequest, origin: Origin<'_>) -> Result<UndoResponse, Status> {
        let (who, origin) = (origin.user, origin.with_dry_run(request.dry_run));
        let by = Author::new(who, "undo");
        let id = request_id_or_new(&request.request_id);
        let request = std::sync::Arc::new(request);
        for attempt in 0..ATTEMPTS_MAX {
            let state = self.state().await?;
            if let Some(applied) = stored_reply(&state, &id) {
                let object = applied.objects.into_iter().next();
                return Ok(UndoResponse {
                    revision: 0, // unknown in a retry; only the first response has the restored revision
                    outcome: "configured".to_owned(),
                    object: object.map(redact_secret_values),
                });
            }
            let decided = {
                let (state, request, id) = (state.clone(), request.clone(), id.clone());
                blocking(move || admit_undo(&state, &request, &id)).await??
            };
            let (mut decision, revision) = decided;
            // Authorize again, because the revision to restore may have changed meanwhile.
            authorization::check(&state, who, &undo_requirements(&state, &request)?)?;
            authorization::tenant::check(&state, who, &decision.transaction, &[], &id)?;
            self.review_transaction(&state, origin, &mut decision.transaction)
                .await?;
            let result = decision.results.into_iter().next().unwrap_or_default();
            let answer = |object: Option<Object>| UndoResponse {
                object: object.map(redact_secret_values),
                outcome: result.outcome.clone(),
                revision,
            };
            if request.dry_run || decision.transaction.operations.is_empty() {
                return Ok(answer(result.object.clone()));
            }
            let body = Body::Transaction(decision.transaction);
            match self.propose(&by, attempt_id(&id, attempt), body).await? {
                Ok(applied) => return Ok(answer(applied.objects.into_iter().next())),
                Err(refusal) => {
                    tracing::debug!(attempt, ?refusal, "retrying an undo after a conflict")
                }
            }
        }
        Err(too_many_conflicts("the object"))
    }
}

/// Returns the decision for an undo, and the revision that it restores.
pub(crate) fn admit_undo(
    state: &State,
    request: &UndoRequest,
    id: &str,
) -> Result<(admission::Decision, u64), Status> {
    let key = target_key(state, request)?;
    let wanted = target_revision(state, request)?;
    if key.kind == model::Kind::VolumeRestore.as_str() && !state.contains(&key) {
        let message = "recreating a VolumeRestore would run it again, and could overwrite newer data: use `ctl volume restore`";
        return Err(reject(Reason::Invalid, message.to_owned()));
    }
    let revision = wanted.revision;
    let knows = state.supports(Feature::LastAppliedInHistory);
    let applied = match knows {
        true => last_applied::last_applied_at(state, &key, &state.history(&key), &wanted),
        false => last_applied::current_last_applied(state, &key),
    };
    let item = restore_item(state, wanted, &applied);
    let admission_request = AdmissionRequest {
        items: &[item],
        id,
        manager: "",
        prune: None,
        undo: knows.then_some(applied.as_slice()),
        may_skip_dry_run: false,
    };
    let now = timestamp(clock::now_ms());
    let decision = admission::admit(state, &admission_request, now).map_err(rejection_status)?;
    Ok((decision, revision))
}

/// Returns the authorization requirements of an undo. If there is nothing to restore, the call itself reports the reason.
fn undo_requirements(state: &State, request: &UndoRequest) -> Result<Vec<Requirement>, Status> {
    let key = target_key(state, request)?;
    match target_revision(state, request) {
        Ok(wanted) => {
            let mut needs = access::for_object("get", wanted.key.as_ref())?;
            needs.extend(access::for_apply(
                &[restore_item(state, wanted, &[])],
                &request.request_id,
                state,
            ));
            Ok(needs)
        }
        Err(_) => {
            let mut needs = access::for_object("get", Some(&key))?;
            needs.extend(access::for_object("patch", Some(&key))?);
            Ok(needs)
        }
    }
}

/// Builds the apply item that restores a revision. `applied` holds the managers' last applies at that revision.
fn restore_item(state: &State, wanted: Past, applied: &[LastApply]) -> ApplyItem {
    let key = wanted.key.unwrap_or_default();
    let live = state.get(&key);
    let entries = wanted
        .said
        .map(|ownership| ownership.managed_fields)
        .unwrap_or_default();
    let mut object = wanted.object;
    if let Some(object) = &mut object {
        model::config_rollout::keep_live_versions(object, live.as_ref());
        let meta = object::meta_mut(object);
        // Drop references to deleted owners, or the garbage collector would delete the object again.
        meta.owner_references
            .retain(|owner| state.key_by_uid(&owner.uid).is_some());
        let none = ObjectMeta::default();
        let stored = live.as_ref().map_or(&none, object::meta);
        let now = applied_finalizers(
            &last_applied::current_last_applied(state, &key),
            &stored.managed_fields,
        );
        meta.finalizers =
            restored_finalizers(&stored.finalizers, &now, &applied_finalizers(applied, &entries));
        meta.managed_fields = entries;
    }
    ApplyItem {
        object,
        mode: match live {
            Some(_) => ApplyMode::Replace.as_str().to_owned(),
            None => ApplyMode::Create.as_str().to_owned(),
        },
        ..ApplyItem::default()
    }
}

/// Returns the finalizers that come from manifests.
fn applied_finalizers(last_applied: &[LastApply], entries: &[ManagedFieldsEntry]) -> BTreeSet<String> {
    let configs = last_applied.iter().filter_map(|one| one.said.as_ref());
    let finalizers = configs.flat_map(|config| object::meta(config).finalizers.clone());
    finalizers
        .chain(managed_fields::applied_finalizers(entries))
        .collect()
}

/// Finalizers from manifests revert with those manifests. Finalizers that other clients added are kept.
fn restored_finalizers(there: &[String], now: &BTreeSet<String>, then: &BTreeSet<String>) -> Vec<String> {
    let stay = there
        .iter()
        .filter(|finalizer| !now.contains(*finalizer) || then.contains(*finalizer));
    let back = then
        .iter()
        .filter(|finalizer| !now.contains(*finalizer) && !there.contains(finalizer));
    stay.chain(back).cloned().collect()
}

/// Returns the key of the object to restore.
fn target_key(state: &State, request: &UndoRequest) -> Result<Key, Status> {
    if request.key.is_some() {
        return Ok(crate::parse_key(request.key.as_ref())?.1);
    }
    let past = state.history_entry(request.revision);
    past.and_then(|past| past.key)
        .ok_or_else(|| change_not_found(request.revision))
}

fn change_not_found(revision: u64) -> Status {
    let message = format!(
        "the history has no change with revision {revision} that you may undo: `ctl history KIND/NAME` lists the recorded changes"
    );
    reject(Reason::NotFound, message)
}

/// Returns the revision to restore.
fn target_revision(state: &State, request: &UndoRequest) -> Result<Past, Status> {
    let key = target_key(state, request)?;
    let past = state.history(&key);
    let subject = format_key(&key);
    let target = model::suggestion::target(&subject, &key.namespace);
    let Some(last) = past.last() else {
        return Err(reject(
            Reason::NotFound,
            format!("the history has no changes of {subject}"),
        ));
    };
    if request.to_revision != 0 {
        let found = past.iter().find(|past| past.revision == request.to_revision);
        let found = found.ok_or_else(|| revision_not_found(state, &key, request.to_revision))?;
        if found.object.is_none() {
            let message = format!(
                "{subject} was deleted at revision {}: specify an earlier revision",
                found.revision
            );
            return Err(reject(Reason::Invalid, message));
        }
        return Ok(found.clone());
    }
    if request.revision != 0 && request.revision != last.revision {
        if past.iter().all(|past| past.revision != request.revision) {
            return Err(revision_not_found(state, &key, request.revision));
        }
        let message = format!(
            "{subject} was changed again at revision {}: undo that first, or restore an earlier revision with `ctl undo {target} --to-revision N`",
            last.revision
        );
        return Err(reject(Reason::Conflict, message));
    }
    // A deletion through the namespace or the owner has no history entry, so the last recorded revision is restored.
    if state.get(&key).is_none() && last.object.is_some() {
        return Ok(last.clone());
    }
    match past.iter().rev().nth(1) {
        // If the last entry created the object, the entry before it belongs to a deleted object of the same name and is not restored.
        Some(before) if !last.created && before.object.is_some() => Ok(before.clone()),
        _ => {
            let message = format!(
                "the history has no revision of {subject} before {}; `ctl delete {target}` removes it",
                last.revision
            );
            Err(reject(Reason::NotFound, message))
        }
    }
}

fn revision_not_found(state: &State, key: &Key, revision: u64) -> Status {
    let revisions: Vec<String> = state
        .history(key)
        .iter()
        .map(|past| past.revision.to_string())
        .collect();
    let revisions = match revisions.is_empty() {
        true => "its history is empty".to_owned(),
        false => format!("the recorded revisions are {}", revisions.join(", ")),
    };
    let subject = format_key(key);
    reject(
        Reason::NotFound,
        format!("{subject} has no change with revision {revision}: {revisions}"),
    )
}

/// Formats a key as `kind/name`.
fn format_key(key: &Key) -> String {
    format!("{}/{}", key.kind.to_ascii_lowercase(), key.name)
}

fn history_entries(past: &[Past]) -> Vec<HistoryEntry> {
    let mut entries = Vec::with_capacity(past.len());
    let mut before: Option<&Object> = None;
    for one in past {
        let what = match &one.object {
            None => "deleted",
            Some(_) if one.created => "created",
            Some(_) if before.is_none() || one.actor.is_empty() => "known",
            Some(_) => "changed",
        };
        let mut paths = match (before, &one.object) {
            (Some(before), Some(after)) if what == "changed" => diff::changed_paths(before, after),
            _ => Vec::new(),
        };
        let more = paths.len().saturating_sub(PATHS_MAX);
        paths.truncate(PATHS_MAX);
        entries.push(HistoryEntry {
            key: one.key.clone(),
            revision: one.revision,
            time: one.time,
            actor: one.actor.clone(),
            verb: one.verb.clone(),
            what: what.to_owned(),
            paths,
            more_paths: u32::try_from(more).unwrap_or(u32::MAX),
            object: None,
        });
        before = one.object.as_ref().or(before);
    }
    entries
}

/// Clears the values of a Secret and keeps its keys.
fn redact_secret_values(mut object: Object) -> Object {
    if let Some(Any::Secret(secret)) = &mut object.object {
        secret.data.values_mut().for_each(Vec::clear);
    }
    object::set_type_meta(&mut object);
    object
}

#[cfg(test)]
mod tests;
