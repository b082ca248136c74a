//! ClusterRole: RBAC permissions that apply cluster-wide, or in one namespace through a RoleBinding.

use proto::v1::ClusterRole;

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope};
use crate::validate::Errors;
use crate::{name, rbac, workload};

impl Rules for ClusterRole {
    const ABOUT: About = About {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "clusterroles",
        short: &[],
        categories: &[],
        scope: Scope::Cluster,
        name: name::path_segment,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::ClusterAdmin,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        for (index, rule) in self.rules.iter().enumerate() {
            rbac::rule(errors, &format!("rules[{index}]"), rule);
        }
        let Some(aggregation) = &self.aggregation_rule else {
            return;
        };
        let path = "aggregationRule.clusterRoleSelectors";
        if aggregation.cluster_role_selectors.is_empty() {
            errors.add(path, "at least one selector is required");
        }
        for (index, selector) in aggregation.cluster_role_selectors.iter().enumerate() {
            workload::requirements(errors, &format!("{path}[{index}]"), selector);
        }
    }

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, _: i64) -> Vec<Cell> {
        vec![rules::name(self), rbac::created(self)]
    }
}
