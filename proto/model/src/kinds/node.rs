//! Node: a machine that runs pods.

use proto::v1::{Node, NodeStatus};

use crate::name;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell, wide_cell,
};
use crate::status::node_problems;
use crate::validate::{Errors, taint};

/// The largest difference between two machines' clocks that is not reported. It gives a warning well before tokens fail, at 60 seconds.
pub const CLOCK_SKEW_MS_MAX: i64 = 10_000;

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

/// Returns Ready, NotReady or Unknown, followed by each reason for which the node refuses all pods. As in kubectl, commas separate the words.
///
/// A node that can run some pods is only `Ready`, because scripts compare this text.
pub fn status_text(node: &Node) -> String {
    let status = node.status.as_ref();
    let conditions = status.into_iter().flat_map(|status| &status.conditions);
    let ready = conditions.clone().find(|condition| condition.r#type == "Ready");
    let word = match ready.map(|condition| condition.status.as_str()) {
        Some("True") => "Ready",
        Some("False") => "NotReady",
        _ => "Unknown",
    };
    let mut words = vec![word];
    if node.spec.as_ref().is_some_and(|spec| spec.unschedulable) {
        words.push("SchedulingDisabled");
    }
    // The other conditions of a node that is not Ready are outdated.
    let current = conditions.filter(|condition| word == "Ready" && condition.status == "True");
    let names = current.map(|condition| condition.r#type.as_str());
    words.extend(
        names.filter(|name| ["NetworkUnavailable", node_problems::RUNTIME_UNAVAILABLE].contains(name)),
    );
    words.join(",")
}

#[cfg(test)]
mod tests {
    use proto::v1::Condition;

    use super::*;

    #[test]
    fn status_lists_the_conditions_that_keep_all_pods_away() {
        for (conditions, unschedulable, expected) in [
            (
                "Ready HostDegraded MemoryCgroupUnavailable !RuntimeUnavailable",
                false,
                "Ready",
            ),
            ("RuntimeUnavailable Ready", false, "Ready,RuntimeUnavailable"),
            (
                "Ready NetworkUnavailable",
                true,
                "Ready,SchedulingDisabled,NetworkUnavailable",
            ),
            ("!Ready RuntimeUnavailable", false, "NotReady"),
        ] {
            let condition = |name: &str| Condition {
                r#type: name.trim_start_matches('!').to_owned(),
                status: if name.starts_with('!') { "False" } else { "True" }.to_owned(),
                ..Condition::default()
            };
            let mut node = Node::default();
            node.spec.get_or_insert_default().unschedulable = unschedulable;
            node.status.get_or_insert_default().conditions = conditions.split(' ').map(condition).collect();
            assert_eq!(status_text(&node), expected);
        }
    }
}
