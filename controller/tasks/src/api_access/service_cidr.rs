//! Stores the ServiceCIDR `kubernetes`, from which clients read the range of cluster IPs (Kubernetes,
//! pkg/controlplane/controller/defaultservicecidr).

use model::kinds::service_cidr::DEFAULT_NAME;
use model::rules::has_condition;
use model::{Kind, object};
use proto::v1::{Condition, ObjectMeta, ServiceCidr, ServiceCidrSpec};
use proto::{Feature, Timestamp};
use state::State;
use state::key::ObjectKey;

use super::Plan;

const READY: &str = "Ready";

/// Returns the key of the ServiceCIDR.
pub(super) fn key() -> ObjectKey {
    ObjectKey::new(Kind::ServiceCidr, "", DEFAULT_NAME)
}

/// Creates the object, corrects its range, or marks it Ready. A restored backup may contain the range of another cluster.
pub(super) fn plan(state: &State, now: u64) -> Plan {
    let range = state.settings().map_or("", |settings| &settings.service_cidr);
    if range.is_empty() || !state.supports(Feature::InactiveKinds) {
        return Plan::Idle;
    }
    let spec = Some(ServiceCidrSpec {
        cidrs: vec![range.to_owned()],
    });
    let record = state.records().get(&key());
    let Some(mut stored) = record.and_then(|record| record.typed::<ServiceCidr>()).cloned() else {
        let metadata = Some(ObjectMeta {
            name: DEFAULT_NAME.to_owned(),
            ..ObjectMeta::default()
        });
        return Plan::create(object::from(ServiceCidr {
            metadata,
            spec,
            ..ServiceCidr::default()
        }));
    };
    if stored.spec != spec {
        return Plan::update(object::from(ServiceCidr { spec, ..stored }));
    }
    let conditions = &mut stored.status.get_or_insert_default().conditions;
    if has_condition(conditions, READY, "True") {
        return Plan::Idle;
    }
    conditions.retain(|condition| condition.r#type != READY);
    conditions.push(Condition {
        r#type: READY.to_owned(),
        status: "True".to_owned(),
        message: "Services get their cluster IPs from this range".to_owned(),
        last_transition_time: Some(Timestamp {
            seconds: now.cast_signed(),
            nanos: 0,
        }),
        ..Condition::default()
    });
    Plan::update_status(object::from(stored))
}
