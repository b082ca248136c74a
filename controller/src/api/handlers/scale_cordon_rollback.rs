//! The calls that scale a workload, cordon or uncordon nodes, and roll back to an earlier revision.

use std::collections::BTreeMap;

use model::managed_fields::{Manifest, OnConflict, Subresource, Write};
use model::pod_spec::template_hash;
use model::{Kind, object};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Key, Operation, Precondition, Put, Scale, Transaction, Undo};
use proto::v1::object::Object as Any;
use proto::v1::{Deployment, Node, Object, ObjectMeta, PodTemplateSpec};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyResponse, ApplyResult, RollbackRequest, ScaleRequest, SetSchedulableRequest};
use serde_json::json;
use state::{MANAGER_BYTES_MAX, REVISION_ANNOTATION, State, schema_level};
use tonic::Status;

use super::apply::DEFAULT_MANAGER;
use super::delete::not_found_status;
use super::last_applied;
use crate::admission::dynamic::Origin;
use crate::admission::refusal::{Reason, from_apply_error, invalid, refusal, reject, rejection_status};
use crate::api::{ATTEMPTS_MAX, Author, Service, attempt_id, too_many_conflicts};
use crate::security::new_uuid;

/// Log filters depend on this name, so it does not follow the module path.
const LOG_TARGET: &str = "controller::api::change";

/// The change that a call computed from the state.
pub(crate) struct Change {
    /// Empty if nothing needs to change.
    pub(crate) transaction: Transaction,
    /// The response if nothing needs to change.
    unchanged_objects: Vec<Object>,
}

impl Service {
    /// Computes a change and proposes it. It retries if a concurrent write fails the preconditions. `origin` is `None` if admission webhooks
    /// and policies have reviewed the request already.
    async fn propose_change(
        &self,
        what: &str,
        by: &Author,
        origin: Option<Origin<'_>>,
        decide: impl Fn(&State) -> Result<Change, Status>,
    ) -> Result<(Vec<Object>, u64), Status> {
        let id = new_uuid();
        for attempt in 0..ATTEMPTS_MAX {
            let state = self.state().await?;
            let mut change = decide(&state)?;
            if let Some(origin) = origin {
                self.review_transaction(&state, origin, &mut change.transaction)
                    .await?;
            }
            if change.transaction.operations.is_empty() {
                return Ok((change.unchanged_objects, state.revision()));
            }
            let body = Body::Transaction(change.transaction);
            match self.propose(by, attempt_id(&id, attempt), body).await? {
                Ok(applied) => return Ok((applied.objects, applied.revision)),
                Err(refusal) => {
                    tracing::debug!(target: LOG_TARGET, attempt, ?refusal, what, "retrying a change after a conflict")
                }
            }
        }
        Err(too_many_conflicts(what))
    }

    async fn propose_single_change(
        &self,
        key: &Key,
        by: &Author,
        origin: Option<Origin<'_>>,
        decide: impl Fn(&State) -> Result<Change, Status>,
    ) -> Result<Object, Status> {
        let (objects, _) = self
            .propose_change(&format!("{} {}", key.kind, key.name), by, origin, decide)
            .await?;
        let object = objects.into_iter().next();
        object.ok_or_else(|| Status::internal("the state machine's reply has no object"))
    }

    pub(crate) async fn do_scale(&self, request: &ScaleRequest, by: &Author) -> Result<Object, Status> {
        let (kind, key) = crate::api::parse_key(request.key.as_ref())?;
        if request.replicas < 0 {
            let message = format!("replicas must be at least 0, is {}", request.replicas);
            return Err(reject(Reason::Invalid, message));
        }
        if request.dry_run {
            let change = plan_scale(&self.state().await?, kind, &key, request)?;
            let mut object = change.unchanged_objects.into_iter().next().unwrap_or_default();
            set_replicas(&mut object, request.replicas);
            return Ok(object);
        }
        self.propose_single_change(&key, by, None, |state| plan_scale(state, kind, &key, request))
            .await
    }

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
        let mut reported = std::collections::BTreeSet::new();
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

