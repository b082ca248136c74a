//! Lease: a lock for leader election (Kubernetes, pkg/apis/coordination/validation).

use proto::Timestamp;
use proto::v1::{Lease, LeaseSpec};

use crate::display::age;
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;

impl KindRules for Lease {
    const INFO: KindInfo = KindInfo {
        api_version: "coordination.k8s.io/v1",
        plural: "leases",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: false, // programs create them and would lose their leadership
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let spec = spec(self);
        if let Some(seconds) = spec.lease_duration_seconds {
            errors.range("spec.leaseDurationSeconds".to_owned(), seconds, 1, i32::MAX);
        }
        if let Some(count) = spec.lease_transitions {
            errors.range("spec.leaseTransitions".to_owned(), count, 0, i32::MAX);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = spec(self);
        let renewed = spec.renew_time.map(|time| Timestamp {
            seconds: time.seconds,
            nanos: time.nanos,
        });
        vec![
            rules::name_cell(self),
            cell("HOLDER", spec.holder_identity.unwrap_or_default()),
            rules::age_cell(self, now),
            rules::wide_cell("RENEWED", age::since(renewed.as_ref(), now)),
        ]
    }
}

fn spec(lease: &Lease) -> LeaseSpec {
    lease.spec.clone().unwrap_or_default()
}
