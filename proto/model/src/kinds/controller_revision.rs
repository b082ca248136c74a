//! ControllerRevision: a current or past pod template of a StatefulSet or DaemonSet. The cluster creates it.

use proto::v1::ControllerRevision;

use crate::name;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::Errors;

impl KindRules for ControllerRevision {
    const INFO: KindInfo = KindInfo {
        api_version: "apps/v1",
        plural: "controllerrevisions",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Cluster {
            instead: Some("StatefulSet"),
        },
        pruned: false,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, _: &mut Errors) {}

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if before.data != self.data {
            errors.add("data", "cannot change");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    /// The revision's owner creates the pods, not the revision.
    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let owners = self.metadata.iter().flat_map(|meta| &meta.owner_references);
        let mut managers = owners.filter(|owner| owner.controller == Some(true));
        let controller = managers
            .next()
            .map(|owner| format!("{}/{}", owner.kind.to_ascii_lowercase(), owner.name));
        vec![
            rules::name_cell(self),
            cell("CONTROLLER", controller.as_deref().unwrap_or("<none>")),
            cell("REVISION", self.revision),
            rules::age_cell(self, now),
        ]
    }
}