    pub(crate) async fn do_rollback(
        &self,
        request: &RollbackRequest,
        origin: Origin<'_>,
    ) -> Result<Object, Status> {
        let who = origin.user;
        let (kind, key) = crate::api::parse_key(request.key.as_ref())?;
        if !matches!(kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet) {
            let message =
                format!("only Deployments, StatefulSets and DaemonSets have revisions, not a {kind}");
            return Err(reject(Reason::Invalid, message));
        }
        let decide = |state: &State| {
            let change = plan_rollback(state, kind, &key, request.revision)?;
            crate::admission::tenant::check(state, who, &change.transaction, &[], "")?;
            Ok(change)
        };
        self.propose_single_change(&key, &Author::new(who, "rollout undo"), Some(origin), decide)
            .await
    }
}

/// Returns the precondition that the object still has this resourceVersion.
fn version_precondition(key: Key, meta: &ObjectMeta) -> Precondition {
    Precondition {
        key: Some(key),
        expect: Some(Expect::ResourceVersion(meta.resource_version.clone())),
    }
}

fn plan_scale(state: &State, kind: Kind, key: &Key, request: &ScaleRequest) -> Result<Change, Status> {
    let Some(mut object) = state.get(key) else {
        return Err(not_found_status(kind, key));
    };
    let Some(replicas) = object::workload_mut(&mut object).and_then(|pods| pods.replicas.copied()) else {
        let message = format!(
            "{} cannot be scaled: only a {} has replicas",
            object::display(&object),
            Kind::list_matching(Kind::has_replicas)
        );
        return Err(reject(Reason::Invalid, message));
    };
    let replicas = replicas.unwrap_or(1);
    if let Some(expected) = request.current_replicas.filter(|expected| *expected != replicas) {
        let message = format!(
            "{} has {replicas} replicas, not {expected}",
            object::display(&object)
        );
        return Err(reject(Reason::Conflict, message));
    }
    let mut transaction = Transaction::default();
    let manager = match request.manager.as_str() {
        "" => DEFAULT_MANAGER,
        manager => manager,
    };
    if manager.len() > MANAGER_BYTES_MAX {
        let message = format!("the field manager's name must have at most {MANAGER_BYTES_MAX} bytes");
        return Err(reject(Reason::Invalid, message));
    }
    let has_owners = state.level() >= schema_level::MANAGED_FIELDS;
    if has_owners && !request.mode.is_empty() {
        let applied = apply_replicas(state, &object, manager, request)?;
        if replicas != request.replicas
            || object::meta(&applied).managed_fields != object::meta(&object).managed_fields
        {
            transaction
                .preconditions
                .push(version_precondition(key.clone(), object::meta(&object)));
            transaction.operations.push(put(applied));
        }
    } else if replicas != request.replicas {
        if has_owners {
            manager.clone_into(&mut transaction.manager);
        }
        let meta = object::meta(&object);
        // Without an expected replica count, concurrent changes do not matter.
        if request.current_replicas.is_some() {
            transaction
                .preconditions
                .push(version_precondition(key.clone(), meta));
        }
        transaction.operations.push(Operation {
            operation: Some(Op::Scale(Scale {
                key: Some(key.clone()),
                uid: meta.uid.clone(),
                replicas: request.replicas,
            })),
        });
    }
    Ok(Change {
        transaction,
        unchanged_objects: vec![object],
    })
}

/// Returns the workload after a server-side apply to its `scale` subresource.
fn apply_replicas(
    state: &State,
    live: &Object,
    manager: &str,
    request: &ScaleRequest,
) -> Result<Object, Status> {
    let on_conflict = match ApplyMode::parse(&request.mode) {
        Some(ApplyMode::Apply) => OnConflict::Force,
        Some(ApplyMode::ApplyWithoutForce) => OnConflict::Fail,
        _ => return Err(reject(Reason::Invalid, "the mode must be APPLY, AGREE or empty")),
    };
    let last_applied = state.last_applied(&object::key(live));
    let write = Write {
        subresource: Subresource::Scale,
        ..last_applied::built_in_write(manager, live, &last_applied)
    };
    let manifest = json!({ "spec": { "replicas": request.replicas } });
    let applied = write.apply(live.clone(), Manifest::Json(&manifest), on_conflict);
    let mut applied = applied.map_err(|error| rejection_status(from_apply_error(0, error)))?;
    // Everything else stays exactly as it is stored.
    let mut object = live.clone();
    object::meta_mut(&mut object).managed_fields =
        std::mem::take(&mut object::meta_mut(&mut applied).managed_fields);
    set_replicas(&mut object, request.replicas);
    Ok(object)
}

