//! Lease: a lock for leader election (Kubernetes, pkg/apis/coordination/validation).

use proto::Timestamp;
use proto::v1::{Lease, LeaseSpec};

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;
use crate::{age, name};

impl Rules for Lease {
    const ABOUT: About = About {
        api_version: "coordination.k8s.io/v1",
        plural: "leases",
        short: &[],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: false, // programs create them and would lose their leadership
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {}

    fn check(&self, errors: &mut Errors) {
        let spec = spec(self);
        if let Some(seconds) = spec.lease_duration_seconds {
            errors.range("spec.leaseDurationSeconds".to_owned(), seconds, 1, i32::MAX);
        }
        if let Some(count) = spec.lease_transitions {
            errors.range("spec.leaseTransitions".to_owned(), count, 0, i32::MAX);
        }
    }

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let spec = spec(self);
        let renewed = spec.renew_time.map(|time| Timestamp {
            seconds: time.seconds,
            nanos: time.nanos,
        });
        vec![
            rules::name(self),
            cell("HOLDER", spec.holder_identity.unwrap_or_default()),
            rules::age(self, now),
            rules::wide("RENEWED", age::since(renewed.as_ref(), now)),
        ]
    }
}

fn spec(lease: &Lease) -> LeaseSpec {
    lease.spec.clone().unwrap_or_default()
}
