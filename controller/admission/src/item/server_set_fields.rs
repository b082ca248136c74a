//! Checks the fields of a request that only the server sets: the preconditions, the other metadata and the status.

use model::object;
use proto::v1::Object;
use state::rbac;

use super::{Admission, manifest_status};
use crate::refusal::Reason;

/// The error for a server-set field with a different value.
const SET_BY_CLUSTER: &str =
    "is set by the cluster and differs from the stored value; remove it from the manifest";

impl Admission<'_> {
    /// Rejects server-set fields that differ from those of the stored object. On creation they are ignored, so a client can recreate an
    /// exported object unchanged, also in another namespace. Returns false if the uid or resourceVersion precondition fails.
    pub(super) fn check_server_set_fields(
        &mut self,
        item: usize,
        object: &Object,
        live: Option<&Object>,
    ) -> bool {
        let Some(live) = live else {
            return true;
        };
        if !self.check_preconditions(item, object, live) {
            return false;
        }
        let given = object::meta(object);
        let stored = object::meta(live);
        let fields = [
            (
                "generation",
                given.generation == 0 || given.generation == stored.generation,
            ),
            (
                "creationTimestamp",
                given.creation_timestamp.is_none() || given.creation_timestamp == stored.creation_timestamp,
            ),
            (
                "deletionTimestamp",
                given.deletion_timestamp.is_none() || given.deletion_timestamp == stored.deletion_timestamp,
            ),
            (
                "deletionGracePeriodSeconds",
                given.deletion_grace_period_seconds.is_none()
                    || given.deletion_grace_period_seconds == stored.deletion_grace_period_seconds,
            ),
        ];
        for (field, _) in fields.into_iter().filter(|(_, right)| !right) {
            self.refuse(
                item,
                &format!("metadata.{field}"),
                Reason::Invalid,
                SET_BY_CLUSTER,
            );
        }
        if manifest_status::changes_status(object, live) {
            self.refuse(item, "status", Reason::Invalid, SET_BY_CLUSTER);
        }
        self.check_aggregated_rules(item, object, live);
        true
    }

    /// Checks the uid and resourceVersion in the request against the stored object, and records a conflict if either differs.
    pub(crate) fn check_preconditions(&mut self, item: usize, object: &Object, live: &Object) -> bool {
        let given = object::meta(object);
        let stored = object::meta(live);
        let subject = object::display(object);
        if !given.uid.is_empty() && given.uid != stored.uid {
            let message = format!(
                "{subject} was recreated with uid {}; to change the new object, remove uid and resourceVersion from the manifest",
                stored.uid
            );
            self.refuse(item, "metadata.uid", Reason::Conflict, message);
            return false;
        }
        if !given.resource_version.is_empty() && given.resource_version != stored.resource_version {
            let message = format!(
                "{subject} has changed: its resourceVersion is {}, not {}; get it again",
                stored.resource_version, given.resource_version
            );
            self.refuse(item, "metadata.resourceVersion", Reason::Conflict, message);
            return false;
        }
        true
    }

    /// Rejects explicit rules for an aggregated ClusterRole, because aggregation would silently overwrite them.
    fn check_aggregated_rules(&mut self, item: usize, object: &Object, live: &Object) {
        let rules = rbac::rules(object).unwrap_or_default();
        if rbac::aggregation_rule(object).is_some() && !rules.is_empty() && rbac::rules(live) != Some(rules) {
            self.refuse(item, "rules", Reason::Invalid, SET_BY_CLUSTER);
        }
    }
}
