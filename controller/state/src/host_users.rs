//! Tells a `hostUsers` that a client wrote from the implied value, for objects without a spelling.
//!
//! Releases before schema level 17 stored no spellings, but their last applied configurations show what the client wrote.

use model::client_view::pod_spec;
use model::object;
use proto::v1::Object;

use crate::key::ObjectKey;
use crate::record::controller_ref;
use crate::store::State;

/// A pod, its ReplicaSet or Job, and their Deployment or CronJob. The bound also ends a cycle of owners.
const OWNER_CHAIN_MAX: usize = 3;

impl State {
    /// Returns the pod with this uid, or the workload that controls it, if its manifest is known to set `hostUsers: false`.
    pub fn find_manifest_denying_host_users(&self, pod_uid: &str) -> Option<Object> {
        let chain = std::iter::successors(self.by_uid(pod_uid), |owned| {
            let meta = object::meta(owned);
            let owner = self.by_uid(&controller_ref(&meta.owner_references)?.uid)?;
            (object::meta(&owner).namespace == meta.namespace).then_some(owner)
        });
        chain.take(OWNER_CHAIN_MAX).find(|found| {
            pod_spec(found).is_some_and(|spec| spec.host_users == Some(false))
                && self.has_written_host_users(found)
        })
    }

    /// Whether a client is known to have written `hostUsers`. The stored value may also be a default.
    pub(crate) fn has_written_host_users(&self, applied: &Object) -> bool {
        let meta = object::meta(applied);
        let managers = meta
            .managed_fields
            .iter()
            .filter(|entry| entry.manager != "before-first-apply");
        let owned = managers.filter_map(|entry| entry.fields_v1.as_ref().map(|fields| &fields.text));
        let of_kubectl = meta
            .annotations
            .get("kubectl.kubernetes.io/last-applied-configuration");
        if owned.chain(of_kubectl).any(|text| text.contains("hostUsers\"")) {
            return true;
        }
        let last_applied = ObjectKey::from_object(applied).map(|key| self.last_applied(&key.to_proto()));
        let manifests = last_applied.iter().flatten();
        let mut written = manifests.filter_map(|(_, manifest)| pod_spec(manifest));
        written.any(|spec| spec.host_users.is_some())
    }
}
