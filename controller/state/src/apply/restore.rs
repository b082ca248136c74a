//! Restores a backup. Its parts are staged as they arrive. The last part replaces the state, which must still be empty, or is rejected. So
//! a partial restore is never visible, and an interrupted attempt leaves the cluster empty.
//!
//! Data about the old machines is dropped, and data of the new machines is kept:
//!
//! | in the backup | after the restore |
//! |---|---|
//! | objects, history, last applied configurations | unchanged, with their uids and resourceVersions |
//! | settings, join tokens, cached replies, CA rotation | those of the new cluster |
//! | Nodes | labels, annotations and cordon; no status until a machine joins under the name |
//! | Services with a pool address | keep it, but a node probes it again, because the old cluster may still announce it |
//! | running and pending pods | unscheduled, with no status |
//! | finished pods | unbound and still finished, so they do not run again |
//! | terminating pods | removed, because their containers no longer exist |
//! | unfinished volume operations | failed, and their staged volumes are dropped |
//! | single-node CSI volumes | held until an operator releases them: see [`crate::kinds::storage::restore_hold`] |
//! | the revision | raised by [`REVISION_JUMP`], which expires all watches of the old cluster |

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, LazyLock};

use imbl::Vector;
use proto::Feature;
use proto::Timestamp;
use proto::state::v1::{Restore, StoredRestore};
use proto::v1::object::Object as Any;
use proto::v1::{AddressAssignment, Condition, Node, NodeStatus, Object, Service};

use super::check::check_object;
use super::node::well_known_labels;
use super::put::initial_status;
use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::kinds::namespaces;
use crate::kinds::nodes::NODE_STATUS_UNKNOWN;
use crate::kinds::pod_cidr::{NodeCidrs, first_address};
use crate::rbac::defaults;
use crate::record::{PodRecord, Record, millis};
use crate::snapshot::REVISION_MAX;
use crate::store::State;
use crate::{REQUEST_ID_BYTES_MAX, invariant};
use model::{Kind, default, object};

/// How much a restore raises the revision: more than the old cluster can have advanced since its backup. etcd recommends the same number,
/// for a week at 1,500 writes a second.
pub const REVISION_JUMP: u64 = 1_000_000_000;
/// Most staged bytes: several times the state of the largest cluster. Every member holds them until the last part.
pub const RESTORE_BYTES_MAX: usize = 1 << 30;
/// Milliseconds without a new part after which an attempt's staged parts are dropped.
const ABANDONED_MS: i64 = 10 * 60_000;
/// The overhead of a staged part.
const PART_OVERHEAD_BYTES: usize = 64;

/// The parts that one attempt has sent so far.
#[derive(Clone)]
pub(crate) struct StagedRestore {
    id: String,
    /// The time of its last command.
    time: Timestamp,
    parts: Vector<Arc<[u8]>>,
    bytes: usize,
}

impl StagedRestore {
    fn new(id: &str, time: Timestamp) -> Self {
        Self {
            id: id.to_owned(),
            time,
            parts: Vector::new(),
            bytes: 0,
        }
    }

    /// Adds a part. Returns false if the total exceeds the limit.
    fn push(&mut self, records: &[u8]) -> bool {
        self.bytes += records.len() + PART_OVERHEAD_BYTES;
        self.parts.push_back(records.into());
        self.bytes <= RESTORE_BYTES_MAX
    }

    /// Returns the parts for a snapshot.
    pub(crate) fn into_records(self) -> impl Iterator<Item = StoredRestore> + Send {
        let Self { id, time, parts, .. } = self;
        parts.into_iter().map(move |records| StoredRestore {
            id: id.clone(),
            time: Some(time),
            records: records.to_vec(),
        })
    }

    /// Adds a part from a snapshot. Returns false if it belongs to another attempt or exceeds the limit.
    pub(crate) fn push_record(stage: &mut Option<Arc<StagedRestore>>, stored: &StoredRestore) -> bool {
        let begun = stage
            .get_or_insert_with(|| Arc::new(StagedRestore::new(&stored.id, stored.time.unwrap_or_default())));
        begun.id == stored.id && Arc::make_mut(begun).push(&stored.records)
    }
}

/// Prints only sizes, because the parts contain Secrets.
impl fmt::Debug for StagedRestore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Stage({}: {} parts, {} bytes)",
            self.id,
            self.parts.len(),
            self.bytes
        )
    }
}

impl State {
    /// Returns the state to back up. It omits join tokens, which would admit machines, cached replies, which no client retries in another
    /// cluster, and the CA rotation, which concerns the old machines.
    pub fn for_backup(&self) -> State {
        State {
            tokens: Default::default(),
            replies: Default::default(),
            staged_restore: None,
            rotation: None,
            ..self.clone()
        }
    }

