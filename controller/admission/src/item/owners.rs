//! Checks the owner references of a written object.

use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{Object, OwnerReference};
use state::node_view::slices;

use super::Admission;
use crate::refusal::Reason;

impl Admission<'_> {
    /// The garbage collector deletes an object whose owners are missing. `ctl` users get an error instead. Kubernetes accepts such an
    /// object, and operators rely on that when an owner is deleted during a reconcile.
    pub(super) fn check_owners(
        &mut self,
        item: usize,
        object: &Object,
        live: Option<&Object>,
        may_be_missing: bool,
    ) {
        let given = &object::meta(object).owner_references;
        if live.is_some_and(|live| object::meta(live).owner_references == *given) {
            return;
        }
        let managers = given.iter().filter(|owner| owner.controller == Some(true));
        if managers.count() > 1 {
            let message = "only one owner can be the controller";
            self.refuse(item, "metadata.ownerReferences", Reason::Invalid, message);
        }
        let namespace = object::meta(object).namespace.clone();
        for (index, owner) in given.iter().enumerate() {
            if may_be_missing
                && !self.state.has_uid(&owner.uid)
                && (self.stores_kind(owner) || self.state.is_owner_kind_unknown(owner))
            {
                continue;
            }
            if let Some(message) = self.owner_error(owner, &namespace) {
                let path = format!("metadata.ownerReferences[{index}].uid");
                self.refuse(item, &path, Reason::Invalid, message);
            }
        }
    }

    /// A generated object has no stored uid, so the garbage collector would delete its dependents. Such an owner is rejected.
    fn stores_kind(&self, owner: &OwnerReference) -> bool {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let is_stored =
            |kind: Kind| kind.group() == group && kind.about().stored && !slices::is_generated_kind(kind);
        Kind::from_name(&owner.kind).is_some_and(is_stored)
            || self.definitions.find_by_kind(group, &owner.kind).is_some()
    }

    fn owner_error(&self, owner: &OwnerReference, namespace: &str) -> Option<String> {
        if owner.uid.is_empty() {
            return None; // validation reports the missing uid
        }
        let subject = format!("{} {}", owner.kind, owner.name);
        match self.state.key_by_uid(&owner.uid) {
            None => Some(format!("there is no object with the uid of {subject}")),
            Some(Key { kind, name, .. })
                if (kind != owner.kind || name != owner.name) && !self.matches_custom_owner(&name, owner) =>
            {
                Some(format!("this is the uid of {kind} {name}, not of {subject}"))
            }
            Some(key) if !key.namespace.is_empty() && key.namespace != namespace => {
                Some(format!("{subject} is in another namespace, {}", key.namespace))
            }
            Some(_) => None,
        }
    }
}
