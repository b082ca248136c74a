//! Node: a machine that runs pods.

use proto::v1::{Node, NodeStatus};

use crate::name;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell, wide_cell,
};
use crate::validate::{Errors, taint};

impl KindRules for Node {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "nodes",
        short_names: &["no"],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::NodeJoin,
        pruned: false,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Foundation,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let taints = self.spec.as_ref().map_or(&[][..], |spec| &spec.taints);
        taint::validate_taints(errors, "spec.taints", taints);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let range = |it: &Self| {
            it.spec
                .as_ref()
                .map_or(String::new(), |spec| spec.pod_cidr.clone())
        };
        if !range(before).is_empty() && range(before) != range(self) {
            errors.add_forbidden("spec.podCIDR", "cannot change");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        let status = self.status.as_ref();
        match status.is_some_and(|status| rules::has_condition(&status.conditions, "Ready", "True")) {
            true => Progress::Reached,
            false => Progress::Waiting(String::new()),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let status = self.status.clone().unwrap_or_default();
        let info = status.node_info.unwrap_or_default();
        let mut addresses = status.addresses.iter();
        let address = addresses.find(|address| address.r#type == "InternalIP");
        vec![
            rules::name_cell(self),
            cell("STATUS", status_text(self)),
            rules::age_cell(self, now),
            cell("VERSION", info.agent_version),
            wide_cell("INTERNAL-IP", address.map_or("", |address| &address.address)),
            wide_cell("POD-CIDR", self.spec.as_ref().map_or("", |spec| &spec.pod_cidr)),
            wide_cell("POD-TRAFFIC", info.pod_traffic),
            wide_cell("OS-IMAGE", info.os_image),
            wide_cell("KERNEL-VERSION", info.kernel_version),
            wide_cell("CGROUPS", info.cgroup_mode),
            wide_cell("SELINUX", info.selinux),
        ]
    }
}

rules::status_with_conditions!(NodeStatus);

/// Returns Ready, NotReady or Unknown, with a suffix if the node is unschedulable.
pub fn status_text(node: &Node) -> String {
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