    /// Returns why a backup cannot be restored into this state: it has an object that a new cluster lacks.
    pub fn restore_obstacle(&self) -> Option<String> {
        let mut objects = self
            .records
            .keys()
            .filter(|key| !exists_in_new_cluster(self.level(), key));
        let first = objects.next()?;
        let more = match objects.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(format!(
            "the cluster is not empty: it has {first}{more}. Restore a backup into a new cluster, before anything is applied to it"
        ))
    }
}

/// Whether `init`, the leader or a node's join creates this object.
fn exists_in_new_cluster(level: u32, key: &ObjectKey) -> bool {
    static ROLES: LazyLock<Vec<ObjectKey>> = LazyLock::new(|| {
        defaults::objects()
            .iter()
            .filter_map(ObjectKey::from_object)
            .collect()
    });
    if crate::kinds::api_access::exists_in_new_cluster(level, key) {
        return true;
    }
    if Feature::AggregatedApis.is_in(level)
        && model::kinds::api_service::is_built_in_object(key.kind, key.namespace(), key.name())
    {
        return true;
    }
    let namespaces = namespaces::system_namespaces(level);
    match key.kind {
        Kind::Node => true,
        Kind::Namespace => namespaces.contains(&key.name()),
        Kind::ServiceAccount => {
            namespaces.contains(&key.namespace()) && key.name() == default::SERVICE_ACCOUNT
        }
        _ => ROLES.contains(key) && defaults::exists_at_level(key.name(), level),
    }
}

impl ApplyContext {
    /// Drops the staged parts of an abandoned attempt.
    pub(super) fn drop_abandoned_restore(&mut self) {
        let now = millis(Some(&self.time));
        let over = |stage: &Arc<StagedRestore>| now > millis(Some(&stage.time)).saturating_add(ABANDONED_MS);
        if self.state.staged_restore.as_ref().is_some_and(over) {
            self.state.staged_restore = None;
        }
    }

    pub(super) fn restore(&mut self, restore: &Restore) -> Result<(), Rejection> {
        if restore.id.is_empty() || restore.id.len() > REQUEST_ID_BYTES_MAX {
            let message = format!("a restore needs an id of 1 to {REQUEST_ID_BYTES_MAX} bytes");
            return reject(RejectionReason::Invalid, message);
        }
        if restore.abandon {
            if self
                .state
                .staged_restore
                .as_ref()
                .is_some_and(|stage| stage.id == restore.id)
            {
                self.state.staged_restore = None;
            }
            return Ok(());
        }
        if self.state.settings.is_none() {
            return reject(RejectionReason::Conflict, "the cluster has no settings yet");
        }
        if let Some(message) = self.state.restore_obstacle() {
            return reject(RejectionReason::Conflict, message);
        }
        let mut stage = match self.state.staged_restore.take() {
            _ if restore.part == 0 => StagedRestore::new(&restore.id, self.time),
            Some(stage) if stage.id == restore.id => Arc::unwrap_or_clone(stage),
            _ => {
                return reject(
                    RejectionReason::Conflict,
                    "another restore has started, or this one was abandoned",
                );
            }
        };
        if stage.parts.len() as u64 != restore.part {
            return reject(RejectionReason::Conflict, "a part of the backup is missing");
        }
        stage.time = self.time;
        if !stage.push(&restore.records) {
            let message = format!("the backup has more than {RESTORE_BYTES_MAX} bytes");
            return reject(RejectionReason::Invalid, message);
        }
        if !restore.last {
            self.state.staged_restore = Some(Arc::new(stage));
            return Ok(());
        }
        match State::decode(&stage.parts) {
            Ok(backup) => self.replace_with_backup(backup, &restore.volume_restores),
            Err(cause) => reject(
                RejectionReason::Invalid,
                format!("the backup is incomplete or corrupt: {cause}"),
            ),
        }
    }

    fn replace_with_backup(&mut self, backup: State, restores: &[Object]) -> Result<(), Rejection> {
        if backup.settings.is_none() {
            return reject(RejectionReason::Invalid, "the backup has no cluster settings");
        }
        if backup.level() > self.state.level() {
            return reject(
                RejectionReason::Invalid,
                format!(
                    "the backup has schema level {}, and the cluster supports only {}: upgrade all members",
                    backup.level(),
                    self.state.level()
                ),
            );
        }
        let newest = backup.revision.max(self.state.revision);
        let revision = newest.checked_add(REVISION_JUMP);
        let Some(revision) = revision.filter(|revision| *revision < REVISION_MAX / 2) else {
            return reject(RejectionReason::Invalid, "the backup's revision is out of range");
        };
        let new = std::mem::replace(&mut self.state, backup);
        let restored = self.adapt_backup(&new, revision, restores);
        match restored {
            Ok(()) => self.replaced = true,
            Err(_) => self.state = new,
        }
        restored
    }

