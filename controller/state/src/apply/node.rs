//! Applies a node's join: a new node gets the next free pod CIDR, and a known node keeps its own.

use std::collections::BTreeMap;

use proto::Feature;
use proto::state::v1::NodeJoin;
use proto::v1::object::Object as Any;
use proto::v1::{Node, NodeSpec, NodeSystemInfo, Object, ObjectMeta, Taint};
use proto::{Message, Timestamp};

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::OBJECT_BYTES_MAX;
use crate::key::ObjectKey;
use crate::kinds::nodes::{is_lost, is_reset};
use crate::kinds::pod_cidr::NodeCidrs;
use crate::record::Record;
use model::pod_spec::taint::NO_EXECUTE;
use model::{Kind, object};

/// The labels of every node: hostname, OS and architecture, the last two also under their deprecated names. A manifest that omits them does
/// not remove them.
const WELL_KNOWN_LABELS: [&str; 5] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
];
/// How many of `WELL_KNOWN_LABELS` a node has below the schema level `Feature::BetaNodeLabels`, which adds the deprecated names.
const STABLE_LABEL_COUNT: usize = 3;

/// The operating system of a node that has not reported one.
const OPERATING_SYSTEM: &str = "linux";

/// Sets `timeAdded` of NoExecute taints. Existing taints keep their time.
pub(super) fn set_taint_times(new: &mut Object, old: &Object, time: Timestamp) {
    let (Some(Any::Node(new)), Some(Any::Node(old))) = (&mut new.object, &old.object) else {
        return;
    };
    let before = old.spec.as_ref().map_or(&[][..], |spec| &spec.taints);
    for taint in new.spec.iter_mut().flat_map(|spec| &mut spec.taints) {
        let same = |other: &&Taint| {
            (&other.key, &other.value, &other.effect) == (&taint.key, &taint.value, &taint.effect)
        };
        let since = before.iter().find(same).and_then(|there| there.time_added);
        taint.time_added = (taint.effect == NO_EXECUTE).then(|| since.unwrap_or(time));
    }
}

/// Stores a leader's verdict that a watchdog has reset a node. The verdict ends in the same write that marks the node ready, because the
/// node can then get a lease and mount its volumes again.
pub(super) fn update_watchdog_reset(new: &mut Object, given: &Object) {
    let (Some(Any::Node(new)), Some(Any::Node(given))) = (&mut new.object, &given.object) else {
        return;
    };
    let has_reset = is_lost(new) && (is_reset(new) || is_reset(given));
    if let Some(watchdog) = new.status.as_mut().and_then(|status| status.watchdog.as_mut()) {
        watchdog.has_reset = has_reset;
    }
}

