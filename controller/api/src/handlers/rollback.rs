//! The call that rolls a workload back to an earlier revision.

use std::collections::BTreeMap;

use admission::refusal::{Reason, reject};
use extensions::webhooks::Origin;
use model::annotations::rollout::CANARY;
use model::config_rollout::{Workload, replica_set_template, versions};
use model::pod_spec::template_hash;
use model::rollout::{self, Phase};
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Key, Operation, Put, SetStatus, Transaction, Undo};
use proto::v1::object::Object as Any;
use proto::v1::{Deployment, Object, PodTemplateSpec};
use rpc::v1::RollbackRequest;
use state::{REVISION_ANNOTATION, State};
use tonic::Status;

use super::change::{Change, version_precondition};
use super::delete::not_found_status;
use super::last_applied;
use crate::{Author, Service};

/// The name and the pod template of a ReplicaSet or ControllerRevision.
type Revision = (String, PodTemplateSpec);

impl Service {
    pub(crate) async fn do_rollback(
        &self,
        request: &RollbackRequest,
        origin: Origin<'_>,
    ) -> Result<Object, Status> {
        let who = origin.user;
        let (kind, key) = crate::parse_key(request.key.as_ref())?;
        if !matches!(kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet) {
            let message =
                format!("only Deployments, StatefulSets and DaemonSets have revisions, not a {kind}");
            return Err(reject(Reason::Invalid, message));
        }
        let decide = |state: &State| {
            let change = plan_rollback(state, kind, &key, request.revision)?;
            authorization::tenant::check(state, who, &change.transaction, &[], "")?;
            Ok(change)
        };
        self.propose_single_change(&key, &Author::new(who, "rollout undo"), Some(origin), decide)
            .await
    }
}

/// Restores the pod template of an earlier revision, like `kubectl rollout undo`. Nothing changes if it is already the current template.
pub(super) fn plan_rollback(state: &State, kind: Kind, key: &Key, revision: u32) -> Result<Change, Status> {
    let Some(object) = state.get(key) else {
        return Err(not_found_status(kind, key));
    };
    let subject = object::display(&object);
    let deployment = object::of::<Deployment>(&object);
    if deployment.is_some_and(|it| it.spec.as_ref().is_some_and(|spec| spec.paused)) {
        return Err(Status::failed_precondition(format!(
            "{subject} is paused: a paused deployment can't be rolled back; apply it with spec.paused false first"
        )));
    }
    let revisions = revisions(state, &object::meta(&object).uid);
    let (number, (name, template)) = select_revision(&object, &revisions, revision)?;
    let template = without_template_hash(template);
    let workload = Workload::from_object(&object);
    let is_current = workload.is_some_and(|it| it.revision_template() == template);
    let written = workload.filter(|it| *it.template == template);
    if written.is_some_and(|it| it.is_enabled()) && !is_current && versions(&template).is_empty() {
        let message = format!(
            "revision {number} of {subject} has the current template, and no copies of its configuration to restore"
        );
        return Err(reject(Reason::Invalid, message));
    }
    if is_current || written.is_some() {
        return Ok(Change {
            transaction: Transaction::default(),
            unchanged_objects: vec![object],
        });
    }
    let mut change = restore_template(state, key, &object, template);
    change
        .transaction
        .operations
        .extend(trust_operation(state, object, name));
    Ok(change)
}