    /// Adapts the backup's state to the new cluster.
    fn adapt_backup(&mut self, new: &State, revision: u64, restores: &[Object]) -> Result<(), Rejection> {
        if !self.state.supports(Feature::LastAppliedInHistory) && new.supports(Feature::LastAppliedInHistory)
        {
            self.state.forget_former_namespaces();
        }
        let backup_level = std::mem::replace(&mut self.state.level, new.level);
        self.state.migrate_host_claims(backup_level);
        self.state.settings = new.settings.clone();
        self.state.tokens = new.tokens.clone();
        self.state.replies = new.replies.clone();
        self.state.rotation = new.rotation.clone();
        self.state.staged_restore = None;
        self.state.revision = revision;
        self.migrate_objects(backup_level);
        self.restore_pods();
        self.restore_pool_addresses();
        self.state.forget_staged_volumes();
        self.state.fail_unfinished_volume_operations();
        self.restore_nodes(new)?;
        restores
            .iter()
            .try_for_each(|restore| self.add_volume_restore(restore))?;
        // The bytes come from a client and may be inconsistent.
        match invariant::check(&self.state) {
            Ok(()) => Ok(()),
            Err(violation) => reject(
                RejectionReason::Invalid,
                format!("the backup is inconsistent: {violation}"),
            ),
        }
    }

    /// Stores a new VolumeRestore. It holds the pods of its claim, so the scheduler must never see the restored pods without it.
    fn add_volume_restore(&mut self, restore: &Object) -> Result<(), Rejection> {
        let key = ObjectKey::from_object(restore).filter(|key| key.kind == Kind::VolumeRestore);
        let Some(key) = key else {
            return reject(
                RejectionReason::Invalid,
                "a restore can create only VolumeRestores",
            );
        };
        check_object(&key, restore)?;
        if self.state.records.contains_key(&key) {
            return reject(
                RejectionReason::Conflict,
                format!("the backup already has {key}: try again"),
            );
        }
        let mut restore = restore.clone();
        object::set_type_meta(&mut restore);
        object::init_status(&mut restore);
        self.state.revision += 1;
        let meta = object::meta_mut(&mut restore);
        meta.generation = super::generation::initial(key.kind, self.state.level());
        meta.creation_timestamp = Some(self.time);
        meta.resource_version = self.state.revision.to_string();
        self.state.insert(key, Record::Whole(Arc::new(restore)));
        Ok(())
    }

    /// Migrates roles and EndpointSlices as an upgrade from the backup's schema level would, and holds the CSI volumes.
    fn migrate_objects(&mut self, backup_level: u32) {
        let roles = crate::rbac::legacy_verbs::migrated_roles(&self.state, backup_level);
        let (slices, held) = (
            self.state.migrated_slices(backup_level),
            self.state.objects_with_restore_hold(),
        );
        for (key, mut migrated) in roles.into_iter().chain(slices).chain(held) {
            self.state.revision += 1;
            object::meta_mut(&mut migrated).resource_version = self.state.revision.to_string();
            self.state.insert(key, Record::Whole(Arc::new(migrated)));
        }
    }

    /// Unbinds all pods, because the new cluster does not know what the old nodes run.
    fn restore_pods(&mut self) {
        let pods = self.state.entries(Kind::Pod, None, None);
        let pods: Vec<(ObjectKey, Arc<PodRecord>)> = pods
            .filter_map(|(key, record)| Some((key.clone(), record.pod()?.clone())))
            .filter(|(_, pod)| pod.is_bound() || pod.deleted.is_some())
            .collect();
        for (key, pod) in pods {
            if pod.deleted.is_some() && pod.template.finalizers().is_empty() {
                self.state.remove(&key);
                continue;
            }
            let mut pod = Arc::unwrap_or_clone(pod);
            pod.node = "".into();
            if !pod.status.finished {
                pod.status = initial_status(pod.template.spec().unwrap_or(&Default::default()));
            }
            self.state.revision += 1;
            pod.resource_version = self.state.revision;
            pod.desired_revision = self.state.revision;
            self.state.insert(key, Record::Pod(Arc::new(pod)));
        }
    }

