//! ControllerRevision: a current or past pod template of a StatefulSet or DaemonSet. The cluster creates it.

use proto::v1::ControllerRevision;

use crate::name;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;

impl Rules for ControllerRevision {
    const ABOUT: About = About {
        api_version: "apps/v1",
        plural: "controllerrevisions",
        short: &[],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::Cluster {
            instead: Some("StatefulSet"),
        },
        pruned: false,
        read_by: Least::View,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Workload,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, _: &mut Errors) {}

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        if before.data != self.data {
            errors.add("data", "cannot change");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    /// The revision's owner creates the pods, not the revision.
    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let owners = self.metadata.iter().flat_map(|meta| &meta.owner_references);
        let mut managers = owners.filter(|owner| owner.controller == Some(true));
        let controller = managers
            .next()
            .map(|owner| format!("{}/{}", owner.kind.to_ascii_lowercase(), owner.name));
        vec![
            rules::name(self),
            cell("CONTROLLER", controller.as_deref().unwrap_or("<none>")),
            cell("REVISION", self.revision),
            rules::age(self, now),
        ]
    }
}
