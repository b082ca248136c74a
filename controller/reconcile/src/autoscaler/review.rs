//! Holds back a scaling until admission webhooks and policies have reviewed it as an update of the target's `scale` subresource
//! (Kubernetes, pkg/controller/podautoscaler/horizontal.go, `reconcileAutoscaler`).

use model::admission::object_type::ObjectType;
use model::admission::{Operation, scale};
use model::object;
use proto::v1::Object;
use state::State;
use state::key::ObjectKey;

use super::target::Target;
use super::{AutoscalerSync, Autoscalers, Decision, Evaluation, Measurements, condition};
use crate::cache::admission_attempts::FAILURE_BYTES_MAX;

/// The reason of the condition `AbleToScale` after a denial.
pub(super) const FAILED_UPDATE: &str = "FailedUpdateScale";

/// A scaling that the leader must send to admission.
#[derive(Clone, Debug)]
pub struct ScaleReview {
    /// The object to scale.
    pub target: Object,
    /// The type of that object.
    pub target_type: ObjectType,
    autoscaler: ObjectKey,
    uid: String,
    generation: i32,
    evaluation: Evaluation,
}

impl ScaleReview {
    /// Returns the requested replica count.
    pub fn replicas(&self) -> i32 {
        self.evaluation.replicas
    }
}

impl Autoscalers {
    /// Returns the reviews that the leader must start. Each autoscaler has at most one review at a time.
    pub fn take_reviews(&mut self) -> Vec<ScaleReview> {
        std::mem::take(&mut self.reviews)
    }

    /// Returns the decision for the admitted replica count, or for the reason of the denial. Returns `None` if the autoscaler's spec or the
    /// target's replica count has changed during the review.
    pub fn finish_review(
        &mut self,
        state: &State,
        review: &ScaleReview,
        verdict: &Result<i32, String>,
        now: i64,
    ) -> Option<Decision> {
        let key = &review.autoscaler;
        let memory = self.by_key.get_mut(key).filter(|it| it.uid == review.uid)?;
        memory.is_in_review = false;
        let record = state.records().get(key).filter(|it| !it.is_terminating())?;
        let measurements = Measurements::default();
        let turn = AutoscalerSync::new(state, key, record.typed()?, &measurements, now)?;
        let target = Target::resolve(state, key.namespace(), turn.reference).ok()?;
        let mut outcome = review.evaluation.clone();
        if (&turn.meta.uid, turn.meta.generation) != (&review.uid, review.generation)
            || target.record.uid() != object::meta(&review.target).uid
            || target.replicas != outcome.current
        {
            return None;
        }
        outcome.replicas = *verdict.as_ref().unwrap_or(&outcome.current);
        if let Err(denial) = verdict {
            let denial = &denial[..denial.floor_char_boundary(FAILURE_BYTES_MAX)];
            let message = format!("the HPA controller was unable to update the target scale: {denial}");
            outcome.conditions.retain(|it| it.r#type != "AbleToScale");
            outcome
                .conditions
                .insert(0, condition("AbleToScale", false, FAILED_UPDATE, &message));
        }
        turn.decision(Some(&target), &outcome, memory)
    }
}

impl AutoscalerSync<'_> {
    /// Returns the review of a scaling to which a webhook or policy may apply.
    pub(super) fn needed_review(&self, target: &Target<'_>, outcome: &Evaluation) -> Option<ScaleReview> {
        if outcome.replicas == outcome.current || !self.state.has_dynamic_admission() {
            return None;
        }
        let (target_type, target) = (target.object_type.clone(), target.record.object(target.key));
        let mut request = target_type.attributes(Operation::Update, object::meta(&target));
        scale::SUBRESOURCE.clone_into(&mut request.subresource);
        self.state.may_review(&request).then(|| ScaleReview {
            target,
            target_type,
            autoscaler: self.key.clone(),
            uid: self.meta.uid.clone(),
            generation: self.meta.generation,
            evaluation: outcome.clone(),
        })
    }
}
