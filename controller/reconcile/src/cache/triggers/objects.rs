//! Records the triggers for a change of any object other than a pod.

use model::annotations::encryption;
use model::kinds::service::uses_node_ports_or_addresses;
use model::{Kind, object};
use proto::v1::{Node, Object, ObjectMeta, PersistentVolume, Service};
use smol_str::SmolStr;
use state::is_adoptable;
use state::key::ObjectKey;
use state::kinds::disruption_budgets::provides_replicas;
use state::kinds::{pod_ordinal, storage};
use state::record::controller_ref;

use super::{Reconciler, Triggers};
use crate::controllers;

/// The change of one object.
#[derive(Clone, Copy)]
struct ObjectChange<'a> {
    key: &'a ObjectKey,
    before: Option<&'a Object>,
    after: Option<&'a Object>,
    /// The metadata before and after the change.
    metas: [Option<&'a ObjectMeta>; 2],
    /// The object was created, deleted or recreated.
    is_new: bool,
    /// Its uid, owners or finalizers have changed, or its deletion has begun.
    has_lifecycle_changed: bool,
    has_labels_changed: bool,
}

impl<'a> ObjectChange<'a> {
    fn new(key: &'a ObjectKey, before: Option<&'a Object>, after: Option<&'a Object>) -> Self {
        let metas = [before, after].map(|side| side.map(object::meta));
        let [was, is] = metas.map(|meta| {
            let meta = meta?;
            let is_terminating = meta.deletion_timestamp.is_some();
            Some((
                &meta.uid,
                is_terminating,
                &meta.owner_references,
                &meta.finalizers,
            ))
        });
        let labels = metas.map(|meta| meta.map(|meta| &meta.labels));
        Self {
            key,
            before,
            after,
            metas,
            is_new: was.map(|was| was.0) != is.map(|is| is.0),
            has_lifecycle_changed: was != is,
            has_labels_changed: labels[0] != labels[1],
        }
    }
}

impl Reconciler {
    pub(super) fn observe_object(&mut self, key: ObjectKey, before: Option<&Object>, after: Option<&Object>) {
        let change = ObjectChange::new(&key, before, after);
        self.triggers.record_relatives(change);
        self.triggers.has_ingress_address_changed |= self.triggers.pools.record(key.kind, [before, after]);
        self.observe_storage(change);
        match key.kind {
            Kind::Node => self
                .triggers
                .record_node(&key, [before, after], change.is_new, self.is_any_lost),
            Kind::Namespace => self.observe_namespace(change),
            _ => self.triggers.record_users(change),
        }
        if change.has_lifecycle_changed || controllers::is_watched(key.kind) {
            self.triggers.keys.insert(key);
        }
    }

    fn observe_namespace(&mut self, change: ObjectChange) {
        if change.has_labels_changed {
            self.pending.topology_changed();
        }
        if change.has_labels_changed || change.has_lifecycle_changed {
            self.triggers.workload_namespaces.insert(change.key.name().into());
        }
        let [was, is] = change
            .metas
            .map(|meta| meta?.annotations.get(model::pod_security::DEFAULT_LEVEL));
        self.triggers.has_pod_admission_changed |= was != is;
    }

    /// Wakes the claims and the pods that wait for volumes.
    fn observe_storage(&mut self, change: ObjectChange) {
        let ObjectChange {
            key,
            before,
            after,
            metas,
            ..
        } = change;
        let triggers = &mut self.triggers;
        if triggers.csi.record(key, [before, after]) {
            self.pending.claims_changed();
        }
        let classes = before
            .into_iter()
            .flat_map(storage::protection::attributes_classes);
        triggers
            .keys
            .extend(classes.map(|name| ObjectKey::new(Kind::VolumeAttributesClass, "", name)));
        match key.kind {
            Kind::Namespace | Kind::VolumeAttachment
                if metas[0].is_some_and(storage::restore_hold::has_restore_hold) =>
            {
                self.pending.claims_changed();
            }
            Kind::Node if storage::reattach::affects_claims(before, after) => {
                self.pending.claims_changed();
                triggers.has_storage_changed = true;
            }
            Kind::PersistentVolumeClaim => {
                self.pending.claims_changed();
                let sets = pod_ordinal::candidate_sets_of_claim(key.name());
                let sets = sets.map(|set| ObjectKey::new(Kind::StatefulSet, key.namespace(), set));
                triggers.keys.extend(sets);
                // External provisioners name a volume after the uid of its claim.
                if let [Some(deleted), None] = metas {
                    let name = format!("pvc-{}", deleted.uid);
                    triggers
                        .keys
                        .insert(ObjectKey::new(Kind::PersistentVolume, "", &name));
                }
            }
            Kind::PersistentVolume => {
                let unbound = after
                    .and_then(object::of::<PersistentVolume>)
                    .filter(|volume| !storage::is_bound(volume));
                // A driver's provisioner reserves each volume for one claim.
                let from_driver = unbound.filter(|volume| model::csi::source(volume).is_some());
                match from_driver.and_then(|volume| volume.spec.as_ref()?.claim_ref.as_ref()) {
                    Some(claim) => {
                        triggers.keys.insert(ObjectKey::new(
                            Kind::PersistentVolumeClaim,
                            &claim.namespace,
                            &claim.name,
                        ));
                    }
                    None => triggers.has_storage_changed |= unbound.is_some(),
                }
            }
            Kind::VolumeRestore => self.pending.claims_changed(),
            Kind::StorageClass => {
                self.pending.claims_changed();
                triggers.has_storage_changed = true;
            }
            _ => {}
        }
    }
}