    /// Reduces each assignment of a pool address to its allocation.
    fn restore_pool_addresses(&mut self) {
        let holders = self.state.services().pools().holders();
        let services: Vec<(ObjectKey, Service)> = holders
            .filter_map(|key| {
                Some((
                    key.clone(),
                    self.state.records.get(key)?.typed::<Service>()?.clone(),
                ))
            })
            .collect();
        for (key, mut service) in services {
            let status = service.status.get_or_insert_default();
            status.assignment = status.assignment.take().map(|old| AddressAssignment {
                pool: old.pool,
                address: old.address,
                ..AddressAssignment::default()
            });
            self.state.revision += 1;
            service.metadata.get_or_insert_default().resource_version = self.state.revision.to_string();
            self.state
                .insert(key, Record::Whole(Arc::new(object::from(service))));
        }
    }

    /// Nodes that have joined the new cluster stay, and get the user's settings from the backed-up Node of their name. The other Nodes wait
    /// for their machines, and keep their pod CIDRs if those are free.
    fn restore_nodes(&mut self, new: &State) -> Result<(), Rejection> {
        let settings = self.state.settings.clone().unwrap_or_default();
        let ranges = NodeCidrs::from_settings(&settings)
            .or_else(|message| reject(RejectionReason::Invalid, message))?;
        let nodes = |state: &State| -> Vec<(ObjectKey, Node)> {
            let nodes = state.entries(Kind::Node, None, None);
            nodes
                .filter_map(|(key, record)| Some((key.clone(), record.node()?.clone())))
                .collect()
        };
        let joined = nodes(new);
        let mut taken: Vec<String> = joined.iter().map(|(_, node)| pod_cidr_of(node)).collect();
        let (mut kept, mut moved) = (Vec::new(), Vec::new());
        for (key, node) in nodes(&self.state) {
            if new.records.contains_key(&key) {
                continue;
            }
            let range = pod_cidr_of(&node);
            if ranges.contains(&range) && !taken.contains(&range) {
                taken.push(range);
                kept.push((key, node));
            } else {
                moved.push((key, node));
            }
        }
        let mut taken: BTreeSet<u32> = taken.iter().filter_map(|range| first_address(range)).collect();
        for (_, node) in &mut moved {
            let Some(range) = ranges.first_free(taken.iter().copied()) else {
                let message = format!(
                    "podCIDR {} has no range for each node of the backup",
                    settings.pod_cidr
                );
                return reject(RejectionReason::Forbidden, message);
            };
            taken.extend(first_address(&range));
            node.spec.get_or_insert_default().pod_cidr = range;
        }
        for (key, mut node) in kept.into_iter().chain(moved) {
            node.status = Some(NodeStatus {
                conditions: vec![self.not_joined_condition()],
                ..Default::default()
            });
            self.set_node(key, node);
        }
        let own = well_known_labels(self.state.level());
        for (key, node) in joined {
            let before = self.state.records.get(&key).and_then(Record::node).cloned();
            let node = before.map_or_else(
                || node.clone(),
                |before| with_settings_of(node.clone(), before, own),
            );
            self.set_node(key, node);
        }
        Ok(())
    }

    fn not_joined_condition(&self) -> Condition {
        Condition {
            r#type: "Ready".to_owned(),
            status: "Unknown".to_owned(),
            reason: NODE_STATUS_UNKNOWN.to_owned(),
            message: crate::kinds::storage::reattach::NOT_JOINED.to_owned(),
            last_transition_time: Some(self.time),
            ..Default::default()
        }
    }

    fn set_node(&mut self, key: ObjectKey, mut node: Node) {
        self.state.revision += 1;
        node.metadata.get_or_insert_default().resource_version = self.state.revision.to_string();
        let object = Object {
            object: Some(Any::Node(Box::new(node))),
        };
        self.state.insert(key, Record::Whole(Arc::new(object)));
    }
}

fn pod_cidr_of(node: &Node) -> String {
    node.spec
        .as_ref()
        .map(|spec| spec.pod_cidr.clone())
        .unwrap_or_default()
}

/// Copies labels, annotations and the cordon from a backed-up Node to the joined Node of the same name.
fn with_settings_of(mut node: Node, before: Node, own_labels: &[&str]) -> Node {
    let before_meta = before.metadata.unwrap_or_default();
    let meta = node.metadata.get_or_insert_default();
    for (label, value) in before_meta.labels {
        if !own_labels.contains(&label.as_str()) {
            meta.labels.insert(label, value);
        }
    }
    meta.annotations.extend(before_meta.annotations);
    let cordoned = before.spec.is_some_and(|spec| spec.unschedulable);
    node.spec.get_or_insert_default().unschedulable |= cordoned;
    node
}
