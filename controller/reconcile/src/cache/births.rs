//! Schedules pods in the command that creates them. This saves one write per pod and one log entry before the node receives it.
//!
//! The shortcut applies only if the next scheduling turn would decide on the same facts. A pod that gets no node here waits for that turn,
//! which also reports the reason and preempts.

use std::cmp::Reverse;
use std::sync::Arc;

use model::{Kind, object};
use proto::state::v1::CreatePods;
use proto::state::v1::operation::Operation as Op;
use proto::v1::Object;
use smol_str::SmolStr;
use state::State;
use state::event;
use state::key::ObjectKey;
use state::level::BORN_BOUND;
use state::record::Template;
use state::storage::{Reach, has_claims};

use super::Board;
use super::classes::{ClassKey, Manager, Shape};
use super::places::TOLD_MAX;
use crate::controllers::Step;

/// The pods that one operation creates.
struct Birth<'a> {
    create: &'a mut CreatePods,
    owner: ObjectKey,
    template: Arc<Template>,
    /// The index of its step in the turn.
    step: usize,
}

impl Board {
    /// Assigns nodes to the pods that the steps of one turn create.
    pub(super) fn place_new(&mut self, state: &State, steps: &mut [(&ObjectKey, Step)]) {
        let Some(mut births) = births(state, steps).filter(|births| !births.is_empty()) else {
            return;
        };
        if self.is_anybody_first(state) {
            return;
        }
        births.sort_by_key(|birth| Reverse(birth.template.priority()));
        let (mut placed, mut events) = (Vec::new(), Vec::new());
        // The highest priority among pods that must wait. Pods of lower priority must not take capacity before them.
        let mut least = i32::MIN;
        for mut birth in births {
            let priority = birth.template.priority();
            if priority < least {
                break;
            }
            // After a rejection the pods are created without nodes, because a node may have been the cause.
            if !self.refused.contains(&birth.owner) && !birth.template.spec().is_some_and(has_claims) {
                self.place_birth(state, &mut birth, &mut placed);
            }
            for pod in &birth.create.pods {
                if pod.node.is_empty() {
                    least = priority;
                } else if events.len() < TOLD_MAX {
                    events.push((birth.step, event::born(birth.owner.namespace(), pod, self.now)));
                }
            }
        }
        for (step, event) in events {
            steps[step].1.events.push(event);
        }
        // Undo the tentative counts. Only applied changes count, so a rejection needs no repair.
        for (key, nodes) in placed {
            self.classes.close(&key, |class| {
                nodes.iter().for_each(|node| class.place(node, -1, true))
            });
            self.news.taken.extend(nodes);
        }
    }

    fn place_birth(
        &mut self,
        state: &State,
        birth: &mut Birth<'_>,
        placed: &mut Vec<(ClassKey, Vec<SmolStr>)>,
    ) {
        for pods in birth
            .create
            .pods
            .chunk_by_mut(|one, next| one.pinned == next.pinned)
        {
            let pinned = pods[0].pinned.as_str();
            let key = ClassKey {
                manager: Manager::of(&birth.owner, &birth.template),
                shape: Shape {
                    namespace: birth.owner.namespace().into(),
                    template: birth.template.clone(),
                    pinned: (!pinned.is_empty()).then(|| pinned.into()),
                },
            };
            self.classes.open(key.clone());
            let (chosen, _) = self.choose(state, &key, &Ok(Reach::default()), pods.len());
            for (pod, node) in pods.iter_mut().zip(&chosen) {
                node.as_str().clone_into(&mut pod.node);
            }
            self.classes.count_placed(&key, &chosen, 1);
            placed.push((key, chosen));
        }
    }
}

/// Returns the pods that these steps create. `None` if the steps also change inputs of scheduling, or if a template is unknown.
fn births<'a>(state: &State, steps: &'a mut [(&ObjectKey, Step)]) -> Option<Vec<Birth<'a>>> {
    let mut operations = steps.iter().flat_map(|(_, step)| &step.operations);
    if state.level() < BORN_BOUND || operations.any(moves_the_ground) {
        return None;
    }
    let mut births = Vec::new();
    for (step, (_, Step { operations, .. })) in steps.iter_mut().enumerate() {
        for operation in operations {
            if let Op::CreatePods(create) = operation {
                let (owner, template) = state.foresee(create)?;
                births.push(Birth {
                    create,
                    owner,
                    template,
                    step,
                });
            }
        }
    }
    Some(births)
}

/// Whether an operation may change nodes, namespaces or existing pods.
fn moves_the_ground(operation: &Op) -> bool {
    let is_ground = |object: &Option<Object>| {
        matches!(
            object.as_ref().and_then(object::try_kind),
            Some(Kind::Node | Kind::Namespace | Kind::Pod)
        )
    };
    match operation {
        Op::CreatePods(_) | Op::Scale(_) | Op::BindClaim(_) => false,
        Op::Put(put) => is_ground(&put.object),
        Op::SetStatus(set) => is_ground(&set.object),
        Op::Apply(_) | Op::Undo(_) | Op::Delete(_) | Op::Remove(_) | Op::Discard(_) => true,
        Op::Bind(_) | Op::Evict(_) | Op::Preempt(_) | Op::GiveUp(_) => true,
    }
}