/// Returns the revision with this number, or for 0 the one that an undo returns to.
fn select_revision<'a>(
    workload: &Object,
    revisions: &'a BTreeMap<u64, Revision>,
    revision: u32,
) -> Result<(&'a u64, &'a Revision), Status> {
    let subject = object::display(workload);
    // The template's revision is a canary or has failed, so the stable revision serves the clients.
    let held = rollout::status(workload).filter(|it| {
        let phase = Phase::from_status(it);
        matches!(phase, Phase::Canary | Phase::Failed) || phase.is_rollback()
    });
    let wanted = match revision {
        0 => {
            // A revision that was rolled back automatically would be rejected again.
            let failures = rollout::status(workload).map_or(&[][..], |status| &status.failures);
            let is_rejected = |name: &str| failures.iter().any(|it| it.revision == name && !it.retried);
            let mut earlier = revisions.iter().rev().skip(1);
            let stable = held.and_then(|it| {
                revisions
                    .iter()
                    .find(|(_, (name, _))| *name == it.stable_revision)
            });
            stable
                .or_else(|| {
                    earlier.find(|(_, (name, _))| !is_rejected(name) && !needs_canary(workload, name))
                })
                .ok_or_else(|| {
                    let problem = match revisions.len() {
                        0 | 1 => "has no revision before the current one",
                        _ => "has no earlier stable revision: select a revision with --to-revision",
                    };
                    reject(Reason::NotFound, format!("{subject} {problem}"))
                })?
        }
        wanted => revisions.get_key_value(&u64::from(wanted)).ok_or_else(|| {
            let available: Vec<String> = revisions.keys().map(u64::to_string).collect();
            let available = match available.is_empty() {
                true => "it has none yet".to_owned(),
                false => format!("there are {}", available.join(", ")),
            };
            reject(
                Reason::NotFound,
                format!("{subject} has no revision {wanted}: {available}"),
            )
        })?,
    };
    if let Some(status) = held.filter(|it| it.revision == wanted.1.0) {
        let message = format!(
            "{subject} already has the template of revision {}: {}",
            wanted.0, status.message
        );
        return Err(reject(Reason::Invalid, message));
    }
    Ok(wanted)
}

/// Whether a workload with canaries has no record that this revision was stable, for example because a newer template replaced its canary.
fn needs_canary(workload: &Object, revision: &str) -> bool {
    // The list is empty below schema level 21, and until a revision is stable.
    let trusted = rollout::status(workload).map_or(&[][..], |status| &status.trusted_revisions);
    object::meta(workload).annotations.contains_key(CANARY)
        && !trusted.is_empty()
        && !trusted.iter().any(|it| it == revision)
}

/// Writes a template into a workload, with the field ownership that it had.
fn restore_template(state: &State, key: &Key, live: &Object, template: PodTemplateSpec) -> Change {
    let (meta, mut restored) = (object::meta(live), live.clone());
    let last_applied = (state.supports(Feature::LastAppliedInHistory) && meta.managed_fields.is_empty())
        .then(|| last_applied::last_applied_for_rollback(state, live, &template));
    if let Some(fields) = object::workload_mut(&mut restored) {
        *fields.template = Some(template);
    }
    if !meta.managed_fields.is_empty() {
        object::meta_mut(&mut restored).managed_fields =
            last_applied::entries_for_rollback(state, live, &restored);
    }
    let object = Some(restored.clone());
    let operation = match last_applied {
        Some(said) => Op::Undo(Box::new(Undo { object, said })),
        None => Op::Put(Box::new(Put { object })),
    };
    Change {
        transaction: Transaction {
            preconditions: vec![version_precondition(key.clone(), meta)],
            operations: vec![Operation {
                operation: Some(operation),
            }],
            ..Transaction::default()
        },
        unchanged_objects: vec![restored],
    }
}

/// Returns the operation that exempts the restored revision from a canary and from an earlier rejection.
fn trust_operation(state: &State, mut workload: Object, revision: &str) -> Option<Operation> {
    if !state.supports(Feature::RolloutsInStatus) {
        return None;
    }
    rollout::trust_revision(rollout::status_mut(&mut workload)?.as_mut()?, revision);
    let write = SetStatus {
        object: Some(rollout::status_update(&workload)),
        remove_conditions: Vec::new(),
    };
    Some(Operation {
        operation: Some(Op::SetStatus(Box::new(write))),
    })
}

/// Returns a workload's revisions by number. A Deployment keeps them in ReplicaSets.
fn revisions(state: &State, uid: &str) -> BTreeMap<u64, Revision> {
    let numbered = state.owned_by(uid).filter_map(|object| match object.object? {
        Any::ReplicaSet(set) => {
            let template = replica_set_template(&set)?;
            let meta = set.metadata?;
            let number = meta.annotations.get(REVISION_ANNOTATION)?.parse().ok()?;
            Some((number, (meta.name, template)))
        }
        Any::ControllerRevision(kept) => Some((
            u64::try_from(kept.revision).ok()?,
            (kept.metadata?.name, kept.data?.template?),
        )),
        _ => None,
    });
    numbered.collect()
}

fn without_template_hash(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    if let Some(meta) = &mut template.metadata {
        meta.labels.remove(template_hash::LABEL);
    }
    template
}

