//! ServiceAccount: the identity of a pod's processes.

use proto::v1::ServiceAccount;

use crate::name;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope};
use crate::validate::{Errors, pod};

impl Rules for ServiceAccount {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "serviceaccounts",
        short: &["sa"],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        pod::pull_secrets(errors, "", &self.image_pull_secrets);
    }

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        vec![rules::name(self), rules::age(self, now)]
    }
}
