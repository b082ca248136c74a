//! A pod is resized in place. Its node decides when; until it has done so the pod counts with the larger of what it had and what it
//! is to have. What it had stands in its template (`heldRequests`), so that no pod's record is the larger for it.

use model::resize;
use proto::v1::{ObjectMeta, PodSpec, PodStatus, Quantity};

use super::{Reason, Refusal, Trial, refuse};
use crate::key::ObjectKey;
use crate::quantity::{Requests, amount, bytes, cpu, show_bytes, show_cpu};
use crate::record::PodRecord;
use crate::store::State;
use crate::{level, qos};

impl State {
    /// Whether pods can be resized: every member knows what follows from it.
    pub fn resizes(&self) -> bool {
        self.level() >= level::RESIZE
    }

    /// Why the node of a pod would never give it this size.
    fn is_infeasible(&self, pod: &PodRecord, wanted: &Requests) -> Option<String> {
        let name = &pod.node;
        let node = self.node(name)?;
        if level::of_node(node) < level::RESIZE {
            return Some(format!(
                "the agent of node {name} is of an earlier version: upgrade it first"
            ));
        }
        // The first size that a node sees of a pod it takes without asking whether there is room.
        if pod.status.decoded().start_time.is_none() {
            return Some(format!(
                "node {name} has not taken it up yet: try again in a moment"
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
    /// Decides on the size in the new spec of a pod, and notes there what the pod still holds.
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
            return refused(Reason::Invalid, "it has ended".to_owned());
        }
        let (was, is) = (qos::class(before), qos::class(spec));
        if was != is {
            return refused(
                Reason::Invalid,
                format!("its class of service is {was}, and would be {is}"),
            );
        }
        // What a LimitRange would fill in is for new pods.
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

    /// Gives back what a pod held, once its node says that it has the size that it is to have.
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
