//! Admits a write to the `status` subresource. [`model::status`] has the rules for built-in kinds.

use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Put, SetStatus};
use proto::v1::Object;
use rpc::v1::ApplyItem;

use super::{Admission, AdmittedItem};
use crate::refusal::{Reason, invalid};

impl Admission<'_> {
    pub(super) fn admit_status(
        &mut self,
        item: usize,
        object: Object,
        live: Option<Object>,
    ) -> Option<AdmittedItem> {
        let kind = object::kind(&object);
        let is_supported = self.state.supports(Feature::WritableStatus);
        let Some(live) = live else {
            let message = format!("{} does not exist", object::display(&object));
            self.refuse(item, "", Reason::NotFound, message);
            return None;
        };
        if kind.is_custom() {
            let managed_fields = object::meta(&object).managed_fields.clone();
            let given = ApplyItem {
                object: Some(object.clone()),
                ..ApplyItem::default()
            };
            let mut admitted = self.admit_custom_status(item, &given, object, Some(live))?;
            // As in Kubernetes, the write changes no other metadata of a custom resource.
            if let Some(live) = admitted.live.as_ref().filter(|_| is_supported) {
                let mut whole = live.clone();
                object::copy_status(&mut whole, &admitted.object);
                if !managed_fields.is_empty() {
                    object::meta_mut(&mut whole).managed_fields = managed_fields;
                }
                admitted.object = whole;
            }
            return Some(admitted);
        }
        if kind == Kind::Ingress && !is_supported {
            return self.admit_ingress_status(item, &object, &live);
        }
        if !kind.has_status() {
            self.refuse(
                item,
                "status",
                Reason::Forbidden,
                format!("a {kind} has no status"),
            );
            return None;
        }
        if !is_supported {
            let message = format!(
                "writing the status of a {kind} needs schema level {}: upgrade all controllers; `ctl cluster members` \
                 shows their levels",
                Feature::WritableStatus.level()
            );
            self.refuse(item, "status", Reason::Forbidden, message);
            return None;
        }
        if !self.check_preconditions(item, &object, &live) {
            return None;
        }
        let resized = super::csi_claims::with_reported_capacity(self.state, &live, &object);
        match model::status::merge_write(resized.as_ref().unwrap_or(&live), &object) {
            Ok(object) => Some(AdmittedItem {
                item,
                object,
                live: Some(live),
                last_applied: None,
                is_status: true,
            }),
            Err(errors) => {
                self.refusals
                    .extend(errors.into_iter().map(|error| invalid(item, error)));
                None
            }
        }
    }
}

/// Returns the operation for an admitted status. Below `Feature::WritableStatus`, admission returns only a key, a uid and a status. From that
/// level on it returns the whole stored object, which has a resourceVersion.
pub(crate) fn status_operation(object: Object) -> Op {
    let is_whole = !object::meta(&object).resource_version.is_empty();
    let object = Some(object);
    match is_whole {
        true => Op::WriteStatus(Put { object }),
        false => Op::SetStatus(Box::new(SetStatus {
            object,
            remove_conditions: Vec::new(),
        })),
    }
}
