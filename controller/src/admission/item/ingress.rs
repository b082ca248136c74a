//! Status writes for an Ingress of a third-party class, whose controller publishes the load balancer addresses there.

use model::kinds::ingress::check_addresses;
use model::object;
use proto::v1::{Ingress, IngressStatus, Object, ObjectMeta};

use super::{Admission, Admitted};
use crate::admission::refusal::{Reason, invalid};

impl Admission<'_> {
    pub(super) fn ingress_status(&mut self, item: usize, given: &Object, live: &Object) -> Option<Admitted> {
        let (new, old) = (object::of::<Ingress>(given)?, object::of::<Ingress>(live)?);
        if self.state.has_built_in_class(old) {
            let message = format!(
                "the built-in ingress controller serves {}, so only the cluster writes its status",
                object::display(live)
            );
            self.refuse(item, "status", Reason::Forbidden, message);
            return None;
        }
        let errors = check_addresses(new).into_iter();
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
        let there = object::meta(live);
        let only = Ingress {
            metadata: Some(ObjectMeta {
                name: there.name.clone(),
                namespace: there.namespace.clone(),
                uid: there.uid.clone(),
                ..ObjectMeta::default()
            }),
            status: Some(status),
            ..Ingress::default()
        };
        self.is_seen(item, given, live).then(|| Admitted {
            item,
            object: object::from(only),
            live: Some(live.clone()),
            said: None,
            is_status: true,
        })
    }
}
