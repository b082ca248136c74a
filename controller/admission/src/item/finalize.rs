//! The `finalize` subresource of a namespace: the only way to change `spec.finalizers` after creation.

use model::kinds::namespace::{CONTENT_FINALIZER, normalize_finalizers};
use model::{object, validate};
use proto::v1::{Namespace, Object};

use super::{Admission, AdmittedItem, clear_server_set_fields};
use crate::refusal::{Reason, invalid};

/// Maximum number of objects whose finalizers one request removes. They are written in one transaction; the client can repeat the request.
const RELEASED_MAX: usize = 500;

impl Admission<'_> {
    /// Applies `spec.finalizers` and removals from `metadata.finalizers`. Labels are ignored, because they set the Pod Security level.
    pub(super) fn admit_finalize(
        &mut self,
        item: usize,
        given: &Object,
        live: Option<Object>,
    ) -> Option<AdmittedItem> {
        let Some(wanted) = object::of::<Namespace>(given) else {
            self.refuse(item, "kind", Reason::Invalid, "only a namespace can be finalized");
            return None;
        };
        let Some(live) = live else {
            let message = format!("{} does not exist", object::display(given));
            self.refuse(item, "", Reason::NotFound, message);
            return None;
        };
        if !self.check_preconditions(item, given, &live) {
            return None;
        }
        let finalizers = wanted.spec.clone().unwrap_or_default().finalizers;
        let meta = object::meta(&live);
        // Without this finalizer Kubernetes removes the namespace and orphans its content. An object cannot exist without its
        // namespace here, so the content loses its finalizers instead. Pods still terminate first.
        if meta.deletion_timestamp.is_some() && !finalizers.iter().any(|name| name == CONTENT_FINALIZER) {
            let remaining = RELEASED_MAX.saturating_sub(self.released.len());
            self.released
                .extend(self.state.objects_with_finalizers(&meta.name).take(remaining));
        }
        let mut namespace = object::of::<Namespace>(&live)?.clone();
        if namespace.spec.is_some() || !finalizers.is_empty() {
            namespace.spec.get_or_insert_default().finalizers = finalizers;
        }
        normalize_finalizers(&mut namespace);
        let mut object = object::from(namespace);
        let kept = &object::meta(given).finalizers;
        object::meta_mut(&mut object)
            .finalizers
            .retain(|name| kept.contains(name));
        let errors = validate::new_errors(&live, &object).into_iter();
        self.refusals.extend(errors.map(|error| invalid(item, error)));
        clear_server_set_fields(&mut object);
        object::meta_mut(&mut object).uid.clone_from(&meta.uid);
        Some(AdmittedItem {
            item,
            object,
            live: Some(live),
            last_applied: None,
            is_status: false,
        })
    }
}

/// An ordinary update keeps `spec.finalizers`, as in Kubernetes (pkg/registry/core/namespace, `PrepareForUpdate`).
pub(super) fn keep_finalizers(object: &mut Object, live: Option<&Object>) {
    let Some(proto::v1::object::Object::Namespace(namespace)) = &mut object.object else {
        return;
    };
    let stored = live
        .and_then(object::of::<Namespace>)
        .map(|live| live.spec.clone().unwrap_or_default());
    if let Some(stored) = stored
        && (namespace.spec.is_some() || !stored.finalizers.is_empty())
    {
        namespace.spec.get_or_insert_default().finalizers = stored.finalizers;
    }
    normalize_finalizers(namespace);
}
