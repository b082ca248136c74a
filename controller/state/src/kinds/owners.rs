//! Distinguishes a deleted owner from one whose kind is not installed. Kubernetes' garbage collector keeps the dependents of the latter
//! until it can look up the kind (pkg/controller/garbagecollector, `restMappingError`).

use model::Kind;
use proto::Feature;
use proto::v1::OwnerReference;

use super::namespaces::is_immortal;
use crate::store::State;

impl State {
    /// Whether the kind of an owner belongs to a CRD that is not installed, or to an aggregated API.
    pub fn is_owner_kind_unknown(&self, owner: &OwnerReference) -> bool {
        let group = api_group(owner);
        // The group of a CRD always has a dot.
        self.supports(Feature::AnyCreationOrder)
            && group.contains('.')
            && Kind::from_name(&owner.kind).is_none_or(|kind| kind.group() != group)
            && self.definitions().find_by_kind(group, &owner.kind).is_none()
    }

    /// Whether an owner is known not to exist.
    pub fn is_owner_deleted(&self, owner: &OwnerReference) -> bool {
        !self.has_uid(&owner.uid) && !self.is_owner_kind_unknown(owner)
    }

    /// Whether a deleted custom resource of this CRD has a dependent that the garbage collector has not handled yet. The CRD must stay
    /// that long, because the collector keeps the dependents of an unknown kind.
    pub fn has_uncollected_dependents(&self, crd: &str) -> bool {
        let Some(definition) = self
            .definitions()
            .get(crd)
            .filter(|_| self.supports(Feature::AnyCreationOrder))
        else {
            return false;
        };
        let is_deleted_resource = |owner: &OwnerReference| {
            owner.kind == definition.names().kind
                && api_group(owner) == definition.group()
                && self.is_owner_deleted(owner)
        };
        let mut dependents = self.missing_owners().iter().flat_map(|uid| self.owned(uid));
        dependents.any(|(key, record)| {
            let is_kept = key.kind == Kind::Namespace && is_immortal(self.level(), key.name());
            !is_kept && !record.is_terminating() && record.owners().iter().any(is_deleted_resource)
        })
    }
}

fn api_group(owner: &OwnerReference) -> &str {
    owner.api_version.split_once('/').map_or("", |(group, _)| group)
}