impl ApplyContext {
    pub(super) fn join(&mut self, join: &NodeJoin) -> Result<(), Rejection> {
        let Some(joining) = &join.node else {
            return reject(RejectionReason::Invalid, "the node is missing");
        };
        let meta = joining.metadata.clone().unwrap_or_default();
        if meta.name.is_empty() || meta.name.contains('/') {
            return reject(RejectionReason::Invalid, "a node needs a name without `/`");
        }
        let bytes = joining.encoded_len();
        if bytes > OBJECT_BYTES_MAX {
            let message = format!(
                "node {} has {bytes} bytes; the limit is {OBJECT_BYTES_MAX}",
                meta.name
            );
            return reject(RejectionReason::Invalid, message);
        }
        let Some(settings) = self.state.settings.clone() else {
            return reject(RejectionReason::Conflict, "the cluster has no settings yet");
        };
        let key = ObjectKey::new(Kind::Node, "", &meta.name);
        let info = joining
            .status
            .as_ref()
            .and_then(|status| status.node_info.clone())
            .unwrap_or_default();
        if let Some(Record::Whole(there)) = self.state.records.get(&key).cloned() {
            let mut object = there.as_ref().clone();
            let labels = &mut object::meta_mut(&mut object).labels;
            labels.extend(meta.labels);
            set_well_known_labels(labels, &meta.name, &info, self.state.level());
            if let (Some(Any::Node(node)), false) = (&mut object.object, info.certificate_issuer.is_empty()) {
                let known = node
                    .status
                    .get_or_insert_default()
                    .node_info
                    .get_or_insert_default();
                known.certificate_issuer.clone_from(&info.certificate_issuer);
            }
            if object != *there {
                self.store(key.clone(), object);
            }
            self.add_to_reply(&key);
            return Ok(());
        }
        if let Some(pod) = self.state.fenced_pod_on_deleted_node(&meta.name) {
            let (namespace, pod) = (pod.namespace, pod.name);
            let message = format!(
                "node {} was deleted, and its pod {namespace}/{pod}, which must not run twice, may still run there: the pod is removed \
                 after the lease and its grace period",
                meta.name
            );
            return reject(RejectionReason::Conflict, message);
        }
        if meta.uid.is_empty() || self.state.by_uid.contains_key(meta.uid.as_str()) {
            return reject(RejectionReason::Invalid, format!("{key} needs a unique uid"));
        }
        let ranges = match NodeCidrs::from_settings(&settings) {
            Ok(ranges) => ranges,
            Err(message) => return reject(RejectionReason::Invalid, message),
        };
        let taken = self.state.pod_cidrs.iter().map(|(first, _)| *first);
        let Some(pod_cidr) = ranges.first_free(taken) else {
            let message = format!("every range of podCIDR {} is taken by a node", settings.pod_cidr);
            return reject(RejectionReason::Forbidden, message);
        };
        let mut labels = meta.labels;
        set_well_known_labels(&mut labels, &meta.name, &info, self.state.level());
        let unschedulable = joining.spec.as_ref().is_some_and(|spec| spec.unschedulable);
        let mut status = joining.status.clone().unwrap_or_default();
        status.conditions.clear();
        let node = Node {
            metadata: Some(ObjectMeta {
                name: meta.name,
                uid: meta.uid,
                generation: 1,
                creation_timestamp: Some(self.time),
                labels,
                annotations: meta.annotations,
                ..Default::default()
            }),
            spec: Some(NodeSpec {
                pod_cidr,
                unschedulable,
                taints: Vec::new(),
            }),
            status: Some(status),
            ..Default::default()
        };
        let mut object = Object {
            object: Some(Any::Node(Box::new(node))),
        };
        object::set_type_meta(&mut object);
        self.store(key.clone(), object);
        self.add_to_reply(&key);
        Ok(())
    }

    /// Adds the labels of a new schema level to existing nodes, whose agents may not report again for a while.
    pub(super) fn label_nodes(&mut self) {
        let level = self.state.level();
        if !Feature::BetaNodeLabels.is_in(level) {
            return;
        }
        let nodes = self.state.entries(Kind::Node, None, None);
        let nodes: Vec<(ObjectKey, Record)> =
            nodes.map(|(key, record)| (key.clone(), record.clone())).collect();
        for (key, record) in nodes {
            let mut object = record.object(&key);
            let Some(Any::Node(node)) = &mut object.object else {
                continue;
            };
            let info = node.status.as_ref().and_then(|status| status.node_info.clone());
            let labels = &mut node.metadata.get_or_insert_default().labels;
            set_well_known_labels(labels, key.name(), &info.unwrap_or_default(), level);
            if record.object(&key) != object {
                self.store(key, object);
            }
        }
    }
}

/// Returns the labels that every node has at this schema level.
pub(super) fn well_known_labels(level: u32) -> &'static [&'static str] {
    match Feature::BetaNodeLabels.is_in(level) {
        true => &WELL_KNOWN_LABELS,
        false => &WELL_KNOWN_LABELS[..STABLE_LABEL_COUNT],
    }
}

/// Sets the well-known labels of a node.
pub(super) fn set_well_known_labels(
    labels: &mut BTreeMap<String, String>,
    name: &str,
    info: &NodeSystemInfo,
    level: u32,
) {
    let os = if info.operating_system.is_empty() {
        OPERATING_SYSTEM
    } else {
        &info.operating_system
    };
    let arch = info.architecture.as_str();
    for (label, value) in well_known_labels(level).iter().zip([name, os, arch, os, arch]) {
        // The architecture is known once the agent has reported.
        if !value.is_empty() {
            labels.insert((*label).to_owned(), value.to_owned());
        }
    }
}
