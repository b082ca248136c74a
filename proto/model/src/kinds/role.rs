//! Role: RBAC permissions within a namespace.

use proto::v1::Role;

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope};
use crate::validate::Errors;
use crate::{name, rbac};

impl Rules for Role {
    const ABOUT: About = About {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "roles",
        short: &[],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::path_segment,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::Admin,
        written_by: Least::Admin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        for (index, rule) in self.rules.iter().enumerate() {
            let path = format!("rules[{index}]");
            if !rule.non_resource_ur_ls.is_empty() {
                errors.add(
                    format!("{path}.nonResourceURLs"),
                    "non-resource URLs are not namespaced: only a ClusterRole can name them",
                );
            }
            rbac::rule(errors, &path, rule);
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