#[cfg(test)]
mod tests {
    use proto::state::v1::command::Kind as Body;
    use tonic::Code;

    use super::*;
    use crate::handlers::change::fixtures::{
        apply, apply_command, deployment, initial_state, key, put_and_reconcile, run_reconcilers,
    };
    use crate::handlers::change::put;

    fn image(state: &State) -> String {
        let deployment = object::into::<Deployment>(state.get(&key()).unwrap()).unwrap();
        deployment
            .spec
            .unwrap()
            .template
            .unwrap()
            .spec
            .clone()
            .unwrap()
            .containers[0]
            .image
            .clone()
    }

    #[test]
    fn rollback_toggles_between_the_last_two_revisions() {
        let mut state = initial_state();
        put_and_reconcile(&mut state, "a:1");
        let first = plan_rollback(&state, Kind::Deployment, &key(), 0).err().unwrap();
        assert_eq!(first.code(), Code::NotFound);
        put_and_reconcile(&mut state, "a:2");
        let back = plan_rollback(&state, Kind::Deployment, &key(), 0).unwrap();
        apply(&mut state, back);
        run_reconcilers(&mut state);
        assert_eq!(image(&state), "a:1");
        let forth = plan_rollback(&state, Kind::Deployment, &key(), 0).unwrap();
        apply(&mut state, forth);
        assert_eq!(image(&state), "a:2");
    }

    #[test]
    fn rollback_to_unknown_revision_lists_the_revisions() {
        let mut state = initial_state();
        put_and_reconcile(&mut state, "a:1");
        put_and_reconcile(&mut state, "a:2");
        let refused = plan_rollback(&state, Kind::Deployment, &key(), 7).err().unwrap();
        assert_eq!(refused.code(), Code::NotFound);
        assert_eq!(
            refused.message(),
            "deployment/web has no revision 7: there are 1, 2"
        );
        let same = plan_rollback(&state, Kind::Deployment, &key(), 2).unwrap();
        assert!(same.transaction.operations.is_empty(), "it is that revision");
        assert_eq!(same.unchanged_objects.len(), 1);
        let other = Key {
            name: "other".to_owned(),
            ..key()
        };
        assert_eq!(
            plan_rollback(&state, Kind::Deployment, &other, 0)
                .err()
                .unwrap()
                .code(),
            Code::NotFound
        );
    }

    #[test]
    fn plain_undo_skips_a_canary_that_was_never_promoted() {
        let revisions: BTreeMap<u64, Revision> = (1..=3_u64)
            .map(|number| (number, (format!("web-{number}"), PodTemplateSpec::default())))
            .collect();
        let select = |trusted: &[&str], revision: u32| {
            let mut web = object::into::<Deployment>(deployment("a:3")).unwrap();
            let status = web.status.get_or_insert_default().rollout.get_or_insert_default();
            status.phase = "Complete".to_owned();
            status.trusted_revisions = trusted.iter().map(|it| (*it).to_owned()).collect();
            let mut web = object::from(web);
            object::meta_mut(&mut web)
                .annotations
                .insert(CANARY.to_owned(), "1".to_owned());
            select_revision(&web, &revisions, revision)
                .ok()
                .map(|(number, _)| *number)
        };
        assert_eq!(select(&["web-1", "web-3"], 0), Some(1));
        assert_eq!(select(&["web-1", "web-2"], 0), Some(2));
        assert_eq!(select(&["web-3"], 0), None);
        assert_eq!(select(&["web-3"], 2), Some(2));
        assert_eq!(select(&[], 0), Some(2));
    }

    #[test]
    fn a_paused_deployment_is_not_rolled_back() {
        let mut state = initial_state();
        put_and_reconcile(&mut state, "a:1");
        let mut paused = deployment("a:2");
        if let Some(Any::Deployment(deployment)) = &mut paused.object {
            deployment.spec.as_mut().unwrap().paused = true;
        }
        apply_command(
            &mut state,
            Body::Transaction(Transaction {
                operations: vec![put(paused)],
                ..Default::default()
            }),
        );
        let refused = plan_rollback(&state, Kind::Deployment, &key(), 1).err().unwrap();
        assert_eq!(refused.code(), Code::FailedPrecondition);
    }
}