impl Triggers {
    /// Records the object's controller, its dependents and its namespace.
    fn record_relatives(&mut self, change: ObjectChange) {
        let ObjectChange {
            key,
            metas,
            is_new,
            has_lifecycle_changed,
            ..
        } = change;
        for meta in metas.into_iter().flatten() {
            if let Some(manager) = controller_ref(&meta.owner_references) {
                self.owners.insert(manager.uid.as_str().into(), true);
            }
            if is_new {
                self.uids.push(meta.uid.as_str().into());
            }
        }
        // A terminating namespace reports the finalizers of its objects.
        if has_lifecycle_changed && key.kind.namespaced() {
            self.content_namespaces.insert(key.namespace().into());
        }
        if provides_replicas(key.kind) {
            self.budget_namespaces.insert(key.namespace().into());
        }
        self.has_ownership_changed |= has_lifecycle_changed;
    }

    /// Records the objects that depend on an object of this kind.
    fn record_users(&mut self, change: ObjectChange) {
        let ObjectChange {
            key,
            before,
            after,
            metas,
            is_new,
            has_lifecycle_changed,
            ..
        } = change;
        let place = SmolStr::from(key.namespace());
        match key.kind {
            Kind::ServiceAccount if is_new => {
                self.keys.insert(ObjectKey::new(Kind::Namespace, "", &place));
                self.workload_namespaces.insert(place);
            }
            // A ready pod that a Service selects is available only once all nodes route to it, so the workloads' counts may change.
            Kind::Service => {
                let mut sides = before.into_iter().chain(after).filter_map(object::of::<Service>);
                self.has_pod_admission_changed |=
                    sides.any(|side| side.spec.as_ref().is_some_and(uses_node_ports_or_addresses));
                self.workload_namespaces.insert(place);
            }
            Kind::EndpointSlice | Kind::Endpoints => {
                let sides = before.into_iter().chain(after);
                self.keys
                    .extend(sides.filter_map(state::kinds::services::manual_endpoints::service_of));
            }
            Kind::LimitRange => {
                self.workload_namespaces.insert(place);
            }
            Kind::ResourceQuota => {
                self.quota_namespaces.insert(place);
            }
            kind if kind.group() == model::admission::CONFIGURATION_GROUP => {
                self.has_pod_admission_changed = true;
            }
            Kind::IngressClass => self.has_ingress_address_changed = true,
            Kind::ClusterRole | Kind::ClusterRoleBinding => self.is_role_changed = true,
            Kind::PriorityClass | Kind::RuntimeClass => self.has_pod_admission_changed = true,
            kind if is_adoptable(kind) => {
                let is_free = metas[1].is_some_and(|meta| controller_ref(&meta.owner_references).is_none());
                if is_free && (has_lifecycle_changed || change.has_labels_changed) {
                    self.workload_namespaces.insert(place);
                }
            }
            _ => {}
        }
    }

    /// Records the change of a Node. `sides` holds the Node before and after the change.
    fn record_node(&mut self, key: &ObjectKey, sides: [Option<&Object>; 2], is_new: bool, is_any_lost: bool) {
        self.nodes.insert(key.name().into());
        self.has_node_set_changed |= is_new;
        let marks = sides.map(|side| {
            let node = object::of::<Node>(side?)?;
            let taints = node.spec.as_ref().map(|spec| &spec.taints);
            Some((
                &node.metadata.as_ref()?.labels,
                taints,
                state::kinds::nodes::is_lost(node),
            ))
        });
        self.has_daemon_nodes_changed |= is_new || marks[0] != marks[1];
        self.is_mass_loss_check_due |= is_any_lost;
        let [was, is] = sides.map(|side| {
            let node = side.and_then(object::of)?;
            Some((
                state::kinds::nodes::load_balancer_address(node),
                controllers::ingress_address(node),
            ))
        });
        self.has_ingress_address_changed |= was != is;
        let [was, is] = sides.map(|side| {
            side.and_then(object::of)
                .and_then(controllers::counts_for_encryption)
        });
        if was != is {
            let namespace = ObjectKey::new(Kind::Namespace, "", encryption::NAMESPACE);
            self.keys.insert(namespace);
        }
    }
}
