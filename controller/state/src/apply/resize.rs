//! In-place pod resize. The node decides when to resize; until then the pod counts with the larger of its old and new requests. The old
//! requests are kept in the template (`heldRequests`), so that pod records do not grow.

use model::resize;
use proto::v1::{ObjectMeta, PodSpec, PodStatus, Quantity};

use super::{Reason, Refusal, Trial, refuse};
use crate::key::ObjectKey;
use crate::quantity::{Requests, amount, bytes, cpu, show_bytes, show_cpu};
use crate::record::PodRecord;
use crate::store::State;
use crate::{level, qos};

impl State {
    /// Whether the cluster's schema level supports in-place resize.
    pub fn resizes(&self) -> bool {
        self.level() >= level::RESIZE
    }

    /// Returns why the pod's node can never grant these requests.
    fn is_infeasible(&self, pod: &PodRecord, wanted: &Requests) -> Option<String> {
        let name = &pod.node;
        let node = self.node(name)?;
        if level::of_node(node) < level::RESIZE {
            return Some(format!(
                "the agent of node {name} is of an earlier version: upgrade it first"
            ));
        }
        // An agent accepts the first size that it sees of a pod without checking its capacity.
        if pod.status.decoded().start_time.is_none() {
            return Some(format!(
                "node {name} has not started the pod yet: try again in a moment"
            ));
        }
        let has = &node.status.as_ref()?.allocatable;
        let had = &pod.template.requests;
        let all = amount(has, "cpu", cpu).unwrap_or(0);
        if wanted.cpu > all.max(had.cpu) {
            let (wanted, all) = (show_cpu(wanted.cpu), show_cpu(all));
            return Some(format!(
                "it would request {wanted} of cpu, and node {name} has {all} in all"
            ));
        }
        let all = amount(has, "memory", bytes).unwrap_or(0);
        (wanted.memory > all.max(had.memory)).then(|| {
            let (wanted, all) = (show_bytes(wanted.memory), show_bytes(all));
            format!("it would request {wanted} of memory, and node {name} has {all} in all")
        })
    }
}

impl Trial {
    /// Validates the new resources in `spec`, and records there the requests that the pod still holds.
    pub(super) fn resize(&self, key: &ObjectKey, old: &PodRecord, spec: &mut PodSpec) -> Result<(), Refusal> {
        let Some(before) = old.template.spec().filter(|_| self.state.resizes()) else {
            return Ok(());
        };
        if !resize::differs(before, spec) {
            spec.held_requests.clone_from(&before.held_requests);
            return Ok(());
        }
        let refused = |reason, why: String| refuse(reason, format!("{key} cannot be resized: {why}"));
        if old.status.finished {
            return refused(Reason::Invalid, "it has finished".to_owned());
        }
        let (was, is) = (qos::class(before), qos::class(spec));
        if was != is {
            return refused(
                Reason::Invalid,
                format!("its QoS class would change from {was} to {is}"),
            );
        }
        // LimitRange defaults apply only to new pods, so check a copy.
        let (mut meta, mut filled) = (ObjectMeta::default(), spec.clone());
        if let Err(why) = self.state.limit(key.namespace(), &mut meta, &mut filled) {
            return refused(Reason::Forbidden, why);
        }
        spec.held_requests.clear();
        if !old.bound() {
            return Ok(());
        }
        let (had, wanted) = (&old.template.requests, Requests::of(spec));
        if let Some(why) = self.state.is_infeasible(old, &wanted) {
            return refused(Reason::Forbidden, why);
        }
        for (name, had, wanted, unit) in [
            ("cpu", had.cpu, wanted.cpu, "m"),
            ("memory", had.memory, wanted.memory, ""),
        ] {
            if had > wanted {
                let text = format!("{had}{unit}");
                spec.held_requests.insert(name.to_owned(), Quantity { text });
            }
        }
        Ok(())
    }

    /// Releases the held requests once the node reports that the resize is complete.
    pub(super) fn settle_size(&mut self, pod: &mut PodRecord, status: &PodStatus) {
        let holds = pod
            .template
            .spec()
            .is_some_and(|spec| !spec.held_requests.is_empty());
        if holds && status.observed_generation >= pod.generation && !resize::is_under_way(status) {
            let mut content = pod.template.content.clone();
            content.spec.get_or_insert_default().held_requests.clear();
            pod.template = self.state.intern(content);
        }
    }
}
