//! The pipeline for a ReplicaSet of a Deployment, a claim of a StatefulSet, or a Job of a CronJob.

use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::Denial;
use model::{Kind, object, validate};
use proto::v1::object::Object as Any;
use proto::v1::{Object, ReplicaSet};
use serde_json::Value;
use state::{State, schema_level};

use super::controllers::ControllerCall;
use super::pods::validate_mutated;
use super::{Dispatcher, blocking, invalid_mutation};

/// The prefixes of the annotations in which a Deployment records the revision of a ReplicaSet.
const REVISION_ANNOTATIONS: [&str; 2] = ["deployment.kubernetes.io/", "bulkhead.io/"];

impl Dispatcher {
    /// Admits an object that a workload of the kind `owner` writes. Returns it with its mutations, and a warning if some
    /// were discarded.
    pub async fn admit_workload_object(
        &self,
        state: &State,
        owner: Kind,
        planned: &Object,
    ) -> Result<(Object, Option<String>), Denial> {
        let call = ControllerCall::new(Some(owner));
        let (kind, live) = (object::kind(planned), state.get(&object::key(planned)));
        let to_json = move |object: &Object| ObjectType::BuiltIn(kind).to_json(object);
        let mut request = state.write_attributes(planned);
        let scope = call.begin(state, &mut request);

        // As in Kubernetes, a new object gets its uid after the mutations. The selector of a Job depends on it.
        let (mut submitted, uid) = (planned.clone(), object::meta(planned).uid.clone());
        if live.is_none() {
            object::meta_mut(&mut submitted).uid.clear();
        }
        let (new, old) = (submitted.clone(), live.clone());
        (request.object, request.old_object) =
            blocking(move || (to_json(&new), old.as_ref().map(to_json).unwrap_or_default())).await?;
        let object_type = ObjectType::BuiltIn(kind);
        let revision = |json: &Value| {
            (kind == Kind::ReplicaSet)
                .then(|| ["template", "selector"].map(|field| json["spec"][field].clone()))
        };
        let planned_revision = revision(&request.object);
        let is_mutated = self
            .mutate(scope, &mut request, Some((&object_type, WrittenPart::Content)))
            .await?;

        let warning = (revision(&request.object) != planned_revision).then(|| {
            format!(
                "An admission webhook or policy changed the template or selector of replica set {}. The change was discarded: \
                 mutate the Deployment or its pods instead",
                request.name
            )
        });
        let (mutated, level) = (request.object.take(), state.level());
        let admitted = blocking(move || {
            let mut admitted = match is_mutated {
                true => apply_mutation(&submitted, &mutated, live.as_ref(), level)?,
                false => submitted,
            };
            object::meta_mut(&mut admitted).uid = uid;
            Ok::<_, String>((to_json(&admitted), admitted))
        });
        let (json, admitted) = admitted.await?.map_err(|cause| invalid_mutation(&cause))?;
        request.object = json;
        self.validate(scope, &request).await?;
        Ok((admitted, warning))
    }
}

fn apply_mutation(
    submitted: &Object,
    mutated: &Value,
    live: Option<&Object>,
    level: u32,
) -> Result<Object, String> {
    let object_type = ObjectType::BuiltIn(object::kind(submitted));
    let mutated = object_type.apply_mutation(submitted, mutated, WrittenPart::Content)?;
    let mut mutated = validate_mutated(submitted, mutated)?;
    if let (Some(Any::ReplicaSet(set)), Some(planned)) = (&mut mutated.object, object::of(submitted)) {
        keep_revision(set, planned);
    }
    // A workload finds its objects by these references.
    if object::meta(&mutated).owner_references != object::meta(submitted).owner_references {
        return Err("metadata.ownerReferences cannot be changed".to_owned());
    }
    if schema_level::for_object(&mutated) > level {
        return Err(format!(
            "it needs a schema level above {level}: finish the upgrade; `ctl cluster members` shows the controllers that are older or hold the level"
        ));
    }
    match live.and_then(|live| validate::update(live, &mutated).into_iter().next()) {
        Some(error) => Err(error.to_string()),
        None => Ok(mutated),
    }
}

/// Restores the fields by which a Deployment recognizes a ReplicaSet. Otherwise it would create further ReplicaSets without end.
fn keep_revision(mutated: &mut ReplicaSet, planned: &ReplicaSet) {
    let (Some(meta), Some(spec)) = (&planned.metadata, &planned.spec) else {
        return;
    };
    let new_spec = mutated.spec.get_or_insert_default();
    new_spec.template.clone_from(&spec.template);
    new_spec.selector.clone_from(&spec.selector);
    let new_meta = mutated.metadata.get_or_insert_default();
    let template = spec.template.as_ref().and_then(|it| it.metadata.as_ref());
    let is_selected = |key: &String| template.is_some_and(|it| it.labels.contains_key(key));
    new_meta.labels.extend(
        meta.labels
            .clone()
            .into_iter()
            .filter(|(key, _)| is_selected(key)),
    );
    let is_revision = |key: &str| REVISION_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix));
    new_meta.annotations.retain(|key, _| !is_revision(key));
    new_meta.annotations.extend(
        meta.annotations
            .clone()
            .into_iter()
            .filter(|(key, _)| is_revision(key)),
    );
}
