//! The two phases for a PersistentVolumeClaim.
//!
//! Kubernetes writes the default class into a claim before webhooks see it (plugin/pkg/admission/storage/storageclass/setdefault). Bulkhead
//! writes it when the claim is bound. The review shows it anyway, or a claim without a class would evade every policy on classes.

use model::Kind;
use model::admission::Attributes;
use model::admission::review::Denial;
use serde_json::Value;
use state::State;

use super::Dispatcher;
use super::dispatcher::{Schema, Scope};

const CLASS: &str = "storageClassName";

pub(super) fn is_for_claim(request: &Attributes) -> bool {
    request.kind.group.is_empty() && request.kind.kind == Kind::PersistentVolumeClaim.as_str()
}

impl Dispatcher {
    pub(super) async fn mutate_claim(
        &self,
        scope: Scope<'_>,
        request: &mut Attributes,
        schema: Schema<'_>,
    ) -> Result<bool, Denial> {
        add_class(scope.state, &mut request.old_object);
        let added = add_class(scope.state, &mut request.object);
        let is_changed = self.mutate_object(scope, request, schema).await?;
        if let Some(Value::Object(spec)) = request.object.get_mut("spec")
            && spec.get(CLASS) == added.as_ref()
        {
            spec.shift_remove(CLASS);
        }
        Ok(is_changed)
    }

    pub(super) async fn validate_claim(&self, scope: Scope<'_>, request: &Attributes) -> Result<(), Denial> {
        let mut shown = request.clone();
        add_class(scope.state, &mut shown.old_object);
        add_class(scope.state, &mut shown.object);
        self.validate_object(scope, &shown).await
    }
}

/// Adds the class to a claim that has none, and returns it.
fn add_class(state: &State, claim: &mut Value) -> Option<Value> {
    let spec = claim.get_mut("spec").filter(|spec| spec[CLASS].is_null())?;
    let class = Value::from(state.class_at_binding(spec["volumeName"].as_str().unwrap_or_default())?);
    spec.as_object_mut()?.insert(CLASS.to_owned(), class.clone());
    Some(class)
}
