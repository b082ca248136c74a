//! ClusterRoleBinding: grants a ClusterRole to subjects cluster-wide.

use proto::v1::ClusterRoleBinding;

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope};
use crate::validate::Errors;
use crate::{name, rbac};

impl Rules for ClusterRoleBinding {
    const ABOUT: About = About {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "clusterrolebindings",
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

    fn complete(&mut self) {
        rbac::complete(&mut self.role_ref, &mut self.subjects);
    }

    fn check(&self, errors: &mut Errors) {
        rbac::role_ref(errors, self.role_ref.as_ref(), &["ClusterRole"]);
        rbac::subjects(errors, &self.subjects);
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        rbac::role_change(errors, before.role_ref.as_ref(), self.role_ref.as_ref());
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let mut row = vec![
            rules::name(self),
            rbac::role(self.role_ref.as_ref()),
            rules::age(self, now),
        ];
        row.extend(rbac::people(&self.subjects));
        row
    }
}