fn set_replicas(object: &mut Object, count: i32) {
    if let Some(replicas) = object::workload_mut(object).and_then(|pods| pods.replicas) {
        *replicas = Some(count);
    }
}

fn plan_set_schedulable(state: &State, nodes: &[String], unschedulable: bool) -> Result<Change, Status> {
    let mut transaction = Transaction::default();
    let mut refusals = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    for (item, name) in nodes.iter().enumerate() {
        let key = object::make_key(Kind::Node, "", name);
        let live = state.get(&key);
        let Some((live, mut node)) = live.as_ref().zip(live.clone().and_then(object::into::<Node>)) else {
            refusals.push(refusal(
                item,
                "",
                Reason::NotFound,
                crate::api::not_found_message(Kind::Node, &key),
            ));
            continue;
        };
        let spec = node.spec.get_or_insert_default();
        if spec.unschedulable == unschedulable || !seen.insert(name) {
            continue;
        }
        spec.unschedulable = unschedulable;
        let mut node = object::from(node);
        if state.level() >= schema_level::MANAGED_FIELDS {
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

fn put(object: Object) -> Operation {
    Operation {
        operation: Some(Op::Put(Box::new(Put { object: Some(object) }))),
    }
}

/// Restores the pod template of an earlier revision, like `kubectl rollout undo`. Nothing changes if it is already the current template.
pub(crate) fn plan_rollback(state: &State, kind: Kind, key: &Key, revision: u32) -> Result<Change, Status> {
    let Some(mut object) = state.get(key) else {
        return Err(not_found_status(kind, key));
    };
    let subject = object::display(&object);
    let deployment = object::of::<Deployment>(&object);
    if deployment.is_some_and(|it| it.spec.as_ref().is_some_and(|spec| spec.paused)) {
        return Err(Status::failed_precondition(format!(
            "{subject} is paused: a paused deployment can't be rolled back; apply it with spec.paused false first"
        )));
    }
    let meta = object::meta(&object).clone();
    let revisions = revisions(state, &meta.uid);
    let wanted = match revision {
        0 => {
            let mut earlier = revisions.iter().rev().skip(1);
            earlier.next().ok_or_else(|| {
                reject(
                    Reason::NotFound,
                    format!("{subject} has no revision before the current one"),
                )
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
    let template = without_template_hash(wanted.1);
    let live = object.clone();
    let knows = state.level() >= schema_level::LAST_APPLIED_IN_HISTORY;
    let mut transaction = Transaction::default();
    if let Some(pods) = object::workload_mut(&mut object)
        && pods.template.as_ref() != Some(&template)
    {
        let last_applied = (knows && meta.managed_fields.is_empty())
            .then(|| last_applied::last_applied_for_rollback(state, &live, &template));
        *pods.template = Some(template);
        transaction
            .preconditions
            .push(version_precondition(key.clone(), &meta));
        if !meta.managed_fields.is_empty() {
            object::meta_mut(&mut object).managed_fields =
                last_applied::entries_for_rollback(state, &live, &object);
        }
        let object = Some(object.clone());
        let operation = match last_applied {
            Some(last_applied) => Op::Undo(Box::new(Undo {
                object,
                said: last_applied,
            })),
            None => Op::Put(Box::new(Put { object })),
        };
        transaction.operations.push(Operation {
            operation: Some(operation),
        });
    }
    Ok(Change {
        transaction,
        unchanged_objects: vec![object],
    })
}

/// Returns a workload's pod templates by revision. A Deployment keeps them in ReplicaSets.
fn revisions(state: &State, uid: &str) -> BTreeMap<u64, PodTemplateSpec> {
    let numbered = state.owned_by(uid).filter_map(|object| match object.object? {
        Any::ReplicaSet(set) => {
            let number = set.metadata?.annotations.get(REVISION_ANNOTATION)?.parse().ok()?;
            Some((number, set.spec?.template?))
        }
        Any::ControllerRevision(kept) => Some((u64::try_from(kept.revision).ok()?, kept.data?.template?)),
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
    use proto::state::v1::{ClusterSettings, Command, NodeJoin};
    use proto::v1::{Container, DeploymentSpec, LabelSelector, PodSpec, TemplateContent};
    use reconcile::Reconciler;
    use tonic::Code;

    use super::*;

    fn apply_command(state: &mut State, kind: Body) {
        let outcome = state.apply(&Command {
            time: Some(crate::clock::timestamp(1_000)),
            kind: Some(kind),
            ..Default::default()
        });
        assert!(outcome.is_applied(), "{:?}", outcome.reply);
    }

    fn initial_state() -> State {
        let mut state = State::new();
        apply_command(
            &mut state,
            Body::Settings(ClusterSettings {
                cluster_id: "test".to_owned(),
                pod_cidr: "10.244.0.0/16".to_owned(),
                service_cidr: "10.96.0.0/16".to_owned(),
                cluster_domain: "cluster.local".to_owned(),
                node_prefix: 24,
                lease_ms: 0,
            }),
        );
        state
    }

    fn deployment(image: &str) -> Object {
        let labels = [("app".to_owned(), "web".to_owned())];
        let mut object = object::from(Deployment {
            metadata: Some(ObjectMeta {
                name: "web".to_owned(),
                namespace: "default".to_owned(),
                uid: "uid-web".to_owned(),
                ..Default::default()
            }),
            spec: Some(DeploymentSpec {
                replicas: Some(2),
                selector: Some(LabelSelector {
                    match_labels: labels.clone().into(),
                    ..Default::default()
                }),
                template: Some(PodTemplateSpec::from(TemplateContent {
                    metadata: Some(ObjectMeta {
                        labels: labels.into(),
                        ..Default::default()
                    }),
                    spec: Some(PodSpec {
                        containers: vec![Container {
                            name: "main".to_owned(),
                            image: image.to_owned(),
                            ..Default::default()
                        }],
                        ..Default::default()
                    }),
                })),
                ..Default::default()
            }),
            ..Default::default()
        });
        model::default::apply_defaults(&mut object);
        object
    }

    /// Runs the leader's reconcilers on the state.
    fn run_reconcilers(state: &mut State) {
        for _ in 0..10 {
            for batch in Reconciler::from_state(state).reconcile_due(state, 2_000) {
                state.apply(&batch.command);
            }
        }
    }

    fn key() -> Key {
        object::key(&deployment("a"))
    }

    fn apply(state: &mut State, change: Change) {
        apply_command(state, Body::Transaction(change.transaction));
    }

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

    fn put_and_reconcile(state: &mut State, image: &str) {
        apply_command(
            state,
            Body::Transaction(Transaction {
                operations: vec![put(deployment(image))],
                ..Default::default()
            }),
        );
        run_reconcilers(state);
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

    #[test]
    fn scale_checks_the_expected_replica_count() {
        let mut state = initial_state();
        put_and_reconcile(&mut state, "a:1");
        let request = |replicas, current| ScaleRequest {
            key: Some(key()),
            replicas,
            current_replicas: current,
            ..ScaleRequest::default()
        };
        let scaled = |state: &State, replicas, current| {
            plan_scale(state, Kind::Deployment, &key(), &request(replicas, current))
        };
        assert_eq!(scaled(&state, 5, Some(3)).err().unwrap().code(), Code::Aborted);
        assert!(scaled(&state, 2, None).unwrap().transaction.operations.is_empty());
        let change = scaled(&state, 5, Some(2)).unwrap();
        assert_eq!(change.transaction.preconditions.len(), 1);
        apply(&mut state, change);
        assert!(scaled(&state, 5, None).unwrap().transaction.operations.is_empty());
    }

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
