//! The pipeline for one pod that a workload creates. Quotas and Pod Security are checked afterwards, by the reconciler.

use host::clock;
use model::admission::Operation;
use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::Denial;
use model::{Kind, client_view, object, validate};
use proto::state::v1::{CreatePods, NewPod};
use proto::v1::{Object, PodTemplateSpec};
use state::State;
use state::record::timestamp;

use super::controllers::ControllerCall;
use super::{Dispatcher, blocking};

const POD: ObjectType = ObjectType::BuiltIn(Kind::Pod);

impl Dispatcher {
    /// Admits the pod `new` of an operation. Returns its template if a mutation changed it.
    pub async fn admit_workload_pod(
        &self,
        state: &State,
        create: &CreatePods,
        new: &NewPod,
    ) -> Result<Option<PodTemplateSpec>, Denial> {
        let owner = create
            .owner
            .as_ref()
            .and_then(|owner| Kind::from_name(&owner.kind));
        let call = ControllerCall::new(owner);
        let inputs = || (state.clone(), create.clone(), new.clone());

        let (base, operation, pod) = inputs();
        let submitted = blocking(move || {
            let submitted = base.submitted_pod(&operation, &pod)?;
            let json = POD.requested_json(&submitted, None, WrittenPart::Content);
            Ok::<_, String>((submitted, json))
        });
        let (submitted, json) = submitted.await?.map_err(|cause| Denial::internal(&cause))?;
        let mut request = POD.attributes(Operation::Create, object::meta(&submitted));
        let scope = call.begin(state, &mut request);
        request.object = json;
        let is_mutated = self
            .mutate(scope, &mut request, Some((&POD, WrittenPart::Content)))
            .await?;

        let ((base, mut operation, pod), mutated) = (inputs(), request.object.take());
        let now = timestamp(clock::now_ms());
        let admitted = blocking(move || {
            if is_mutated {
                let mutated = POD.apply_mutation(&submitted, &mutated, WrittenPart::Content)?;
                let mutated = validate_mutated(&submitted, mutated)?;
                operation.admitted = Some(base.template_of_mutated_pod(&operation, &pod, mutated)?);
            }
            let stored = base.stored_pod(&operation, &pod, now)?;
            Ok::<_, String>((operation.admitted, POD.to_json(&stored)))
        });
        let admitted = admitted.await?;
        request.name.clone_from(&new.name);
        let (template, stored) = admitted.map_err(|cause| {
            let prefix = object_prefix(create);
            let cause = if is_mutated {
                format!("after admission webhooks and policies changed it: {cause}")
            } else {
                cause
            };
            Denial {
                message: format!("pods \"{prefix}\" is forbidden: {cause}"),
                ..Denial::forbidden(&request, &cause)
            }
        })?;
        request.object = stored;
        self.validate(scope, &request).await?;
        Ok(template)
    }
}

/// Defaults a mutated object, and rejects the errors that the mutation introduced.
pub(super) fn validate_mutated(submitted: &Object, mut mutated: Object) -> Result<Object, String> {
    client_view::apply_defaults(&mut mutated);
    let spec = object::of::<proto::v1::Pod>(&mutated).and_then(|pod| pod.spec.as_ref());
    if spec.is_some_and(|spec| !spec.ephemeral_containers.is_empty()) {
        return Err("spec.ephemeralContainers: a new pod cannot have them".to_owned());
    }
    match validate::new_errors(submitted, &mutated).first() {
        Some(error) => Err(error.to_string()),
        None => Ok(mutated),
    }
}

/// Returns the start of the pods' names. Errors use it, so that they do not change with each attempt.
fn object_prefix(create: &CreatePods) -> String {
    format!("{}-", create.owner.as_ref().map_or("", |owner| &owner.name))
}
