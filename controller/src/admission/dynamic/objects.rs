//! The pipeline for a claim that a StatefulSet writes, or a Job that a CronJob creates.

use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::Denial;
use model::{Kind, object, validate};
use proto::v1::Object;
use serde_json::Value;
use state::{State, schema_level};

use super::dispatcher::Scope;
use super::pods::{controller_user, validate_mutated};
use super::{Dispatcher, Notes, Origin, blocking, invalid_mutation};

impl Dispatcher {
    /// Admits an object that a workload of the kind `owner` writes. Returns it with its mutations.
    pub(crate) async fn admit_workload_object(
        &self,
        state: &State,
        owner: Kind,
        planned: &Object,
    ) -> Result<Object, Denial> {
        let (user, notes) = (controller_user(Some(owner)), Notes::default());
        let origin = Origin {
            user: &user,
            notes: &notes,
            dry_run: false,
        };
        let scope = Scope {
            state,
            notes: &notes,
            item: 0,
        };
        let (kind, live) = (object::kind(planned), state.get(&object::key(planned)));
        let to_json = move |object: &Object| ObjectType::BuiltIn(kind).to_json(object);
        let mut request = state.write_attributes(planned);
        origin.complete(&mut request);

        // As in Kubernetes, a new object gets its uid after the mutations. The selector of a Job depends on it.
        let (mut submitted, uid) = (planned.clone(), object::meta(planned).uid.clone());
        if live.is_none() {
            object::meta_mut(&mut submitted).uid.clear();
        }
        let (new, old) = (submitted.clone(), live.clone());
        (request.object, request.old_object) =
            blocking(move || (to_json(&new), old.as_ref().map(to_json).unwrap_or_default())).await?;
        let object_type = ObjectType::BuiltIn(kind);
        let is_mutated = self
            .mutate(scope, &mut request, Some((&object_type, WrittenPart::Content)))
            .await?;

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
        Ok(admitted)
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
    let mutated = validate_mutated(submitted, mutated)?;
    // A workload finds its objects by these references.
    if object::meta(&mutated).owner_references != object::meta(submitted).owner_references {
        return Err("metadata.ownerReferences cannot be changed".to_owned());
    }
    if schema_level::for_object(&mutated) > level {
        return Err(format!(
            "it needs a schema level above {level}: upgrade all controllers"
        ));
    }
    match live.and_then(|live| validate::update(live, &mutated).into_iter().next()) {
        Some(error) => Err(error.to_string()),
        None => Ok(mutated),
    }
}
