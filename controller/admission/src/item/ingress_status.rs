//! Status writes for an Ingress of a third-party class, as they work until all controllers support [`super::status`].

use model::kinds::ingress::check_addresses;
use model::object;
use proto::v1::{Ingress, IngressStatus, Object, ObjectMeta};

use super::{Admission, AdmittedItem};
use crate::refusal::{Reason, invalid};

impl Admission<'_> {
    pub(super) fn admit_ingress_status(
        &mut self,
        item: usize,
        given: &Object,
        live: &Object,
    ) -> Option<AdmittedItem> {
        let (new, old) = (object::of::<Ingress>(given)?, object::of::<Ingress>(live)?);
        if self.state.has_built_in_class(old) {
            let message = format!(
                "the built-in ingress controller serves {}, so only the cluster writes its status",
                object::display(live)
            );
            self.refuse(item, "status", Reason::Forbidden, message);
            return None;
        }
        let errors = check_addresses(
            new.status
                .as_ref()
                .and_then(|status| status.load_balancer.as_ref()),
        )
        .into_iter();
        self.refusals.extend(errors.map(|error| invalid(item, error)));
        let status = IngressStatus {
            load_balancer: Some(
                new.status
                    .clone()
                    .and_then(|status| status.load_balancer)
                    .unwrap_or_default(),
            ),
            // Conditions are a Bulkhead extension that only the cluster writes.
            conditions: old.status.clone().unwrap_or_default().conditions,
        };
        let stored = object::meta(live);
        let only = Ingress {
            metadata: Some(ObjectMeta {
                name: stored.name.clone(),
                namespace: stored.namespace.clone(),
                uid: stored.uid.clone(),
                ..ObjectMeta::default()
            }),
            status: Some(status),
            ..Ingress::default()
        };
        self.check_preconditions(item, given, live).then(|| AdmittedItem {
            item,
            object: object::from(only),
            live: Some(live.clone()),
            last_applied: None,
            is_status: true,
        })
    }
}
