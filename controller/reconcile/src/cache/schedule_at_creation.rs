//! Schedules pods in the command that creates them. This saves one write per pod and one log entry before the node receives it.
//!
//! The shortcut applies only if the next scheduling turn would decide on the same facts. A pod that gets no node here waits for that turn,
//! which also reports the reason and preempts.

use std::cmp::Reverse;
use std::sync::Arc;

use model::{Kind, object};
use proto::Feature;
use proto::state::v1::CreatePods;
use proto::state::v1::operation::Operation as Op;
use proto::v1::Object;
use smol_str::SmolStr;
use state::State;
use state::event;
use state::key::ObjectKey;
use state::kinds::storage::{ClaimPlacement, has_claims};
use state::record::Template;

use super::Reconciler;
use super::pod_classes::{ClassKey, PodOwner, PodShape, uses_built_in_scheduler};
use super::scheduling_queue::EVENTS_MAX;
use crate::controllers::Step;

/// The pods that one operation creates.
struct PodCreation<'a> {
    create: &'a mut CreatePods,
    owner: ObjectKey,
    template: Arc<Template>,
    /// The index of its step in the turn.
    step: usize,
}

impl Reconciler {
    /// Assigns nodes to the pods that the steps of one turn create.
    pub(super) fn schedule_at_creation(&mut self, state: &State, steps: &mut [(&ObjectKey, Step)]) {
        let Some(mut creations) = pod_creations(state, steps).filter(|creations| !creations.is_empty())
        else {
            return;
        };
        if self.has_schedulable_pods(state) {
            return;
        }
        creations.sort_by_key(|creation| Reverse(creation.template.priority()));
        let (mut placed, mut events) = (Vec::new(), Vec::new());
        // The highest priority among pods that must wait. Pods of lower priority must not take capacity before them.
        let mut least = i32::MIN;
        for mut creation in creations {
            let priority = creation.template.priority();
            if priority < least {
                break;
            }
            if !uses_built_in_scheduler(&creation.template, creation.owner.kind == Kind::DaemonSet) {
                continue;
            }
            // After a rejection the pods are created without nodes, because a node may have been the cause.
            if !self.rejected.contains(&creation.owner) && !creation.template.spec().is_some_and(has_claims) {
                self.schedule_creation(state, &mut creation, &mut placed);
            }
            for pod in &creation.create.pods {
                if pod.node.is_empty() {
                    least = priority;
                } else if events.len() < EVENTS_MAX {
                    events.push((
                        creation.step,
                        event::pod_scheduled_at_creation(creation.owner.namespace(), pod, self.now),
                    ));
                }
            }
        }
        for (step, event) in events {
            steps[step].1.events.push(event);
        }
        // Undo the tentative per-node counts. `observe` counts the pods once the command is applied, so a rejected command needs no
        // rollback.
        for (key, nodes) in placed {
            self.classes.update_and_prune(&key, |class| {
                nodes.iter().for_each(|node| class.adjust_node(node, -1, true))
            });
            self.triggers.reserved.extend(nodes);
        }
    }

    fn schedule_creation(
        &mut self,
        state: &State,
        creation: &mut PodCreation<'_>,
        placed: &mut Vec<(ClassKey, Vec<SmolStr>)>,
    ) {
        for pods in creation
            .create
            .pods
            .chunk_by_mut(|one, next| one.pinned == next.pinned)
        {
            let pinned = pods[0].pinned.as_str();
            let key = ClassKey {
                owner: PodOwner::for_pod(&creation.owner, &creation.template),
                shape: PodShape {
                    namespace: creation.owner.namespace().into(),
                    template: creation.template.clone(),
                    pinned: (!pinned.is_empty()).then(|| pinned.into()),
                },
            };
            self.classes.get_or_create(key.clone());
            let (chosen, _) = self.choose_nodes(state, &key, &Ok(ClaimPlacement::default()), pods.len(), &[]);
            for (pod, node) in pods.iter_mut().zip(&chosen) {
                node.as_str().clone_into(&mut pod.node);
            }
            self.classes.adjust_tentative(&key, &chosen, 1);
            placed.push((key, chosen));
        }
    }
}

/// Returns the pods that these steps create. `None` if the steps also change inputs of scheduling, or if a template is unknown.
fn pod_creations<'a>(state: &State, steps: &'a mut [(&ObjectKey, Step)]) -> Option<Vec<PodCreation<'a>>> {
    let mut operations = steps.iter().flat_map(|(_, step)| &step.operations);
    if !state.supports(Feature::BindAtCreation) || operations.any(affects_scheduling) {
        return None;
    }
    let mut creations = Vec::new();
    for (step, (_, Step { operations, .. })) in steps.iter_mut().enumerate() {
        for operation in operations {
            if let Op::CreatePods(create) = operation {
                let (owner, template) = state.preview_pod_template(create)?;
                creations.push(PodCreation {
                    create,
                    owner,
                    template,
                    step,
                });
            }
        }
    }
    Some(creations)
}

/// Whether an operation may change nodes, namespaces or existing pods.
fn affects_scheduling(operation: &Op) -> bool {
    let is_ground = |object: &Option<Object>| {
        matches!(
            object.as_ref().and_then(object::try_kind),
            Some(Kind::Node | Kind::Namespace | Kind::Pod)
        )
    };
    match operation {
        Op::CreatePods(_) | Op::Scale(_) | Op::BindClaim(_) => false,
        Op::Put(put) => is_ground(&put.object),
        Op::WriteStatus(put) => is_ground(&put.object),
        Op::SetStatus(set) => is_ground(&set.object),
        Op::Apply(_) | Op::Undo(_) | Op::Delete(_) | Op::Remove(_) | Op::Discard(_) => true,
        Op::ReportCsi(_) => true,
        Op::Bind(_) | Op::Evict(_) | Op::Preempt(_) | Op::GiveUp(_) | Op::ReplaceVolume(_) => true,
    }
}
