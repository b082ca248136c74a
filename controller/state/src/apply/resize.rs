//! In-place pod resize. The node decides when to resize; until then the pod counts with the larger of its old and new requests. The old
//! requests are kept in the template (`heldRequests`), so that pod records do not grow.

use model::pod_spec::resize;
use proto::Feature;
use proto::v1::{ObjectMeta, PodSpec, PodStatus, Quantity};

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::admission::qos;
use crate::fields::quantity::{Requests, bytes, cpu, format_bytes, format_cpu, parse_entry};
use crate::key::ObjectKey;
use crate::record::PodRecord;
use crate::schema_level;
use crate::store::State;

impl State {
    /// Whether the cluster's schema level supports in-place resize.
    pub fn supports_resize(&self) -> bool {
        self.supports(Feature::Resize)
    }

    /// Returns why the pod's node can never grant these requests.
    fn infeasible_reason(&self, pod: &PodRecord, wanted: &Requests, feature: Feature) -> Option<String> {
        let name = &pod.node;
        let node = self.node(name)?;
        if !schema_level::agent_supports(node, feature) {
            return Some(format!(
                "the agent of node {name} is of an earlier version: upgrade it first"
            ));
        }
        // An agent does not check the node's capacity for the first version of a pod that it receives, so the pod must start before a
        // resize.
        if pod.status.decoded().start_time.is_none() {
            return Some(format!(
                "node {name} has not started the pod yet: try again in a moment"
            ));
        }
        let has = &node.status.as_ref()?.allocatable;
        let had = &pod.template.requests;
        let all = parse_entry(has, "cpu", cpu).unwrap_or(0);
        if wanted.cpu > all.max(had.cpu) {
            let (wanted, all) = (format_cpu(wanted.cpu), format_cpu(all));
            return Some(format!(
                "it would request {wanted} of cpu, and node {name} has {all} in all"
            ));
        }
        let all = parse_entry(has, "memory", bytes).unwrap_or(0);
        (wanted.memory > all.max(had.memory)).then(|| {
            let (wanted, all) = (format_bytes(wanted.memory), format_bytes(all));
            format!("it would request {wanted} of memory, and node {name} has {all} in all")
        })
    }
}

impl ApplyContext {
    /// Validates the new resources in `spec`, and records there the requests that the pod still holds.
    pub(super) fn resize(
        &self,
        key: &ObjectKey,
        old: &PodRecord,
        spec: &mut PodSpec,
    ) -> Result<(), Rejection> {
        let Some(before) = old.template.spec().filter(|_| self.state.supports_resize()) else {
            return Ok(());
        };
        let resizes_init_container =
            self.state.supports(Feature::InitContainerResize) && resize::init_containers_differ(before, spec);
        if !resize::differs(before, spec) && !resizes_init_container {
            spec.held_requests.clone_from(&before.held_requests);
            return Ok(());
        }
        let refused = |reason, why: String| reject(reason, format!("{key} cannot be resized: {why}"));
        if old.status.finished {
            return refused(RejectionReason::Invalid, "it has finished".to_owned());
        }
        let (was, is) = (qos::compute_qos_class(before), qos::compute_qos_class(spec));
        if was != is {
            return refused(
                RejectionReason::Invalid,
                format!("its QoS class would change from {was} to {is}"),
            );
        }
        // LimitRange defaults apply only to new pods, so check a copy.
        let (mut meta, mut filled) = (ObjectMeta::default(), spec.clone());
        if let Err(why) = self
            .state
            .apply_limit_ranges(key.namespace(), &mut meta, &mut filled)
        {
            return refused(RejectionReason::Forbidden, why);
        }
        spec.held_requests.clear();
        if !old.is_bound() {
            return Ok(());
        }
        let (had, wanted) = (&old.template.requests, Requests::from_spec(spec));
        if let Some(why) = self
            .state
            .infeasible_reason(old, &wanted, resize::required_feature(before, spec))
        {
            return refused(RejectionReason::Forbidden, why);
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
    pub(super) fn release_held_requests(&mut self, pod: &mut PodRecord, status: &PodStatus) {
        let holds = pod
            .template
            .spec()
            .is_some_and(|spec| !spec.held_requests.is_empty());
        if holds && status.observed_generation >= pod.generation && !resize::is_pending_or_in_progress(status)
        {
            let mut content = pod.template.content.clone();
            content.spec.get_or_insert_default().held_requests.clear();
            pod.template = self.state.intern(content);
        }
    }
}
