//! Checks the nodes that a DaemonSet's new pods are pinned to.

use std::collections::BTreeSet;

use model::Kind;
use proto::state::v1::CreatePods;

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::record::Record;

impl ApplyContext {
    /// Requires that the pods of a DaemonSet are pinned to a node, and that other pods are not. It also rejects a second at-most-once pod
    /// on a node, which a late command of an old leader could create.
    pub(super) fn check_pinned_nodes(
        &self,
        key: &ObjectKey,
        owner: &Record,
        create: &CreatePods,
        is_fenced: bool,
    ) -> Result<(), Rejection> {
        let is_daemon = key.kind == Kind::DaemonSet;
        if create.pods.iter().any(|pod| pod.pinned.is_empty() == is_daemon) {
            let message = "pods of a DaemonSet must be pinned to a node, and other pods must not";
            return reject(RejectionReason::Invalid, message);
        }
        if !is_daemon || !is_fenced {
            return Ok(());
        }
        let pods = self
            .state
            .owned(owner.uid())
            .filter_map(|(_, record)| record.pod());
        let there = pods.filter(|pod| pod.is_active() || pod.may_run_fenced());
        let mut taken: BTreeSet<&str> = there.filter_map(|pod| pod.pinned_node.as_deref()).collect();
        match create.pods.iter().find(|pod| !taken.insert(&pod.pinned)) {
            Some(pod) => {
                let message = format!(
                    "{key} has a pod on Node {} that runs or may still run",
                    pod.pinned
                );
                reject(RejectionReason::Conflict, message)
            }
            None => Ok(()),
        }
    }
}
