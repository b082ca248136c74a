//! RoleBinding: grants a role to subjects within a namespace.

use proto::v1::RoleBinding;

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope};
use crate::validate::Errors;
use crate::{default, name, rbac};

impl Rules for RoleBinding {
    const ABOUT: About = About {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "rolebindings",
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

    fn complete(&mut self) {
        rbac::complete(&mut self.role_ref, &mut self.subjects);
        let namespace = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
        // Kubernetes stores an empty namespace and interprets it as the binding's (pkg/registry/rbac/validation/rule.go,
        // appliesToUser).
        let accounts = self.subjects.iter_mut();
        for subject in accounts.filter(|subject| subject.kind == default::ACCOUNT_KIND) {
            default::text(&mut subject.namespace, namespace);
        }
    }

    fn check(&self, errors: &mut Errors) {
        rbac::role_ref(errors, self.role_ref.as_ref(), &["Role", "ClusterRole"]);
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
