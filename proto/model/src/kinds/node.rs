//! Node: a machine that runs pods.

use proto::v1::{Condition, Node, NodeStatus};

use crate::name;
use crate::rules::{
    self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell, wide,
};
use crate::validate::{Errors, taint};

impl Rules for Node {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "nodes",
        short: &["no"],
        categories: &[],
        scope: Scope::Cluster,
        name: name::dns1123_subdomain,
        made_by: MadeBy::Joining,
        pruned: false,
        read_by: Least::ClusterAdmin,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Place,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        let taints = self.spec.as_ref().map_or(&[][..], |spec| &spec.taints);
        taint::taints(errors, "spec.taints", taints);
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        let range = |it: &Self| {
            it.spec
                .as_ref()
                .map_or(String::new(), |spec| spec.pod_cidr.clone())
        };
        if !range(before).is_empty() && range(before) != range(self) {
            errors.add("spec.podCIDR", "cannot change");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        let status = self.status.as_ref();
        match status.is_some_and(|status| rules::holds(&status.conditions, "Ready", "True")) {
            true => Progress::Reached,
            false => Progress::Waiting(String::new()),
        }
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let status = self.status.clone().unwrap_or_default();
        let info = status.node_info.unwrap_or_default();
        let mut addresses = status.addresses.iter();
        let address = addresses.find(|address| address.r#type == "InternalIP");
        vec![
            rules::name(self),
            cell("STATUS", state(self)),
            rules::age(self, now),
            cell("VERSION", info.agent_version),
            wide("INTERNAL-IP", address.map_or("", |address| &address.address)),
            wide("POD-CIDR", self.spec.as_ref().map_or("", |spec| &spec.pod_cidr)),
            wide("POD-TRAFFIC", info.pod_traffic),
            wide("OS-IMAGE", info.os_image),
            wide("KERNEL-VERSION", info.kernel_version),
            wide("CGROUPS", info.cgroup_mode),
            wide("SELINUX", info.selinux),
        ]
    }
}

impl Status for NodeStatus {
    fn first() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}

/// Returns Ready, NotReady or Unknown, with a suffix if the node is unschedulable.
pub fn state(node: &Node) -> String {
    let status = node.status.as_ref();
    let mut conditions = status.into_iter().flat_map(|status| &status.conditions);
    let ready = conditions.find(|condition| condition.r#type == "Ready");
    let word = match ready.map(|condition| condition.status.as_str()) {
        Some("True") => "Ready",
        Some("False") => "NotReady",
        _ => "Unknown",
    };
    match node.spec.as_ref().is_some_and(|spec| spec.unschedulable) {
        true => format!("{word},SchedulingDisabled"),
        false => word.to_owned(),
    }
}
